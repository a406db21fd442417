"""Names a recent change of an application's settings beside the failures that it can cause."""

from collections.abc import Sequence
from datetime import datetime

from msgspec.structs import replace

from hamgr.options.times import format_time
from hamgr.status.causes import groups_of
from hamgr.status.inputs import StatusInputs
from hamgr.status.model import Problem, ProblemCode, RequirementState

RECENT_S = 4 * 24 * 3600
"""A change before a weekend may fail only when the users return."""
_FAILURES = (
    ProblemCode.CHECK_FAILING,
    ProblemCode.GROUP_NOT_RUNNING,
    ProblemCode.JOB_FAILED,
    ProblemCode.NODE_INELIGIBLE,
    ProblemCode.SERVICE_CRASHING,
    ProblemCode.SERVICE_PROBLEM,
)


def with_recent_changes(problems: Sequence[Problem], inputs: StatusInputs) -> tuple[Problem, ...]:
    """Return the problems, with that change and its reversal in the remedies of root causes."""
    return tuple(_amended(each, inputs) for each in problems)


def _amended(problem: Problem, inputs: StatusInputs) -> Problem:
    is_failure = problem.code in _FAILURES and problem.state is RequirementState.VIOLATED
    if not is_failure or problem.cause or not (inputs.agent and inputs.agent.wall_clock):
        return problem
    now = datetime.fromisoformat(inputs.agent.wall_clock).timestamp()
    for app in inputs.expected.applications:
        is_recent = app.changed_revision and now - app.changed_at < RECENT_S
        if is_recent and groups_of(problem, inputs).intersection(app.process_groups):
            advice = (
                f"revision {app.changed_revision} changed the settings at "
                f"{format_time(app.changed_at)}, and `hamgr app configure --undo {app.name}` "
                "restores the former ones"
            )
            return replace(problem, remedy="; ".join(filter(None, (problem.remedy, advice))))
    return problem
