"""Marks the problems that planned work is expected to cause.

Each kind of work only says what it interrupts, as a `Work`. One rule then decides for all of them.
The problems keep their severity, so the health is unchanged. Only their remedy and their alerts
differ. The alert of a planned warning is delayed for a limited time, even if the work never ends.
"""

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime

from msgspec import MsgspecError, json
from msgspec.structs import replace

from hamgr.control import OutageCause
from hamgr.model.operation import GROWTH, RETURN_TO_ONE, Operation, OperationState
from hamgr.model.probes import ProbeKind, Target
from hamgr.model.restarts import AGENT, OPERATION, TARGET_STEP, WEB, ZOOKEEPER
from hamgr.model.types import SECOND, GroupName, InstanceState, MemberState, NodeName
from hamgr.status.app_setup import is_about_files
from hamgr.status.causes import groups_of
from hamgr.status.codes import ProblemCode as Code
from hamgr.status.codes import Trait
from hamgr.status.inputs import StatusInputs
from hamgr.status.model import Health, Problem, RequirementState
from hamgr.status.probes import subject_of
from hamgr.status.restarts import RestartChoice, needs_agent_restart

REBOOT_S = 300.0
"""The time in which a node must return after an orderly shutdown."""
SETTLE_S = 120.0
"""The time in which a node must catch up after a reboot, or after it has handed a group over."""
_RUNNING = 'the operation "{}" is running; `hamgr operation wait` shows the progress'
_OF_UPGRADES = (Code.NODE_INELIGIBLE, Code.NO_SUCCESSOR, Code.APP_SETUP, Code.PENDING_RESTART)
_OF_INSTALLATIONS = (
    Code.APP_SETUP,
    Code.CONFIG_MISMATCH,
    Code.NOT_RECOVERABLE,
    Code.ARCHIVE_FAILING,
)
_OF_INSTANCES = (
    Code.NODE_INELIGIBLE,
    Code.SERVICE_PROBLEM,
    Code.NOT_REPLICATING,
    Code.CHECK_FAILING,
)
_OF_AGENTS = (
    Code.NODE_OFFLINE,
    Code.NODE_NOT_READY,
    Code.NODE_STATUS_MISSING,
    Code.NODE_SUSPECTED,
    Code.LEASE_EXPIRED,
)
_NO_SPARE = (Code.NO_SUCCESSOR, Code.NO_READY_REPLICA)


@dataclass(frozen=True, kw_only=True)
class Work:
    """What some planned work interrupts at present."""

    remedy: str
    node: NodeName = ""
    """The node on which `groups` and `units` stop or start, or "" for any."""
    groups: Collection[GroupName] = ()
    """They must keep serving from other nodes."""
    units: Collection[str] = ()
    """Any of AGENT, WEB and ZOOKEEPER."""
    stopped: Collection[GroupName] = ()
    """The groups that may have an outage."""
    warnings: Collection[tuple[Code, str]] = ()
    """Further expected warnings, each with the first part of its subject."""
    installs_code: bool = False
    """Only such work explains differences between the nodes' own files."""
    is_downtime: bool = False
    """The work replaces the data of `stopped`, so their services may even fail."""


def with_planned(problems: Sequence[Problem], inputs: StatusInputs) -> tuple[Problem, ...]:
    """Return the problems in their order, with `is_planned` set. They must have their causes."""
    if not problems or inputs.agent is None:
        return tuple(problems)
    remedies = {
        each.key: work.remedy
        for source in (_switchovers, _reboots, _announcements, _operations)
        for work in source(inputs)
        for each in problems
        if _is_expected(each, work, inputs)
    }
    outages = {each.key for each in problems if each.is_outage} & remedies.keys()
    for each in problems:
        if each.cause in outages and each.code.has(Trait.SYMPTOM):
            remedies[each.key] = remedies[each.cause]
    # What follows from a failure is not planned, even if the work could have caused it too.
    planned = {*remedies, *(each.key for each in problems if each.is_planned)}
    return tuple(
        replace(each, is_planned=True, remedy=remedies[each.key])
        if each.key in remedies and (each.cause or each.key) in planned
        else each
        for each in problems
    )


# The kinds of work


def _switchovers(inputs: StatusInputs) -> Iterator[Work]:
    """Yield the time in which a former primary becomes a replica."""
    databases = {group for group, _ in inputs.expected.databases}
    for agent in inputs.agents.values():
        latest = {each.group: each for each in agent.timeline.outages if each.group in databases}
        for move in latest.values():
            is_recent = agent.timeline.now - move.began < SETTLE_S * SECOND
            if is_recent and move.cause is OutageCause.PLANNED and move.target != move.origin:
                remedy = f"wait; {move.origin} has just handed {move.group} over"
                yield Work(remedy=remedy, node=move.origin, groups=[move.group])


