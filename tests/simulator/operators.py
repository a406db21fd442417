"""Operator actions that are scheduled like faults: requests, reconfiguration and upgrades."""

from collections.abc import Callable

from msgspec.structs import replace

from hamgr.model.effects import Op
from hamgr.model.records import CONFIG, ConfigRecord, Request
from hamgr.model.spec import ClusterSpec, GroupSpec
from hamgr.model.timing import timing_for_interval
from hamgr.model.types import (
    MILLISECOND,
    SECOND,
    Maintenance,
    NodeName,
    OpKind,
    RequestKind,
)
from tests.simulator.fault_context import FaultContext, Inject, Undo
from tests.simulator.hosts.config_changes import document
from tests.simulator.scenario import Fault, group_of_kind
from tests.simulator.versions import NewerVersion

INTERVALS = (60, 110, 100)
"""Heartbeat intervals in ms whose failure timeout is compatible with a `lease_ttl` of 2 s."""
ADDED = "extra"
"""The name of the group that a configuration change adds or removes."""
UPGRADE_DURATION = 300 * MILLISECOND


def request_fault(kind: str) -> Inject:
    """Return a function that injects an operator request of this kind into a simulation."""

    def inject(context: FaultContext, fault: Fault, target: NodeName, peer: NodeName) -> None:
        groups = [group.name for group in context.world.spec.groups]
        group = groups[int(fault.amount) % len(groups)] if groups else ""
        of_node = kind in ("standby", "resume", "fence")
        context.submit(Request(id="", kind=kind, group="" if of_node else group, node=target))

    return inject


def confirm_down(context: FaultContext, fault: Fault, target: NodeName, peer: NodeName) -> None:
    """Declare the first powered-off host down, as an operator does with `hamgr fence --confirm`."""
    down = [name for name, host in context.world.hosts.items() if not host.powered]
    if down:
        context.submit(Request(id="", kind=RequestKind.CONFIRM_DOWN, node=down[0]))


def drain(context: FaultContext, fault: Fault, target: NodeName, peer: NodeName) -> Undo:
    """Put the target node into standby, and return a function that takes it out again."""
    context.submit(Request(id="", kind=RequestKind.STANDBY, node=target))

    def undo() -> None:
        context.submit(Request(id="", kind=RequestKind.RESUME, node=target))

    return undo


def stop_group(context: FaultContext, fault: Fault, target: NodeName, peer: NodeName) -> Undo:
    """Order a group to stop (rule 34), and return a function that ends the order."""
    world = context.world
    groups = [group.name for group in world.spec.groups]
    name = groups[int(fault.amount) % len(groups)] if groups else ""
    context.submit(Request(id="", kind=RequestKind.STOP, group=name))

    def undo() -> None:
        if not context.submit(Request(id="", kind=RequestKind.START, group=name)):
            world.scheduler.after(SECOND, undo)

    return undo


def change_voters(context: FaultContext, fault: Fault, target: NodeName, peer: NodeName) -> Undo:
    """Request that the target node stop being a voter or, if it is none, replace the first voter
    (protocol rule 23).
    """
    names = context.world.spec.voters
    others = _without(names, target) if target in names else (*names[1:], target)
    if len(others) > 1:
        context.submit(Request(id="", kind=RequestKind.VOTERS, voters=others))

    def undo() -> None:
        context.submit(Request(id="", kind=RequestKind.VOTERS, voters=names))

    return undo


def change_timing(context: FaultContext, fault: Fault, target: NodeName, peer: NodeName) -> None:
    """Request a different heartbeat interval (rule 24)."""
    interval = INTERVALS[int(fault.amount) % len(INTERVALS)] * MILLISECOND
    context.submit(Request(id="", kind=RequestKind.TIMING, times=timing_for_interval(interval)))


def configure(context: FaultContext, fault: Fault, target: NodeName, peer: NodeName) -> Undo:
    """Apply the configuration change selected by `fault.amount`. The undo function reverts it."""
    world = context.world
    before = world.spec
    changes = (
        _toggle_extra_group,
        _remove_first_group,
        _rotate_nodes,
        _exclude_node,
        _toggle_extra_service,
        _toggle_vips,
        _rename_first_service,
        _reverse_services,
    )
    apply(context, changes[int(fault.amount) % len(changes)](before, target))

    def undo() -> None:
        apply(context, before)

    return undo


