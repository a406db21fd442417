"""What each mistake does to the core, in leases, seats, accusations and rights: letter and rule.

Each patches from outside, until the stack ends; the engine itself has no switches.
"""

from contextlib import ExitStack
from typing import Any
from unittest.mock import patch

from msgspec.structs import replace

from hamgr.engine import detector, grants, record_cache, sender
from hamgr.engine import lease as seat
from hamgr.engine.detector import FailureDetector
from hamgr.engine.engine import Engine
from hamgr.engine.leader import election, inputs, planner, reconfigure
from hamgr.engine.lease import Lease
from hamgr.engine.view import ClusterView
from hamgr.model.effects import Effect, SetDeadline
from hamgr.model.records import Grant, GroupPlan
from hamgr.model.timing import Timing, timing_for_interval
from hamgr.model.types import NO_LEASE_ID, MemberState, Outcome
from hamgr.simulation import scenario as scenarios
from hamgr.simulation.agent import SimulatedAgent


def put(stack: ExitStack, owner: Any, name: str, wrong: Any) -> None:
    """Patch, until the stack ends."""
    stack.enter_context(patch.object(owner, name, wrong))


def evicts_on_own_suspicion(stack: ExitStack) -> None:
    """(a) Rule 9."""

    def blocked(self: ClusterView, node: str, life: Any, now: int) -> tuple[str, ...]:
        accusers = self.detector.suspecters(node, life, now)
        return accusers if self.node in accusers else ()

    put(stack, ClusterView, "evicted_by", blocked)


def eviction_threshold_too_low(stack: ExitStack) -> None:
    """(b) Rule 9."""

    def blocks(voters: tuple[str, ...], node: str, accusers: Any) -> bool:
        needed = len(voters) - detector.majority(voters)
        return sum(voter in accusers and voter != node for voter in voters) >= needed

    put(stack, detector, "_evicts", blocks)


def successor_dropped_with_holder(stack: ExitStack) -> None:
    """(c) Rule 18."""
    grant = planner._remove_ended_grants

    def drop_out(draft: Any, spec: Any, group: GroupPlan) -> GroupPlan:
        holder = group.holder
        if holder is not None and draft.is_ended(holder, spec.name, group.maintenance):
            group = replace(group, successor=None)
        return grant(draft, spec, group)

    put(stack, planner, "_remove_ended_grants", drop_out)


def valid_zk_lease_ignored(stack: ExitStack) -> None:
    """(d) Rule 17."""
    for module in (inputs, election):
        put(stack, module, "zk_lease_wait", lambda timing: 0)


