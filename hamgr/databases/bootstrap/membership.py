"""Decides when a member of a self-electing database starts, joins or bootstraps its group.

Invariant: a member bootstraps only while no other group exists, and only with every committed
transaction. Only an operator can accept a loss.

The database replicates and elects by itself. It cannot decide which member forms the group at the
first start or after a total outage. docs/developer/self-electing.md has the rules, cited as "M1".
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from enum import StrEnum, auto
from itertools import takewhile
from typing import NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from hamgr.databases.bootstrap import transactions
from hamgr.databases.bootstrap.data_record import Comparison, DataRecord, RecordKeeper
from hamgr.databases.bootstrap.stall import StallMonitor
from hamgr.model.database.details import Details
from hamgr.model.database.state import State
from hamgr.model.database.summary import ANY_NODE, MemberSummary, Summary
from hamgr.model.retry import RetryPolicy
from hamgr.model.types import SECOND, Duration, Instant, NodeName, majority

REPORT_TTL: Duration = 3 * SECOND
"""The time after which a peer that has sent no report counts as unreachable."""
PROPOSAL_TTL: Duration = 4 * SECOND
"""The time after which a proposal to bootstrap is replaced, which voids the consents to it."""
CONSENT_TTL: Duration = 5 * SECOND
"""How long a consent binds a member. It exceeds PROPOSAL_TTL by more than any clock drift."""
FORCE_TTL: Duration = 120 * SECOND
"""How long an operator's permission to bootstrap without some members lasts."""
RESTORE_TTL: Duration = 300 * SECOND
"""How long a restore waits for its bootstrap while no member's shutdown advances (M27)."""
COPY_EXPECTED_FOR: Duration = 10 * SECOND
"""How long a founder with restored data waits for a copy after the last peer has stopped (M29)."""
FOUNDER_FIRST_FOR: Duration = 5 * SECOND
"""How long the first copy of restored data lets the founder become the primary (M29)."""
RETRY = RetryPolicy(SECOND, 30 * SECOND)
"""Bounds of the pause before an action is repeated. It doubles until the member works (M8)."""
TURN_AFTER: Duration = 5 * SECOND
"""How long it must be a member's turn before it restarts (M14, M15). This exceeds REPORT_TTL."""
ABSTAIN_AFTER: Duration = SECOND
"""How long a replica may lag behind the record before it is kept out of elections (M11)."""
JOIN_STAGGER: Duration = SECOND // 2
"""How much longer each member waits for its turn to join than the one before it (M21)."""
_SHOWN_MAX = 300
_BEHIND = (
    "this member lacks data that the database has committed, so it cannot be the primary; see "
    "`hamgr database status`"
)
_DIFFERS = (
    "the rows of an unreplicated table can differ from the primary's; convert any table that "
    "`hamgr doctor` lists, and then run `hamgr database reinit` for this member"
)
AWAITS_COPY = (
    "commits wait until another member has copied the restored data; if none can, repair one, or "
    "run `hamgr standby` for each, to commit without a second copy"
)
_RUNNING_BEHIND = "no running member has all the data that the database has committed"
_ALL_BEHIND = (
    f"{_RUNNING_BEHIND}, as after a restore from a snapshot or with a missing or wrong volume"
)


class ServerPhase(StrEnum):
    """The state of a database server in relation to its group."""

    STOPPED = auto()
    UNKNOWN = auto()
    """The server runs, but does not answer or is changing its membership."""
    OUTSIDE = auto()
    """The server is read-only and belongs to no group."""
    FAILED = auto()
    """The server must leave the group, or be restarted, before it can join."""
    RECOVERING = auto()
    """The server belongs to a group, but is catching up or has lost the majority."""
    REPLICA = auto()
    PRIMARY = auto()
    ISOLATED = auto()
    """The server has no network, so that its data is compared before it can be elected (M15)."""


WORKING = (ServerPhase.REPLICA, ServerPhase.PRIMARY)


class Action(StrEnum):
    """What a member does to its server."""

    START = auto()
    STOP = auto()
    BOOTSTRAP = auto()
    COPY = "clone"  # The value on the wire.
    JOIN = auto()
    LEAVE = auto()
    SET_ASIDE = auto()
    """Keep the stopped server's data under another name, so that the member gets a new copy."""
    ADMIT = auto()
    """Restart an isolated server with its network."""


_ENTERING = (Action.BOOTSTRAP, Action.COPY, Action.JOIN)
_INTERRUPTIBLE = (Action.START, *_ENTERING, Action.LEAVE, Action.ADMIT)


