"""The rows and problems of services and health checks, on all nodes whose status is known."""

from collections.abc import Iterator

from msgspec.structs import replace

from hamgr.control import AgentStatus
from hamgr.model.snapshot import GroupView, ServiceView
from hamgr.model.spec import GroupSpec, ServiceSpec
from hamgr.model.types import (
    CRASHES_MAX,
    SECOND,
    InstanceState,
    NodeName,
    ObservedState,
    Phase,
)
from hamgr.ports import BackendState, ServiceDetails
from hamgr.status.formatting import plural
from hamgr.status.inputs import StatusInputs
from hamgr.status.model import (
    GroupRow,
    Problem,
    ProblemCode,
    Requirement,
    ServiceRole,
    ServiceRow,
    degraded,
    failed,
    met,
)

RUNNING_STATES = (InstanceState.STARTED, InstanceState.PROMOTED)
_NO_DETAILS = ServiceDetails()
_DOWN = (ObservedState.STOPPED, ObservedState.FAILED)


def observed(agent: AgentStatus, group: GroupRow, row: ServiceRow) -> ObservedState:
    """Return the state that a driver sees in maintenance, which the engine does not know."""
    return agent.service_details.get(group.name, {}).get(row.name, _NO_DETAILS).observed


def service_rows(inputs: StatusInputs, group: GroupSpec) -> tuple[ServiceRow, ...]:
    """Return a row for each service on each node of the group, ordered by service.

    Services that were removed from the configuration are included until they have stopped.
    """
    views = {node: inputs.group_view(group.name, node) for node in group.nodes}
    specs = {service.name: service for service in group.services}
    reported = [service.name for view in views.values() if view for service in view.services]
    rows = []
    for name in dict.fromkeys((*specs, *reported)):
        for node, view in views.items():
            services = view.services if view is not None else ()
            service = next((service for service in services if service.name == name), None)
            if view is not None and service is not None:
                rows.append(_row(inputs.agents[node], group, specs.get(name), view, service))
            elif name in specs:
                rows.append(ServiceRow(name=name, node=node, state=InstanceState.UNKNOWN))
    return tuple(rows)


def _row(
    agent: AgentStatus,
    group: GroupSpec,
    spec: ServiceSpec | None,
    view: GroupView,
    service: ServiceView,
) -> ServiceRow:
    details = agent.service_details.get(group.name, {}).get(service.name, _NO_DETAILS)
    is_unprobed = service.state in (InstanceState.UNKNOWN, InstanceState.STOPPED)
    if is_unprobed and details.observed is ObservedState.STARTED:
        service = replace(service, state=InstanceState.STARTED)
    if service.state == InstanceState.STOPPED:
        details = _NO_DETAILS
    age = service.last_error_ago
    return ServiceRow(
        name=service.name,
        node=agent.node,
        role=_role(group, spec, view, service),
        state=service.state,
        failures=service.failures,
        failed_monitors=service.failed_monitors,
        last_error=service.last_error,
        last_error_age_s=None if age is None else round(age / SECOND, 1),
        details=details.values,
        problem=details.problem,
        backends=details.backends,
        traffic=details.traffic,
    )


def _role(
    group: GroupSpec, spec: ServiceSpec | None, view: GroupView, service: ServiceView
) -> ServiceRole:
    if spec is None:
        return ServiceRole.REMOVED
    if group.clone:
        return ServiceRole.CLONE
    if spec.promotable:
        return (
            ServiceRole.PRIMARY
            if service.state in (InstanceState.PROMOTED, InstanceState.DEMOTING)
            else ServiceRole.REPLICA
        )
    return ServiceRole.PASSIVE if view.phase == Phase.INACTIVE else ServiceRole.ACTIVE


def service_findings(
    inputs: StatusInputs, spec: GroupSpec, group: GroupRow
) -> Iterator[Requirement]:
    """Yield the findings about a group's services on all nodes whose status is known."""
    for node, agent in inputs.agents.items():
        view = inputs.group_view(group.name, node)
        read_log = _application_log(inputs, group, node)
        for service in view.services if view is not None else ():
            assert view is not None
            details = agent.service_details.get(group.name, {}).get(service.name, _NO_DETAILS)
            subject = f"{group.name}/{service.name}/{node}"
            name = f"service {service.name} of {group.name} on {node}"
            if text := _failure(node, group, view, service):
                remedy = f"run `hamgr clear {group.name}` to retry"
                is_blocked = service.state == InstanceState.BLOCKED
                yield degraded(
                    ProblemCode.SERVICE_PROBLEM, subject, text, remedy if is_blocked else read_log
                )
            elif view.up and details.observed in _DOWN and not details.problem:
                remedy = f"start it, or run `hamgr maintenance off --group {group.name}`"
                text = f"{name} is {details.observed.value}"
                yield degraded(ProblemCode.SERVICE_PROBLEM, subject, text, remedy)
            elif _is_in_role(spec, view, service):
                yield met(ProblemCode.SERVICE_PROBLEM, subject)
            elif node in (group.active or ()) and not group.in_maintenance:
                yield degraded(ProblemCode.SERVICE_PROBLEM, subject, f"{name} is {service.state}")
            if node in spec.nodes:
                yield from _driver_problems(subject, name, service, details)
    for name, balancer in inputs.expected.balancers:
        if name == group.name:
            yield from _pool_findings(inputs, group, balancer)
    for name, files in inputs.expected.replicated_files:
        if name == group.name:
            yield from _unusable_files(inputs, group, files)