def failure_timeout_below_lease(stack: ExitStack) -> None:
    """(g) PROTOCOL: Times."""

    def times(interval: int) -> Timing:
        grant = timing_for_interval(interval)
        return replace(grant, lease=grant.failure_timeout, failure_timeout=grant.lease * 8 // 10)

    put(stack, scenarios, "timing_for_interval", times)
    put(stack, FailureDetector, "_timeout_for", lambda self, heartbeat: self.timing.failure_timeout)
    put(stack, record_cache, "_unsafe", lambda plan: "")


def acks_after_expiry(stack: ExitStack) -> None:
    """(h) Rule 2."""

    class Holds:
        def __init__(self, keeper: Any) -> None:
            self._keeper = keeper

        def __getattr__(self, name: str) -> Any:
            return (lambda now: True) if name == "is_valid" else getattr(self._keeper, name)

    grant = sender.HeartbeatBuilder.acks_heartbeat

    def credits(self: Any, peer: Any, now: int) -> bool:
        keeper = self._lease_manager
        self._lease_manager = Holds(keeper)
        try:
            return grant(self, peer, now)
        finally:
            self._lease_manager = keeper

    put(stack, sender.HeartbeatBuilder, "acks_heartbeat", credits)


def suspicion_withdrawn(stack: ExitStack) -> None:
    """(i) Rule 8."""
    grant = FailureDetector.receive

    def hear(self: FailureDetector, heartbeat: Any, ring: int, now: int) -> bool:
        is_news = grant(self, heartbeat, ring, now)
        if is_news:
            self.peers[heartbeat.sender].suspected = NO_LEASE_ID
        return is_news

    put(stack, FailureDetector, "receive", hear)


def restarted_voter_acks_at_once(stack: ExitStack) -> None:
    """(j) Rule 2."""
    put(stack, FailureDetector, "may_ack", lambda self, peer, now: True)


def ack_delay_counted_from_startup(stack: ExitStack) -> None:
    """(bb) Rule 2: counted from the voter's own start."""
    init, grant = FailureDetector.__init__, FailureDetector.receive

    def begin(self: Any, node: Any, incarnation: int, peers: Any, timing: Any, now: int) -> None:
        init(self, node, incarnation, peers, timing, now)
        self.begun = now

    def hear(self: Any, heartbeat: Any, ring: int, now: int) -> bool:
        is_news = grant(self, heartbeat, ring, now)
        self.peers[heartbeat.sender].first_seen_at = self.begun
        return is_news

    put(stack, FailureDetector, "__init__", begin)
    put(stack, FailureDetector, "receive", hear)


def old_suspicions_counted(stack: ExitStack) -> None:
    """(k) Rule 9."""
    put(stack, FailureDetector, "is_fresh", lambda self, peer, now: True)


def dead_voters_counted_at_once(stack: ExitStack) -> None:
    """(l) Rule 17."""

    def is_gone(self: ClusterView, node: str, now: int) -> bool:
        seen = self.members.get(node)
        return seen is not None and seen.record.state in (MemberState.DEAD, MemberState.LEFT)

    put(stack, ClusterView, "is_gone", is_gone)


def deadman_deadline_not_lowered(stack: ExitStack) -> None:
    """(m) Rule 7."""
    grant = Engine.handle

    def handle(self: Engine, event: Any, now: int) -> list[Effect]:
        effects = grant(self, event, now)
        raised = max(
            getattr(self, "_raised", 0),
            *(one.deadline for one in effects if isinstance(one, SetDeadline)),
            0,
        )
        self._raised = raised  # type: ignore[attr-defined]
        return [
            replace(one, deadline=raised) if isinstance(one, SetDeadline) else one
            for one in effects
        ]

    put(stack, Engine, "handle", handle)


def deadman_armed_before_deadline(stack: ExitStack) -> None:
    """Rules 4, 22: a switch that is armed without a lease acts at once."""
    grant = Engine.handle

    def handle(self: Engine, event: Any, now: int) -> list[Effect]:
        return sorted(grant(self, event, now), key=lambda one: isinstance(one, SetDeadline))

    put(stack, Engine, "handle", handle)


def expiry_not_final(stack: ExitStack) -> None:
    """(n) Rule 4."""

    def check(self: Any, now: int, effects: list[Effect]) -> None:
        held, holds = self.__dict__.get("held", False), self.lease_manager.is_valid(now)
        self.__dict__["held"] = holds
        self._send_now |= held and not holds

    put(stack, Engine, "_check_lease", check)
    put(stack, grants.GrantState, "_is_usable", lambda own, grant, view: True)


def zk_lease_dated_from_reply(stack: ExitStack) -> None:
    """(o) Rule 6."""
    grant = seat.LeaseManager.answered

    def answered(self: Any, write: int, outcome: Outcome, versions: Any, now: int) -> bool:
        if self.pending is not None and self.pending.write == write:
            self.pending = self.pending._replace(sent=now)
        return grant(self, write, outcome, versions, now)

    put(stack, seat.LeaseManager, "answered", answered)


def successor_during_zk_lease(stack: ExitStack) -> None:
    """(p) Rule 18."""
    grant = planner._plan_successor

    def care_for_heir(draft: Any, spec: Any, group: GroupPlan, wanted: str, frozen: bool) -> None:
        members = dict(draft.view.members)
        for name, seen in members.items():
            if seen.record.state is MemberState.ZK_LEASE:
                draft.view.records.members[name] = seen._replace(
                    record=replace(seen.record, state=MemberState.ONLINE)
                )
        try:
            grant(draft, spec, group, wanted, frozen)
        finally:
            draft.view.records.members.update(members)

    put(stack, planner, "_plan_successor", care_for_heir)


def zk_lease_renewed_by_read(stack: ExitStack) -> None:
    """(q) Rule 6."""
    grant = seat.LeaseManager.on_member_record

    def on_member_record(self: Any, now: int) -> None:
        grant(self, now)
        seen = self.record
        if (
            self.state is seat.LeaseState.ZK_LEASE
            and seen is not None
            and (seen.state is MemberState.ZK_LEASE)
        ):
            self.lease.extend_zk_lease(now + self._view.timing.zk_lease_validity)

    put(stack, seat.LeaseManager, "on_member_record", on_member_record)

    handle = Engine.handle

    def handle_and_read(self: Any, event: Any, now: int) -> list[Effect]:
        if self.lease_manager.state is seat.LeaseState.ZK_LEASE and self.view.records.connected:
            self.lease_manager.on_member_record(now)
        return handle(self, event, now)

    put(stack, Engine, "handle", handle_and_read)


def released_before_stopped(stack: ExitStack) -> None:
    """(r) Rule 11."""

    def release_abandoned(self: Any, *_: Any) -> bool:
        news = self.abandoned > self.released
        self.released = max(self.released, self.abandoned)
        return bool(news)

    put(stack, grants.GrantState, "release_abandoned", release_abandoned)


def generation_bump_for_first_group(stack: ExitStack) -> None:
    """(s) Rule 19."""
    grant = reconfigure._write_new_generation

    def carry_over(draft: Any, node: str, owned: dict[str, GroupPlan]) -> None:
        grant(draft, node, dict(list(owned.items())[:1]))

    put(stack, reconfigure, "_write_new_generation", carry_over)


def suspicion_skips_older_generations(stack: ExitStack) -> None:
    """(t) Rule 8."""
    grant = sender.HeartbeatBuilder.acks_heartbeat

    def credits(self: Any, peer: Any, now: int) -> bool:
        accused = peer.suspected
        if peer.heartbeat is not None and accused > peer.heartbeat.lease_id:
            peer.suspected = NO_LEASE_ID
        try:
            return grant(self, peer, now)
        finally:
            peer.suspected = accused

    put(stack, sender.HeartbeatBuilder, "acks_heartbeat", credits)


def startup_cleanup_skipped(stack: ExitStack) -> None:
    """(u) Rule 21."""
    put(stack, SimulatedAgent, "_clean", lambda self: self._begin_incarnation())


def old_generation_still_used(stack: ExitStack) -> None:
    """(aa) Rule 5."""

    def has_ended(self: Any, life: Any) -> bool:
        return bool(life.incarnation != self._view.incarnation)

    put(stack, seat.LeaseManager, "has_ended", has_ended)
    put(
        stack,
        grants,
        "_names_own_lease",
        lambda grant, view, keeper: (
            grant.node == view.node and grant.incarnation == view.incarnation
        ),
    )


def lease_dated_from_ack_arrival(stack: ExitStack) -> None:
    """Words: a credit's time is the send time of the heartbeat."""
    grant = Lease.add_ack
    heard = Engine._receive

    def hear(self: Any, heartbeat: Any, ring: int, now: int, effects: Any) -> None:
        self.lease_manager.lease.__dict__["now"] = now
        heard(self, heartbeat, ring, now, effects)

    def credit(self: Any, voter: str, sent: int) -> None:
        grant(self, voter, max(sent, self.__dict__.get("now", sent)))

    put(stack, Engine, "_receive", hear)
    put(stack, Lease, "add_ack", credit)


def unseen_peer_never_suspected(stack: ExitStack) -> None:
    """(y) Rule 8."""
    grant = FailureDetector.suspect_unreachable

    def accuse(self: FailureDetector, now: int) -> Any:
        for peer in self.peers.values():
            if peer.heartbeat is None:
                peer.suspect_at = now + self.timing.failure_timeout
        return grant(self, now)

    put(stack, FailureDetector, "suspect_unreachable", accuse)


def stale_suspicions_not_reported(stack: ExitStack) -> None:
    """(z) Rule 19."""
    put(stack, sender.HeartbeatBuilder, "stale_suspicions", lambda self, now: ())


def epoch_reused(stack: ExitStack) -> None:
    """Rule 18."""

    def new_right(draft: Any, node: str, group: GroupPlan) -> Grant:
        life = draft.view.members[node].record.lease_id
        return Grant(
            node=node,
            incarnation=life.incarnation,
            generation=life.generation,
            epoch=max(1, group.max_epoch),
        )

    put(stack, planner, "_new_grant", new_right)
