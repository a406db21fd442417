"""Conversion of groups, services and fence devices to the specifications that the engine uses."""

from hamgr.config.schema import Config, Fence, Group, Monitor, Service
from hamgr.model.spec import Constraint, DeviceSpec, GroupSpec, ServiceSpec
from hamgr.model.types import SECOND, DeviceName, GroupName, NodeName, OnFailure
from hamgr.options.values import TimeSpan

OCF_MONITOR = Monitor(interval=TimeSpan(10 * SECOND), timeout=TimeSpan(20 * SECOND))
"""What most agents advise, and Pacemaker's tools write: nothing else notices that one has ended."""


def server_nodes(document: Config) -> tuple[NodeName, ...]:
    """Return the node that hosts each ZooKeeper server, or "" for an external server."""
    owners = {
        str(address): name for name, node in document.node.items() for address in node.addresses
    } | {name: name for name in document.node}
    return tuple(owners.get(server.host, "") for server in document.cluster.zookeeper)


def group_spec(name: GroupName, group: Group) -> GroupSpec:
    """Return the engine's specification of a group."""
    return GroupSpec(
        name=name,
        nodes=group.nodes,
        services=tuple(_service_spec(service) for service in group.service),
        clone=group.mode == "clone",
        has_addresses=bool(group.vips),
        stop_within=int(group.stop_within),
        fencing_required=group.fencing == "required",
        node_attributes=dict(group.node_attributes),
        prefer=dict(group.prefer),
        stickiness=group.stickiness,
        failback=None if group.failback_after is None else int(group.failback_after),
        priority=group.priority,
        colocate_with=tuple(Constraint(near.group, near.score) for near in group.colocate_with),
        anti_colocate_with=tuple(
            Constraint(near.group, near.score) for near in group.anti_colocate_with
        ),
        start_after=group.start_after,
    )


def device_spec(name: DeviceName, fence: Fence) -> DeviceSpec:
    """Return the engine's specification of a fence device."""
    return DeviceSpec(
        name=name,
        nodes=tuple(fence.nodes),
        level=fence.level,
        timeout=int(fence.timeout),
        retries=fence.retries,
        delay=int(fence.delay),
        delay_max=int(fence.delay_max),
        has_status=fence.status,
        reboot=fence.action == "reboot",
    )


def _service_spec(service: Service) -> ServiceSpec:
    monitor = service.monitor or (OCF_MONITOR if service.driver == "ocf" else None)
    return ServiceSpec(
        name=service.name,
        actions=service.actions,
        promotable=service.promotable,
        has_status=service.driver != "hook",
        start_timeout=int(service.start_timeout),
        stop_timeout=int(service.stop_timeout),
        promote_timeout=int(service.promote_timeout),
        demote_timeout=int(service.demote_timeout),
        monitor_interval=int(monitor.interval) if monitor is not None else 0,
        monitor_timeout=int((monitor or Monitor()).timeout),
        max_restarts=service.restarts,
        restart_window=int(service.window),
        on_failure=OnFailure(service.on_failure),
    )
