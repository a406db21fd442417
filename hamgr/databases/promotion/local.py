"""What one node knows: its stored state, its own server, and the reports of its peers.

Invariant: the node stores no further record and follows no primary below its promise, and reports a
position only if its log has everything up to that position (rules R1 to R4 and R10).
"""

from collections.abc import Mapping

from msgspec.structs import replace

from hamgr.databases.promotion import election, history
from hamgr.databases.promotion.model import (
    NO_POSITION,
    Action,
    Data,
    Detach,
    Follow,
    History,
    Policy,
    Position,
    PromotionObservation,
    PromotionReport,
    Stored,
    SyncSet,
)
from hamgr.databases.promotion.replay import ReplayMeter
from hamgr.model.database.state import Ballot, State
from hamgr.model.types import SECOND, Duration, Instant, NodeName

REPORT_INTERVAL: Duration = SECOND // 4
"""The time between two reports of a node whose state does not change."""
REPORT_LIFETIME: Duration = 2 * SECOND
"""How long a report counts as current. Safety does not depend on this time."""


def without_offsets(report: PromotionReport) -> PromotionReport:
    """Return a report without its growing offsets. A change of the rest is sent at once."""
    position = report.position and Position(report.position.ballot, 0)
    return replace(
        report,
        offset=0,
        backlog=0,
        position=position,
        primary_position=NO_POSITION,
        reached={},
        archive={},
    )