def _reboots(inputs: StatusInputs) -> Iterator[Work]:
    groups = [each.name for each in inputs.spec.groups] if inputs.spec else []
    members = inputs.records.members if inputs.records else {}
    for observer in inputs.agents.values():
        for node, at in observer.timeline.shutdowns.items():
            if node in members and members[node].state is MemberState.DEAD:
                continue
            ago_s = (observer.timeline.now - at) / SECOND
            agent = inputs.agents.get(node)
            up_s = agent.process.started_ago_s if agent else 0.0
            if up_s > ago_s:  # This is still the agent that shuts down.
                up_s = 0.0
            if up_s < SETTLE_S and ago_s - up_s < REBOOT_S:
                remedy = f"wait if {node} is restarting, or else run `systemctl start hamgr` there"
                if up_s:
                    remedy = f"wait; the agent on {node} has just restarted"
                yield Work(remedy=remedy, node=node, groups=groups, units=(AGENT, WEB))
                # A server that has answered the new agent has started, or has never stopped.
                if not (up_s and _has_own_server_answered(node, inputs)):
                    yield Work(remedy=remedy, node=node, units=[ZOOKEEPER])


def _has_own_server_answered(node: NodeName, inputs: StatusInputs) -> bool:
    results = (inputs.probes.get(("", t.name), {}).get(node) for t in _servers_on(node, inputs))
    return any(each is not None and each.passed_ago_s is not None for each in results)


def _announcements(inputs: StatusInputs) -> Iterator[Work]:
    for node, agent in inputs.agents.items():
        for each in agent.announcements:
            remedy = f"wait for the command on {node} that configures {each.app}"
            yield _setup_work(inputs, each.app, each.stopped, remedy)


def _installation(operation: Operation, inputs: StatusInputs) -> Iterator[Work]:
    """Yield the work of an installation, an adoption or a site recovery, until it overruns."""
    assert inputs.agent is not None
    checkpoint = operation.checkpoint
    until = checkpoint.setup_until
    if until and datetime.fromisoformat(inputs.agent.wall_clock).timestamp() < until:
        app = str(operation.arguments.get("app"))
        yield _setup_work(inputs, app, checkpoint.unused, _RUNNING.format(operation.title))


def _setup_work(inputs: StatusInputs, app: str, unused: Collection[GroupName], remedy: str) -> Work:
    groups = _application_groups(inputs, app)
    subjects = ("", app, *groups)
    return Work(
        remedy=remedy,
        groups=groups,
        stopped=unused,
        warnings=[(code, name) for code in _OF_INSTALLATIONS for name in subjects],
    )


def _operations(inputs: StatusInputs) -> Iterator[Work]:
    for request in inputs.records.requests if inputs.records else ():
        operation = request.operation
        if operation is None or request.operation_state is not OperationState.RUNNING:
            continue
        yield from _application_work(operation, inputs)
        if not (operation.cancelled_by or operation.checkpoint.failure):
            yield from _installation(operation, inputs)
            yield from _restarts(operation, inputs)
            yield from _change_of_size(operation, inputs)


def _change_of_size(operation: Operation, inputs: StatusInputs) -> Iterator[Work]:
    """Yield the work between one node and three, which concerns all applications."""
    assert inputs.agent is not None
    if operation.name not in (GROWTH, RETURN_TO_ONE):
        return
    now = datetime.fromisoformat(inputs.agent.wall_clock).timestamp()
    remedy = _RUNNING.format(operation.title)
    if now < operation.checkpoint.setup_until:
        yield Work(remedy=remedy, warnings=[(Code.CONFIG_INCOMPLETE, "")])
        for node in inputs.agents.keys() - {inputs.expected.pinned_to}:
            yield Work(remedy=remedy, node=node, units=[ZOOKEEPER])
        for app in inputs.expected.applications:
            is_restarting = now < operation.checkpoint.planned_until
            yield _setup_work(inputs, app.name, app.groups if is_restarting else (), remedy)


def _application_work(operation: Operation, inputs: StatusInputs) -> Iterator[Work]:
    assert inputs.agent is not None
    remedy = _RUNNING.format(operation.title)
    app = str(operation.arguments.get("app"))
    if operation.name in ("app restart", "app configure"):
        yield Work(remedy=remedy, warnings=[(Code.APP_SETUP, app)])
    if operation.name in ("app upgrade", "app downgrade"):
        names = [f"{app}{suffix}" for suffix in ("", "-app", "-services", "-jobs")]
        warnings = [(code, name) for code in _OF_UPGRADES for name in names]
        yield Work(remedy=remedy, warnings=warnings, installs_code=True)
    until = operation.checkpoint.planned_until
    groups = _application_groups(inputs, app) or [str(operation.arguments.get("group"))]
    if until or operation.name == "database restore":
        # After the downtime, the replicas copy the new data, and it needs a new backup.
        databases = [group for group, _ in inputs.expected.databases if group in groups]
        backups = [(Code.NOT_RECOVERABLE, group) for group in groups]
        yield Work(remedy=remedy, groups=databases, warnings=backups)
    if until and datetime.fromisoformat(inputs.agent.wall_clock).timestamp() < until:
        yield Work(remedy=remedy, stopped=groups, is_downtime=True)