class BootstrapObservation(Struct, frozen=True, kw_only=True, array_like=True):
    """The state of a server."""

    phase: ServerPhase = ServerPhase.UNKNOWN
    transactions: str = ""
    """All that the server has received (see `transactions`). It is "" only without any data."""
    system: str = ""
    """The identifier of the group to which the server belongs, or "" if it is unknown."""
    term: int = 0
    """A number that is not lower after a later election. It is positive on a primary."""
    problem: str = ""
    is_disk_full: bool = False
    credential: str = ""
    """What a joining member needs to verify the group, in the driver's format. It is public."""
    transport: str = ""
    """How the members of the group communicate, in the driver's terms."""
    is_silent: bool = False
    """The phase is unknown because a query has timed out."""
    is_outside_unit: bool = False
    """hamgr has not started the server."""
    donor_problem: str = ""
    """Why the member's data cannot be copied, and the remedy."""
    component: tuple[NodeName, ...] = ()
    """The members of the server's group or of the last one in its data, if known (M17, M27)."""
    has_arbitrator: bool = False
    """The server's group has a further vote on a node without data."""
    is_copying: bool = False
    """The database copies all data to this server, which it may decide during a JOIN."""
    size_mb: int = 0
    """The size of a copy of the data, if it is known."""
    is_only_vote: bool = False
    """No other member of the server's group has a vote (M22)."""
    client_settings: dict[str, int] = {}
    """A checksum of each setting that clients need to be equal on all members."""
    is_writable: bool = False
    """The server is not read-only, if the database itself permits several writers (M19)."""
    unreplicated: str = ""
    """A set of marks for changes that only a full copy passes on (M25)."""
    server_id: str = ""
    listed_ids: tuple[str, ...] = ()
    """The `server_id` of each server that the group lists, if none of them may join (M1)."""
    fails_logins: bool = False
    """The server works, but keeps failing new sessions for a cause of its own (M14)."""
    purged: str = ""
    """The transactions that the server can pass on only in a full copy, as far as that is known."""
    awaits_copy: bool = False
    """The data is marked as restored and not yet copied, so it must get no commit (M29)."""
    stop_progress: int = 0
    """Changes whenever a shutdown of the server advances (M26)."""
    lists_evicted: bool = False
    """The server remembers an eviction, which the arbitrator then does too (M19)."""


class BootstrapReport(Struct, frozen=True, kw_only=True, array_like=True):
    """The state that each member sends to all others. Reports may be lost, repeated or delayed."""

    node: NodeName
    server: BootstrapObservation = BootstrapObservation()
    action: Action | None = None
    """The action in progress, which `server` may not reflect yet."""
    proposal: str = ""
    """A value that is never used again, while the member asks for consent to bootstrap."""
    forced: bool = False
    """An operator has accepted that the member's bootstrap may lose transactions."""
    consent: str = ""
    """The proposal to which the member consents."""
    problem: str = ""
    record: DataRecord = DataRecord()
    is_behind: bool = False
    """The data lacks the recorded position, and no primary can supply it (M10)."""
    progress: tuple[int, ...] = ()
    """`DataPosition.progress` of the member's data."""
    is_verified: bool = False
    """The data contained the recorded position at its last comparison."""
    is_disk_suspect: bool = False
    is_moving: bool = False
    """The server was the primary, and has been killed because of its disk (M12)."""
    may_restart: bool = True
    """False while a server outside hamgr's unit has not passed the adoption check (M14)."""
    is_blocked: bool = False
    """The server is a primary whose test commit is blocked (M12)."""
    is_restoring: bool = False
    """The member's next bootstrap replaces the data with a backup (M27)."""
    is_wanted: bool = False
    """The agent has ordered the server to run."""

    @property
    def is_valid_primary(self) -> bool:
        """Whether the server is a primary that is not known to lack committed data."""
        return self.server.phase is ServerPhase.PRIMARY and not self.is_behind

    @property
    def is_entering(self) -> bool:
        """Whether the member is forming or joining a group."""
        return self.action in _ENTERING

    @property
    def is_idle_outside(self) -> bool:
        """Whether the server belongs to no group and is not about to."""
        return self.server.phase is ServerPhase.OUTSIDE and self.action is None


class BootstrapStep(NamedTuple):
    """An action, and for COPY and JOIN the report of a working member."""

    action: Action
    source: BootstrapReport | None = None
    absent: tuple[NodeName, ...] = ()
    """For BOOTSTRAP, the members that do not report. Their servers may still be in a group."""
    is_isolated: bool = False
    """For START, the database must not be able to elect the server (M15)."""
    is_forced: bool = False
    """For BOOTSTRAP, other members may have transactions that this one lacks (M18)."""
    is_restore: bool = False
    """For BOOTSTRAP, the group begins with restored data (M27)."""


class Choice(NamedTuple):
    """What a member outside the group should do."""

    step: BootstrapStep | None = None
    founder: NodeName | None = None
    """The member that should bootstrap the group."""
    problem: str | None = None
    needs_operator: bool = False
    """Only `accept-loss` or the return of a member resolves `problem`."""


def choose(
    members: Sequence[NodeName], own: BootstrapReport, peers: Mapping[NodeName, BootstrapReport]
) -> Choice:
    """Return the next step of a member outside the group, given the reachable peers' reports."""
    if working := [peer for peer in peers.values() if peer.server.phase in WORKING]:
        if restoring := [peer.node for peer in working if peer.is_restoring]:
            return Choice(problem=f"waiting until {restoring[0]} has restored the database")
        if sum(peer.server.is_copying for peer in peers.values()) >= len(working):
            return Choice(problem="waiting until another member's copy is complete")
        return _choose_join(own, working)
    reports = {**peers, own.node: own}
    present = [
        reports[node]
        for node in members
        if node in reports and reports[node].server.phase is not ServerPhase.STOPPED
    ]
    # Such a member may be in a group or about to form one, and a bootstrap would make a second.
    if busy := [report.node for report in present if not report.is_idle_outside]:
        return Choice(problem=f"waiting for {', '.join(busy)}")
    if forced := [report.node for report in present if report.forced]:
        return Choice(founder=forced[0])
    # The missing member may have outlived the others, and have commits that they lack.
    if missing := [node for node in members if all(each.node != node for each in present)]:
        if founder := _founder_of_last_group(present):
            return Choice(founder=founder)
        problem = f"{', '.join(missing)} may have newer transactions, but the server is not running"
        return Choice(problem=problem, needs_operator=True)
    # All members are restored or empty. The most complete one still lacks committed data.
    if all(report.is_behind for report in present):
        return Choice(problem=_ALL_BEHIND, needs_operator=True)
    # Any other founder would begin the group without transactions that a member has.
    if founder := most_complete(present):
        return Choice(founder=founder)
    problem = "no member has all the data of the others"
    return Choice(problem=problem, needs_operator=True)


