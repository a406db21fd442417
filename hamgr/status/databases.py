"""The problems of replicated databases that concern the database as a whole."""

from collections.abc import Iterable, Iterator
from datetime import datetime

from msgspec.structs import replace

from hamgr.control import AgentStatus
from hamgr.model.database import remedies
from hamgr.model.database.backups import (
    BACKUP_CHECK,
    BACKUP_ERROR,
    BACKUP_JOB,
    BACKUP_NEEDED,
    LAST_BACKUP,
    RECOVERABLE_UNTIL,
)
from hamgr.model.database.state import State
from hamgr.model.database.summary import ANY_NODE, LAST_FLUSH, PENDING_RESTART, WRITE_ERROR, Summary
from hamgr.model.types import GroupName, ObservedState
from hamgr.status.inputs import StatusInputs
from hamgr.status.jobs import job_rows
from hamgr.status.model import (
    GroupRow,
    Problem,
    ProblemCode,
    Requirement,
    RequirementState,
    ServiceRow,
    degraded,
    failed,
    met,
    unverified,
)
from hamgr.status.services import observed

FLUSH_AGE_MAX_S = 6
_LOST_ROLES = {
    ObservedState.STOPPED: "is stopped",
    ObservedState.STARTED: "runs as a replica",
    ObservedState.FAILED: "does not work",
}


def database_problems(inputs: StatusInputs, group: GroupName) -> Iterator[Problem]:
    """Yield a problem for each database of the group in which no member can be promoted."""
    assert inputs.agent is not None
    for service, summary in inputs.agent.databases.get(group, {}).items():
        if summary.obstacle:
            views = (each.databases.get(group, {}).get(service) for each in inputs.agents.values())
            message = _no_candidate_message(group, service, summary, filter(None, views))
            yield failed(ProblemCode.NO_SAFE_CANDIDATE, f"{group}/{service}", message)


def database_notes(group: GroupRow) -> Iterator[str]:
    """Yield a note for each database with parameters that take effect only after a restart."""
    for name in sorted({row.name for row in group.services if row.details.get(PENDING_RESTART)}):
        subject = f"{group.name}/{name}"
        rows = (row for row in group.services if row.name == name)
        pending = {row.node: row.details.get(PENDING_RESTART) for row in rows}
        causes = "; ".join(f"{node}: {names}" for node, names in pending.items() if names)
        yield (
            f"{subject} has a pending restart ({causes}); give all nodes the same values, and run "
            f"`hamgr group restart {subject} --pending`"
        )


def _no_candidate_message(
    group: GroupName, service: str, summary: Summary, views: Iterable[Summary]
) -> str:
    """Say why a database has no primary, and how an operator can force one.

    `views` are the summaries of other nodes, which may reach a primary that this one does not.
    """
    # A primary that is known to lack committed data has a problem, and serves nothing.
    serving = [
        member.node
        for view in views
        for member in view.members
        if member.state is State.PRIMARY and not (view.obstacle or member.problem)
    ]
    remedy = remedies.accept_loss(
        _forced_promotion(summary),
        f"{group}/{service} {summary.newest}",
        is_served=bool(serving),
        otherwise=f"But {min(serving, default='')} is a working primary, so check the network",
    )
    return f"{group}/{service} has no safe candidate for promotion: {summary.obstacle}. {remedy}"


def _forced_promotion(summary: Summary) -> str:
    if not summary.has_positions:
        return "Make such a node eligible, or give up that data with {}"
    if summary.newest == ANY_NODE:
        return (
            "Verify that any missing nodes are down, choose the member whose data to keep, and "
            "run {}"
        )
    if summary.all_compared:
        return (
            f"All nodes answer, and {summary.newest} has the newest data. To continue with that "
            "data and give up any commits that it lacks, run {}"
        )
    if missing := " and ".join(each.node for each in summary.members if each.state is None):
        return (
            f"{missing} may have newer data than {summary.newest}. Bring {missing} back. If that "
            "is impossible, make sure that the power stays off, and give up that data with {}"
        )
    return (
        f"Of the nodes that could be compared, {summary.newest} has the newest data. A node that "
        "is missing or has lost its state directory may have later commits. Bring the missing "
        "nodes back, or verify that they are down and give up such commits with {}"
    )