def _restarts(operation: Operation, inputs: StatusInputs) -> Iterator[Work]:
    remedy = _RUNNING.format(operation.title)
    has_one_node = inputs.spec is not None and inputs.spec.has_one_node
    for group, node in operation.checkpoint.restarting.items():
        stopped = [group] if has_one_node or not node else []
        yield Work(remedy=remedy, node=node, groups=[group], stopped=stopped)
    if operation.name != OPERATION:
        return
    results = operation.checkpoint.results
    count = sum(TARGET_STEP.format(index) in results for index in range(len(results)))
    chosen = results.get(TARGET_STEP.format(count - 1), "")
    try:
        target, groups = json.decode(chosen, type=RestartChoice)
    except MsgspecError:  # No target has been chosen yet, or none is left.
        return
    yield Work(
        remedy=f"hamgr is restarting {target}; `hamgr operation wait` shows the progress",
        node=target.node,
        groups=groups,
        stopped=groups if has_one_node else (),
        units=(AGENT, WEB) if needs_agent_restart(inputs, target) else (target.name,),
    )


def _application_groups(inputs: StatusInputs, name: str) -> list[GroupName]:
    return [g for each in inputs.expected.applications if each.name == name for g in each.groups]


# The rule


def _is_expected(problem: Problem, work: Work, inputs: StatusInputs) -> bool:
    code = problem.code
    groups = groups_of(problem, inputs)
    is_stopped = not groups.isdisjoint(work.stopped)
    is_warning = problem.severity is Health.DEGRADED
    if is_stopped and work.is_downtime:
        return is_warning or problem.is_outage
    if any(_has_failed(group, problem, inputs) for group in groups):
        return False
    if is_stopped and (code.has(Trait.OUTAGE) or code in (*_OF_INSTANCES, *_NO_SPARE)):
        return True
    if not is_warning or (is_about_files(problem) and not work.installs_code):
        return False
    return (code, problem.about.group) in work.warnings or _is_interrupted(problem, work, inputs)


def _has_failed(group: GroupName, problem: Problem, inputs: StatusInputs) -> bool:
    """Return whether a service of the group has recently failed on the problem's node."""
    view = inputs.group_view(group, problem.about.node)
    if problem.code is Code.CHECK_FAILING and view and view.up:
        return True  # The start has ended, so it does not explain the check's result.
    return any(
        each.failures or each.state in (InstanceState.FAILED, InstanceState.BLOCKED)
        for each in (view.services if view else ())
    )


def _is_interrupted(problem: Problem, work: Work, inputs: StatusInputs) -> bool:
    """Return whether a warning is about something that the work stops or starts."""
    about = problem.about
    groups = groups_of(problem, inputs)
    is_here = work.node in ("", about.node)
    is_in_groups = not groups.isdisjoint(work.groups)
    match problem.code:
        case code if code in _OF_AGENTS:
            return is_here and AGENT in work.units
        case Code.WEB_UNAVAILABLE:
            return is_here and WEB in work.units
        case Code.ZOOKEEPER_SERVER_STOPPED:
            servers = _servers_on(work.node, inputs)
            return ZOOKEEPER in work.units and problem.subject in map(subject_of, servers)
        case Code.CHECK_FAILING if not groups:  # It may test any service of its node.
            return is_here and bool(work.groups and work.units)
        case code if code in _OF_INSTANCES:
            # Every node reports that a copy of the files is missing.
            is_copy = (about.group, about.service) in inputs.expected.replicated_files
            return is_in_groups and (is_here or is_copy)
        case code if code in _NO_SPARE:
            return is_in_groups
        case Code.NOT_RECOVERABLE:  # After a switchover, the new primary verifies the backups.
            return is_in_groups and problem.state is RequirementState.UNKNOWN
    return False


def _servers_on(node: NodeName, inputs: StatusInputs) -> list[Target]:
    assert inputs.agent is not None
    targets = [each for each in inputs.expected.targets if each.kind is ProbeKind.ZOOKEEPER]
    hosts = inputs.agent.spec.servers
    if len(targets) == len(hosts):
        return [each for each, host in zip(targets, hosts, strict=True) if host == node]
    names = (node, *inputs.agent.rings.get(node, ()))
    return [each for each in targets if each.host in names]
