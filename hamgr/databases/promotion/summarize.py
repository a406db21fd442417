"""Summarizes the reports of a replicated database for operators."""

from collections.abc import Mapping

from hamgr.databases.promotion import election, history
from hamgr.databases.promotion.model import (
    NO_POSITION,
    CommitMode,
    Policy,
    Position,
    PromotionReport,
)
from hamgr.model.database.state import NO_BALLOT, State
from hamgr.model.database.summary import MemberSummary, Summary
from hamgr.model.types import NodeName


def _end(report: PromotionReport) -> Position:
    """Return the end of a member's log. One that has lost data may still have the most."""
    if report.has_lost_data:
        return history.position(report.history, report.timeline, report.offset) or NO_POSITION
    return election.rank(report)


def _replay_problem(policy: Policy, report: PromotionReport) -> str | None:
    left = f"{report.backlog / (1 << 20):.1f} MB of the log"
    if report.is_replaying and report.backlog:
        return f"{left} are left to replay; wait for the replay to finish"
    if report.is_lagging and report.node not in policy.never_promote:
        effect = "delay a failover"
        if policy.mode is CommitMode.STRICT:
            effect = "make all commits wait after a failover, until it has caught up"
        return (
            f"the replay lags ({left} left), which can {effect}; check the node's disk, "
            "load and long queries"
        )
    return None


def summarize(
    policy: Policy,
    reports: Mapping[NodeName, PromotionReport],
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
            and (policy.mode is CommitMode.ASYNCHRONOUS or bool(record and node in record.members)),
            backlog=report.backlog if report else 0,
            problem=(report.problem or _replay_problem(policy, report) or "") if report else "",
            details=details.get(node, {}) if report else {},
        )
        for node in policy.members
        for report in (reports.get(node),)
    )
    ready = [report for report in reports.values() if report.ready or report.state is State.WAITING]
    ready = [
        r
        for r in ready
        if not election.is_replaced(r.origin, election.record_for(r.origin, record))
    ]
    obstacles = {
        report.node: election.evaluate(
            policy, report, [peer for peer in reports.values() if peer is not report], final=False
        ).obstacle
        or ("it is listed in never_promote" if report.node in policy.never_promote else None)
        for report in ready
    }
    # An operator must not be advised to accept a loss before all reachable data is known.
    is_early = any(
        each.is_recovering
        or (each.has_lost_data and each.state is State.PROMOTING and not each.final)
        for each in reports.values()
    )
    if primary is not None or is_early or not ready or not all(obstacles.values()):
        return Summary(
            members=members,
            is_strict=policy.mode is CommitMode.STRICT,
            needs_peers=record is None or len({*record.voters, *record.members}) > 1,
        )
    # A holder that has lost data is stopped after each refused promotion, but keeps its position.
    known = [r for r in reports.values() if r in ready or (r.has_lost_data and r.final)]
    # A copy of upgraded data has every commit, even before it has a position (rule R15).
    known = [r for r in known if not election.is_replaced(r.origin, record)] or known
    newest = max(known, key=lambda each: (_end(each), not each.unused, each.timeline, each.offset))
    unknown = {*policy.members} - {report.node for report in known}
    return Summary(
        members=members,
        obstacle=obstacles.get(newest.node, obstacles[ready[0].node]) or "",
        newest=newest.node,
        all_compared=not unknown and reports.keys() >= {*policy.voters},
    )