def remove_node(context: FaultContext, fault: Fault, target: NodeName, peer: NodeName) -> Undo:
    """Remove a running node: drop it from the voters, drain it, then remove its configuration."""
    undo_voters = change_voters(context, fault, target, peer)
    undo_drain = drain(context, fault, target, peer)
    before = context.world.spec
    nodes = tuple(node for node in before.nodes if node.name != target)
    after = replace(
        before,
        nodes=nodes,
        groups=tuple(
            replace(group, nodes=_without(group.nodes, target)) for group in before.groups
        ),
    )
    if len(nodes) > 1:
        context.world.scheduler.after(2 * SECOND, apply, context, after)

    def undo() -> None:
        apply(context, before)
        undo_drain()
        undo_voters()

    return undo


def upgrade(context: FaultContext, fault: Fault, target: NodeName, peer: NodeName) -> None:
    """Install the newer version on the target and restart its agent cleanly."""
    host = context.world.hosts[target]
    host.version = NewerVersion(context.world.spec.name)
    if host.agent is not None:
        host.agent.stop()
    context.world.scheduler.after(UPGRADE_DURATION, host.start_after_stop)


def apply(context: FaultContext, spec: ClusterSpec) -> None:
    """Write a new configuration record, unless it would change a group in maintenance."""
    plan = context.world.plan()
    stored = context.world.ensemble.tree.get(CONFIG)
    known = stored.record if stored is not None else None
    revision = known.revision + 1 if isinstance(known, ConfigRecord) else 1
    maintained = [
        name
        for name, group in (plan.groups.items() if plan is not None else ())
        if group.maintenance is not Maintenance.OFF
    ]
    before = context.world.spec
    if spec != before and all(spec.group(name) == before.group(name) for name in maintained):
        kind, version = (OpKind.CREATE, -1) if stored is None else (OpKind.SET, stored.version)
        context.write(
            Op(kind=kind, path=CONFIG, version=version, record=document(spec, revision)),
            f"applies configuration #{revision}",
        )


def _toggle_extra_group(spec: ClusterSpec, target: NodeName) -> ClusterSpec:
    if spec.group(ADDED) is not None:
        return replace(spec, groups=tuple(group for group in spec.groups if group.name != ADDED))
    nodes = tuple(node.name for node in spec.nodes if not node.witness)
    return replace(spec, groups=(*spec.groups, group_of_kind(ADDED, "service", nodes[::-1])))


def _remove_first_group(spec: ClusterSpec, target: NodeName) -> ClusterSpec:
    return replace(spec, groups=spec.groups[1:])


def _rotate_nodes(spec: ClusterSpec, target: NodeName) -> ClusterSpec:
    return _map_groups(spec, lambda group: replace(group, nodes=(*group.nodes[1:], group.nodes[0])))


def _exclude_node(spec: ClusterSpec, target: NodeName) -> ClusterSpec:
    return _map_groups(spec, lambda group: replace(group, nodes=_without(group.nodes, target)))


def _toggle_extra_service(spec: ClusterSpec, target: NodeName) -> ClusterSpec:
    def change(group: GroupSpec) -> GroupSpec:
        names = [service.name for service in group.services]
        if "queue" in names:
            return replace(group, services=group.services[:-1])
        if not names:
            return group
        new = replace(group.services[0], name="queue", monitor_interval=700 * MILLISECOND)
        return replace(group, services=(*group.services, new))

    return _map_groups(spec, change)


def _rename_first_service(spec: ClusterSpec, target: NodeName) -> ClusterSpec:
    return _map_groups(
        spec,
        lambda group: replace(
            group,
            services=tuple(
                replace(service, name=service.name + "-new")
                if service is group.services[0]
                else service
                for service in group.services
            ),
        ),
    )


def _reverse_services(spec: ClusterSpec, target: NodeName) -> ClusterSpec:
    return _map_groups(spec, lambda group: replace(group, services=group.services[::-1]))


def _toggle_vips(spec: ClusterSpec, target: NodeName) -> ClusterSpec:
    return _map_groups(
        spec,
        lambda group: replace(group, has_addresses=not group.has_addresses or not group.services),
    )


def _map_groups(spec: ClusterSpec, change: Callable[[GroupSpec], GroupSpec]) -> ClusterSpec:
    return replace(spec, groups=tuple(map(change, spec.groups)))


def _without(names: tuple[NodeName, ...], target: NodeName) -> tuple[NodeName, ...]:
    fewer = tuple(name for name in names if name != target)
    return fewer or names
