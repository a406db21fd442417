"""Mutants of planning, leadership, fencing and maintenance. mutants.py lists and runs them."""

from contextlib import ExitStack
from typing import Any

from msgspec.structs import replace

from hamgr.engine import controller, fence_intents, grants, group, record_cache
from hamgr.engine.detector import FailureDetector
from hamgr.engine.fence_intents import UncleanGrants
from hamgr.engine.fencing import FenceIntent, Fencing
from hamgr.engine.leader import draft, inputs, planner, requests
from hamgr.engine.leader.election import Election
from hamgr.engine.leader.leader import Leadership
from hamgr.engine.leader.reconfigure import ChangeProgress
from hamgr.engine.lease import LeaseManager
from hamgr.engine.maintenance import LocalMaintenance, MaintenanceState
from hamgr.model.effects import Effect, PinAddresses, SaveMaintenance
from hamgr.model.reasons import Code, Reason
from hamgr.model.records import GroupPlan, Voters
from hamgr.model.spec import GroupSpec
from hamgr.model.timing import Timing, timing_for_interval
from hamgr.model.types import Instant, LeaseState, RequestState
from tests.simulator import scenario as scenarios
from tests.simulator.mutants_lease import evicts_on_own_suspicion, patch_attribute


def successor_before_release(stack: ExitStack) -> None:
    """A successor is appointed before the revoked one has released its grant (rule 18)."""
    original = planner._plan_successor

    def plan_successor(draft: Any, spec: Any, plan: GroupPlan, wanted: str, frozen: bool) -> None:
        original(draft, spec, replace(plan, revoked=()), wanted, frozen)
        after = draft.plan.groups.get(spec.name)
        if plan.revoked and after is not None and not set(plan.revoked) <= set(after.revoked):
            kept = (*plan.revoked, *after.revoked)
            draft.plan = replace(
                draft.plan, groups={**draft.plan.groups, spec.name: replace(after, revoked=kept)}
            )

    patch_attribute(stack, planner, "_plan_successor", plan_successor)


def revoked_grants_dropped(stack: ExitStack) -> None:
    """The plan drops revoked grants that may still be in use (rule 18)."""
    original = planner._remove_ended_grants

    def remove_ended_grants(draft: Any, spec: Any, plan: GroupPlan) -> GroupPlan:
        return original(draft, spec, replace(plan, revoked=()))

    patch_attribute(stack, planner, "_remove_ended_grants", remove_ended_grants)


def member_records_unchecked(stack: ExitStack) -> None:
    """A node is declared dead without a version check of the voters' records (rule 17)."""
    original = draft.Draft.declare_dead

    def declare_dead(self: Any, node: str) -> bool:
        before = dict(self.checks)
        result = original(self, node)
        self.checks = before
        return result

    patch_attribute(stack, draft.Draft, "declare_dead", declare_dead)


def no_margin_for_clock_drift(stack: ExitStack) -> None:
    """The failure timeout equals the lease, leaving no margin for clock drift."""

    def mutated_timing(interval: int) -> Timing:
        timing = timing_for_interval(interval)
        return replace(timing, failure_timeout=timing.lease)

    patch_attribute(stack, scenarios, "timing_for_interval", mutated_timing)
    patch_attribute(
        stack, FailureDetector, "_timeout_for", lambda self, heartbeat: self.timing.failure_timeout
    )
    patch_attribute(stack, record_cache, "_unsafe", lambda plan: "")


def higher_epoch_ignored(stack: ExitStack) -> None:
    """A holder keeps running after it sees a higher epoch or its own eviction (rule 11)."""
    original = grants.stop_reason

    def stop_reason(*args: Any, **kwargs: Any) -> Reason | None:
        reason: Reason | None = original(*args, **kwargs)
        return None if reason and reason.code in (Code.NEWER_EPOCH, Code.SELF_EVICTED) else reason

    patch_attribute(stack, controller, "stop_reason", stop_reason)


def loop_delay_not_compensated(stack: ExitStack) -> None:
    """A stalled node does not extend its failure timeouts when it resumes (rule 8)."""
    patch_attribute(stack, FailureDetector, "extend_timeouts", lambda self, lateness: None)


def leader_replaced_on_own_suspicion(stack: ExitStack) -> None:
    """A node replaces the leader on its own suspicion alone (rule 15)."""
    original = Election.reason

    def reason(self: Any, own: Any, now: Instant) -> Reason | None:
        leader = self._view.leader
        peer = self._view.detector.peers.get(leader.node) if leader is not None else None
        suspected = Code.TEXT(detail="suspected") if peer and peer.is_suspected else None
        return original(self, own, now) or suspected

    patch_attribute(stack, Election, "reason", reason)


