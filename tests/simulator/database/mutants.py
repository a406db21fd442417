"""Deliberate bugs in the replication protocol, which the adversary must turn into lost commits."""

from collections.abc import Callable, Collection
from contextlib import ExitStack
from typing import Any
from unittest.mock import patch

from msgspec.structs import replace

from hamgr.databases.promotion import election, history, promotion, restore, suspension, sync_set
from hamgr.databases.promotion.follower import Follower
from hamgr.databases.promotion.local import LocalState
from hamgr.databases.promotion.member import Member
from hamgr.databases.promotion.model import (
    NO_POSITION,
    Branch,
    History,
    Position,
    PromotionObservation,
    PromotionReport,
    Stored,
    SyncSet,
)
from hamgr.databases.promotion.suspension import Suspension
from hamgr.model.database.state import NO_BALLOT, State
from hamgr.model.types import NEVER, NodeName
from tests.simulator.database.server import Server

UNSAFE = ("lost commit", "two primaries", "damaged data")


def position_read_before_detach(stack: ExitStack) -> None:
    """A member reports its position as final while it may still receive and acknowledge."""
    flushed_positions_forgotten(stack)  # Rule R10 would raise an alarm before a commit is lost.
    observe = LocalState.observe

    def mutated(self: LocalState, seen: PromotionObservation) -> None:
        observe(self, replace(seen, settled=True))

    stack.enter_context(patch.object(LocalState, "observe", mutated))


def end_read_while_receiving(stack: ExitStack) -> None:
    """A lagging member reports the end of its log before its receiver has stopped."""
    stack.enter_context(patch.object(Server, "find_end", lambda self: len(self.data.log)))


def backlog_ignored(stack: ExitStack) -> None:
    """A lagging member reports what it has replayed as its final position."""
    observe = LocalState.observe

    def mutated(self: LocalState, seen: PromotionObservation) -> None:
        observe(self, replace(seen, end=seen.end and seen.offset))

    stack.enter_context(patch.object(LocalState, "observe", mutated))


def partial_record_reported(stack: ExitStack) -> None:
    """A lagging member reports its flushed offset, which no replay can reach."""
    find_end = Server.find_end
    stack.enter_context(patch.object(Server, "find_end", lambda s: find_end(s) and s.received))


def detach_forgotten_at_restart(stack: ExitStack) -> None:
    """A restarted member has forgotten its promise, and follows a replaced primary again."""
    initialize = LocalState.__init__

    def mutated(self: LocalState, node: NodeName, policy: Any, stored: Stored) -> None:
        initialize(self, node, policy, replace(stored, promised=NO_BALLOT))

    stack.enter_context(patch.object(LocalState, "__init__", mutated))


def offset_compared_without_epoch(stack: ExitStack) -> None:
    """The longest log wins, even if it ends on an abandoned branch."""

    def mutated(report: PromotionReport) -> Position:
        return Position(NO_BALLOT, report.offset)

    stack.enter_context(patch.object(election, "rank", mutated))


def sync_set_changed_in_wrong_order(stack: ExitStack) -> None:
    """The record changes first where the setting should, and the other way round."""
    needs_barrier = sync_set.needs_barrier

    def mutated(current: Collection[NodeName], target: Collection[NodeName]) -> bool:
        return current != target and not needs_barrier(current, target)

    stack.enter_context(patch.object(sync_set, "needs_barrier", mutated))


def superseded_primary_believed(stack: ExitStack) -> None:
    """Replicas rate themselves against a primary of an earlier ballot, which blocks a failover."""
    stack.enter_context(patch.object(election, "is_superseded", lambda *_: False))


def barrier_skipped(stack: ExitStack) -> None:
    """The record changes before a synchronous replica has the earlier commits."""
    stack.enter_context(
        patch.object(sync_set.SyncSetManager, "_has_passed_barrier", lambda *_: True)
    )


def too_few_members_detached(stack: ExitStack) -> None:
    """Any member of the sync set may be promoted alone."""

    def mutated(record: SyncSet, nodes: Collection[NodeName]) -> bool:
        return any(member in nodes for member in record.members)

    stack.enter_context(patch.object(election, "has_every_commit", mutated))


def sync_set_read_from_minority(stack: ExitStack) -> None:
    """A candidate trusts its own copy of the sync set."""
    stack.enter_context(patch.object(election, "has_majority", lambda *_: True))
    stack.enter_context(patch("hamgr.databases.promotion.promotion.is_committed", lambda *_: True))