class LocalState:
    """The state that the roles of a `Member` share."""

    def __init__(self, node: NodeName, policy: Policy, stored: Stored) -> None:
        self.node = node
        self.policy = policy
        self.stored = stored
        self.seen = PromotionObservation()
        self.examined = False
        """Whether `seen` is an actual observation."""
        self.source: tuple[NodeName, Ballot] | None = None
        """The member that the server was last told to follow, and the promise at that time."""
        self.detached = False
        """Whether the server has been told to follow nobody."""
        self.final = False
        """Whether the server's log has stopped growing, and has been replayed (rule R2)."""
        self.replay = ReplayMeter()
        self.primary_position = NO_POSITION
        self.reached: dict[NodeName, Position] = {}
        """See `PromotionReport.reached`. Reports share it, so it is replaced, never modified."""
        self.has_lost_data = False
        """Whether the log was found to end before `reached`, and has not caught up since."""
        self._was_stopped = False
        self._reports: dict[NodeName, tuple[PromotionReport, Instant]] = {}

    def store(self, **changes: object) -> None:
        """Change fields of the stored state."""
        self.stored = replace(self.stored, **changes)
        self._note_author(self.stored.sync_set)

    def _note_author(self, record: SyncSet | None) -> None:
        if record and record.primary == self.node and record.ballot not in self.stored.authored:
            authored = sorted((*self.stored.authored, record.ballot))[-history.BRANCHES_MAX :]
            self.stored = replace(self.stored, authored=tuple(authored))

    def recall(self, reached: Mapping[NodeName, Position]) -> None:
        """Take note of positions that the members' logs have had, such as a saved `reached`."""
        # The positions of the other members are kept too, because a restore of a whole machine also
        # resets what that member remembers of itself.
        self.reached = self.reached | {
            node: position
            for node, position in reached.items()
            if position > self.reached.get(node, NO_POSITION)
            and position.ballot <= self.stored.promised  # Otherwise it belongs to a removed state.
            and (node == self.node or node in self.policy.members)
        }
        end = self._end
        if self.stored.data is not Data.VALID:
            self.has_lost_data = False
        elif end is not None:
            is_short = end < self.reached.get(self.node, NO_POSITION) and not self.seen.primary
            self.has_lost_data = is_short and (
                self.final or self.is_replaying or self.has_lost_data
            )

    def receive(self, report: PromotionReport, now: Instant) -> None:
        """Remember a peer's report, and adopt its ballot and sync set if they are newer (R1)."""
        self._reports[report.node] = report, now
        self.primary_position = max(self.primary_position, report.primary_position)
        if report.promised > self.stored.promised:
            self.store(promised=report.promised)
        offered = report.sync_set
        own = self.stored.sync_set
        if own is None:
            # The record may be older than the promise. Its author cannot count this copy,
            # because the same report tells it of the higher ballot.
            if not self.awaited_voters(now):
                self.store(sync_set=election.newest_sync_set(self.peers(now)))
        elif offered is not None and self.accepts(offered) and offered.order > own.order:
            self.store(sync_set=offered)
        self._note_author(report.sync_set)
        self.recall(report.reached)
        self.recall({self.node: election.proven_position(self.stored.authored, [report])})

    def awaited_voters(self, now: Instant) -> list[NodeName]:
        """Return the voters for which this node waits before it stores its first record (R4).

        The node may have lost a record and a promise with its disk. If it believed a superseded
        candidate or primary, it would let that one commit. Any one of the other voters can be the
        only node that knows better. A majority suffices for a node that was no part of one.
        """
        if self.stored.sync_set is not None:
            return []
        peers = self.peers(now)
        record = election.newest_sync_set(peers)
        if record is None:
            return []
        if self.node in record.voters:
            # After a setup, the only voter has added the others without asking any of them.
            voters = record.voters if len(record.voters) > 1 else self.policy.voters
            return sorted({*voters} - {self.node, *(peer.node for peer in peers)})
        if election.has_majority(record, peers):
            return []
        return sorted({*record.voters} - {peer.node for peer in peers if peer.sync_set})

    def accepts(self, record: SyncSet) -> bool:
        """Return whether storing the record is compatible with this node's promise."""
        # Otherwise a former primary could commit a record, and then commit alone, after a candidate
        # has read the previous record from this node.
        return record.ballot >= self.stored.promised

    def observe(self, seen: PromotionObservation) -> None:
        """Record an observation. A server that stops while it is detached keeps its position."""
        before = self.seen
        self.examined = True
        if not seen.running or seen.streaming or seen.primary:
            self._was_stopped = not seen.running
        if not seen.running:
            self.source = None
            self.detached = False
            self.final = self.final and (seen.system, seen.timeline) == (
                before.system,
                before.timeline,
            )
            if self.final:
                seen = replace(seen, offset=before.offset, unused=before.unused)
        else:
            # Until the server has settled, it can still receive and acknowledge a commit that a
            # candidate would not find in its position.
            self.final = self.detached and seen.settled and not seen.primary
        # The end of a log that can still grow would be reported as a final position.
        self.seen = seen if self.detached or seen.end is None else replace(seen, end=None)
        # Otherwise those writes would pass for the primary's, and give this member a position.
        if self._may_have_foreign_writes:
            self.store(history=())
        self.recall({self.node: self._durable_position()})
        # A replica acknowledges what it has flushed. If only its replay were remembered, a snapshot
        # that lacks the commits in between would not be noticed.
        if seen.record_ends and seen.primary and self._end is not None:
            self.recall(self._flushed_positions())

    def _flushed_positions(self) -> dict[NodeName, Position]:
        """Return up to where the primary and its replicas have flushed complete records."""
        seen = self.seen
        # A member that has lost data must be able to reach its position while it lags.
        lost = {node for node, (report, _) in self._reports.items() if report.has_lost_data}
        return {
            node: history.position(self.stored.history, seen.timeline, offset) or NO_POSITION
            for node, offset in (seen.flushed | {self.node: seen.offset}).items()
            if offset in seen.record_ends and node not in lost
        }

    def _durable_position(self) -> Position:
        """Return a position that the server would reach again after a power cut."""
        end = self._end
        if end is None or not self.seen.primary:
            return end or NO_POSITION
        # A primary may have flushed a part of a log record, which its recovery would discard.
        return min(end, Position(end.ballot, self.history[-1].start + 1))

    @property
    def _may_have_foreign_writes(self) -> bool:
        """Whether the log may contain writes that belong to no branch of the history (rule R3).

        A replica that is opened without a promotion stays on the primary's timeline. The last
        primary only extends its own branch.
        """
        record = self._record
        return (
            self.seen.may_have_been_opened
            and self.stored.data is Data.VALID
            and record is not None
            and record.system == self.seen.system
            and record.primary != self.node
        )

    def observe_stopped(self) -> None:
        """Record that the server has been stopped."""
        seen = self.seen
        self.observe(
            PromotionObservation(system=seen.system, timeline=seen.timeline, problem=seen.problem)
        )

    def peers(self, now: Instant) -> list[PromotionReport]:
        """Return the current reports of the other nodes."""
        return [report for report, at in self._reports.values() if now - at < REPORT_LIFETIME]

    def primary(self, now: Instant) -> PromotionReport | None:
        """Return the report of the primary of the promised ballot, if there is one."""
        for report in self.peers(now):
            # Following a superseded primary would acknowledge commits that its successor lacks.
            if report.state is State.PRIMARY and report.promised == self.stored.promised:
                return report
        return None

    def upstream(self, now: Instant) -> PromotionReport | None:
        """Return the report of the primary that this node may follow or copy, if there is one.

        A node without a record may have forgotten that it promised a higher ballot (rule R4). It
        would then acknowledge the commits of a superseded primary.
        """
        return self.primary(now) if self.stored.sync_set is not None else None

    def system(self, now: Instant) -> str:
        """Return the system identifier of the cluster's database, or "" if there is none yet."""
        record = self._record or election.newest_sync_set(self.peers(now))
        return record.system if record is not None else ""

    @property
    def is_recovered(self) -> bool:
        """Whether the running server has replayed enough of its log to be promoted."""
        return self.seen.ready or self.seen.settled

    @property
    def is_replaying(self) -> bool:
        """Whether the end of the log is known and final, but has yet to be replayed (rule R2)."""
        return (
            self.detached
            and self.seen.end is not None
            and self.stored.data is Data.VALID
            and not (self.final or self.seen.primary)
        )

    @property
    def history(self) -> History:
        """The branches that the local data knows of."""
        return history.known_part(self.stored.history, self.seen.timeline)

    @property
    def origin(self) -> Ballot | None:
        """See `PromotionReport.origin`."""
        return None if self.stored.data is Data.NEW else self.stored.origin

    @property
    def _record(self) -> SyncSet | None:
        return election.record_for(self.origin, self.stored.sync_set)

    @property
    def is_replaced(self) -> bool:
        """Whether the data has another origin than the database (rule R14)."""
        return election.is_replaced(self.origin, self._record)

    @property
    def is_described(self) -> bool:
        """Whether the history has the data's timeline. A promotion by hand creates another one."""
        return any(branch.timeline == self.seen.timeline for branch in self.stored.history)

    @property
    def is_last_promoted(self) -> bool:
        """Whether the server is the primary that this node promoted under the promised ballot."""
        record = self.stored.sync_set
        position = self.position
        return (
            self.seen.primary
            and record is not None
            and position is not None
            and record.primary == self.node
            # Otherwise a new worker would take charge of a superseded primary, and report it as the
            # primary of its successor's ballot.
            and record.ballot == position.ballot == self.stored.promised
        )

    @property
    def streams_promised_branch(self) -> bool:
        """Whether the server receives the branch that the history has for the promised ballot."""
        current = self.stored.promised, self.seen.streaming
        return any((last.ballot, last.timeline) == current for last in self.stored.history[-1:])

    @property
    def position(self) -> Position | None:
        """The end of the local log, or None if the data cannot be trusted (rule R3)."""
        return None if self.has_lost_data else self._end

    @property
    def _end(self) -> Position | None:
        stored = self.stored
        seen = self.seen
        record = self._record
        # Data that is being rebuilt, or has not streamed since, can lack commits that this member
        # has acknowledged. A candidate would count it as a copy of them.
        if stored.data is not Data.VALID or not record or self.is_replaced:
            return None
        end = seen.end if self.is_replaying else None
        if seen.system != record.system or not (seen.ready or self.final or end):
            return None
        return history.position(stored.history, seen.timeline, end or seen.offset)

    def detach(self) -> Action | None:
        """Return the action that detaches the server, or None if that has been done."""
        return None if self.detached else Detach()

    def follow(self, source: PromotionReport) -> Follow:
        """Store the history of `source`, and return the action that follows it."""
        self.store(history=source.history, is_protected=False)
        if self.has_lost_data:  # The member may have acknowledged more than it remembers.
            self.recall({self.node: election.rank(source)})
        self.source = source.node, self.stored.promised
        self.detached = self.final = False
        return Follow(source.node)

    def report(
        self, state: State, problem: str | None = None, *, is_recovering: bool = False
    ) -> PromotionReport:
        """Return this node's report."""
        seen = self.seen
        stored = self.stored
        return PromotionReport(
            node=self.node,
            state=state,
            promised=stored.promised,
            sync_set=stored.sync_set,
            history=self.history,
            system=seen.system,
            unused=seen.unused,
            ready=seen.ready,
            timeline=seen.timeline,
            offset=seen.offset,
            position=self.position,
            final=self.final or self.is_replaying,
            backlog=seen.backlog,
            is_replaying=self.is_replaying,
            is_lagging=self.replay.is_lagging,
            examined=self.examined,
            serves_copies=seen.serves_copies,
            primary_position=self.primary_position,
            problem=problem or "",
            is_impaired=bool(seen.problem),
            authored=stored.authored,
            was_stopped=self._was_stopped,
            has_lost_data=self.has_lost_data,
            is_recovering=is_recovering,
            reached=self.reached,
            origin=self.origin,
            archive=seen.archive,
        )
