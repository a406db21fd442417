"""The role of the local node in a group, for the health checks of load balancers.

The roles follow the health check endpoints of Patroni's REST API.
"""

import re
from typing import Literal

from msgspec import Struct

from hamgr.control import AgentStatus
from hamgr.model.types import (
    CheckState,
    GroupName,
    InstanceState,
    Instant,
    NodeName,
    ObservedState,
    Phase,
)
from hamgr.ports import ServiceDetails
from hamgr.status.model import (
    ClusterStatus,
    GroupRow,
    ServiceRole,
    ServiceRow,
)

LAG_PATTERN = r"^[0-9]{1,15} ?(B|kB|MB|GB|TB)?$"
_UNITS = ("B", "kB", "MB", "GB", "TB")

RoleName = Literal["primary", "replica", "clone", "none"]


class Role(Struct, frozen=True, kw_only=True):
    """What a node does for a group."""

    group: GroupName
    node: NodeName | None
    """None if the agent does not respond."""
    role: RoleName
    """primary (the group is active here), replica, clone, or none."""
    lag_bytes: int | None = None
    """The replication lag, if the driver reports it."""
    reason: str = ""
    """Why the role is none, or why a replica should receive no traffic."""


def parse_lag(text: str) -> int:
    """Return the bytes in a text that matches LAG_PATTERN. As in PostgreSQL, 1kB is 1024 bytes."""
    number, unit = re.findall(r"([0-9]+) ?(\w*)", text)[0]
    return int(number) << 10 * _UNITS.index(unit or "B")


def local_role(agent: AgentStatus, status: ClusterStatus, group: GroupName, now: Instant) -> Role:
    """Return the role at the monotonic time `now`. The group must be configured."""

    def role(name: RoleName, reason: str = "", lag_bytes: int | None = None) -> Role:
        return Role(group=group, node=agent.node, role=name, reason=reason, lag_bytes=lag_bytes)

    snapshot = agent.snapshot
    views = snapshot.groups if snapshot is not None else ()
    view = next((view for view in views if view.name == group), None)
    if snapshot is None or view is None:
        return role("none", "the group does not run on this node")
    row = next(row for row in status.groups if row.name == group)
    services = [
        item
        for item in row.services
        if item.node == agent.node and item.role != ServiceRole.REMOVED
    ]
    # A group stays active while a service is blocked, or has failed in maintenance. At other times,
    # a failed service of an active group is a new one, on which the group does not depend yet.
    down = [InstanceState.BLOCKED]
    if view.maintenance:
        down.append(InstanceState.FAILED)
    if view.up and (failed := [item for item in services if item.state in down]):
        return role("none", f"service {failed[0].name} is {failed[0].state}")
    if view.up and row.in_maintenance and (change := _manual_change(agent, group, services)):
        return role("none", change)
    # The status may be older than the lease that it reports.
    has_lease = now < agent.timeline.now + snapshot.lease_left
    if view.up and row.clone:
        fault = _own_fault(agent, status, row)
        return role("none" if fault else "clone", fault)
    if view.up:
        if view.maintenance or has_lease:
            return role("primary")
        return role("none", "the lease of this node has expired")
    replicas = [item for item in services if item.role == ServiceRole.REPLICA]
    if not replicas or view.phase != Phase.INACTIVE:
        return role("none", "the group is not active on this node")
    details = [_details(agent, group, item) for item in replicas]
    if others := [item for item in replicas if not _is_replica(item, _details(agent, group, item))]:
        return role("none", f"service {others[0].name} is not running as a replica")
    reported_lags = (each.values.get("lag_bytes") for each in details)
    lags = [lag for lag in reported_lags if isinstance(lag, int)]
    # Without a lease, this node may be the only one that sees no primary.
    problems = (each.problem for each in details if not (each.serves_reads and has_lease))
    problem = next(filter(None, problems), "")
    if any(node.standby for node in status.nodes if node.name == agent.node):
        problem = "this node is in standby"
    return role("replica", problem, max(lags, default=None))


def _details(agent: AgentStatus, group: GroupName, service: ServiceRow) -> ServiceDetails:
    return agent.service_details.get(group, {}).get(service.name, ServiceDetails())


def _own_fault(agent: AgentStatus, status: ClusterStatus, group: GroupRow) -> str:
    """Return why this instance of a clone fails requests, unless no other one is better.

    Requests also need the groups that it must run with, such as that of a pooler.
    """
    spec = agent.spec.group(group.name)
    constraints = spec.colocate_with if spec else ()
    needed = {group.name, *(each.group for each in constraints if each.mandatory)}
    services = [
        (row.name, item) for row in status.groups if row.name in needed for item in row.services
    ]
    sound = {*(group.active or ())} - {item.node for _, item in services if item.problem}
    own = (each for each in services if each[1].node == agent.node)
    failing = (item for name, item in own if _details(agent, name, item).fails_requests)
    return next((f"service {item.name} fails requests" for item in failing if sound), "")


def _is_replica(service: ServiceRow, details: ServiceDetails) -> bool:
    if details.observed is ObservedState.UNKNOWN:
        return service.state == InstanceState.STARTED
    return details.observed is ObservedState.STARTED


def _manual_change(agent: AgentStatus, group: GroupName, services: list[ServiceRow]) -> str:
    """Return why a group in maintenance does not work although it counts as up, or ""."""
    for item in services:
        observed = _details(agent, group, item).observed
        if observed in (ObservedState.STOPPED, ObservedState.FAILED):
            return f"service {item.name} is {observed.value}"
        if observed is ObservedState.STARTED and item.role == ServiceRole.PRIMARY:
            return f"service {item.name} is not the primary"
    for check in agent.checks:
        if check.group == group and check.state in (CheckState.FAILING, CheckState.RECOVERING):
            return f"check {check.name} of service {check.service} has failed"
    return ""


def is_usable_replica(role: Role, lag_max: int | None) -> bool:
    """Return whether a replica should receive queries. An unknown lag exceeds every limit."""
    within_limit = lag_max is None or (role.lag_bytes is not None and role.lag_bytes <= lag_max)
    return role.role == "replica" and not role.reason and within_limit
