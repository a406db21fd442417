"""Mutants of leases, acks, suspicions and grants. mutants.py lists and runs them."""

from contextlib import ExitStack
from typing import Any
from unittest.mock import patch

from msgspec.structs import replace

from hamgr.engine import detector, fallback, grants, lease, record_cache, sender
from hamgr.engine.admission import Admission
from hamgr.engine.detector import FailureDetector
from hamgr.engine.engine import Engine
from hamgr.engine.leader import planner, reconfigure
from hamgr.engine.lease import Lease
from hamgr.engine.view import ClusterView
from hamgr.model.effects import Effect, SetDeadline
from hamgr.model.records import Grant, GroupPlan, MemberRecord
from hamgr.model.timing import Timing, timing_for_interval
from hamgr.model.types import NO_LEASE_ID, LeaseState, MemberState, Outcome
from tests.simulator import scenario as scenarios
from tests.simulator.hosts.agent import SimulatedAgent


def patch_attribute(stack: ExitStack, owner: Any, name: str, replacement: Any) -> None:
    """Replace an attribute until the stack is closed. Raises AttributeError if it is missing."""
    stack.enter_context(patch.object(owner, name, replacement))


def evicts_on_own_suspicion(stack: ExitStack) -> None:
    """A node treats its own suspicion as an eviction (rule 9)."""

    def evicted_by(self: ClusterView, node: str, lease_id: Any, now: int) -> tuple[str, ...]:
        suspecters = self.detector.suspecters(node, lease_id, now)
        return suspecters if self.node in suspecters else ()

    patch_attribute(stack, ClusterView, "evicted_by", evicted_by)


