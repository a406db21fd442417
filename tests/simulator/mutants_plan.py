"""What each mistake does to plans, leaders and the shell's part: placement, fencing, groups, files.

Like tests.simulator.mutants_lease, from outside.
"""

from contextlib import ExitStack
from typing import Any

from msgspec.structs import replace

from hamgr.engine import controller, fencing, group, record_cache
from hamgr.engine import grants as rights
from hamgr.engine.detector import FailureDetector
from hamgr.engine.fencing import FenceIntent, Fencing, UncleanGrants
from hamgr.engine.leader import draft, inputs, planner, requests
from hamgr.engine.leader import inputs as situation
from hamgr.engine.leader import leader as leadership
from hamgr.engine.leader.election import Election
from hamgr.engine.leader.leader import Leadership
from hamgr.engine.lease import LeaseManager
from hamgr.engine.maintenance import LocalMaintenance, MaintenanceState
from hamgr.engine.view import ClusterView
from hamgr.model.effects import Effect, PinAddresses, SaveMaintenance
from hamgr.model.reasons import Code, Reason
from hamgr.model.records import GroupPlan, Voters
from hamgr.model.spec import GroupSpec
from hamgr.model.timing import Timing, timing_for_interval
from hamgr.model.types import Instant, LeaseState
from hamgr.simulation import scenario as scenarios
from tests.simulator.mutants_lease import put


def successor_before_release(stack: ExitStack) -> None:
    """(e) The leader names the next heir beside one that is leaving (rule 18)."""
    grant = planner._plan_successor

    def care(draft: Any, spec: Any, plan: GroupPlan, wanted: str, frozen: bool) -> None:
        grant(draft, spec, replace(plan, revoked=()), wanted, frozen)
        after = draft.plan.groups.get(spec.name)
        if plan.revoked and after is not None and not set(plan.revoked) <= set(after.revoked):
            kept = (*plan.revoked, *after.revoked)
            draft.plan = replace(
                draft.plan, groups={**draft.plan.groups, spec.name: replace(after, revoked=kept)}
            )

    put(stack, planner, "_plan_successor", care)


def revoked_grants_dropped(stack: ExitStack) -> None:
    """(f) The plan drops rights that are leaving (rule 18)."""
    grant = planner._remove_ended_grants

    def drop_out(draft: Any, spec: Any, plan: GroupPlan) -> GroupPlan:
        return grant(draft, spec, replace(plan, revoked=()))

    put(stack, planner, "_remove_ended_grants", drop_out)


def member_records_unchecked(stack: ExitStack) -> None:
    """(l) A node is declared dead without checking its accusers' seats (rule 17)."""
    grant = draft.Draft.declare_dead

    def declare_dead(self: Any, node: str) -> bool:
        before = dict(self.checks)
        found = grant(self, node)
        self.checks = before
        return found

    put(stack, draft.Draft, "declare_dead", declare_dead)


def no_margin_for_clock_drift(stack: ExitStack) -> None:
    """(v) Detection is as long as the lease, which clocks that drift do not forgive."""

    def times(interval: int) -> Timing:
        grant = timing_for_interval(interval)
        return replace(grant, failure_timeout=grant.lease)

    put(stack, scenarios, "timing_for_interval", times)
    put(stack, FailureDetector, "_timeout_for", lambda self, heartbeat: self.timing.failure_timeout)
    put(stack, record_cache, "_unsafe", lambda plan: "")


def higher_epoch_ignored(stack: ExitStack) -> None:
    """(w) Who hears a higher epoch, or its own round blocked, goes on (rule 11)."""
    grant = rights.stop_reason

    def stop_reason(*args: Any, **kwargs: Any) -> Reason | None:
        reason: Reason | None = grant(*args, **kwargs)
        return None if reason and reason.code in (Code.NEWER_EPOCH, Code.SELF_EVICTED) else reason

    put(stack, controller, "stop_reason", stop_reason)


def loop_delay_not_compensated(stack: ExitStack) -> None:
    """(x) A late loop adds nothing to anybody's allowance (rule 8)."""
    put(stack, FailureDetector, "extend_timeouts", lambda self, lateness: None)


