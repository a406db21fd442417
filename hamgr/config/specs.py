"""Conversion of the configuration to the specifications that the engine and the drivers use."""

from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

from msgspec.structs import replace

from hamgr.config.apps.application import POOLER_OFFSET
from hamgr.config.probes import uses_vips_of
from hamgr.config.quiescing import client_rings, pooled_group, quiesce_timeouts, quiesced_groups
from hamgr.config.schema import Config, Fence, Group, Service
from hamgr.config.web import parse_listener
from hamgr.drivers.checks.settings import Check, ChecksConfig, QueriedDatabase
from hamgr.drivers.protocols import as_database, as_proxy
from hamgr.drivers.settings import (
    BackendGroup,
    DriversConfig,
    Monitor,
    QuiescedGroup,
    QuiesceUse,
    ServiceConfig,
    ServiceKey,
)
from hamgr.model.spec import (
    DENSE_NODES_MAX,
    MANDATORY,
    CheckSpec,
    ConstraintSpec,
    DeviceSpec,
    GroupSpec,
    ServiceSpec,
)
from hamgr.model.types import SECOND, DeviceName, GroupName, NodeName, OnFailure
from hamgr.options.issues import KeyPath

_ONE_NODE_MONITOR_TIMEOUT = 60 * SECOND


def server_nodes(config: Config) -> tuple[NodeName, ...]:
    """Return the node that hosts each ZooKeeper server, or "" for an external server."""
    owners = {
        str(address): name for name, node in config.node.items() for address in node.addresses
    } | {name.lower(): name for name in config.node}
    return tuple(owners.get(server.host.lower(), "") for server in config.cluster.zookeeper)


def group_specs(config: Config) -> tuple[GroupSpec, ...]:
    """Return the engine's specifications of all groups."""
    timeouts = quiesce_timeouts(config)
    rings = client_rings(config)
    return tuple(
        replace(
            spec, quiesce_timeout=timeouts.get(spec.name, 0), rings=rings.get(spec.name, spec.rings)
        )
        for spec in (complete_group_spec(name, config) for name in config.group)
    )


def complete_group_spec(name: GroupName, config: Config) -> GroupSpec:
    """Return the engine's specification of a group, including what depends on other tables."""
    group = config.group[name]
    spec = group_spec(name, group)
    if config.app and (config.has_one_node or config.stored.pinned_to):
        spec = replace(spec, services=tuple(map(_patient_service_spec, group.service)))
    return replace(
        spec,
        stop_within=config.stop_within(name),
        rings=_vip_rings(group, config),
        checks=_check_specs(config, group),
    )


def _vip_rings(group: Group, config: Config) -> tuple[int, ...]:
    """Return the rings on which a node of the group has an address in the subnet of a VIP."""
    rings = {
        ring
        for name in group.nodes
        if name in config.node and len(config.node[name].addresses) > 1
        for ring, address in enumerate(config.node[name].addresses)
        if any(address in vip.address.network for vip in group.vips)
    }
    return tuple(sorted(rings))


def group_spec(name: GroupName, group: Group) -> GroupSpec:
    """Return the part of a group's specification that its own table determines."""
    return GroupSpec(
        name=name,
        nodes=group.nodes,
        services=tuple(_service_spec(service) for service in group.service),
        clone=group.mode == "clone",
        has_addresses=bool(group.vips),
        fencing_required=group.fencing == "required",
        node_attributes=dict(group.node_attributes),
        dampen=int(group.dampen),
        prefer=dict(group.prefer),
        stickiness=group.stickiness,
        failback=None if group.failback_after is None else int(group.failback_after),
        priority=group.priority,
        colocate_with=tuple(ConstraintSpec(near.group, near.score) for near in group.colocate_with),
        anti_colocate_with=tuple(
            ConstraintSpec(near.group, near.score) for near in group.anti_colocate_with
        ),
        start_after=group.start_after,
    )