def database_findings(inputs: StatusInputs, group: GroupRow) -> Iterator[Requirement]:
    """Yield whether each database of a running group commits, and could fail over promptly."""
    for row in group.services:
        is_database = (group.name, row.name) in inputs.expected.databases
        if (group.name, row.name) in inputs.expected.backups:
            yield from _recoverable(inputs, group.name, row)
        if not is_database or row.node not in (group.active or ()):
            continue
        subject = f"{group.name}/{row.name}"
        agent = inputs.agents.get(row.node)
        if agent and (summary := agent.databases.get(group.name, {}).get(row.name)):
            commits = _commits(subject, agent, row, is_only_primary=len(group.active or ()) == 1)
            yield _in_maintenance(commits, agent, group, row) if group.in_maintenance else commits
            if not (group.clone or group.in_maintenance) and len(summary.members) > 1:
                yield _has_ready_replica(subject, summary)


def _awaits_first_backup(inputs: StatusInputs, group: GroupName, row: ServiceRow) -> bool:
    """Return whether the repository works, and the first backup has not failed."""
    if row.details.get(LAST_BACKUP) or not row.details.get(BACKUP_NEEDED):
        return False
    subject = f"{group}/{BACKUP_JOB.format(row.name)}"
    jobs = (each for each in job_rows(inputs) if each.subject == subject)
    return not any(each.failure or each.last_success for each in jobs)


def _recoverable(inputs: StatusInputs, group: GroupName, row: ServiceRow) -> Iterator[Requirement]:
    subject = f"{group}/{row.name}"
    if error := row.details.get(BACKUP_ERROR):
        problem = degraded(ProblemCode.NOT_RECOVERABLE, subject, f"backups of {subject}: {error}")
        yield replace(problem, is_planned=_awaits_first_backup(inputs, group, row))
    elif row.details.get(RECOVERABLE_UNTIL):
        yield met(ProblemCode.NOT_RECOVERABLE, subject)
    elif step := row.details.get(BACKUP_CHECK):
        text = f"the primary of {subject} has not verified the backups yet; it {step}"
        yield unverified(ProblemCode.NOT_RECOVERABLE, subject, text, "wait until it has finished")


def _commits(
    subject: str, agent: AgentStatus, row: ServiceRow, *, is_only_primary: bool
) -> Requirement:
    code = ProblemCode.NOT_COMMITTING
    flushed_at = row.details.get(LAST_FLUSH)
    if error := row.details.get(WRITE_ERROR):
        text = f"the primary of {subject} on {row.node} refuses writes: {error}"
        return failed(code, subject, text)
    text = f"the primary of {subject} on {row.node} has not proven that it can commit"
    if not isinstance(flushed_at, int):
        return unverified(code, subject, text)
    age_s = abs(datetime.fromisoformat(agent.wall_clock).timestamp() - flushed_at)
    if age_s <= FLUSH_AGE_MAX_S:
        return met(code, subject, age_s)
    if not row.problem:  # The worker may be stalled instead of the database.
        return replace(unverified(code, subject, text), age_s=age_s)
    text = f"the primary of {subject} on {row.node} cannot commit: {row.problem}"
    return replace(
        (failed if is_only_primary else degraded)(code, subject, text),
        violated_for_s=age_s,
        cause=f"{ProblemCode.SERVICE_PROBLEM}/{subject}/{row.node}",
    )


def _in_maintenance(
    commits: Requirement, agent: AgentStatus, group: GroupRow, row: ServiceRow
) -> Requirement:
    """Correct a finding by the observed role, because no monitor ends a group that has lost it."""
    state = observed(agent, group, row)
    is_brief = state is ObservedState.FAILED and commits.state is RequirementState.MET
    if state not in _LOST_ROLES or is_brief:
        return commits
    text = f"the server of {commits.subject} on {row.node} {_LOST_ROLES[state]}"
    if state is ObservedState.FAILED and row.problem:
        text += f": {row.problem}"
    remedy = f"run `hamgr maintenance off --group {group.name}`, so that hamgr restores the primary"
    members = agent.databases[group.name][row.name].members
    finding = failed(commits.code, commits.subject, text, remedy)
    if not group.vips and any(m.state is State.PRIMARY and m.node != row.node for m in members):
        # Clients may find the other primary themselves.
        finding = (degraded if group.clone else unverified)(
            commits.code, commits.subject, text, remedy
        )
    return replace(finding, violated_for_s=commits.violated_for_s)


def _has_ready_replica(subject: str, summary: Summary) -> Requirement:
    if any(each.state is State.STREAMING and each.is_candidate for each in summary.members):
        return met(ProblemCode.NO_READY_REPLICA, subject)
    text = f"{subject} has no replica that could take over promptly"
    return degraded(ProblemCode.NO_READY_REPLICA, subject, text)
