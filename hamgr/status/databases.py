"""The problems of replicated databases that concern the database as a whole."""

from collections.abc import Iterator

from hamgr.control import AgentStatus
from hamgr.model.types import GroupName
from hamgr.replication.summary import Summary
from hamgr.status.model import Problem, ProblemCode, failed


def database_problems(agent: AgentStatus, group: GroupName) -> Iterator[Problem]:
    """Yield a problem for each database of the group in which no member can be promoted."""
    for service, summary in agent.databases.get(group, {}).items():
        if summary.obstacle:
            message = no_candidate_message(group, service, summary)
            yield failed(ProblemCode.NO_SAFE_CANDIDATE, message)


def no_candidate_message(group: GroupName, service: str, summary: Summary) -> str:
    """Say why a database has no primary, and how an operator can force one."""
    cause = f"{group}/{service} has no safe candidate for promotion: {summary.obstacle}"
    command = f"`hamgr database accept-loss {group}/{service} {summary.newest}`"
    if not summary.has_positions:
        return f"{cause}. Make such a node eligible, or give up that data with {command}"
    if summary.all_compared:
        return (
            f"{cause}. All nodes answer, and {summary.newest} has the newest data. To continue "
            f"with that data and give up any commits that it lacks, run {command}"
        )
    return (
        f"{cause}. Of the reachable nodes, {summary.newest} has the newest data. Bring the missing "
        f"nodes back, or verify that they are down and run {command}"
    )
