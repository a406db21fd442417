"""Prediction of what applying a new configuration would do to the running cluster."""

from collections.abc import Collection, Iterator, Mapping
from types import MappingProxyType

from msgspec import Struct

from hamgr.config.diff import removed_services, voters
from hamgr.config.schema import Config, Group, Service
from hamgr.config.specs import group_spec
from hamgr.config.validate_network import vip_key
from hamgr.drivers.protocols import as_change_test, as_database
from hamgr.engine.attribute_rules import unmet_attribute_rule
from hamgr.model.records import GroupPlan, Plan
from hamgr.model.timing import Timing
from hamgr.model.types import MILLISECOND, NEVER, GroupName, NodeName
from hamgr.options.constraints import AT_AGENT_START, AT_NEXT_ACTION, changed_keys
from hamgr.placement.model import Ban, GroupState, NodeInputs, PlacementInput
from hamgr.placement.scheduler import place

Attributes = Mapping[NodeName, Mapping[str, str]]


class Consequence(Struct, frozen=True, kw_only=True):
    """One predicted effect of a configuration change."""

    what: str
    """Category: moves, stops, starts, vips, services, nodes, voters, times, setting (nothing starts
    or stops) or restart (takes effect when each agent next starts).
    """
    text: str


def forecast(
    old: Config,
    new: Config,
    plan: Plan,
    alive: Collection[NodeName],
    attributes: Attributes = MappingProxyType({}),
) -> tuple[Consequence, ...]:
    """Return the effects of replacing the applied configuration `old` with `new`.

    Stops and moves come first. `alive` lists the nodes whose agents are running. `attributes` holds
    the current node attributes. A node that it omits is assumed to satisfy all attribute rules.
    """
    found = [
        *_groups(old, new, plan, alive, attributes),
        *_new_databases(old, new),
        *_applications(old, new),
        *_nodes(old, new, alive),
        *_voters(plan, new),
        *_times(plan.times, new.timing),
        *_servers(old, new),
        *_other_settings(old, new),
    ]
    return tuple(sorted(found, key=lambda item: _FIRST.get(item.what, len(_FIRST))))


_FIRST = {"stops": 0, "moves": 1, "starts": 2}


def _effect(what: str, text: str) -> Consequence:
    return Consequence(what=what, text=text)


def _groups(
    old: Config, new: Config, plan: Plan, alive: Collection[NodeName], attributes: Attributes
) -> Iterator[Consequence]:
    available = [node for node in alive if node not in plan.standby]
    old_nodes, new_nodes = (
        _predict_nodes(item, plan, available, attributes) for item in (old, new)
    )
    old_after_failback, after_failback = (
        _predict_nodes(item, plan, available, attributes, after_failback=True)
        for item in (old, new)
    )
    for name in dict.fromkeys((*old.group, *new.group)):
        before = old.group.get(name)
        after = new.group.get(name)
        planned = plan.groups.get(name) or GroupPlan()
        violations = _attribute_violations(new, name, attributes) if after is not None else {}
        if before is None and after is not None:
            yield _effect(
                "starts",
                f"{name} is new, and starts "
                + (
                    f"on {_list(new_nodes[name])}"
                    if new_nodes[name]
                    else f"as soon as one of its nodes is eligible{_unmet_suffix(violations)}"
                ),
            )
        elif before is not None and after is None:
            yield _removed(name, planned, old_nodes[name] if before.mode == "clone" else ())
        elif before is not None and after is not None:
            holder = planned.holder.node if planned.holder is not None else ""
            if holder in after.nodes and old_nodes[name] == (holder,) != new_nodes[name]:
                yield _displaced(name, holder, new_nodes[name], violations)
            elif (
                holder in after.nodes
                and old_after_failback[name] == (holder,) != after_failback[name]
            ):
                yield _effect(
                    "moves",
                    f"{name} moves from {holder} to {_list(after_failback[name])} after the "
                    "failback delay",
                )
            if before.node_attributes != after.node_attributes:
                yield from _unmet(name, after, new_nodes[name], violations)
            if before != after:
                yield from _changed(name, before, after, planned, available)