def sync_set_used_before_commit(stack: ExitStack) -> None:
    """The primary commits alone before a majority has stored that it does."""
    stack.enter_context(patch.object(sync_set, "is_committed", lambda *_: True))


def first_record_from_candidate(stack: ExitStack) -> None:
    """A voter without a record believes any candidate that has written one."""
    awaited_voters = LocalState.awaited_voters

    def mutated(self: LocalState, now: int) -> list[NodeName]:
        is_asked = any(peer.state is State.PROMOTING for peer in self.peers(now))
        return [] if is_asked else awaited_voters(self, now)

    stack.enter_context(patch.object(LocalState, "awaited_voters", mutated))


def first_record_from_minority(stack: ExitStack) -> None:
    """A node without a record believes any record in which it is no voter."""
    awaited_voters = LocalState.awaited_voters

    def mutated(self: LocalState, now: int) -> list[NodeName]:
        record = election.newest_sync_set(self.peers(now))
        return awaited_voters(self, now) if record and self.node in record.voters else []

    stack.enter_context(patch.object(LocalState, "awaited_voters", mutated))


def followed_without_record(stack: ExitStack) -> None:
    """A member that has lost its promise follows a replaced primary."""
    stack.enter_context(patch.object(LocalState, "upstream", LocalState.primary))


def ambiguous_timeline_rewound(stack: ExitStack) -> None:
    """A member is rewound although another ballot has used the number of its timeline."""
    stack.enter_context(patch.object(history, "is_ambiguous", lambda *_: False))


def interrupted_rewind_trusted(stack: ExitStack) -> None:
    """A member uses its data after a failed rewind, without evidence that it is unchanged."""
    observe = Follower.observe

    def mutated(self: Follower, seen: PromotionObservation) -> None:
        observe(self, replace(seen, is_changed_by_rewind=False))

    stack.enter_context(patch.object(Follower, "observe", mutated))


def copied_without_diagnosis(stack: ExitStack) -> None:
    """A replica is copied only because it does not stream."""
    observe = LocalState.observe

    def mutated(self: LocalState, seen: PromotionObservation) -> None:
        is_stalled = self.source and self.position and not seen.streaming
        observe(self, replace(seen, copy_reason="no streaming") if is_stalled else seen)

    stack.enter_context(patch.object(LocalState, "observe", mutated))


def own_position_forgotten(stack: ExitStack) -> None:
    """A member does not compare its log with the position that it once had."""
    stack.enter_context(patch.object(LocalState, "recall", lambda *_: None))


def positions_of_peers_forgotten(stack: ExitStack) -> None:
    """A node remembers only its own position, which a restore of its machine resets."""
    recall = LocalState.recall

    def mutated(self: LocalState, reached: dict[NodeName, Position]) -> None:
        recall(self, {self.node: reached.get(self.node, NO_POSITION)})

    stack.enter_context(patch.object(LocalState, "recall", mutated))


def positions_of_replicas_ignored(stack: ExitStack) -> None:
    """A former primary counts although a replica has more of its log."""
    stack.enter_context(patch.object(election, "proven_position", lambda *_: NO_POSITION))


def starting_members_not_awaited(stack: ExitStack) -> None:
    """The last primary is promoted before any replica has finished its recovery."""
    stack.enter_context(patch.object(election, "awaited_members", lambda *_: []))


def flushed_positions_forgotten(stack: ExitStack) -> None:
    """Only replayed positions are remembered."""
    stack.enter_context(patch.object(LocalState, "_flushed_positions", lambda _: {}))


def restarted_replica_trusted(stack: ExitStack) -> None:
    """A replica that may have been restored is promoted while the other members start."""
    stack.enter_context(patch.object(election, "relies_on_restarted_member", lambda *_: False))


def intact_copy_rewound(stack: ExitStack) -> None:
    """A member discards commits that the primary has lost."""
    stack.enter_context(patch.object(history, "is_lost_by_author", lambda *_: False))


def partial_record_remembered(stack: ExitStack) -> None:
    """A primary expects to recover up to its flushed offset, and raises a false alarm."""

    def mutated(self: LocalState) -> Position:
        return self.position or NO_POSITION

    stack.enter_context(patch.object(LocalState, "_durable_position", mutated))


def resumed_on_earlier_reports(stack: ExitStack) -> None:
    """A suspended primary takes reports from before its new grant as the voters' confirmation."""

    def mutated(self: Suspension) -> None:
        self.is_resuming = True

    stack.enter_context(patch.object(Suspension, "resume", mutated))