def _founder_of_last_group(present: Sequence[BootstrapReport]) -> NodeName | None:
    """Return the most complete member if all of its last group are present with data (M17)."""
    name = most_complete(present)
    with_data = {report.node: report for report in present if report.server.transactions}
    # Restored data names an earlier group, whose members can all be present although a later group
    # has committed more.
    if name not in with_data or with_data[name].is_behind:
        return None
    component = set(with_data[name].server.component)
    # A member of that group that is absent or empty may have continued it, or admitted another.
    # Data whose group lacks its own member is a backup of another member.
    return name if name in component and component <= with_data.keys() else None


def most_complete(reports: Sequence[BootstrapReport]) -> NodeName | None:
    """Return the first member that has the transactions of all, or None if there is none (M2)."""
    everything = transactions.union(report.server.transactions for report in reports)
    complete = (r for r in reports if not transactions.subtract(everything, r.server.transactions))
    best = max(complete, key=lambda r: transactions.count(r.server.unreplicated), default=None)
    return best.node if best else None


def errant_transactions(own: BootstrapReport, working: Sequence[BootstrapReport]) -> str:
    """Return the member's transactions that no working member has (M5)."""
    group = transactions.union(peer.server.transactions for peer in working)
    marks = transactions.union(peer.server.unreplicated for peer in working)
    if transactions.subtract(own.server.unreplicated, marks):
        return "rows of an unreplicated table"
    return transactions.subtract(own.server.transactions, group)


def _differs(own: BootstrapReport, peers: Iterable[BootstrapReport]) -> bool:
    """Return whether a replica has other unreplicated changes than the primary (M25)."""
    marks = {peer.server.unreplicated for peer in peers if peer.is_valid_primary}
    return own.server.phase is ServerPhase.REPLICA and bool(marks - {own.server.unreplicated})


def standalone_obstacle(
    members: Sequence[NodeName], own: BootstrapReport, peers: Mapping[NodeName, BootstrapReport]
) -> str | None:
    """Return why a server with data would not serve again soon after a restart, or None (M14)."""
    if working := [peer for peer in peers.values() if peer.server.phase in WORKING]:
        return _choose_join(own, working).problem
    with_data = [
        report
        for report in (own, *peers.values())
        if report.server.transactions
        and report.server.phase in (ServerPhase.OUTSIDE, ServerPhase.FAILED)
    ]
    ready = {r.node for r in (own, *peers.values()) if r in with_data or r.is_idle_outside}
    # The server would be stopped for a bootstrap that then waits for the missing member.
    if missing := ", ".join(node for node in members if node not in ready):
        return f"waiting for the server on {missing}; to continue without it, stop this server"
    if not most_complete(with_data):
        return (
            f"{', '.join(sorted(report.node for report in with_data))} have different data; put "
            "the nodes with unwanted data in standby, empty their data directories, and resume them"
        )
    return None


def _choose_join(own: BootstrapReport, working: Sequence[BootstrapReport]) -> Choice:
    # This member would give its vote to a group that has lost commits, or copy its data.
    if all(peer.is_behind for peer in working):
        return Choice(problem="the running group lacks committed data; see `hamgr database status`")
    # A join would leave the members with different data, or overwrite the only copy of it.
    if errant := errant_transactions(own, working):
        return Choice(
            problem=f"this member has data that the group lacks ({errant[:_SHOWN_MAX]}); recover "
            "what you need from it, and then run `hamgr database reinit`"
        )
    # The group would list this member, which could never catch up.
    systems = {peer.server.system for peer in working} - {""}
    if own.server.system and systems and own.server.system not in systems:
        return Choice(
            problem=f"this member has the data of another group ({own.server.system}); recover "
            "what you need from it, and then run `hamgr database reinit`"
        )
    # A join before the expulsion fails only after minutes.
    if any(own.server.server_id in peer.server.listed_ids for peer in working):
        return Choice(
            problem="waiting until the group has expelled this member's previous process; if that "
            f"lasts, check that no other server has the ID {own.server.server_id}"
        )
    sources = [peer for peer in working if peer.server.transactions]
    if not sources:
        return Choice(problem="waiting for the group's first transaction")
    data = own.server.transactions
    source = min(  # Spare the primary, unless only its log can prevent a full copy.
        sources,
        key=lambda p: (
            bool(p.server.donor_problem),
            _differs(p, working),
            bool(data and transactions.subtract(p.server.purged, data)),
            p.server.phase is ServerPhase.PRIMARY,
        ),
    )
    return Choice(BootstrapStep(Action.JOIN if data else Action.COPY, source))