def _check_specs(config: Config, group: Group) -> tuple[CheckSpec, ...]:
    """Return the engine's specifications of the checks that a group tracks."""
    return tuple(
        CheckSpec(
            name=name,
            # Two nodes begin their samples at most one period apart. The rest covers scheduling.
            skew=check.period * 3 // 2,
            rise_time=check.rise * check.period,
            weight=check.weight,
            tests_network=check.kind in ("ping", "arp"),
        )
        for name, check in group.tracked_checks(config.check).items()
    )


def _checks_config(config: Config) -> ChecksConfig:
    checks: dict[str, Check] = dict(config.check)
    tracked: dict[NodeName, dict[str, Check]] = {}
    for group in config.group.values():
        own = group.tracked_checks(config.check)
        checks |= own
        for node in group.nodes:
            tracked.setdefault(node, {}).update(own)
    names = {check.database_group for check in checks.values() if check.query}
    return ChecksConfig(
        checks=checks,
        tracked={node: tuple(own) for node, own in tracked.items()},
        reported={
            name: group.status_checks for name, group in config.group.items() if group.status_checks
        },
        databases={
            name: _queried_database(config, group)
            for name in names
            for group in pooled_group(config, QuiesceUse(0, name))
            if group.ports
        },
    )


def _queried_database(config: Config, group: QuiescedGroup) -> QueriedDatabase:
    driver, port = group.ports[0]
    for node in group.nodes:
        if app := config.application_behind_tls(node, port):
            # Only the local proxy can reach a primary on another node.
            hosts = dict.fromkeys(group.nodes, "127.0.0.1")
            return QueriedDatabase(driver, app.port(POOLER_OFFSET), hosts)
    return QueriedDatabase(driver, port, dict(group.hosts), bool(group.issuers))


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


def drivers_config(config: Config) -> DriversConfig:
    """Return the part of a configuration that the service drivers need."""
    return DriversConfig(
        cluster=config.cluster.name,
        services=service_configs(config),
        node_attributes={name: node.attributes for name, node in config.node.items()},
        checks=_checks_config(config),
        slowness=config.timing.slowness,
        databases={name: tuple(_databases(config, name)) for name in config.group},
    )


def _databases(config: Config, name: GroupName) -> Iterator[ServiceKey]:
    """Yield the databases of a group, and of all that it follows, starts after or proxies."""
    seen = {name}
    queue = deque([name])
    while queue:
        each = queue.popleft()
        group = config.group[each]
        needed = [*group.start_after, *(c.group for c in group.colocate_with if c.score > 0)]
        for service in group.service:
            proxy = as_proxy(service.driver_class)
            if service.driver_class.offer(service.settings).is_database:
                yield each, service.name
            if backends := proxy.backend_use(service.settings):
                needed.append(backends.group)
            if pooled := proxy.quiesce_use(service.settings):
                needed.append(pooled.database_group)
            needed.append(service.restart_with_primary)
        found = set(needed).intersection(config.group) - seen
        seen |= found
        queue.extend(sorted(found))


def service_configs(config: Config) -> tuple[ServiceConfig[Any], ...]:
    """Return every service of a configuration as its driver sees it."""
    return tuple(
        service_config(config, name, service)
        for name, group in config.group.items()
        for service in group.service
    )


