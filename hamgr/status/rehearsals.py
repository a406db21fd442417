"""The problems that the nodes have found in their rehearsals (rule 36.7)."""

from collections.abc import Iterator, Sequence

from hamgr.ports import AGENT_SUBJECT, Rehearsal
from hamgr.status.formatting import plural
from hamgr.status.inputs import StatusInputs
from hamgr.status.model import GroupRow, Problem, ProblemCode, degraded


def rehearsal_problems(inputs: StatusInputs, groups: Sequence[GroupRow]) -> Iterator[Problem]:
    """Yield the problems of all nodes whose status is known."""
    results = {node: agent.rehearsal or Rehearsal() for node, agent in inputs.agents.items()}
    holders = {group.name: group.active[0] for group in groups if group.active}
    for node, result in results.items():
        if full := inputs.agents[node].full_file_systems:
            text = f"{node} has no free space for {' and '.join(full)}"
            yield degraded(ProblemCode.FILE_SYSTEM_FULL, node, text)
        if filling := inputs.agents[node].filling_disks:
            days = plural(min(filling.values()) + 1, "day")
            text = f"at the recent growth, {node} fills {' and '.join(filling)} within {days}"
            yield degraded(ProblemCode.DISK_FILLING, node, text)
        for name, error in result.start_errors.items():
            subject = node if name == AGENT_SUBJECT else f"{name}/{node}"
            text = f"the next start of {name} on {node} would fail: {error}"
            yield degraded(ProblemCode.REHEARSAL_FAILED, subject, text)
        for name, error in result.promotion_errors.items():
            text = f"{name} cannot serve all requests on {node}: {error}"
            yield degraded(ProblemCode.ENVIRONMENT_MISMATCH, f"{name}/{node}", text)
        for name, version in result.versions.items():
            holder = holders.get(name.partition("/")[0], node)
            if (other := results.get(holder, result).versions.get(name, version)) != version:
                text = f"{name} has version {version} on {node}, but {other} on {holder}"
                remedy = "install the same release series on all members"
                yield degraded(ProblemCode.ENVIRONMENT_MISMATCH, f"{name}/{node}", text, remedy)