def isolated_leader_does_not_resign(stack: ExitStack) -> None:
    """A leader that cannot reach a majority does not resign (rule 15)."""
    patch_attribute(stack, Leadership, "_has_quorum", lambda self, now: True)


def online_write_not_retried(stack: ExitStack) -> None:
    """The write of the `online` state is not retried after a lost reply (rule 7)."""
    original, act = LeaseManager._on_own_record, LeaseManager.act

    def read(self: Any, member: Any) -> None:
        if self.state is not LeaseState.SETTLING:
            original(self, member)

    def act_once(self: Any, now: Instant, **options: Any) -> list[Effect]:
        requested = getattr(self, "_online_requested", None)
        if (
            self.state is LeaseState.SETTLING
            and requested == self.generation
            and not self.bumped_generation()
        ):
            return []
        effects = act(self, now, **options)
        if self.pending is not None and self.pending.kind == "online":
            self._online_requested = self.generation
        return effects

    patch_attribute(stack, LeaseManager, "_on_own_record", read)
    patch_attribute(stack, LeaseManager, "act", act_once)


def standby_ignored(stack: ExitStack) -> None:
    """Groups are granted to nodes in standby."""
    original = inputs.ineligibility

    def ineligibility(
        node: Any, spec: Any, view: Any, heartbeat: Any, standby: Any
    ) -> Reason | None:
        return original(node, spec, view, heartbeat, ())

    patch_attribute(stack, planner, "ineligibility", ineligibility)
    original_for_node = inputs.node_ineligibility

    def node_ineligibility(node: Any, view: Any, heartbeat: Any, standby: Any) -> Reason | None:
        return original_for_node(node, view, heartbeat, ())

    patch_attribute(stack, inputs, "node_ineligibility", node_ineligibility)


def fence_not_awaited(stack: ExitStack) -> None:
    """A takeover does not wait for the required fence (rule 13)."""
    original = UncleanGrants.resolve

    def resolve(self: Any, spec: GroupSpec, *rest: Any) -> tuple[list[Effect], Reason | None]:
        effects, wait_reason = original(self, spec, *rest)
        return effects, None if spec.fencing_required else wait_reason

    patch_attribute(stack, UncleanGrants, "resolve", resolve)


def stop_within_not_awaited(stack: ExitStack) -> None:
    """A takeover does not wait for `stop_within` (rule 14)."""
    original = UncleanGrants.resolve

    def resolve(self: Any, spec: GroupSpec, *rest: Any) -> tuple[list[Effect], Reason | None]:
        effects, wait_reason = original(self, spec, *rest)
        return effects, wait_reason if spec.fencing_required else None

    patch_attribute(stack, UncleanGrants, "resolve", resolve)


def all_waiting_nodes_fence(stack: ExitStack) -> None:
    """Every node that waits for a fence starts it (rule 13)."""

    def is_first_fencer(*_: Any) -> bool:
        return True

    def other_fencer(*_: Any) -> str:
        return ""

    patch_attribute(stack, fence_intents, "is_first_fencer", is_first_fencer)
    patch_attribute(stack, Fencing, "_other_fencer", other_fencer)


def mutual_fencing(stack: ExitStack) -> None:
    """Two nodes that both need to be fenced fence each other (rule 13)."""
    original, original_request = Fencing._other_fencer, fence_intents.request_for_stop_failures

    def other_fencer(self: Any, node: str, now: Instant) -> str:
        return "" if node == self._view.node else original(self, node, now)

    def request_for_stop_failures(result: Any, *rest: Any, own_stop_failed: bool) -> None:
        original_request(result, *rest, own_stop_failed=False)
        for intent in result.values():
            intent.delay = 0

    patch_attribute(stack, Fencing, "_other_fencer", other_fencer)
    patch_attribute(stack, Fencing, "_is_needed_voter", lambda *_: False)
    patch_attribute(stack, controller, "request_for_stop_failures", request_for_stop_failures)


def fence_not_cancelled(stack: ExitStack) -> None:
    """A delayed fence is executed although it is no longer needed (rule 13)."""

    def cancel_commands(*_: Any) -> list[Effect]:
        return []

    patch_attribute(stack, Fencing, "_cancel_commands", cancel_commands)