def service_config(
    config: Config, name: GroupName, service: Service, path: KeyPath = ()
) -> ServiceConfig[Any]:
    """Return a service of the group `name` as its driver sees it."""
    group = config.group[name]
    voters = tuple(node for node, table in config.node.items() if table.voter)
    # During a change, a group still lists a removed node. A driver would look up its address.
    nodes = tuple(node for node in group.nodes if node in config.node)
    return ServiceConfig(
        group=name,
        name=service.name,
        driver=service.effective_driver,
        settings=service.settings,
        nodes=nodes,
        voters=voters,
        pinned_to=config.stored.pinned_to if config.stored.pinned_to in nodes else "",
        addresses={
            node: tuple(map(str, config.node[node].addresses)) for node in (*nodes, *voters)
        },
        promotable=service.promotable,
        clone=group.mode == "clone",
        monitor=service.monitor,
        timeouts={action: int(getattr(service, f"{action}_timeout")) for action in service.actions},
        secrets=service.secrets,
        vips=tuple(
            str(vip.address.ip)
            for owner, table in config.group.items()
            if table.vips and uses_vips_of(config, name, owner)
            for vip in table.vips
        ),
        restart_primary=service.restart_primary,
        restart_with_primary=service.restart_with_primary,
        after_vips=service.after_vips,
        monitor_checks=service.monitor_checks,
        pool_checks=service.pool_checks,
        ready_checks=service.ready_checks,
        backend_group=_backend_group(config, service),
        quiesced_groups=quiesced_groups(config, name, service),
        timing=config.timing,
        path=path,
    )


def _backend_group(config: Config, service: Service) -> BackendGroup | None:
    """Return the group to which a load balancer sends traffic, if it names one that exists."""
    use = as_proxy(service.driver_class).backend_use(service.settings)
    if use is None or (group := config.group.get(use.group)) is None:
        return None
    services = [each for each in group.service if each.settings is not None]
    needed = [each.group for each in group.colocate_with if each.score >= MANDATORY]
    role_port = 0
    with suppress(ValueError):
        role_port = parse_listener(config.web.probe_listen)[1]
    timeouts = (
        int(getattr(each, f"{action}_timeout"))
        for each in services
        for action in each.actions
        if action in ("stop", "demote")
    )
    return BackendGroup(
        name=use.group,
        addresses={
            node: tuple(map(str, config.node[node].addresses))
            for node in group.nodes
            if node in config.node
        },
        drain_timeout=use.drain_timeout,
        services=tuple(
            (name, each.name)
            for name in (use.group, *needed)
            if name in config.group
            for each in config.group[name].service
        ),
        checked_services=tuple((use.group, each.name) for each in services if each.pool_checks),
        clone=group.mode == "clone",
        promotable=any(each.promotable for each in services),
        database=next(
            (each.name for each in services if as_database(each.driver_class).reports_lag), ""
        ),
        stop_timeout=min(timeouts, default=0),
        role_port=role_port,
        is_sparse=len(config.node) > DENSE_NODES_MAX,
    )


def _patient_service_spec(service: Service) -> ServiceSpec:
    """Lengthen a default monitor, because on one node a restart only adds to a load spike."""
    spec = _service_spec(service)
    if service.monitor is not None:
        return spec
    return replace(spec, monitor_timeout=max(spec.monitor_timeout, _ONE_NODE_MONITOR_TIMEOUT))


def _service_spec(service: Service) -> ServiceSpec:
    monitor = service.monitor or service.driver_class.default_monitor
    database = as_database(service.driver_class)
    return ServiceSpec(
        name=service.name,
        actions=service.actions,
        promotable=service.promotable,
        self_electing=database.self_electing,
        elects_on_request=database.elects_on_request,
        has_status=service.driver_class.has_status,
        start_timeout=int(service.start_timeout),
        stop_timeout=int(service.stop_timeout),
        promote_timeout=int(service.promote_timeout),
        demote_timeout=int(service.demote_timeout),
        prepare_timeout=0
        if service.settings is None
        else service.driver_class.prepare_timeout(service.settings),
        monitor_interval=int(monitor.interval) if monitor is not None else 0,
        monitor_timeout=int((monitor or Monitor()).timeout),
        monitor_fall=(monitor or Monitor()).fall,
        monitor_fall_on_timeout=(monitor or Monitor()).fall_on_timeout,
        max_restarts=service.max_restarts,
        restart_primary=service.restart_primary,
        restart_window=int(service.restart_window),
        on_failure=OnFailure(service.on_failure),
        tolerates_overlap=service.declared_stop_time == 0,
        suspendable=database.suspendable,
        after_vips=service.after_vips,
    )