def leader_replaced_on_own_suspicion(stack: ExitStack) -> None:
    """(z) Whoever accuses the leader takes the record (rule 15)."""
    grant = Election.reason

    def reason(self: Any, own: Any, now: Instant) -> str:
        leader = self._view.leader
        peer = self._view.detector.peers.get(leader.node) if leader is not None else None
        accused = "accused by one" if peer is not None and peer.is_suspected else ""
        return grant(self, own, now) or accused

    put(stack, Election, "reason", reason)


def isolated_leader_does_not_resign(stack: ExitStack) -> None:
    """(z) A leader that hears no majority keeps the record (rule 15)."""
    put(stack, Leadership, "_has_quorum", lambda self, now: True)


def online_write_not_retried(stack: ExitStack) -> None:
    """(z) `member` is written once, and a lost answer never made up for (rule 7)."""
    grant, act = LeaseManager._on_own_record, LeaseManager.act

    def read(self: Any, seen: Any) -> None:
        if self.state is not LeaseState.SETTLING:
            grant(self, seen)

    def act_once(self: Any, now: Instant, **how: Any) -> list[Effect]:
        asked = getattr(self, "_asked_member", None)
        if (
            self.state is LeaseState.SETTLING
            and asked == self.generation
            and not self.bumped_generation()
        ):
            return []
        effects = act(self, now, **how)
        if self.pending is not None and self.pending.kind == "online":
            self._asked_member = self.generation
        return effects

    put(stack, LeaseManager, "_on_own_record", read)
    put(stack, LeaseManager, "act", act_once)


def standby_ignored(stack: ExitStack) -> None:
    """A group is given to nodes in standby."""
    grant = inputs.ineligibility

    def ineligibility(node: Any, spec: Any, known: Any, says: Any, standby: Any) -> str:
        return grant(node, spec, known, says, ())

    put(stack, planner, "ineligibility", ineligibility)
    of_node = inputs.node_ineligibility

    def node_ineligibility(node: Any, known: Any, says: Any, standby: Any) -> str:
        return of_node(node, known, says, ())

    put(stack, situation, "node_ineligibility", node_ineligibility)


def fence_not_awaited(stack: ExitStack) -> None:
    """Whoever may take over does so beside the fence (rule 13)."""
    grant = UncleanGrants.resolve

    def resolve(self: Any, spec: GroupSpec, *rest: Any) -> tuple[list[Effect], str]:
        effects, waits = grant(self, spec, *rest)
        return effects, None if spec.fencing_required else waits

    put(stack, UncleanGrants, "resolve", resolve)


def stop_within_not_awaited(stack: ExitStack) -> None:
    """Whoever may take over does so at once, whatever runs on elsewhere (rule 14)."""
    grant = UncleanGrants.resolve

    def resolve(self: Any, spec: GroupSpec, *rest: Any) -> tuple[list[Effect], str]:
        effects, waits = grant(self, spec, *rest)
        return effects, waits if spec.fencing_required else ""

    put(stack, UncleanGrants, "resolve", resolve)


def all_waiting_nodes_fence(stack: ExitStack) -> None:
    """Everybody who waits for a fence begins it (rule 13)."""

    def is_first_fencer(*_: Any) -> bool:
        return True

    def who_is_at(*_: Any) -> str:
        return ""

    put(stack, fencing, "is_first_fencer", is_first_fencer)
    put(stack, Fencing, "_other_fencer", who_is_at)


def mutual_fencing(stack: ExitStack) -> None:
    """Whoever is being cut off, or should be, cuts off the other one all the same (rule 13)."""
    grant, wants = Fencing._other_fencer, fencing.request_for_stop_failures

    def who_is_at(self: Any, node: str, now: Instant) -> str:
        return "" if node == self._view.node else grant(self, node, now)

    def request_for_stop_failures(found: Any, *rest: Any, own_stop_failed: bool) -> None:
        wants(found, *rest, own_stop_failed=False)
        for want in found.values():
            want.delay = 0

    put(stack, Fencing, "_other_fencer", who_is_at)
    put(stack, Fencing, "_is_needed_voter", lambda *_: False)
    put(stack, controller, "request_for_stop_failures", request_for_stop_failures)


def fence_not_cancelled(stack: ExitStack) -> None:
    """What a device has yet to begin is done, though nobody wants it any more (rule 13)."""

    def call_off(*_: Any) -> list[Effect]:
        return []

    put(stack, Fencing, "_cancel_commands", call_off)