class SelfElectingMember:
    """The decisions of one member. The caller saves `keeper.record`, and recalls it at a start."""

    def __init__(self, node: NodeName, members: Sequence[NodeName], run: str, now: Instant) -> None:
        """`run` is a value that no other process of any member uses."""
        self.members = members
        self.voters: Sequence[NodeName] = ()
        self.pinned_to: NodeName = ""
        """The member that has a majority by itself, if any (M30)."""
        self.keeper = RecordKeeper()
        self.stall = StallMonitor()
        self.is_adoptable = False
        """The server that runs outside hamgr's unit has passed the adoption check."""
        self.is_adopted = False
        """The data of that server has worked in hamgr's unit before."""
        self.joins_in_turn = False
        """The database can lose its majority if two members connect at the same moment."""
        self._started_at = self._turn_since = self._joinable_since = now
        self._verified_at = now - ABSTAIN_AFTER
        self.wanted: bool | None = None
        """Whether the server should run. None until the agent has set it."""
        self.paused = False
        """The group is in maintenance, so the server is only observed."""
        self.operation: Action | None = None
        """STOP or SET_ASIDE while a restart or reinitialization is pending."""
        self.report = BootstrapReport(node=node)
        self.choice = Choice()
        self._run = run
        self._proposals = 0
        self._peers: dict[NodeName, tuple[BootstrapReport, Instant]] = {}
        self._proposed_at: Instant = 0
        self._forced_until: Instant = 0
        self._restoring_until: Instant = 0
        self._stop_progress: dict[NodeName, int] = {}
        self.may_end_wait = False
        """The caller should remove the mark that `BootstrapObservation.awaits_copy` shows (M29)."""
        # A new process has no reports yet, and must not conclude that no peer runs.
        self._peer_wanted_at = now
        self._working_since = now
        # An earlier process of this member may have given a consent. If this one joined a group at
        # once, the founder could use that consent to form a second group.
        self._bound_to = ""
        self._bound_until = now + CONSENT_TTL
        self._has_committed = False
        """Whether `keeper.position` was observed on a primary."""
        self._error: str | None = None
        self._exit: str | None = None
        """Why the server stopped, until it answers again."""
        self._retries: dict[Action | None, tuple[Instant, int]] = {}
        """When each action may be repeated, and the pause that ends then."""

    @property
    def must_interrupt(self) -> bool:
        """Whether the action in progress must be abandoned, so that the server can be stopped."""
        is_stop_due = self.wanted is False or self.operation is not None
        return is_stop_due and not self.paused and self.report.action in _INTERRUPTIBLE

    def must_abstain(self, now: Instant) -> bool | None:
        """Return whether the database must be kept from having this member as its primary (M11).

        With None, the last decision stays in force, even if an earlier worker has made it.
        """
        keeper = self.keeper
        server = self.report.server
        is_primary = server.phase is ServerPhase.PRIMARY
        # An election can be over before the reports of a failed primary have expired.
        lags = keeper.lacks_data and now - self._verified_at >= ABSTAIN_AFTER
        if lags or self._is_behind(now) or (keeper.is_unverified and not is_primary):
            return None if self.paused and (is_primary or server.is_outside_unit) else True
        # The saved record may have been restored with the data, so a new worker hears its peers.
        return False if keeper.is_verified and now - self._started_at >= REPORT_TTL else None

    def is_waiting_for_data(self, now: Instant) -> bool:
        """Return whether the servers run, but none that is reachable has the recorded position."""
        reports = (self.report, *self.peers(now).values())
        running = [r for r in reports if r.server.phase is not ServerPhase.STOPPED or r.action]
        return bool(running) and all(report.is_behind for report in running)

    def is_peer_connecting(self, now: Instant) -> bool:
        """Return whether another member enters the group, and is not yet being copied (M21)."""
        peers = self.peers(now).values()
        return any(peer.is_entering and not peer.server.is_copying for peer in peers)

    def awaited_copies(self, now: Instant) -> list[NodeName]:
        """Return the members whose copies may keep this joining one from getting a donor (M26)."""
        is_queued = self.report.is_entering and not self.report.server.is_copying
        peers = self.peers(now).values() if is_queued else ()
        return [peer.node for peer in peers if peer.server.is_copying]

    def absent_voters(self, now: Instant) -> list[NodeName]:
        """Return the voters that do not report."""
        present = {node for node, (_, at) in self._peers.items() if now - at < REPORT_TTL}
        return [node for node in self.voters if node != self.report.node and node not in present]

    def receive(self, report: BootstrapReport, now: Instant) -> None:
        """Take note of a peer's report."""
        self._peers[report.node] = report, now
        self.keeper.recall(report.record)
        if report.is_moving:
            self.stall.flush.primary_moves()

    def supervise(self, now: Instant) -> str | None:
        """Return why the caller must kill the server, or None (M12). Call this twice a second."""
        stall = self.stall
        can_spare = bool(self.wanted) and not self.paused and self._can_spare(self.peers(now))
        reason = stall.advance(now, can_spare=can_spare)
        self.report = replace(self.report, is_moving=bool(reason) and stall.flush.should_move)
        if reason:
            stall.is_in_group = stall.is_primary = False
            self.observe(BootstrapObservation())  # The next observation may wait for the disk.
        return reason

    def peers(self, now: Instant) -> dict[NodeName, BootstrapReport]:
        """Return the reports of the other members that are reachable."""
        return {
            node: report
            for node, (report, at) in self._peers.items()
            if now - at < REPORT_TTL and node in self.members
        }

    def observe(self, server: BootstrapObservation, comparison: Comparison | None = None) -> None:
        """Record the state of the server, and the comparison of its data if that was possible."""
        if server.phase is ServerPhase.STOPPED and self.report.is_entering:
            server = replace(server, phase=ServerPhase.UNKNOWN)  # It restarts, and is not absent.
        is_stopped = server.phase is ServerPhase.STOPPED and self.report.action is not Action.ADMIT
        if comparison is not None and comparison.position != self.keeper.position:
            self.stall.committed()
        self.keeper.observe(comparison, is_stopped=is_stopped)
        self.stall.is_silent = server.is_silent
        self._has_committed = comparison is not None and server.phase is ServerPhase.PRIMARY
        if server.phase is not ServerPhase.UNKNOWN:
            self.stall.is_in_group = server.phase in (*WORKING, ServerPhase.RECOVERING)
            self.stall.is_primary = server.phase is ServerPhase.PRIMARY
            self._exit = (server.problem or None) if server.phase is ServerPhase.STOPPED else None
        elif self._exit:
            problems = (server.problem, f"before this start, {self._exit}")
            server = replace(server, problem="; ".join(filter(None, problems)))
        self.report = replace(self.report, server=server)
        if server.phase in WORKING:
            self._error = None
            self._forced_until = 0
            self._retries = {}

    def decide(self, now: Instant) -> BootstrapStep | None:
        """Update `report`, and return the step to begin. Call `completed` when it has ended."""
        peers = self.peers(now)
        keeper = self.keeper
        # Otherwise a restored primary that has not heard the voters, or the primary of another
        # group, could replace the record with its own position.
        if self._has_committed and self._knows_record(now) and not self._foreign(peers):
            keeper.advance()
        self._extend_restore(peers, now)
        own = self.report = replace(
            self.report,
            forced=now < self._forced_until,
            is_restoring=now < self._restoring_until,
            is_wanted=bool(self.wanted),
            record=keeper.record,
            is_behind=self._is_behind(now),
            progress=keeper.position.progress,
            is_verified=keeper.is_verified,
            is_disk_suspect=self.stall.flush.is_suspect,
            is_blocked=self.stall.is_blocked and self.stall.is_primary,
            may_restart=self.is_adoptable or not self.report.server.is_outside_unit,
        )
        if not (self._is_next_to_restart(peers) or self._is_vote_needed(peers)):
            self._turn_since = now
        if keeper.is_verified:
            self._verified_at = now
        is_join_futile = own.action is Action.JOIN and _awaits_bootstrap(peers)
        if (is_join_futile or _leaves_for_restore(own, peers)) and not self.paused:
            self.operation = self.operation or Action.STOP
        is_seeking = self.wanted and not (self.paused or self.operation) and own.is_idle_outside
        self.choice = choose(self.members, own, peers) if is_seeking else Choice()
        is_new = own.server.is_outside_unit and not self.is_adopted
        if is_new and own.server.phase is ServerPhase.FAILED and own.server.transactions:
            self.choice = Choice(problem=standalone_obstacle(self.members, own, peers))
        needs_record = self.choice.founder == own.node or own.server.phase is ServerPhase.ISOLATED
        # This member's record may have been restored with its data, so that only an absent voter
        # knows that commits are missing.
        if needs_record and not (own.forced or self._knows_record(now)):
            problem = f"{', '.join(self.absent_voters(now))} may know of newer data"
            self.choice = Choice(problem=problem, needs_operator=True)
        self._negotiate(peers, now)
        self._review_wait_for_copy(peers, now)
        if self.choice.step is None or self._is_bound(peers, now) or self.is_peer_connecting(now):
            self._joinable_since = now
        step = None if own.action or self.paused else self._next_step(peers, now)
        if step is not None and step.action is Action.BOOTSTRAP and own.forced:
            keeper.accept_loss()
        obstacle = self.choice.problem or (_BEHIND if own.is_behind else self._error)
        obstacle = obstacle or (AWAITS_COPY if own.server.awaits_copy else None)
        if copies := self.awaited_copies(now):
            obstacle = f"waiting for a donor until the copy to {', '.join(copies)} is complete"
        mismatch = self._foreign(peers) or (_DIFFERS if _differs(own, peers.values()) else None)
        problems = (mismatch, self.stall.flush.problem, own.server.problem, obstacle)
        self.report = replace(self.report, problem="; ".join(filter(None, problems)))
        if step is not None:
            self.report = replace(self.report, action=step.action, proposal="", consent="")
            if step.action in _ENTERING:  # Otherwise the restore could discard later commits.
                self._restoring_until = 0
        return step

    def completed(
        self,
        error: str | None,
        server: BootstrapObservation,
        now: Instant,
        comparison: Comparison | None = None,
    ) -> None:
        """Record the end of the action, and an observation that began after it.

        `error` is None if the action succeeded.
        """
        action = self.report.action
        self.report = replace(self.report, action=None)
        self.observe(server, comparison)
        self._error = error
        if action is self.operation and (action is Action.SET_ASIDE or error is None):
            self.operation = None
        # Success proves nothing, because a server may exit or be expelled right afterwards.
        attempts = self._retries.get(action, (now, 0))[1] + 1
        self._retries[action] = now + RETRY.pause(attempts), attempts

    def score(self, now: Instant) -> tuple[int, str | None]:
        """Return the promotion score and its reason. Only a working member can be the primary."""
        server = self.report.server
        is_primary = server.phase is ServerPhase.PRIMARY
        can_write = not (server.is_disk_full or self.stall.flush.is_stalled)
        is_usable = is_primary or (server.phase is ServerPhase.REPLICA and can_write)
        is_usable = is_usable and not server.awaits_copy
        is_usable = is_usable and not (self._is_behind(now) or self.keeper.is_unverified)
        peers = self.peers(now)
        # The founder of a restore learns of this copy a moment later than the local agent. Wait for
        # it, or the primary would move here, and users would also wait for its jobs to move.
        is_new = not is_primary and now - self._working_since < FOUNDER_FIRST_FOR
        if is_new and any(peer.server.awaits_copy for peer in peers.values()):
            is_usable = False
        if is_usable and not (self._foreign(peers) or _differs(self.report, peers.values())):
            return int(is_primary), None
        return -1, self.report.problem or f"the database is {display_state(self.report)}"

    def accept_loss(self, now: Instant) -> str | None:
        """Let this member be the primary even if it lacks data. Return a refusal, or None."""
        is_electable = self.report.server.phase in (*WORKING, ServerPhase.ISOLATED)
        if is_electable and self.keeper.lacks_data and not self._has_primary(now):
            self.keeper.accept_loss()
            return None
        if not self.choice.needs_operator:
            return (
                "this member is not waiting for an operator; if it has just lost its majority, "
                "try again when `hamgr database status` shows it as waiting"
            )
        self._forced_until = now + FORCE_TTL
        return None

    def reinitialize(self, now: Instant) -> str | None:
        """Have the data set aside and copied again. Return a refusal, or None."""
        if not self._has_primary(now):
            return "no other member is a primary, so there is no data to copy"
        peers = self.peers(now)
        donors = [peer for peer in peers.values() if peer.server.phase in WORKING]
        if all(donor.server.donor_problem for donor in donors):
            return f"{donors[0].node} cannot be copied: {donors[0].server.donor_problem}"
        is_voting = self.report.server.phase is ServerPhase.REPLICA and not self._foreign(peers)
        # Stopping this replica would take the majority from the group, which then commits nothing.
        if is_voting and len(self.members) > 2 and not self._can_spare(peers):
            return "the database needs this member for its majority; repair the others first"
        self.operation = Action.SET_ASIDE
        return None

    def restore_obstacle(self, now: Instant) -> str | None:
        """Return why this member cannot replace the group's data now, or None."""
        own = self.report
        if self.paused:
            return "the group is in maintenance"
        if not own.is_valid_primary or self.operation:
            return "a restore needs a working primary; see `hamgr status`, and repeat the command"
        if silent := {*own.server.component} - {own.node, *self.peers(now)}:
            return f"hamgr does not answer on {min(silent)}; start it there, or stop that server"
        return None

    def restore(self, now: Instant) -> None:
        """End the group with this member last, so that it is the founder of the next (M27)."""
        self._restoring_until = now + RESTORE_TTL
        self.report = replace(self.report, is_restoring=True)

    def _extend_restore(self, peers: Mapping[NodeName, BootstrapReport], now: Instant) -> None:
        """Keep a restore's request while a shutdown advances, which grows with the cache (M27)."""
        reported = {each.node: each.server.stop_progress for each in (self.report, *peers.values())}
        has_advanced = not reported.items() <= self._stop_progress.items()
        self._stop_progress |= reported
        if has_advanced and now < self._restoring_until:
            self._restoring_until = now + RESTORE_TTL

    def _review_wait_for_copy(
        self, peers: Mapping[NodeName, BootstrapReport], now: Instant
    ) -> None:
        """End the wait if a peer has the restored data, or none is going to copy it (M29)."""
        if any(peer.is_wanted for peer in peers.values()):
            self._peer_wanted_at = now
        if self.report.server.phase not in WORKING:
            self._working_since = now
        has_copy = any(peer.server.phase in WORKING for peer in peers.values())
        is_alone = now - self._peer_wanted_at >= COPY_EXPECTED_FOR
        self.may_end_wait = self.report.server.awaits_copy and (has_copy or is_alone)

    def _has_primary(self, now: Instant) -> bool:
        return any(peer.is_valid_primary for peer in self.peers(now).values())

    def _is_behind(self, now: Instant) -> bool:
        is_primary = self.report.server.phase is ServerPhase.PRIMARY
        return self.keeper.lacks_data and (is_primary or not self._has_primary(now))

    def _knows_record(self, now: Instant) -> bool:
        """Return whether a majority of the voters has reported its record (M10)."""
        present = len(self.voters) - len(self.absent_voters(now))
        return not self.voters or present >= majority(self.voters)

    def _negotiate(self, peers: Mapping[NodeName, BootstrapReport], now: Instant) -> None:
        """Propose to bootstrap, or consent to the founder's proposal, but never both (M3)."""
        founder = self.choice.founder
        proposal = ""
        consent = ""
        if founder == self.report.node:
            proposal = self.report.proposal
            # A consent binds only for CONSENT_TTL. With an older proposal, a delayed consent would
            # count although its sender has joined another group since.
            if not proposal or now - self._proposed_at >= PROPOSAL_TTL:
                self._proposals += 1
                proposal = f"{self._run}.{self._proposals}"
                self._proposed_at = now
        elif founder and (consent := peers[founder].proposal):
            is_other = now < self._bound_until and self._bound_to != founder
            self._bound_to = "" if is_other else founder
            self._bound_until = now + CONSENT_TTL
        self.report = replace(self.report, proposal=proposal, consent=consent)

    def _next_step(
        self, peers: Mapping[NodeName, BootstrapReport], now: Instant
    ) -> BootstrapStep | None:
        phase = self.report.server.phase
        if (self.wanted is False or self.operation) and phase is not ServerPhase.STOPPED:
            return BootstrapStep(Action.STOP)
        if self.operation:
            return BootstrapStep(self.operation)
        step = self._repair_step(peers, now) if self.wanted else None
        if step is None or now < self._retries.get(step.action, (now, 0))[0]:
            return None
        return step

    def _repair_step(
        self, peers: Mapping[NodeName, BootstrapReport], now: Instant
    ) -> BootstrapStep | None:
        phase = self.report.server.phase
        if self.report.server.is_disk_full:
            return BootstrapStep(Action.STOP) if self._is_replaceable(peers) else None
        if phase in (ServerPhase.STOPPED, ServerPhase.FAILED, ServerPhase.ISOLATED, *WORKING):
            return self._process_step(peers, now)
        if self.report.proposal:
            # The record can have advanced since the data was compared with it, so `choose` may not
            # know yet that the founder is behind.
            has_data = self.keeper.is_current or self.report.forced
            absent = tuple(n for n in self.members if n != self.report.node and n not in peers)
            kind = {"is_forced": self.report.forced, "is_restore": self.report.is_restoring}
            step = BootstrapStep(Action.BOOTSTRAP, None, absent, **kind)
            return step if has_data and self._has_consent(peers) else None
        return None if self._is_bound(peers, now) or self._awaits_turn(now) else self.choice.step

    def _awaits_turn(self, now: Instant) -> bool:
        """Return whether another member may be about to join (M21)."""
        earlier = list(takewhile(lambda node: node != self.report.node, self.members))
        # Galera can split when two members connect at the same moment.
        return self.joins_in_turn and now - self._joinable_since <= len(earlier) * JOIN_STAGGER

    def _process_step(
        self, peers: Mapping[NodeName, BootstrapReport], now: Instant
    ) -> BootstrapStep | None:
        """Return the step that starts or stops a server which should run."""
        own = self.report
        has_turn = now - self._turn_since >= TURN_AFTER
        if own.is_disk_suspect or not own.may_restart:
            return None
        if own.server.phase is ServerPhase.STOPPED:
            return BootstrapStep(Action.START, is_isolated=not self._may_have_network(peers, now))
        if own.server.phase is ServerPhase.ISOLATED:
            return (
                BootstrapStep(Action.ADMIT)
                if has_turn or self._may_have_network(peers, now)
                else None
            )
        if own.server.phase is ServerPhase.FAILED:
            return None if self.choice.problem else BootstrapStep(Action.LEAVE)
        return BootstrapStep(Action.STOP) if has_turn else None

    def _may_have_network(self, peers: Mapping[NodeName, BootstrapReport], now: Instant) -> bool:
        """Return whether the server cannot be elected without the recorded position (M15)."""
        # Otherwise restored members that start together would elect one of themselves.
        if self._has_primary(now) or _intact(peers) >= majority(self.members):
            return True
        return self.keeper.is_current and (self.report.forced or self._knows_record(now))

    def _is_vote_needed(self, peers: Mapping[NodeName, BootstrapReport]) -> bool:
        """Return whether the member is among the minority that may vote while behind (M15)."""
        earlier = list(takewhile(lambda node: node != self.report.node, self.members))
        ahead = sum(
            peer.is_behind
            and (
                node in earlier
                or bool(peer.action)
                or peer.server.phase is not ServerPhase.ISOLATED
            )
            for node, peer in peers.items()
        )
        # A majority of members that are behind could elect one of themselves.
        has_place = self.report.is_behind and ahead + 1 < majority(self.members)
        return (
            self.report.server.phase is ServerPhase.ISOLATED and bool(_intact(peers)) and has_place
        )

    def _is_next_to_restart(self, peers: Mapping[NodeName, BootstrapReport]) -> bool:
        """Return whether all members work, and this one is the next that must restart (M14)."""
        reports = {**peers, self.report.node: self.report}
        ready = [
            report
            for node in self.members
            if (report := reports.get(node)) and _is_healthy(report) and report.may_restart
        ]
        waiting = [
            each for each in ready if each.server.is_outside_unit or each.server.fails_logins
        ]
        first = min(waiting, key=lambda r: r.server.phase is ServerPhase.PRIMARY, default=None)
        # A restart while another member is down or restarting could cost the group its majority.
        return len(ready) == len(self.members) and first is self.report

    def _can_spare(self, peers: Mapping[NodeName, BootstrapReport]) -> bool:
        """Return whether a majority of the members works without this one."""
        # A new member with a hung disk must leave even while the other one is still copying, or
        # flow control would stop the writer.
        if self.pinned_to:
            return self.pinned_to in peers and _is_healthy(peers[self.pinned_to])
        # Otherwise a fault of shared storage would make every member kill its server.
        healthy = [peer.server for peer in peers.values() if _is_healthy(peer)]
        return len(healthy) + any(each.has_arbitrator for each in healthy) >= majority(self.members)

    def _is_replaceable(self, peers: Mapping[NodeName, BootstrapReport]) -> bool:
        """Return whether the group is better off without this member and its full disk (M7)."""
        phase = self.report.server.phase
        others = sum(
            p.server.phase in WORKING and not p.server.is_disk_full for p in peers.values()
        )
        if phase is ServerPhase.PRIMARY:
            return others > 0
        return phase is ServerPhase.REPLICA and self._can_spare(peers)

    def _has_consent(self, peers: Mapping[NodeName, BootstrapReport]) -> bool:
        """Return whether all running members consent. `choose` has judged the others (M3)."""
        # Reports can be outdated. Without a consent to this proposal, a member that was reported as
        # idle may have formed or joined a group since.
        running = (peer for peer in peers.values() if peer.server.phase is not ServerPhase.STOPPED)
        return all(peer.consent == self.report.proposal for peer in running)

    def _is_bound(self, peers: Mapping[NodeName, BootstrapReport], now: Instant) -> bool:
        """Return whether a consent could still let another member bootstrap (M4)."""
        founder = peers.get(self._bound_to)
        has_formed = founder is not None and founder.server.phase in WORKING
        # If this member joined another group now, the founder would use its consent to form a
        # second one.
        return now < self._bound_until and not has_formed

    def _foreign(self, peers: Mapping[NodeName, BootstrapReport]) -> str | None:
        """Return a problem if the server works in another group than most members do (M6)."""
        own = self.report.server
        groups = Counter(p.server.system for p in peers.values() if p.server.phase in WORKING)
        del groups[""]
        is_outnumbered = max(groups.values(), default=0) > groups[own.system]
        if own.phase in WORKING and own.system and is_outnumbered:
            return (
                f"the server belongs to another group ({own.system}) than its peers; run "
                "`hamgr database reinit` for the members of the wrong group"
            )
        return None