def _applications(old: Config, new: Config) -> Iterator[Consequence]:
    for name, app in new.applications.items():
        if old.applications.get(name, app) != app:
            text = "each node updates its files; `hamgr status` then says if it needs a restart"
            yield _effect("setting", f"application {name}: {text}")


def _new_databases(old: Config, new: Config) -> Iterator[Consequence]:
    for name, group in new.group.items():
        for service in removed_services(group, old.group.get(name)):
            driver = service.driver_class
            if driver.offer(service.settings).is_database and not as_database(driver).self_electing:
                text = f"{name}: servers of {service.name} that run already are restarted by hamgr"
                yield _effect("services", text)


def _predict_nodes(
    config: Config,
    plan: Plan,
    available: Collection[NodeName],
    attributes: Attributes,
    *,
    after_failback: bool = False,
) -> dict[GroupName, tuple[NodeName, ...]]:
    """Return the nodes of each group, assuming that no available node has failures.

    If `after_failback` is true, all failback delays are assumed to have passed.
    """
    holders = {
        name: group.holder.node for name, group in plan.groups.items() if group.holder is not None
    }
    stopped = {name for name, group in plan.groups.items() if group.stop is not None}
    there = place(
        PlacementInput(
            now=0,
            specs=tuple(group_spec(*item) for item in config.group.items()),
            nodes={
                name: NodeInputs(
                    ban=None
                    if name in available
                    else Ban("not there", spares_running=name in plan.standby)
                )
                for name in config.node
            },
            groups={
                name: GroupState(
                    holder=holders.get(name, ""),
                    up=tuple(filter(None, [holders.get(name)])),
                    eligible_since=dict.fromkeys(available, -NEVER if after_failback else 0),
                    bans={
                        node: Ban(reason, spares_running=True)
                        for node, reason in _attribute_violations(config, name, attributes).items()
                    }
                    | dict.fromkeys(config.node if name in stopped else (), Ban("stopped")),
                )
                for name in config.group
            },
        )
    )
    return {name: assignment.nodes for name, assignment in there.assignments.items()}


def _attribute_violations(
    config: Config, name: GroupName, attributes: Attributes
) -> dict[NodeName, str]:
    """Return, for each node that violates the group's attribute rules, a description of how."""
    group = config.group[name]
    found = {
        node: unmet_attribute_rule(
            group.node_attributes, {**config.node[node].attributes, **attributes[node]}
        )
        for node in group.nodes
        if node in attributes
    }
    return {node: str(reason) for node, reason in found.items() if reason}


def _unmet_suffix(violations: Mapping[NodeName, str]) -> str:
    return "".join(f"; {node}: {reason}" for node, reason in violations.items())


def _displaced(
    name: GroupName,
    holder: NodeName,
    new_nodes: Collection[NodeName],
    violations: Mapping[NodeName, str],
) -> Consequence:
    if new_nodes:
        reason = (
            f": {violations[holder]}"
            if holder in violations
            else " because of the new placement rules"
        )
        return _effect("moves", f"{name} moves from {holder} to {_list(new_nodes)}{reason}")
    return _effect(
        "stops",
        f"{name} is stopped on {holder}: the new placement rules allow no node",
    )


def _unmet(
    name: GroupName,
    group: Group,
    new_nodes: Collection[NodeName],
    violations: Mapping[NodeName, str],
) -> Iterator[Consequence]:
    """Yield the effects of violated attribute rules that do not cause a move."""
    partly_stopped = group.mode == "clone" and {*violations} < {*group.nodes}
    for node, reason in violations.items():
        if partly_stopped:
            yield _effect("stops", f"{name} is stopped on {node}: {reason}")
        elif node in new_nodes or group.mode == "clone":
            yield _effect(
                "setting", f"{name} stays on {node}: no node meets node_attributes ({reason})"
            )


def _removed(name: GroupName, planned: GroupPlan, spread: Collection[NodeName]) -> Consequence:
    if spread:
        return _effect("stops", f"{name} is removed and stops on {_list(spread)}")
    if planned.holder is None:
        return _effect("setting", f"{name} is removed; it is not running")
    return _effect(
        "stops",
        f"{name} is removed: it stops on {planned.holder.node} and its VIPs are removed",
    )