def fences_without_lease(stack: ExitStack) -> None:
    """A node without a lease fences the peers that it suspects (rule 13)."""

    def fence(self: Any, now: Instant, *_: Any) -> list[Effect]:
        for peer in self._view.detector.peers.values():
            if peer.is_suspected and self.fencing.devices(peer.node):
                self._intents.setdefault(
                    peer.node, FenceIntent(peer.known, True, Code.TEXT(detail="it is unreachable"))
                )
        effects: list[Effect] = self.fencing.act(self._intents, now)
        return effects

    patch_attribute(stack, controller.GroupController, "_fence", fence)


def fences_on_own_suspicion(stack: ExitStack) -> None:
    """A node fences the holder on its own suspicion alone (rule 13)."""
    evicts_on_own_suspicion(stack)


def failed_stop_ignored(stack: ExitStack) -> None:
    """A failed stop or demote counts as successful."""
    original = group.LocalGroup.service_answered

    def answered(self: Any, event: Any, now: Instant) -> list[Effect]:
        down = event.action in ("demote", "stop")
        return original(self, replace(event, ok=event.ok or down), now)

    patch_attribute(stack, group.LocalGroup, "service_answered", answered)


def removed_group_not_stopped(stack: ExitStack) -> None:
    """A group that is removed from the configuration keeps running."""
    original = controller.GroupController.configure

    def configure(self: Any, now: Instant) -> None:
        names = [spec.name for spec in self._view.spec.groups]
        for name in [name for name in self.groups if name not in names]:
            del self.groups[name]
        original(self, now)

    patch_attribute(stack, controller.GroupController, "configure", configure)


def voters_change_at_once(stack: ExitStack) -> None:
    """The voter set is replaced in a single step (rule 23)."""

    def change(draft: Any, request: Any) -> ChangeProgress:
        voters = draft.plan.voters
        if set(request.voters) == set(voters.names):
            return ChangeProgress(RequestState.DONE, Code.TEXT(detail="changed"))
        draft.plan = replace(
            draft.plan, voters=Voters(number=voters.number + 1, names=request.voters)
        )
        draft.lines.append("voters change")
        return ChangeProgress(RequestState.OPEN, Code.TEXT(detail="changing"))

    patch_attribute(stack, requests, "change_voters", change)


def timing_changes_at_once(stack: ExitStack) -> None:
    """The timing changes in a single step, ignoring the leases that peers use (rule 24)."""

    def change(draft: Any, request: Any) -> ChangeProgress:
        if draft.plan.times == request.times:
            return ChangeProgress(RequestState.DONE, Code.TEXT(detail="changed"))
        draft.plan = replace(draft.plan, times=request.times)
        draft.note(Code.TEXT(detail="timing changed"))
        return ChangeProgress(RequestState.OPEN, Code.TEXT(detail="changing"))

    patch_attribute(stack, requests, "change_timing", change)
    patch_attribute(
        stack, FailureDetector, "_timeout_for", lambda self, heartbeat: self.timing.failure_timeout
    )
    patch_attribute(
        stack,
        FailureDetector,
        "set_timing",
        lambda self, timing, now: setattr(self, "timing", timing),
    )


def unknown_fields_dropped(stack: ExitStack) -> None:
    """The leader drops plan fields that a newer version has written."""
    original = Leadership._write_plan

    def write(self: Any, plan: Any, *rest: Any) -> list[Effect]:
        groups = {name: replace(planned, extra={}) for name, planned in plan.groups.items()}
        return original(self, replace(plan, groups=groups, extra={}), *rest)

    patch_attribute(stack, Leadership, "_write_plan", write)


def expiry_stops_maintained_group(stack: ExitStack) -> None:
    """Lease expiry stops a group that is in maintenance (rule 22)."""
    original = grants.stop_reason

    def stop_reason(*args: Any, in_maintenance: bool) -> Reason | None:
        return original(*args, in_maintenance=False)

    patch_attribute(stack, controller, "stop_reason", stop_reason)


def maintenance_before_stored(stack: ExitStack) -> None:
    """The deadman is disarmed before the maintenance state is on disk (rule 22)."""
    original = LocalMaintenance.advance

    def advance(own: Any, *args: Any) -> list[Effect]:
        effects = original(own, *args)
        if any(isinstance(effect, SaveMaintenance) and effect.on for effect in effects):
            own.state = MaintenanceState.ON
            effects += [*own._local.disarm(), PinAddresses(group=own._local.spec.name)]
        return effects

    patch_attribute(stack, LocalMaintenance, "advance", advance)