def _is_healthy(report: BootstrapReport) -> bool:
    """Return whether a member works, can write, and is not being stopped."""
    can_write = not (report.is_disk_suspect or report.server.is_disk_full or report.is_blocked)
    return report.server.phase in WORKING and can_write and report.action is None


def _intact(peers: Mapping[NodeName, BootstrapReport]) -> int:
    """Return the number of working peers that have the recorded position."""
    return sum(peer.is_verified and peer.server.phase in WORKING for peer in peers.values())


def _leaves_for_restore(own: BootstrapReport, peers: Mapping[NodeName, BootstrapReport]) -> bool:
    """Return whether it is the member's turn to leave a group whose data is replaced (M27)."""
    if own.is_restoring:
        return own.server.phase in WORKING and own.server.component == (own.node,)
    primary = next((p for p in peers.values() if p.is_restoring and p.is_valid_primary), None)
    if primary is None or own.server.phase is not ServerPhase.REPLICA:
        return bool(primary) and (own.is_entering or own.server.phase is ServerPhase.RECOVERING)
    # If two members left at once, the primary could lose its majority, and another be the founder.
    later = {n for n, p in peers.items() if n > own.node and p.server.phase is ServerPhase.REPLICA}
    return {*primary.server.component} <= {primary.node, own.node, *later}