def _unusable_files(inputs: StatusInputs, group: GroupRow, service: str) -> Iterator[Problem]:
    """Yield an outage if no running node can use the files, so that the status shows its cause."""
    agents = (inputs.agents.get(node) for node in group.active or ())
    services = (agent.service_details.get(group.name, {}) if agent else {} for agent in agents)
    found = [each.get(service, _NO_DETAILS) for each in services]
    if found and all(each.forbids_requests and each.problem for each in found):
        remedy = "start the nodes with the other copies, and check their disks"
        subject = f"{group.name}/{service}"
        yield failed(ProblemCode.GROUP_NOT_RUNNING, subject, found[0].problem, remedy)


def _application_log(inputs: StatusInputs, group: GroupRow, node: NodeName) -> str:
    """Return the remedy for a failed process of an application, or "" for any other group."""
    for app in inputs.expected.applications:
        if group.name in (*app.parts.get("servers", ()), *app.parts.get("scheduler", ())):
            return f"read `hamgr app logs {app.name}` on {node}"
    return ""


def _is_in_role(group: GroupSpec, view: GroupView, service: ServiceView) -> bool:
    if not any(each.promotable for each in group.services if each.name == service.name):
        return service.state in RUNNING_STATES
    if view.phase == Phase.ACTIVE and not group.clone:
        return service.state == InstanceState.PROMOTED
    # Without a start action, nothing runs before the promotion.
    has_start = any("start" in each.actions for each in group.services if each.name == service.name)
    return service.state in RUNNING_STATES or (
        service.state == InstanceState.STOPPED and not has_start
    )


def _driver_problems(
    subject: str, name: str, service: ServiceView, details: ServiceDetails
) -> Iterator[Problem]:
    for code, finding in (
        (ProblemCode.DISK_NEARLY_FULL, details.disk_shortage),
        (ProblemCode.FILES_UNVERIFIED, details.unverified_files),
    ):
        if finding:
            yield degraded(code, subject, f"{name}: {finding.cause}", finding.remedy)
    if service.state == InstanceState.STOPPED:
        return
    restarts = sum(at > service.cleared_at for at in details.crash_times)
    if max(service.crashes, restarts) > CRASHES_MAX:
        text = f"{name} keeps crashing: {service.last_error}".removesuffix(": ")
        yield degraded(ProblemCode.SERVICE_CRASHING, subject, text)
    if details.archive_error:
        yield degraded(ProblemCode.ARCHIVE_FAILING, subject, f"{name}: {details.archive_error}")
    if details.warning:
        yield degraded(ProblemCode.SERVICE_PROBLEM, subject, f"{name}: {details.warning}")
    if details.problem:
        code = (
            ProblemCode.NOT_REPLICATING if details.not_replicating else ProblemCode.SERVICE_PROBLEM
        )
        yield degraded(code, subject, f"{name}: {details.problem}")


def _pool_findings(inputs: StatusInputs, group: GroupRow, balancer: str) -> Iterator[Requirement]:
    subject = f"{group.name}/{balancer}"
    rows = [row for row in group.services if row.name == balancer and row.state in RUNNING_STATES]
    known = [row for row in rows if row.backends]
    empty = [
        row.node
        for row in known
        if not any(backend.state == BackendState.UP for backend in row.backends)
    ]
    down = [row.node for row in rows if observed(inputs.agents[row.node], group, row) in _DOWN]
    finding = failed if len({*empty, *down}) == len(rows) else degraded
    if down:
        text = f"the balancer {subject} is stopped or does not answer on {', '.join(down)}"
        remedy = f"run `hamgr maintenance off --group {group.name}`, so that hamgr restarts it"
        yield finding(ProblemCode.NO_BACKEND, subject, text, remedy)
    if empty:
        text = f"the balancer {subject} has no working backend on {', '.join(empty)}"
        yield finding(ProblemCode.NO_BACKEND, subject, text)
    if rows and known == rows and not (empty or down):
        yield met(ProblemCode.NO_BACKEND, subject)


def _failure(node: NodeName, group: GroupRow, view: GroupView, service: ServiceView) -> str:
    subject = f"service {service.name} of {group.name}"
    if service.failed_monitors:
        monitors = plural(service.failed_monitors, "monitor")
        return f"{subject} failed its last {monitors} on {node}: {service.last_error}"
    if service.is_unverified and service.state in RUNNING_STATES and not service.reason:
        return f"{subject} has passed no monitor on {node} since it failed: {service.last_error}"
    if view.phase == Phase.INACTIVE and not group.clone:
        return ""  # A broken replica makes its node ineligible, which is reported.
    if service.state in RUNNING_STATES:
        # A running service is reported only until its ignored failures expire.
        has_problem = bool(service.failures and service.reason)
    else:
        has_problem = bool(service.failures or service.reason) or view.phase == Phase.ACTIVE
    if not has_problem:
        return ""
    text = f"{subject} is {service.state} on {node}"
    if service.failures:
        text += f" after {plural(service.failures, 'failure')}"
    if service.reason:
        text += f": {service.reason}"
    return text
