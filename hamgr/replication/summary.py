"""Describes the members of a replicated database for operators."""

from collections.abc import Mapping
from functools import cached_property

from msgspec import Struct
from msgspec.structs import replace

from hamgr.model.types import NodeName
from hamgr.replication import election, history
from hamgr.replication.details import Details
from hamgr.replication.model import NO_BALLOT, NO_POSITION, Mode, Policy, Position, Report, State

ANY_NODE = "NODE"
"""The value of `Summary.newest` if no member has all the data of the others."""
ERROR = "error"
"""The detail that holds an error of the driver's background work."""
WARNING = "warning"
"""The detail that describes a fault with which the member still serves its clients."""
CONNECTIONS_EXHAUSTED = (
    "the server refuses new clients, because all connections are in use; end idle sessions, or "
    "raise its connection limit"
)
"""A value of WARNING."""
PENDING_RESTART = "pending_restart"
"""The detail that lists the parameters whose new values need a restart."""
TRANSACTIONS = "transactions"
"""The detail that counts the finished transactions, for the throughput in `hamgr report`."""
LAST_FLUSH = "last_flush"
"""The value of `ServiceDetails` that holds the Unix time of the last proven flush, in seconds."""
WRITE_ERROR = "write_error"
"""The detail that says why a primary with a working disk refuses the writes of its clients."""
ARCHIVE_ERROR = "archive_error"
"""The detail that says why the log is not archived."""
OPERATION = "operation"
"""The detail that names a restart or reinitialization that has been ordered and not finished."""
RESTART_ORDERED = "restart_ordered"
"""The detail with the Unix time, in nanoseconds, of the last order to restart. It is not shown."""
_INCOMPATIBLE = "its worker runs an incompatible version of hamgr; upgrade all nodes"


class MemberSummary(Struct, frozen=True, kw_only=True, dict=True):
    """One member, as another node sees it."""

    node: NodeName
    state: State | None
    """None if the member does not report."""
    timeline: int = 0
    lag: int | None = None
    """The bytes of the primary's log that a replica has yet to replay."""
    backlog: int = 0
    """The bytes of its own log that a replica has yet to replay. It is known without a primary."""
    in_sync_set: bool = False
    is_candidate: bool = True
    """Neither the configuration, the sync set nor its lag keeps it from taking over promptly."""
    problem: str = ""
    """Why the member does not work or does not replicate, or ""."""
    details: dict[str, str] = {}
    """Values that are specific to the driver, such as the progress of a copy."""

    @cached_property
    def parsed(self) -> Details:
        """The typed form of `details`."""
        return Details.parse(self.details)

    def shown_details(self) -> dict[str, str]:
        """Return the details that concern an operator."""
        return {name: value for name, value in self.details.items() if name != RESTART_ORDERED}


class Traffic(Struct, frozen=True, kw_only=True):
    """The state of the UDP port on which one node's worker exchanges reports."""

    dropped: dict[str, int] = {}
    """The datagrams that were dropped in the last minute, by "cause.peer" or "source"."""
    connected: tuple[NodeName, ...] = ()
    """The peers with which datagrams pass in both directions."""
    bind_error: str = ""
    """Why the port cannot be bound on some ring, or ""."""
    incompatible: tuple[NodeName, ...] = ()
    """The peers that are not connected, and have sent another wire format in the last minute."""

    @property
    def hides_peers(self) -> bool:
        """Whether a peer's silence has a known cause other than its failure."""
        return bool(self.incompatible or (self.bind_error and not self.connected))