def fences_without_lease(stack: ExitStack) -> None:
    """Whoever has lost its lease goes on fencing the others (rule 13)."""

    def fence(self: Any, now: Instant, *_: Any) -> list[Effect]:
        for peer in self._view.detector.peers.values():
            if peer.is_suspected and self.fencing.devices(peer.node):
                self._intents.setdefault(
                    peer.node, FenceIntent(peer.known, True, Code.TEXT(detail="it is unreachable"))
                )
        effects: list[Effect] = self.fencing.act(self._intents, now)
        return effects

    put(stack, controller.GroupController, "_fence", fence)


def fences_on_own_suspicion(stack: ExitStack) -> None:
    """An owner is fenced on one accusation (rule 13)."""

    def blocked(self: ClusterView, node: str, life: Any, now: int) -> tuple[str, ...]:
        accusers = self.detector.suspecters(node, life, now)
        return accusers if self.node in accusers else ()

    put(stack, ClusterView, "evicted_by", blocked)


def failed_stop_ignored(stack: ExitStack) -> None:
    """A service whose stop failed counts as stopped (PROTOCOL: done)."""
    grant = group.LocalGroup.service_answered

    def answered(self: Any, event: Any, now: Instant) -> list[Effect]:
        down = event.action in ("demote", "stop")
        return grant(self, replace(event, ok=event.ok or down), now)

    put(stack, group.LocalGroup, "service_answered", answered)


def removed_group_not_stopped(stack: ExitStack) -> None:
    """A group that goes from the file goes from mind, and runs on (rule 17)."""
    grant = controller.GroupController.configure

    def configure(self: Any, now: Instant) -> None:
        names = [spec.name for spec in self._view.spec.groups]
        for name in [name for name in self.groups if name not in names]:
            del self.groups[name]
        grant(self, now)

    put(stack, controller.GroupController, "configure", configure)


def voters_change_at_once(stack: ExitStack) -> None:
    """Other voters count at once, and the former ones no more (rule 23)."""

    def change(draft: Any, request: Any) -> tuple[str, str]:
        voters = draft.plan.voters
        if set(request.voters) == set(voters.names):
            return "done", "they are"
        draft.plan = replace(
            draft.plan, voters=Voters(number=voters.number + 1, names=request.voters)
        )
        draft.lines.append("voters change")
        return "", "the plan"

    put(stack, requests, "change_voters", change)


def timing_changes_at_once(stack: ExitStack) -> None:
    """All times change in one step, and nobody minds leases that peers name (rule 24)."""

    def change(draft: Any, request: Any) -> tuple[str, str]:
        if draft.plan.times == request.times:
            return "done", "they are"
        draft.plan = replace(draft.plan, times=request.times)
        draft.lines.append("times change")
        return "", "the plan"

    put(stack, requests, "change_timing", change)
    put(stack, FailureDetector, "_timeout_for", lambda self, heartbeat: self.timing.failure_timeout)
    put(stack, FailureDetector, "set_timing", lambda self, timing: setattr(self, "timing", timing))


def unknown_fields_dropped(stack: ExitStack) -> None:
    """A plan is written without the fields that its writer does not know."""
    grant = Leadership._write_plan

    def write(self: Any, plan: Any, *rest: Any) -> list[Effect]:
        groups = {name: replace(one, extra={}) for name, one in plan.groups.items()}
        return grant(self, replace(plan, groups=groups, extra={}), *rest)

    put(stack, leadership.Leadership, "_write_plan", write)


def expiry_stops_maintained_group(stack: ExitStack) -> None:
    """A lapse stops what is in maintenance (rule 22)."""
    grant = rights.stop_reason

    def stop_reason(*args: Any, in_maintenance: bool) -> Reason | None:
        return grant(*args, in_maintenance=False)

    put(stack, controller, "stop_reason", stop_reason)


def maintenance_before_stored(stack: ExitStack) -> None:
    """The switch is disarmed before the disk knows why (rule 22)."""
    grant = LocalMaintenance.advance

    def advance(own: Any, *args: Any) -> list[Effect]:
        effects = grant(own, *args)
        if any(isinstance(one, SaveMaintenance) and one.on for one in effects):
            own.state = MaintenanceState.ON
            effects += [*own._local.disarm(), PinAddresses(group=own._local.spec.name)]
        return effects

    put(stack, LocalMaintenance, "advance", advance)