def eviction_threshold_too_low(stack: ExitStack) -> None:
    """An eviction needs one suspicion too few (rule 9)."""

    def evicts(voters: tuple[str, ...], node: str, suspecters: Any) -> bool:
        needed = len(voters) - (len(voters) // 2 + 1)
        return sum(voter in suspecters and voter != node for voter in voters) >= needed

    patch_attribute(stack, detector, "_evicts", evicts)


def successor_dropped_with_holder(stack: ExitStack) -> None:
    """The leader drops a successor that may already have taken over (rule 18)."""
    original = planner._remove_ended_grants

    def remove_ended_grants(draft: Any, spec: Any, group: GroupPlan) -> GroupPlan:
        holder = group.holder
        if holder is not None and draft.is_ended(holder, spec.name, group.maintenance):
            group = replace(group, successor=None)
        return original(draft, spec, group)

    patch_attribute(stack, planner, "_remove_ended_grants", remove_ended_grants)


def valid_zk_lease_ignored(stack: ExitStack) -> None:
    """A node is declared dead while its ZooKeeper lease is valid (rule 17)."""
    patch_attribute(stack, MemberRecord, "lease_wait", lambda record, timing: 0)


def failure_timeout_below_lease(stack: ExitStack) -> None:
    """The failure timeout is shorter than the lease."""

    def mutated_timing(interval: int) -> Timing:
        timing = timing_for_interval(interval)
        return replace(timing, lease=timing.failure_timeout, failure_timeout=timing.lease * 8 // 10)

    patch_attribute(stack, scenarios, "timing_for_interval", mutated_timing)
    patch_attribute(
        stack, FailureDetector, "_timeout_for", lambda self, heartbeat: self.timing.failure_timeout
    )
    patch_attribute(stack, record_cache, "_unsafe", lambda plan: "")


def acks_after_expiry(stack: ExitStack) -> None:
    """A voter sends acks after its own lease has expired (rule 2)."""

    class AlwaysValid:
        def __init__(self, manager: Any) -> None:
            self._manager = manager

        def __getattr__(self, name: str) -> Any:
            return (lambda now: True) if name == "is_valid" else getattr(self._manager, name)

    original = sender.HeartbeatBuilder.acks_heartbeat

    def acks_heartbeat(self: Any, peer: Any, now: int) -> bool:
        manager = self._lease_manager
        self._lease_manager = AlwaysValid(manager)
        try:
            return original(self, peer, now)
        finally:
            self._lease_manager = manager

    patch_attribute(stack, sender.HeartbeatBuilder, "acks_heartbeat", acks_heartbeat)


def suspicion_withdrawn(stack: ExitStack) -> None:
    """A voter withdraws its suspicion when the peer is reachable again (rule 8)."""
    original = FailureDetector.receive

    def receive(self: FailureDetector, heartbeat: Any, ring: int, now: int) -> bool:
        changed = original(self, heartbeat, ring, now)
        if changed:
            self.peers[heartbeat.sender].suspected = NO_LEASE_ID
        return changed

    patch_attribute(stack, FailureDetector, "receive", receive)


def restarted_voter_acks_at_once(stack: ExitStack) -> None:
    """A restarted voter sends acks without waiting (rule 2)."""
    patch_attribute(stack, FailureDetector, "may_ack", lambda self, peer, now: True)


def ack_delay_ended_without_all_peers(stack: ExitStack) -> None:
    """A restarted voter acks although a peer may still count its old suspicions (rule 2.6)."""
    patch_attribute(stack, FailureDetector, "_is_known_to_all", lambda self, now: True)


def successor_ignores_fallback(stack: ExitStack) -> None:
    """A successor starts on the eviction of a holder that may have fallen back (rule 20.4)."""
    patch_attribute(stack, grants, "is_fallback_allowed", lambda node, view: False)


def fallback_unknown_to_successor(stack: ExitStack) -> None:
    """A holder falls back although its successor has not read that it may (rule 20.5)."""
    patch_attribute(stack, fallback, "_has_read_fallback", lambda grant, view: True)


def fallback_ended_during_zk_lease(stack: ExitStack) -> None:
    """The leader ends the fallback while a holder uses it (rule 20.6)."""
    patch_attribute(stack, reconfigure, "_check_holders_online", lambda draft: True)


def ack_delay_counted_from_startup(stack: ExitStack) -> None:
    """The wait before the first ack starts at startup instead of first contact (rule 2)."""
    init, original = FailureDetector.__init__, FailureDetector.receive

    def begin(self: Any, node: Any, incarnation: int, peers: Any, timing: Any, now: int) -> None:
        init(self, node, incarnation, peers, timing, now)
        self.started_at = now

    def receive(self: Any, heartbeat: Any, ring: int, now: int) -> bool:
        changed = original(self, heartbeat, ring, now)
        self.peers[heartbeat.sender].first_seen_at = self.started_at
        return changed

    patch_attribute(stack, FailureDetector, "__init__", begin)
    patch_attribute(stack, FailureDetector, "receive", receive)


def old_suspicions_counted(stack: ExitStack) -> None:
    """Suspicions count towards an eviction regardless of their age (rule 9)."""
    patch_attribute(stack, FailureDetector, "is_fresh", lambda self, peer, now: True)


def dead_voters_counted_at_once(stack: ExitStack) -> None:
    """Voters that are dead or have left count as suspecting without a delay (rule 17)."""

    def is_gone(self: ClusterView, node: str, now: int) -> bool:
        member = self.members.get(node)
        return member is not None and member.record.state in (MemberState.DEAD, MemberState.LEFT)

    patch_attribute(stack, ClusterView, "is_gone", is_gone)


def deadman_deadline_not_lowered(stack: ExitStack) -> None:
    """The deadman's deadline is never moved to an earlier time (rule 7)."""
    original = Engine.handle

    def handle(self: Engine, event: Any, now: int) -> list[Effect]:
        effects = original(self, event, now)
        raised = max(
            getattr(self, "_raised", 0),
            *(effect.deadline for effect in effects if isinstance(effect, SetDeadline)),
            0,
        )
        self._raised = raised  # type: ignore[attr-defined]
        return [
            replace(effect, deadline=raised) if isinstance(effect, SetDeadline) else effect
            for effect in effects
        ]

    patch_attribute(stack, Engine, "handle", handle)


def deadman_armed_before_deadline(stack: ExitStack) -> None:
    """The deadman is armed before it has a deadline, so it fires at once (rules 4 and 22)."""
    original = Engine.handle

    def handle(self: Engine, event: Any, now: int) -> list[Effect]:
        return sorted(
            original(self, event, now), key=lambda effect: isinstance(effect, SetDeadline)
        )

    patch_attribute(stack, Engine, "handle", handle)


def expiry_not_final(stack: ExitStack) -> None:
    """Late acks revive an expired generation (rule 4)."""

    def check(self: Any, now: int, effects: list[Effect]) -> None:
        held, holds = self.__dict__.get("held", False), self.lease_manager.is_valid(now)
        self.__dict__["held"] = holds
        self._send_now |= held and not holds

    patch_attribute(stack, Engine, "_check_lease", check)
    patch_attribute(stack, grants.GrantState, "_is_usable", lambda own, grant, view: True)


def zk_lease_dated_from_reply(stack: ExitStack) -> None:
    """A ZooKeeper lease is measured from the reply instead of the request (rule 6)."""
    original = lease.LeaseManager.answered

    def answered(self: Any, write: int, outcome: Outcome, versions: Any, now: int) -> bool:
        if self.pending is not None and self.pending.write == write:
            valid_until = now + self._view.timing.zk_lease_validity
            self.pending = self.pending._replace(valid_until=valid_until)
        return original(self, write, outcome, versions, now)

    patch_attribute(stack, lease.LeaseManager, "answered", answered)


def successor_during_zk_lease(stack: ExitStack) -> None:
    """A successor is appointed while the holder has a ZooKeeper lease (rule 18)."""
    original = planner._plan_successor

    def plan_successor(draft: Any, spec: Any, group: GroupPlan, wanted: str, frozen: bool) -> None:
        members = dict(draft.view.members)
        for name, member in members.items():
            if member.record.state is MemberState.ZK_LEASE:
                draft.view.records.members[name] = member._replace(
                    record=replace(member.record, state=MemberState.ONLINE)
                )
        try:
            original(draft, spec, group, wanted, frozen)
        finally:
            draft.view.records.members.update(members)

    patch_attribute(stack, planner, "_plan_successor", plan_successor)


def zk_lease_renewed_by_read(stack: ExitStack) -> None:
    """A read renews a ZooKeeper lease (rule 6)."""
    original = lease.LeaseManager.on_member_record

    def on_member_record(self: Any, now: int) -> None:
        original(self, now)
        member = self.record
        if (
            self.state is LeaseState.ZK_LEASE
            and member is not None
            and (member.state is MemberState.ZK_LEASE)
        ):
            self.lease.extend_zk_lease(now + self._view.timing.zk_lease_validity)

    patch_attribute(stack, lease.LeaseManager, "on_member_record", on_member_record)

    handle = Engine.handle

    def handle_and_read(self: Any, event: Any, now: int) -> list[Effect]:
        if self.lease_manager.state is LeaseState.ZK_LEASE and self.view.records.connected:
            self.lease_manager.on_member_record(now)
        return handle(self, event, now)

    patch_attribute(stack, Engine, "handle", handle_and_read)


def released_before_stopped(stack: ExitStack) -> None:
    """A grant is reported as released as soon as the stop begins (rule 11)."""

    def release_abandoned(self: Any, *_: Any) -> bool:
        changed = self.abandoned > self.released
        self.released = max(self.released, self.abandoned)
        return bool(changed)

    patch_attribute(stack, grants.GrantState, "release_abandoned", release_abandoned)


def generation_bump_for_first_group(stack: ExitStack) -> None:
    """A generation bump updates only the first of a node's groups (rule 19)."""
    original = reconfigure._write_new_generation

    def write_new_generation(draft: Any, node: str, owned: dict[str, GroupPlan]) -> None:
        original(draft, node, dict(list(owned.items())[:1]))

    patch_attribute(stack, reconfigure, "_write_new_generation", write_new_generation)


def suspicion_skips_older_generations(stack: ExitStack) -> None:
    """A suspicion does not cover earlier generations (rule 8)."""
    original = sender.HeartbeatBuilder.acks_heartbeat

    def acks_heartbeat(self: Any, peer: Any, now: int) -> bool:
        suspected = peer.suspected
        if peer.heartbeat is not None and suspected > peer.heartbeat.lease_id:
            peer.suspected = NO_LEASE_ID
        try:
            return original(self, peer, now)
        finally:
            peer.suspected = suspected

    patch_attribute(stack, sender.HeartbeatBuilder, "acks_heartbeat", acks_heartbeat)


def startup_cleanup_skipped(stack: ExitStack) -> None:
    """A new incarnation starts without removing leftover VIPs and services (rule 21)."""
    patch_attribute(stack, SimulatedAgent, "_clean", lambda self: self._begin_incarnation())


def old_generation_still_used(stack: ExitStack) -> None:
    """A successor uses its old grant after requesting a new generation (rule 5)."""

    def has_ended(self: Any, lease_id: Any) -> bool:
        return bool(lease_id.incarnation != self._view.incarnation)

    patch_attribute(stack, lease.LeaseManager, "has_ended", has_ended)
    patch_attribute(
        stack,
        grants,
        "_names_own_lease",
        lambda grant, view, manager: (
            grant.node == view.node and grant.incarnation == view.incarnation
        ),
    )


def lease_dated_from_ack_arrival(stack: ExitStack) -> None:
    """A lease is measured from the ack's arrival instead of the heartbeat's send time."""
    original = Lease.add_ack
    original_receive = Engine._receive

    def receive(self: Any, heartbeat: Any, ring: int, now: int, effects: Any) -> None:
        self.lease_manager.lease.__dict__["now"] = now
        original_receive(self, heartbeat, ring, now, effects)

    def add_ack(self: Any, voter: str, sent: int) -> None:
        original(self, voter, max(sent, self.__dict__.get("now", sent)))

    patch_attribute(stack, Engine, "_receive", receive)
    patch_attribute(stack, Lease, "add_ack", add_ack)


def unseen_peer_never_suspected(stack: ExitStack) -> None:
    """A voter never suspects a peer from which it has had no heartbeat (rule 8)."""
    original = FailureDetector.suspect_unreachable

    def suspect_unreachable(self: FailureDetector, now: int) -> Any:
        for peer in self.peers.values():
            if peer.heartbeat is None:
                peer.suspect_at = now + self.timing.failure_timeout
        return original(self, now)

    patch_attribute(stack, FailureDetector, "suspect_unreachable", suspect_unreachable)


def stale_suspicions_not_reported(stack: ExitStack) -> None:
    """Stale suspicions are not reported, so they are never refuted (rule 19)."""
    patch_attribute(stack, sender.HeartbeatBuilder, "stale_suspicions", lambda self, now: ())


def epoch_reused(stack: ExitStack) -> None:
    """A new grant reuses the highest epoch (rule 18)."""

    def new_grant(draft: Any, node: str, group: GroupPlan) -> Grant:
        lease_id = draft.view.members[node].record.lease_id
        return Grant(
            node=node,
            incarnation=lease_id.incarnation,
            generation=lease_id.generation,
            epoch=max(1, group.max_epoch),
        )

    patch_attribute(stack, planner, "_new_grant", new_grant)


def duplicate_joins_at_once(stack: ExitStack) -> None:
    """A machine overwrites the live member record of another boot without a claim (rule 26)."""
    patch_attribute(stack, Admission, "may_join", lambda self, now: True)
    patch_attribute(stack, Admission, "_advance_claim", lambda self, member, now: [])


def claims_not_refused(stack: ExitStack) -> None:
    """No node refuses a claim on the name of a running node (rule 26)."""
    patch_attribute(stack, Admission, "_has_run_since_claim", lambda self, node, member: False)


def other_boot_confirms_stop(stack: ExitStack) -> None:
    """A member record from another machine counts as proof that groups have stopped (rule 26)."""
    patch_attribute(stack, ClusterView, "is_replaced", lambda self, grant: False)
    patch_attribute(stack, ClusterView, "may_survive_reboot", lambda *_: False)


def other_boot_releases(stack: ExitStack) -> None:
    """The heartbeats of any later incarnation release a node's grants (rule 26)."""

    def has_restarted_after(self: detector.Peer, incarnation: int) -> bool:
        return self.heartbeat is not None and self.heartbeat.incarnation > incarnation

    patch_attribute(stack, detector.Peer, "has_restarted_after", has_restarted_after)
