"""The problems and notes of health checks, on all nodes whose status is known."""

from collections.abc import Iterator

from msgspec.structs import replace

from hamgr.model.types import CheckState, NodeName
from hamgr.ports import CheckStatus
from hamgr.status.inputs import StatusInputs
from hamgr.status.model import (
    Problem,
    ProblemCode,
    degraded,
)

_FAILED = (CheckState.FAILING, CheckState.RECOVERING)


def check_problems(inputs: StatusInputs) -> Iterator[Problem]:
    """Yield a problem for each check that cannot be run, or that fails and has no weight.

    A check with a weight is a problem if it passes nowhere, because it then prefers no node.
    """
    passing = {
        check.name
        for agent in inputs.agents.values()
        for check in agent.checks
        if check.state not in _FAILED
    }
    for node, agent in inputs.agents.items():
        for check in agent.checks:
            is_preference = check.weight and check.name in passing
            if check.state == CheckState.UNKNOWN or (check.state in _FAILED and not is_preference):
                problem = degraded(
                    ProblemCode.CHECK_FAILING,
                    f"{check.name}/{node}",
                    f"check {check.name} is {check.state} on {node}: {check.last_error}",
                )
                if check.selects_backends and check.state in _FAILED:
                    problem = _broken_instance(
                        inputs, check, node, is_excluded=check.name in passing
                    )
                service = f"{ProblemCode.SERVICE_PROBLEM}/{check.group}/{check.service}/{node}"
                yield replace(problem, cause=service if check.service else "")


def _broken_instance(
    inputs: StatusInputs, check: CheckStatus, node: NodeName, *, is_excluded: bool
) -> Problem:
    """Return the problem of an instance that fails one of its `pool_checks` (rule 12.25)."""
    text = f"{check.group} on {node} fails its check {check.name}"
    if is_excluded:
        text += ", and gets no users"
    remedy = f"read the log of service {check.service} on {node}, and repair its software"
    spec = inputs.spec.group(check.group) if inputs.spec else None
    if is_excluded and spec and not spec.clone:
        # Name all such nodes, because the status and the alert may show only the first remedy.
        commands = " and ".join(
            f"`hamgr switchover {check.group} --to {name}`"
            for name, agent in sorted(inputs.agents.items())
            if any(each.name == check.name and each.state in _FAILED for each in agent.checks)
        )
        remedy += f" or the settings; the warning stays until you test that with {commands}"
    return degraded(
        ProblemCode.CHECK_FAILING,
        f"{check.name}/{node}",
        f"{text}: {check.last_error}",
        remedy,
    )


def check_notes(inputs: StatusInputs) -> Iterator[str]:
    """Yield a note for each failed check with a weight, which only changes a preference."""
    for node, agent in inputs.agents.items():
        for check in agent.checks:
            if check.state in _FAILED and check.weight:
                yield (
                    f"check {check.name} is {check.state} on {node}, which lowers its score by "
                    f"{abs(check.weight)}: {check.last_error}"
                )
