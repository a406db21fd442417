"""Marks the problems that a rolling restart or an application's downtime is expected to cause.

They keep their severity, so the health is unchanged. Only their remedy and their alerts differ.
"""

from collections.abc import Sequence
from datetime import datetime

from msgspec import MsgspecError, json
from msgspec.structs import replace

from hamgr.model.operation import OperationState
from hamgr.model.probes import ProbeKind
from hamgr.model.restarts import OPERATION, TARGET_STEP, WEB, ZOOKEEPER
from hamgr.model.types import GroupName
from hamgr.status.codes import ProblemCode as Code
from hamgr.status.inputs import StatusInputs
from hamgr.status.model import Health, Problem, RequirementState
from hamgr.status.probes import subject_of
from hamgr.status.restarts import Pending, needs_agent_restart

_RUNNING = "`hamgr {}` is running; `hamgr operation wait` shows the progress"
_OF_UPGRADES = (Code.NODE_INELIGIBLE, Code.NO_SUCCESSOR, Code.APP_SETUP, Code.PENDING_RESTART)


def with_planned(problems: Sequence[Problem], inputs: StatusInputs) -> tuple[Problem, ...]:
    """Return the problems in their order, with `is_planned` set. They must have their causes."""
    problems = _with_changing_software(problems, inputs)
    if downtime := _downtime(inputs):
        title, groups = downtime
        # A server fails its checks while it starts again.
        checks = [c.name for a in inputs.agents.values() for c in a.checks if c.group in groups]
        own = {each.key for each in problems if each.about.group in (*groups, *checks)}
        # What follows from the failure of a node is not planned.
        planned = {each.key for each in problems if own >= {each.key, each.cause or each.key}}
        return _marked(problems, planned, _RUNNING.format(title))
    if inputs.spec is None or (step := _current_step(inputs)) is None:
        return tuple(problems)
    target, groups = step
    warnings = [each for each in problems if each.severity is Health.DEGRADED]
    planned = {each.key for each in warnings if _is_expected(each, target, groups, inputs)}
    no_spare = (Code.NO_SUCCESSOR, Code.NO_READY_REPLICA)
    planned |= {each.key for each in warnings if each.code in no_spare and each.cause in planned}
    remedy = f"hamgr is restarting {target}; `hamgr operation wait` shows the progress"
    return _marked(problems, planned, remedy)


def _marked(problems: Sequence[Problem], planned: set[str], remedy: str) -> tuple[Problem, ...]:
    return tuple(
        replace(each, is_planned=True, remedy=remedy) if each.key in planned else each
        for each in problems
    )


def _with_changing_software(problems: Sequence[Problem], inputs: StatusInputs) -> Sequence[Problem]:
    """Mark what follows from taking a node out of an application, which an upgrade does."""
    for request in inputs.records.requests if inputs.records else ():
        operation, is_running = request.operation, request.operation_state is OperationState.RUNNING
        if operation and is_running and operation.name in ("app upgrade", "app downgrade"):
            name = operation.arguments.get("app")
            groups = [f"{name}{suffix}" for suffix in ("", "-app", "-services", "-jobs")]
            own = {p.key for p in problems if p.about.group in groups and p.code in _OF_UPGRADES}
            planned = {each.key for each in problems if own >= {each.key, each.cause or each.key}}
            return _marked(problems, planned, _RUNNING.format(operation.title))
    return problems


def _downtime(inputs: StatusInputs) -> tuple[str, list[GroupName]] | None:
    """Return the operation whose downtime is within its plan, and its application's groups."""
    for request in inputs.records.requests if inputs.records else ():
        operation = request.operation
        if operation and operation.checkpoint.planned_until and inputs.agent:
            now = datetime.fromisoformat(inputs.agent.wall_clock).timestamp()
            is_running = request.operation_state is OperationState.RUNNING
            if is_running and now < operation.checkpoint.planned_until:
                name, apps = operation.arguments.get("app"), inputs.expected.applications
                groups = [g for app in apps if app.name == name for g in app.groups]
                return operation.title, groups or [str(operation.arguments.get("group"))]
    return None


def _current_step(inputs: StatusInputs) -> tuple[Pending, list[GroupName]] | None:
    """Return the latest target of a running restart, and the groups that it interrupts."""
    for request in inputs.records.requests if inputs.records else ():
        operation = request.operation
        if operation is None or request.operation_state is not OperationState.RUNNING:
            continue
        if operation.name != OPERATION or operation.cancelled_by or operation.checkpoint.failure:
            continue
        results = operation.checkpoint.results
        count = sum(TARGET_STEP.format(index) in results for index in range(len(results)))
        chosen = results.get(TARGET_STEP.format(count - 1), "")
        try:
            target, groups = json.decode(chosen, type=tuple[Pending, list[GroupName]])
        except MsgspecError:  # No target has been chosen yet, or none is left.
            continue
        return target, groups
    return None


def _is_expected(
    problem: Problem, target: Pending, groups: Sequence[GroupName], inputs: StatusInputs
) -> bool:
    assert inputs.spec is not None
    is_here, is_interrupted = problem.about.node == target.node, problem.about.group in groups
    match problem.code:
        case (
            Code.NODE_OFFLINE
            | Code.NODE_NOT_READY
            | Code.NODE_STATUS_MISSING
            | Code.NODE_SUSPECTED
            | Code.LEASE_EXPIRED
        ):
            return is_here and needs_agent_restart(inputs, target)
        case Code.WEB_UNAVAILABLE:
            return is_here and (target.name == WEB or needs_agent_restart(inputs, target))
        case Code.NODE_INELIGIBLE | Code.SERVICE_PROBLEM | Code.NOT_REPLICATING:
            return is_here and is_interrupted
        case Code.CHECK_FAILING:
            return is_here and bool(groups)
        case Code.NOT_RECOVERABLE:  # After a switchover, the new primary verifies the backups.
            return is_interrupted and problem.state is RequirementState.UNKNOWN
        case Code.ZOOKEEPER_SERVER_STOPPED if target.name == ZOOKEEPER:
            probed = [
                subject_of(e) for e in inputs.expected.targets if e.kind is ProbeKind.ZOOKEEPER
            ]
            hosts = inputs.spec.servers
            is_complete = len(probed) == len(hosts)
            return is_complete and (problem.subject, target.node) in zip(probed, hosts, strict=True)
    return False