def _changed(
    name: GroupName, old: Group, new: Group, planned: GroupPlan, available: Collection[NodeName]
) -> Iterator[Consequence]:
    holder = planned.holder.node if planned.holder is not None else ""
    if holder and holder not in new.nodes:
        successor = planned.successor.node if planned.successor is not None else ""
        target = (
            successor
            if successor in new.nodes
            else next((node for node in new.nodes if node in available and node != holder), "")
        )
        yield (
            _effect("moves", f"{name} moves from {holder} to {target}")
            if target
            else _effect("stops", f"{name} is stopped on {holder}: none of its nodes is available")
        )
    elif new.mode == "clone":
        yield from _clone_nodes(name, old, new)
    elif old.nodes != new.nodes:
        yield _effect(
            "setting",
            f"{name} may run on {', '.join(new.nodes)}, in this order of "
            "preference; it stays where it is",
        )
    here = f"on {holder}" if holder in new.nodes else "wherever it is active"
    yield from _vips(name, old, new, here)
    yield from _services(name, old, new, here)
    if old.stop_within != new.stop_within:
        yield _effect("setting", f"{name}: the new stop_within takes effect immediately")
    if old.end_to_end_check != new.end_to_end_check:
        yield _effect("setting", f"the end-to-end check of {name} changes immediately")
    if old.status_checks != new.status_checks:
        yield _effect("setting", f"the changed status_checks of {name} are used at once")
    if (old.track_checks, old.track_gateway) != (new.track_checks, new.track_gateway):
        yield _effect(
            "setting", f"{name} tracks other checks; it moves only if its holder alone fails one"
        )
    if old.fencing != new.fencing:
        waits = "waits" if new.fencing == "required" else "does not wait"
        yield _effect("setting", f"{name} {waits} for fencing in future failovers")


def _clone_nodes(name: GroupName, old: Group, new: Group) -> Iterator[Consequence]:
    """Yield the nodes on which a clone group stops or starts."""
    if gone := [node for node in old.nodes if node not in new.nodes]:
        yield _effect("stops", f"{name} is stopped on {_list(gone)}")
    if added := [node for node in new.nodes if node not in old.nodes]:
        yield _effect("starts", f"{name} starts on {_list(added)}")


def _vips(name: GroupName, old: Group, new: Group, here: str) -> Iterator[Consequence]:
    before, after = ({vip_key(vip): vip for vip in group.vips} for group in (old, new))
    for key, vip in before.items():
        if key not in after:
            yield _effect(
                "vips", f"{name}: {vip.address} is removed {here}, and its connections are closed"
            )
    for key, vip in after.items():
        if key not in before:
            yield _effect("vips", f"{name}: {vip.address} is added {here}")
        elif vip != before[key]:
            yield _effect(
                "vips", f"{name}: {vip.address.ip} is updated {here}; its connections stay open"
            )
    for setting in ("routes", "rules", "virtual_mac", "track_interfaces"):
        if getattr(old, setting) != getattr(new, setting):
            yield _effect("setting", f"{name}: the new {setting} setting takes effect {here}")


def _services(name: GroupName, old: Group, new: Group, here: str) -> Iterator[Consequence]:
    known = {service.name: service for service in old.service}
    for service in removed_services(old, new):
        yield _effect(
            "services", f"{name}: {service.name} is stopped {here}; other services continue"
        )
    for service in new.service:
        before = known.get(service.name)
        if before is None:
            yield _effect("services", f"{name}: {service.name} is started {here}")
        elif before != service:
            yield from _service(f"{name}: {service.name}", before, service)
    staying = [service.name for service in new.service if service.name in known]
    if staying != [name for name in known if name in staying]:
        yield _effect("services", f"{name}: the service order changes; no service is restarted")