class Summary(Struct, frozen=True, kw_only=True):
    """A replicated database, as one node sees it."""

    members: tuple[MemberSummary, ...] = ()
    obstacle: str = ""
    """Why no member can be promoted safely; "" if one can, or if there is a primary."""
    newest: NodeName = ""
    """With an `obstacle`, the reporting member that has the newest data, if there is any."""
    all_compared: bool = False
    """With an `obstacle`, whether all voters answer and the data of all members is known."""
    self_electing: bool = False
    """The database elects its primary, so a member that restarts may return in another role."""
    traffic: Traffic = Traffic()
    has_positions: bool = True
    """If false, the data cannot be compared, and `newest` is only a member that can be forced."""
    is_strict: bool = False
    """The primary commits only together with a replica."""
    arbitrator: NodeName = ""
    """The node that should have a vote in the database, although it has no data."""
    has_arbitrator: bool = False
    """That node votes now."""

    def with_traffic(self, traffic: Traffic) -> "Summary":
        """Return the summary with the state of the port, and with incompatible members marked."""
        if not traffic.hides_peers:
            return replace(self, traffic=traffic)
        members = tuple(
            replace(each, problem=_INCOMPATIBLE) if each.node in traffic.incompatible else each
            for each in self.members
        )
        # A peer that is unreachable may be the primary, so nobody is advised to accept its loss.
        return replace(self, traffic=traffic, members=members, obstacle="", newest="")


def _end(report: Report) -> Position:
    """Return the end of a member's log. One that has lost data may still have the most."""
    if report.has_lost_data:
        return history.position(report.history, report.timeline, report.offset) or NO_POSITION
    return election.rank(report)


def _replay_problem(policy: Policy, report: Report) -> str:
    left = f"{report.backlog / (1 << 20):.1f} MB of the log"
    if report.is_replaying and report.backlog:
        return f"{left} are left to replay; wait for the replay to finish"
    if report.is_lagging and report.node not in policy.never_promote:
        effect = "delay a failover"
        if policy.mode is Mode.STRICT:
            effect = "make all commits wait after a failover, until it has caught up"
        return (
            f"the replay lags ({left} left), which can {effect}; check the node's disk, "
            "load and long queries"
        )
    return ""


def summarize(
    policy: Policy,
    reports: Mapping[NodeName, Report],
    details: Mapping[NodeName, dict[str, str]],
) -> Summary:
    """Summarize the current reports of all nodes, including the local one."""
    promised = max((report.promised for report in reports.values()), default=NO_BALLOT)
    reports = {n: each for n, each in reports.items() if not election.is_superseded(each, promised)}
    primary = next((report for report in reports.values() if report.state is State.PRIMARY), None)
    record = election.newest_sync_set(reports.values())
    members = tuple(
        MemberSummary(
            node=node,
            state=report.state if report else None,
            timeline=report.timeline if report else 0,
            lag=max(0, primary.offset - report.offset)
            if primary and report and report is not primary and report.position
            else None,
            in_sync_set=record is not None and node in record.members,
            is_candidate=node not in policy.never_promote
            and not (report and report.is_lagging)
            and (policy.mode is Mode.ASYNCHRONOUS or bool(record and node in record.members)),
            backlog=report.backlog if report else 0,
            problem=report.problem or _replay_problem(policy, report) if report else "",
            details=details.get(node, {}) if report else {},
        )
        for node in policy.members
        for report in (reports.get(node),)
    )
    ready = [report for report in reports.values() if report.ready or report.state is State.WAITING]
    ready = [report for report in ready if not election.is_replaced(report.origin, record)]
    obstacles = {
        report.node: election.evaluate(
            policy, report, [peer for peer in reports.values() if peer is not report], final=False
        ).obstacle
        or ("it is listed in never_promote" if report.node in policy.never_promote else "")
        for report in ready
    }
    # An operator must not be advised to accept a loss before all reachable data is known.
    is_early = any(
        each.is_recovering
        or (each.has_lost_data and each.state is State.PROMOTING and not each.final)
        for each in reports.values()
    )
    if primary is not None or is_early or not ready or not all(obstacles.values()):
        return Summary(members=members, is_strict=policy.mode is Mode.STRICT)
    # A holder that has lost data is stopped after each refused promotion, but keeps its position.
    known = [r for r in reports.values() if r in ready or (r.has_lost_data and r.final)]
    newest = max(known, key=lambda each: (_end(each), not each.unused, each.timeline, each.offset))
    unknown = {*policy.members} - {report.node for report in known}
    return Summary(
        members=members,
        obstacle=obstacles.get(newest.node, obstacles[ready[0].node]),
        newest=newest.node,
        all_compared=not unknown and reports.keys() >= {*policy.voters},
    )