def _awaits_bootstrap(peers: Mapping[NodeName, BootstrapReport]) -> bool:
    """Return whether the peers have left the group, so that a join can only time out (M9)."""
    in_group = any(
        peer.server.phase in (*WORKING, ServerPhase.RECOVERING) for peer in peers.values()
    )
    return not in_group and any(peer.is_idle_outside for peer in peers.values())


def display_state(report: BootstrapReport) -> State:
    """Return a member's state as shown to operators."""
    if report.action is Action.COPY or report.server.is_copying:
        return State.COPYING
    if report.action is Action.BOOTSTRAP:
        return State.STARTING
    return {
        ServerPhase.STOPPED: State.STARTING
        if report.action in (Action.START, Action.ADMIT)
        else State.STOPPED,
        ServerPhase.UNKNOWN: State.STARTING,
        ServerPhase.REPLICA: State.STREAMING,
        ServerPhase.PRIMARY: State.PRIMARY,
    }.get(report.server.phase, State.WAITING)


def _has_no_lag(report: BootstrapReport, details: Details) -> bool:
    """Return whether a replica is current. These databases do not measure their lag in bytes."""
    return report.server.phase is ServerPhase.REPLICA and 0 in (
        details.lag_s,
        details.lag_transactions,
    )


def _lags_far(details: Details) -> bool:
    """Return whether the lag is twice the default at which the database throttles its primary."""
    return (details.lag_s or 0) > 20 or (details.lag_transactions or 0) > 50000


