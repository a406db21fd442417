"""The problems and notes of health checks, on all nodes whose status is known."""

from collections.abc import Iterator

from hamgr.model.types import CheckState
from hamgr.status.inputs import StatusInputs
from hamgr.status.model import Problem, ProblemCode, degraded

_FAILED = (CheckState.FAILING.value, CheckState.RECOVERING.value)


def check_problems(inputs: StatusInputs) -> Iterator[Problem]:
    """Yield a problem for each check that cannot be run, or that fails and has no weight."""
    for node, agent in inputs.agents.items():
        for check in agent.checks:
            if check.state == "unknown" or (check.state in _FAILED and not check.weight):
                yield degraded(
                    ProblemCode.CHECK_FAILING,
                    f"{check.name}/{node}",
                    f"check {check.name} is {check.state} on {node}: {check.last_error}",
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