def _service(who: str, old: Service, new: Service) -> Iterator[Consequence]:
    if old.driver == new.driver:
        driver = as_change_test(new.driver_class)
        for sentence in driver.describe_change(old.settings, new.settings):
            yield _effect("services", f"{who}: {sentence}")
    if old.monitor != new.monitor:
        yield _effect("services", f"{who}: the changed monitor is used at once")
    for key in ("monitor_checks", "pool_checks"):
        if getattr(old, key) != getattr(new, key):
            yield _effect("services", f"{who}: the changed {key} are used at once")
    if old.private_ports != new.private_ports:
        yield _effect("services", f"{who}: the changed private_ports are filtered at once")
    changed = list(changed_keys(old, new, AT_NEXT_ACTION))
    if changed:
        yield _effect(
            "services",
            f"{who}: {' and '.join(changed)} "
            f"{'counts' if len(changed) == 1 else 'count'} from its next action on",
        )


def _nodes(old: Config, new: Config, alive: Collection[NodeName]) -> Iterator[Consequence]:
    for name in new.node:
        if name not in old.node:
            yield _effect(
                "nodes", f"{name} is added; it joins when hamgr is started there with this file"
            )
        elif old.node[name].addresses != new.node[name].addresses:
            yield _effect(
                "nodes",
                f"{name} now uses {_list(new.node[name].addresses)}; unchanged rings keep working",
            )
    for name in old.node:
        if name not in new.node:
            yield _effect(
                "nodes",
                f"{name} is removed from the cluster"
                + (
                    "; disable hamgr there (systemctl disable --now hamgr)" if name in alive else ""
                ),
            )


def _voters(plan: Plan, new: Config) -> Iterator[Consequence]:
    wanted = voters(new)
    if {*wanted} != {*plan.voters.names}:
        yield _effect(
            "voters",
            f"the voters change from {_list(plan.voters.names)} to {_list(wanted)}; "
            "groups have no successor during the change",
        )


def _times(old: Timing, new: Timing) -> Iterator[Consequence]:
    if old == new:
        return
    yield _effect(
        "times", f"the timing changes from ({_spans(old)}) to ({_spans(new)}) in several steps"
    )


def _spans(times: Timing) -> str:
    named = (
        ("interval", times.interval),
        ("lease", times.lease),
        ("failure_timeout", times.failure_timeout),
    )
    return ", ".join(f"{name} {value / MILLISECOND:g} ms" for name, value in named)


def _servers(old: Config, new: Config) -> Iterator[Consequence]:
    if old.cluster.zookeeper != new.cluster.zookeeper:
        servers = ", ".join(map(str, new.cluster.zookeeper))
        yield _effect("setting", f"the agents use the ZooKeeper servers {servers}")


def _other_settings(old: Config, new: Config) -> Iterator[Consequence]:
    if old.address != new.address:
        yield _effect("setting", "the new VIP lifetime takes effect at the next renewal")
    for name, check in new.check.items():
        if old.check.get(name, check) != check:
            yield _effect("setting", f"check {name} uses the new settings immediately")
    for name in dict.fromkeys((*old.fence, *new.fence)):
        if name not in new.fence:
            yield _effect("setting", f"fence device {name} is removed")
        elif old.fence.get(name) != new.fence[name]:
            yield _effect(
                "setting", f"fence device {name} uses the new settings for its next action"
            )
    for table in (
        "fencing",
        "watchdog",
        "web",
        "probes",
        "alerts",
        "consul",
        "datadog",
        "upgrades",
    ):
        if getattr(old, table) != getattr(new, table):
            yield _effect("setting", f"the new [{table}] settings take effect immediately")
    for table in new.__struct_fields__:
        for key in changed_keys(getattr(old, table), getattr(new, table), AT_AGENT_START):
            yield _effect("restart", f"{table}.{key} takes effect {AT_AGENT_START.when}")
    witnesses = [
        name
        for name, node in new.node.items()
        if name in old.node and node.witness != old.node[name].witness
    ]
    for name in witnesses:
        role = "becomes" if new.node[name].witness else "is no longer"
        yield _effect("setting", f"{name} {role} a witness")


def _list(values: Collection[object]) -> str:
    return ", ".join(map(str, values))