def summarize(
    member: SelfElectingMember, details: Mapping[NodeName, dict[str, str]], now: Instant
) -> Summary:
    """Describe all members, as `member` sees them."""
    reports = {**member.peers(now), member.report.node: member.report}
    parsed = {node: Details.parse(details.get(node, {})) for node in reports}
    members = tuple(
        MemberSummary(
            node=node,
            state=display_state(report),
            timeline=report.server.term,
            lag=0 if _has_no_lag(report, parsed[node]) else None,
            is_candidate=not _lags_far(parsed[node]),
            in_sync_set=report.server.phase in WORKING,
            problem=report.problem,
            details=details.get(node, {}),
        )
        if (report := reports.get(node)) is not None
        else MemberSummary(node=node, state=None)
        for node in member.members
    )
    summary = Summary(members=members, self_electing=True)
    if member.is_waiting_for_data(now):
        behind = [reports[n] for n in member.members if n in reports and reports[n].is_behind]
        return replace(
            summary,
            obstacle=_ALL_BEHIND if len(behind) == len(member.members) else _RUNNING_BEHIND,
            is_empty=not any(each.server.transactions or any(each.progress) for each in behind),
            newest=max(behind, key=lambda report: report.progress, default=member.report).node,
            all_compared=len(behind) == len(member.members) and not member.absent_voters(now),
        )
    if not member.choice.needs_operator:
        return summary
    outside = [reports[node] for node in member.members if node in reports]
    outside = [report for report in outside if report.is_idle_outside]
    newest = most_complete(outside) or ANY_NODE
    return replace(summary, obstacle=member.choice.problem or "", newest=newest)
