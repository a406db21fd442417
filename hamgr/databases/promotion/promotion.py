"""Takes a detached replica through the steps of a promotion (rules R4 to R6).

Invariant: the server is promoted only after it has received the log of the best member, and a
majority of the voters has stored a record under this ballot.
"""

from msgspec.structs import replace

from hamgr.databases.promotion import election, history
from hamgr.databases.promotion.local import LocalState
from hamgr.databases.promotion.model import (
    Action,
    Branch,
    CommitLoss,
    CommitMode,
    Create,
    Data,
    Promote,
    PromotionReport,
    SyncSet,
)
from hamgr.databases.promotion.sync_set import is_committed, sync_replicas_for
from hamgr.model.database.state import NO_BALLOT, Ballot, State
from hamgr.model.types import SECOND, Duration, Instant, NodeName

WAIT_MAX: Duration = 5 * SECOND
"""How long a promotion may be impossible, or a catch-up make no progress, before it fails."""
LOSS_WAIT: Duration = 3 * SECOND
"""How long a promotion that may lose commits waits for the positions of reachable members."""
REPLAY_WAIT: Duration = 3 * SECOND // 10
"""How long a candidate waits for a replica to finish its replay, rather than commit alone."""


class Promotion:
    """One attempt of this node to become primary."""

    def __init__(self, local: LocalState, ballot: Ballot, now: Instant) -> None:
        self.ballot = ballot
        self.failure: str | None = None
        """Why the attempt has failed, or None."""
        self.unusable: set[NodeName] = set()
        """The members whose log this node has failed to receive."""
        self.is_complete = False
        """Whether the action that promotes the server has been issued."""
        self._local = local
        self._began = self._possible_at = now
        self._goal: PromotionReport | None = None
        """The member from which the server is catching up."""
        self._progress = 0, now
        self._elected_at: Instant | None = None
        """When the positions first sufficed."""
        self._loss = CommitLoss.NONE

    def decide(self, now: Instant, forced: bool) -> Action | None:
        """Return the next action. A detached server has finished its recovery."""
        local = self._local
        if local.replay.is_slow and not forced:
            own = local.report(State.PROMOTING)
            if quicker := election.quicker_member(local.policy, own, local.peers(now)):
                self.failure = f"the replay lags, so {quicker} can take over sooner"
                return None
        if self._goal is not None and self._is_catching_up(self._goal, now):
            return None
        self._goal = None
        # An attached server could acknowledge commits of the former primary during the election.
        if local.seen.system and not local.final:
            return local.detach()
        record = local.stored.sync_set
        if record is None or record.ballot != self.ballot:
            return self._elect(now, forced)
        # Otherwise the next candidate could read the previous record from a majority, and be
        # promoted without the commits of this primary.
        if not is_committed(record, [local.report(State.PROMOTING), *local.peers(now)]):
            return None
        # A new, empty database shares no history with former members.
        gap = 0 if local.seen.unused else local.seen.timelines_to_skip
        if gap is None:
            return None
        following = local.seen.timeline + 1
        timeline = following + gap
        branch = Branch(self.ballot, local.seen.offset, timeline, self._loss)
        local.store(history=history.extend(local.stored.history, branch), is_protected=False)
        local.detached = local.final = False
        self.is_complete = True
        skipped = tuple(range(following, timeline))
        return Promote(sync_replicas_for(local.policy, record, record.members), skipped)

    def _is_catching_up(self, goal: PromotionReport, now: Instant) -> bool:
        offset = self._local.seen.offset
        # A source that has restarted sends only what it has replayed.
        work = offset + sum(p.offset for p in self._local.peers(now) if p.node == goal.node)
        if work > self._progress[0]:
            self._progress = work, now
        if now - self._progress[1] > WAIT_MAX:
            self.unusable.add(goal.node)
            return False
        return offset < election.rank(goal).offset and self._local.source is not None

    def _elect(self, now: Instant, forced: bool) -> Action | None:
        """Catch up with the newest data, and then store the sync set under the new ballot."""
        local = self._local
        own = local.report(State.PROMOTING)
        peers = local.peers(now)
        # A node that has not promised this ballot can still acknowledge the former primary's
        # commits, or store the record with which that primary commits alone.
        promised = [peer for peer in peers if peer.promised == self.ballot]
        evaluation = election.evaluate(
            local.policy, own, promised, final=True, forced=forced, unusable=self.unusable
        )
        if evaluation.obstacle:
            prediction = election.evaluate(
                local.policy, own, peers, final=False, unusable=self.unusable
            )
            if not prediction.obstacle:
                self._possible_at = now
            elif now - self._possible_at > WAIT_MAX:
                self.failure = prediction.obstacle
            return None
        if not forced and election.awaited_members(own, peers):
            return None
        is_awaited = any(peer not in promised or (peer.system and not peer.final) for peer in peers)
        # A reachable member that has yet to detach may have the commits that would be lost.
        if evaluation.loss and is_awaited and now - self._began < LOSS_WAIT:
            return None
        self._elected_at = self._elected_at or now
        # The record says that its author has every acknowledged commit. If it were stored before
        # the catch-up, the next candidate would trust this node's shorter log.
        if evaluation.source is not None:
            self._goal = evaluation.source
            self._progress = (own.offset, now)
            return local.follow(evaluation.source)
        if not own.system:
            return Create()
        self._loss = evaluation.loss
        record = self._next_sync_set(own, promised, peers)
        may_gain_replica = len(record.members) == 1 and any(
            peer.is_replaying and not peer.is_lagging for peer in promised
        )
        if may_gain_replica and not self._loss and now - self._elected_at < REPLAY_WAIT:
            return None
        # Such data is adopted, so its past is unknown, unless it is the copy of restored data.
        if own.position is None and not (record.awaits_copy and own.history):
            local.store(history=(Branch(NO_BALLOT, 0, own.timeline),))
        local.store(sync_set=record, data=Data.VALID, origin=record.origin)
        return self.decide(now, forced)

    def _next_sync_set(
        self, own: PromotionReport, promised: list[PromotionReport], peers: list[PromotionReport]
    ) -> SyncSet:
        policy = self._local.policy
        alone = (own.node,)
        previous = election.record_for(own.origin, election.newest_sync_set((own, *promised)))
        origin = previous.origin if previous else NO_BALLOT
        record = SyncSet(self.ballot, 0, own.node, own.system, alone, alone, origin)
        if previous and previous.awaits_copy:
            record = replace(record, awaits_copy=True, former=previous.former)
        if previous is None or self._loss is CommitLoss.ACCEPTED:
            # A voter without a record could not commit this one (rule R4). It joins by rule R7.
            present = (own.node, *(peer.node for peer in promised if peer.sync_set is not None))
            voters = tuple(node for node in policy.voters if node in present)
            return replace(record, voters=voters or alone)
        # With no other member left, waiting for `replica_timeout` would only prolong the outage.
        # The last report of a primary that has just failed is still current.
        alive = [peer for peer in peers if peer in promised or peer.node != previous.primary]
        able = [peer for peer in alive if not (peer.is_replaying or peer.is_lagging)]
        has_replica = any(peer.node in previous.members and peer.position for peer in able)
        if (
            self._loss
            or record.awaits_copy
            or not (has_replica or policy.mode is CommitMode.STRICT)
        ):
            return replace(record, voters=previous.voters)
        members = tuple(sorted({*previous.members, own.node}))
        return replace(record, members=members, voters=previous.voters)