def resumed_without_majority(stack: ExitStack) -> None:
    """A new grant alone resumes a suspended primary."""
    stack.enter_context(patch.object(suspension, "is_committed", lambda *_: True))


def resumed_without_grant(stack: ExitStack) -> None:
    """A suspended primary resumes as soon as the voters answer."""
    is_confirmed = Suspension.is_confirmed

    def mutated(self: Suspension, now: int) -> bool:
        if not self.is_resuming:
            self.resume()
        return is_confirmed(self, now)

    stack.enter_context(patch.object(Suspension, "is_confirmed", mutated))


def suspension_unbounded(stack: ExitStack) -> None:
    """A suspended primary still runs when the hold of its clients ends."""
    stack.enter_context(patch.object(suspension, "SUSPENSION_MAX", NEVER))


def asynchronous_primary_suspended(stack: ExitStack) -> None:
    """A primary that commits alone keeps running while it is replaced."""
    stack.enter_context(patch.object(Suspension, "obstacle", lambda *_: None))


def sync_set_shrunk_while_suspended(stack: ExitStack) -> None:
    """A suspended primary removes the replicas that it cannot reach."""
    stack.enter_context(patch.object(Member, "is_serving", Member.is_primary))


def kill_trusted_during_start(stack: ExitStack) -> None:
    """A kill confirms a demotion although a restart of the primary is waiting for the disk."""
    stack.enter_context(patch.object(Member, "_may_start_server", lambda _: False))


def superseded_primary_found(stack: ExitStack) -> None:
    """A worker that starts in maintenance takes charge of any primary."""
    is_primary = property(lambda local: local.seen.primary)
    stack.enter_context(patch.object(LocalState, "is_last_promoted", is_primary))


def replaced_data_counted(stack: ExitStack) -> None:
    """A member's data counts whatever its origin."""
    stack.enter_context(patch.object(election, "is_replaced", lambda *_: False))


def positions_kept_after_restore(stack: ExitStack) -> None:
    """Restored data is compared with the positions that the voters remember."""

    def mutated(_: object, timeline: int) -> History:
        return (Branch(NO_BALLOT, 0, timeline),)

    stack.enter_context(patch.object(restore, "restored_history", mutated))


def commit_before_copy(stack: ExitStack) -> None:
    """A primary commits alone although its record says that no commit has been acknowledged."""
    setting = sync_set.sync_replicas_for

    def mutated(policy: Any, record: SyncSet, members: Collection[NodeName]) -> object:
        return setting(policy, replace(record, awaits_copy=False), members)

    stack.enter_context(patch.object(sync_set, "sync_replicas_for", mutated))
    stack.enter_context(patch.object(promotion, "sync_replicas_for", mutated))


def former_data_returns_late(stack: ExitStack) -> None:
    """The record still names the data from before an upgrade when the new data commits."""

    def mutated(record: SyncSet, **changes: Any) -> SyncSet:
        return replace(record, **(changes | {"former": record.former}))

    stack.enter_context(patch.object(sync_set, "replace", mutated))


MUTANTS: dict[str, Callable[[ExitStack], None]] = {
    mutant.__name__.replace("_", "-"): mutant
    for mutant in (
        position_read_before_detach,
        end_read_while_receiving,
        backlog_ignored,
        partial_record_reported,
        detach_forgotten_at_restart,
        offset_compared_without_epoch,
        sync_set_changed_in_wrong_order,
        superseded_primary_believed,
        barrier_skipped,
        too_few_members_detached,
        sync_set_read_from_minority,
        sync_set_used_before_commit,
        first_record_from_candidate,
        first_record_from_minority,
        followed_without_record,
        ambiguous_timeline_rewound,
        interrupted_rewind_trusted,
        copied_without_diagnosis,
        own_position_forgotten,
        positions_of_peers_forgotten,
        positions_of_replicas_ignored,
        starting_members_not_awaited,
        flushed_positions_forgotten,
        restarted_replica_trusted,
        intact_copy_rewound,
        partial_record_remembered,
        resumed_on_earlier_reports,
        resumed_without_majority,
        resumed_without_grant,
        suspension_unbounded,
        asynchronous_primary_suspended,
        sync_set_shrunk_while_suspended,
        kill_trusted_during_start,
        superseded_primary_found,
        replaced_data_counted,
        positions_kept_after_restore,
        commit_before_copy,
        former_data_returns_late,
    )
}
