"""The rows and problems of services and health checks, on all nodes whose status is known."""

from collections.abc import Iterator

from hamgr.control import AgentStatus
from hamgr.model.snapshot import GroupView, ServiceView
from hamgr.model.spec import GroupSpec, ServiceSpec
from hamgr.model.types import SECOND, NodeName
from hamgr.ports import ServiceDetails
from hamgr.status.formatting import plural
from hamgr.status.inputs import StatusInputs
from hamgr.status.model import GroupRow, Problem, ProblemCode, ServiceRow, degraded

RUNNING_STATES = ("started", "promoted")
_NO_DETAILS = ServiceDetails()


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
                rows.append(ServiceRow(name=name, node=node, state="unknown"))
    return tuple(rows)


def _row(
    agent: AgentStatus,
    group: GroupSpec,
    spec: ServiceSpec | None,
    view: GroupView,
    service: ServiceView,
) -> ServiceRow:
    details = agent.service_details.get(group.name, {}).get(service.name, _NO_DETAILS)
    if service.state == "stopped":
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
    )


def _role(group: GroupSpec, spec: ServiceSpec | None, view: GroupView, service: ServiceView) -> str:
    if spec is None:
        return "removed"
    if group.clone:
        return "clone"
    if spec.promotable:
        return "primary" if service.state in ("promoted", "demoting") else "replica"
    return "passive" if view.phase == "inactive" else "active"


def service_problems(inputs: StatusInputs, group: GroupRow) -> Iterator[Problem]:
    """Yield the problems of a group's services on all nodes whose status is known."""
    for node, agent in inputs.agents.items():
        view = inputs.group_view(group.name, node)
        for service in view.services if view is not None else ():
            assert view is not None
            if text := _failure(node, group, view, service):
                yield degraded(
                    ProblemCode.SERVICE_PROBLEM, f"{group.name}/{service.name}/{node}", text
                )
            details = agent.service_details.get(group.name, {}).get(service.name, _NO_DETAILS)
            if details.problem and service.state != "stopped":
                code = ProblemCode.SERVICE_PROBLEM
                yield degraded(
                    ProblemCode.NOT_REPLICATING if details.not_replicating else code,
                    f"{group.name}/{service.name}/{node}",
                    f"service {service.name} of {group.name} on {node}: {details.problem}",
                )


def _failure(node: NodeName, group: GroupRow, view: GroupView, service: ServiceView) -> str:
    subject = f"service {service.name} of {group.name}"
    if service.failed_monitors:
        monitors = plural(service.failed_monitors, "monitor")
        return f"{subject} failed its last {monitors} on {node}: {service.last_error}"
    if service.is_unverified and service.state in RUNNING_STATES and not service.reason:
        return f"{subject} has passed no monitor on {node} since it failed: {service.last_error}"
    if view.phase == "inactive" and not group.clone:
        return ""  # A broken replica makes its node ineligible, which is reported.
    if service.state in RUNNING_STATES:
        # A running service is reported only until its ignored failures expire.
        has_problem = bool(service.failures and service.reason)
    else:
        has_problem = bool(service.failures or service.reason) or view.phase == "active"
    if not has_problem:
        return ""
    text = f"{subject} is {service.state} on {node}"
    if service.failures:
        text += f" after {plural(service.failures, 'failure')}"
    if service.reason:
        text += f": {service.reason}"
    if service.state == "blocked":
        text += f"; run `hamgr clear {group.name}` to retry"
    return text
