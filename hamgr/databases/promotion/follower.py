"""Makes a replica follow the primary, after a rewind or from a new copy if needed (rule R8).

Invariant: a repair needs a diagnosis or an operator's request, and keeps the data that may be the
only copy of a commit. Data that is partly replaced is never used.
"""

from hamgr.databases.promotion import election, history
from hamgr.databases.promotion.history import Relation
from hamgr.databases.promotion.local import LocalState
from hamgr.databases.promotion.model import (
    Action,
    CommitLoss,
    Data,
    Fetch,
    History,
    Install,
    Position,
    PromotionObservation,
    PromotionReport,
    Rewind,
    Stop,
)
from hamgr.model.database import remedies
from hamgr.model.database.state import NO_BALLOT
from hamgr.model.retry import RetryPolicy
from hamgr.model.types import SECOND, Instant

REPAIR_RETRY = RetryPolicy(2 * SECOND, 300 * SECOND)
"""The pauses between failed rewinds or copies from one primary."""
START_FAILURES_MAX = 3
"""How many failed starts show that waiting does not help. Rewound data is then copied."""
_AMBIGUOUS = "two promotions have used the same timeline number"
_REINIT = "run `hamgr database reinit` to copy the primary"


class Follower:
    """The replica's part in the protocol."""

    def __init__(self, local: LocalState) -> None:
        self.reinitialize = False
        """An operator has asked for a new copy."""
        self.error: str | None = None
        """Why the last rewind or copy failed, for as long as one is needed."""
        self._copy_reason: str | None = None
        """The diagnosis that the data cannot follow the primary."""
        self._failures = 0
        self._retry_at: Instant = 0
        self._ballot = local.stored.promised
        """The ballot to which the diagnosis and the failures belong."""
        self._failed_starts: int | None = None
        """The failed starts since a rewind. None unless the last repair was a rewind."""
        self._local = local
        self._rebuild_from: PromotionReport | None = None
        """The primary that is the source of the rewind or copy in progress."""
        self._pending: Rewind | Install | None = None
        """The action to perform once the server has stopped."""

    @property
    def is_streaming(self) -> bool:
        """Whether the server receives the newest branch from the primary that it may follow."""
        local = self._local
        return (
            local.source is not None
            and local.source[1] == local.stored.promised
            and bool(local.stored.history)
            and local.seen.streaming == local.stored.history[-1].timeline
        )

    def data_problem(self, now: Instant) -> str | None:
        """Return why the local data must not be used or replaced without an operator, or None."""
        local = self._local
        data = local.stored.data
        seen = local.seen
        expected = local.system(now)
        if not seen.is_changed_by_rewind:
            data = local.stored.before_rewind or data
        elif data is Data.NEW:
            return "a rewind has left the data unusable; the node needs a primary to copy"
        if not local.examined or data is Data.REBUILDING or not expected:
            return None
        if local.is_replaced:
            record = local.stored.sync_set
            remedy = remedies.restore(
                "start the node that has the new data, or repeat {}",
                is_served=local.primary(now) is not None
                or any(record and peer.origin == record.origin for peer in local.peers(now)),
                otherwise=self.error or "it gets a copy of the new data",
            )
            return f"{election.REPLACED}; {remedy}"
        if not seen.system:
            missing = f"the data directory is missing or empty; mount its file system, or {_REINIT}"
            return None if data is Data.NEW else missing
        if seen.system == expected or (data is Data.NEW and (seen.unused or not local.final)):
            return None
        return (
            f"the data has system identifier {seen.system}, but the cluster has {expected}; "
            f"mount the right file system, or {_REINIT}"
        )

    def loss_problem(self, now: Instant) -> str | None:
        """Return a message if this member or the primary has lost data (rules R4, R10), or None."""
        if awaited := ", ".join(self._local.awaited_voters(now)):
            return (
                "this node is new or has lost its state directory, and neither votes nor "
                f"replicates until the other voters confirm the sync set; start {awaited}, or "
                "repair the network"
            )
        if self._local.stored.is_protected:
            return (
                "this node has commits that the primary lost, as after a restore from a snapshot, "
                "so its data is left unchanged; see 'Restored snapshots' in "
                "docs/reference/drivers/postgresql.md, or keep that data aside and the primary "
                f"in service: {_REINIT}"
            )
        if self._local.has_lost_data:
            return (
                "the data is older than it was, as after a restore from a snapshot; this node "
                "cannot be promoted until it has caught up with a primary or the loss is accepted; "
                "see `hamgr database status`"
            )
        return None

    def request_copy(self) -> None:
        """Copy the primary at once, at an operator's request."""
        self.reinitialize = True
        self._failures = 0
        self._retry_at = 0

    def observe(self, seen: PromotionObservation) -> None:
        """Withdraw the decisions that an observation or a new ballot has made obsolete."""
        local = self._local
        # None is no evidence. An interrupted rewind may have changed some files, and the member
        # would run on damaged data.
        if local.stored.before_rewind is not None and seen.is_changed_by_rewind is False:
            local.store(data=local.stored.before_rewind, before_rewind=None)
        # The node has lost its state during a rewind, and only the data still shows that.
        if local.stored.data is Data.NEW and seen.is_changed_by_rewind and local.stored.sync_set:
            local.store(data=Data.REBUILDING)
        if self._ballot != local.stored.promised or (self.is_streaming and not self.reinitialize):
            self._ballot = local.stored.promised
            self._failures = 0
            self._retry_at = 0
            self._copy_reason = self.error = None

    def note_exit(self) -> None:
        """Record that the server has exited or has failed to start."""
        local = self._local
        if self._failed_starts is not None and local.stored.data is Data.UNVERIFIED:
            self._failed_starts += not local.seen.problem
            if self._failed_starts >= START_FAILURES_MAX:
                self._copy_reason = "the rewound data does not start"

    def rebuild(self, now: Instant) -> Action | None:
        """Return the next action that replaces or rewinds the data, or None if none is due."""
        local = self._local
        primary = self._local.upstream(now)
        source = self._rebuild_from
        if self._pending is not None and source and source.promised == local.stored.promised:
            if local.seen.running:
                return Stop(clean=isinstance(self._pending, Rewind))
            action, self._pending = self._pending, None
            local.final = False
            before = local.stored.data if isinstance(action, Rewind) else None
            # Without this mark, half-replaced data would count as valid after a crash.
            local.store(data=Data.REBUILDING, before_rewind=before)
            return action
        self._pending = None
        if primary is None or not primary.serves_copies or now < self._retry_at:
            return None
        if not (reason := self._find_copy_reason(primary, now)):
            return None
        # The copy must contain everything that this member has acknowledged.
        if local.seen.running and not local.detached:
            return local.detach()
        self._rebuild_from = primary
        keep = self._may_be_only_copy(primary.system, primary.history)
        return Fetch(primary.node, reason, keep, is_ambiguous=self._copy_reason == _AMBIGUOUS)

    def may_continue_copy(self, now: Instant) -> bool:
        """Return whether the copy in progress is still useful, and delays no failover.

        A copy can take hours, and cannot be resumed. It therefore outlasts a gap in its source's
        reports, as during a restart of that worker, and fails by itself if the source has failed.
        """
        local = self._local
        source = self._rebuild_from
        if local.primary(now) is not None:
            return True
        if source is None or source.promised != local.stored.promised:
            return False
        # A candidate may need this member's position, which it does not observe during a copy.
        if local.stored.data is Data.VALID and not local.is_replaced:
            return False
        return all(peer.node != source.node for peer in local.peers(now))

    def _find_copy_reason(self, primary: PromotionReport, now: Instant) -> str | None:
        local = self._local
        if self.reinitialize:
            return "an operator has requested it"
        if election.is_replaced(local.origin, primary.sync_set):
            return "the database was restored or upgraded"
        # A missing or wrong mount looks like this, and a copy would go to the wrong file system.
        if self.data_problem(now):
            return None
        if local.stored.before_rewind is not None:
            return "a rewind was interrupted" if local.seen.is_changed_by_rewind else None
        if local.stored.data is Data.REBUILDING or not local.seen.system:
            return "the node has no complete copy of the data"
        if local.seen.system != primary.system and local.final:
            return "the node has only an unused database"
        return self._copy_reason

    def follow(self, now: Instant, is_stalled: bool) -> Action | None:
        """Return the next action that connects the running server to the primary, if any.

        `is_stalled` says that the server's recovery makes no progress.
        """
        local = self._local
        primary = self._local.upstream(now)
        seen = local.seen
        if local.source is not None and local.source[1] == local.stored.promised:
            if primary is not None and primary.node == local.source[0]:
                self._watch(now)
                return None
            if seen.streaming and primary is None:
                return None  # Only the reports are missing, and commits may depend on this replica.
        if not local.detached:
            return local.detach()
        if primary is None or seen.system != primary.system or self._copy_reason:
            return None
        if election.is_replaced(local.origin, primary.sync_set):
            return None
        if local.stored.data is Data.UNVERIFIED and local.stored.history == primary.history:
            return local.follow(primary)
        if local.stored.data is Data.UNVERIFIED and not seen.ready:
            if history.is_ambiguous(local.stored.history, primary.history):
                self._copy_reason = _AMBIGUOUS
            return None if self._copy_reason else local.follow(primary)
        # Data without a history is copied wherever its log ends; its recovery only shows whether it
        # is unused and need not be kept. If the node lost its state just after a rewind, that
        # recovery never ends, because it needs the primary's log.
        is_unknown = local.stored.data is Data.NEW and not local.stored.history
        return self._join(primary, now) if local.final or (is_unknown and is_stalled) else None

    def _join(self, primary: PromotionReport, now: Instant) -> Action | None:
        local = self._local
        end = history.position(local.stored.history, local.seen.timeline, local.seen.offset)
        relation = history.relation(local.history, end, primary.history)
        if relation is Relation.PREFIX:
            return local.follow(primary)
        offset, loss = history.divergence(local.history, primary.history)
        # The primary was restored from a snapshot. A rewind would discard what may be the only copy
        # of the commits since then.
        if loss is not CommitLoss.ACCEPTED and self._has_lost_commits(end, primary, now):
            local.store(is_protected=True)
            return None
        if local.seen.problem or now < self._retry_at:
            return None  # A local fault can falsify the observation, and would fail the repair.
        if relation is Relation.AMBIGUOUS:
            self._copy_reason = _AMBIGUOUS
        elif loss is CommitLoss.ACCEPTED:
            self._copy_reason = "an operator has accepted a loss"
        elif not local.is_described or local.has_lost_data:
            # Copies of one image share a system identifier and a timeline, but not their logs.
            self._copy_reason = "the history of the data is unknown"
        elif local.seen.copy_reason:
            self._copy_reason = local.seen.copy_reason
        elif primary.serves_copies:
            self._rebuild_from = primary
            self._pending = Rewind(primary.node, offset if loss else None)
        return self.rebuild(now)

    def _has_lost_commits(
        self, end: Position | None, primary: PromotionReport, now: Instant
    ) -> bool:
        """Return whether the logs differ because a primary has lost data (rule R10)."""
        return self._local.stored.is_protected or any(
            end is not None and history.is_lost_by_author(end, primary.history, peer.authored)
            for peer in self._local.peers(now)
        )

    def _watch(self, now: Instant) -> None:
        """Accept rebuilt data once it streams, and give up on data that cannot stream."""
        local = self._local
        seen = local.seen
        if self.is_streaming and seen.ready and local.stored.data is Data.UNVERIFIED:
            local.store(data=Data.VALID)
        # Only the driver's evidence counts. A replica that merely cannot connect would otherwise be
        # copied, and have no position until it streams.
        if not (self.is_streaming or seen.problem) and now >= self._retry_at:
            self._copy_reason = seen.copy_reason or None

    def back_off(self, error: str | None, now: Instant) -> None:
        """Delay the next rewind or copy, and require a new diagnosis for it."""
        self._failures += 1
        self._retry_at = now + REPAIR_RETRY.pause(self._failures)
        self._copy_reason = None
        self.error = error

    def completed(self, action: Fetch | Rewind | Install, now: Instant) -> None:
        """Record that a step of a rebuild has succeeded."""
        source = self._rebuild_from
        assert source is not None
        if isinstance(action, Fetch):
            self._pending = Install(keep=self._may_be_only_copy(source.system, source.history))
        else:
            # A repair that succeeds but does not help must not be repeated at once either.
            self.back_off(None, now)
            self.reinitialize = False
            self._failed_starts = 0 if isinstance(action, Rewind) else None
            self._local.store(
                data=Data.UNVERIFIED,
                history=source.history,
                is_protected=False,
                before_rewind=None,
                origin=source.origin or NO_BALLOT,
            )
            self._local.seen = PromotionObservation(system=source.system)

    def _may_be_only_copy(self, system: str, primary_history: History) -> bool:
        """Return whether the local data may contain something that the primary lacks.

        This alone decides whether replaced data is deleted. It is true unless proven otherwise.
        """
        local = self._local
        if local.seen.system != system or not local.stored.history:
            return not local.seen.unused
        loss = history.divergence(local.stored.history, primary_history)[1]
        return loss is not CommitLoss.NONE or not local.is_described or local.stored.is_protected
