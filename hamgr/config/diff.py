"""Comparison of a proposed configuration with the applied one, the plan and the local state.

Besides listing differences, this module finds the changes that a running cluster must refuse.
"""

from collections.abc import Container, Hashable, Iterator, Mapping, Sequence
from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from hamgr.config.load import to_tables
from hamgr.config.schema import Config, Group, Service
from hamgr.config.specs import service_config
from hamgr.config.validate_network import vip_key
from hamgr.drivers.checks.settings import Check
from hamgr.drivers.settings import ServiceConfig
from hamgr.model.records import Plan
from hamgr.model.types import GroupName, Maintenance, NodeName
from hamgr.options.issues import ConfigIssue, KeyPath, dotted
from hamgr.options.values import TimeSpan


class Difference(Struct, frozen=True, kw_only=True):
    """One key whose value differs. Values are in TOML form, and None means that it is absent."""

    key: str
    old: Any
    new: Any


def differences(old: Config, new: Config) -> tuple[Difference, ...]:
    """Return the differences by key. An added or removed table is a single difference."""
    found = _differ(to_tables(old, defaults=True), to_tables(new, defaults=True), ())
    return tuple(
        Difference(key=dotted(path), old=before, new=after) for path, before, after in found
    )


def used_checks(config: Config, name: GroupName, *, reported: bool = True) -> dict[str, Check]:
    """Return the health checks that a group or its services use, by name.

    `reported` includes the `status_checks`.
    """
    group = config.group[name]
    names = [group.end_to_end_check]
    for service in group.service:
        names += service.checks
    names += group.status_checks if reported else ()
    return group.tracked_checks(config.check) | {each: config.check[each] for each in names if each}


def changed_groups(old: Config, new: Config) -> set[GroupName]:
    """Return the groups that are added or removed, or whose settings or health checks change."""
    return {
        name
        for name in (*old.group, *new.group)
        if old.group.get(name) != new.group.get(name)
        or (old.check != new.check and used_checks(old, name) != used_checks(new, name))
    }


def guarded_removals(old: Config, new: Config) -> tuple[str, ...]:
    """Return a description of each database and VIP that `new` removes."""
    kept = {vip_key(vip) for group in new.group.values() for vip in group.vips}
    vips = [vip for group in old.group.values() for vip in group.vips if vip_key(vip) not in kept]
    return (
        *(f"the database {name}" for name in sorted(_databases(old).keys() - _databases(new))),
        *(f"the VIP {vip.address.ip}" for vip in vips),
    )


def adds_database_members(old: Config, new: Config) -> bool:
    """Return whether `new` adds a database, or a node to one."""
    before = _databases(old)
    return any(nodes - before.get(name, set()) for name, nodes in _databases(new).items())


def rollback_obstacle(old: Config, new: Config) -> str:
    """Return why only an operator may go back from `new` to `old`, or "" (rule 36.4)."""
    before = _databases(old)
    after = _databases(new)
    for name in (*before, *after):
        # A new member may have the only copy of a commit, and a returning one may lose data.
        if before.get(name) != after.get(name):
            return f"the change adds or removes the database {name} or one of its members"
    members = [
        {name: (node.addresses, node.voter) for name, node in each.node.items()}
        for each in (old, new)
    ]
    if members[0] != members[1] or old.cluster != new.cluster:
        return "the change concerns [cluster], or the nodes' membership or addresses"
    return ""


def _databases(config: Config) -> dict[str, set[NodeName]]:
    """Return the members of each service that replicates data, by "GROUP/SERVICE"."""
    return {
        f"{name}/{service.name}": {*group.nodes}
        for name, group in config.group.items()
        for service in group.service
        if service.promotable or service.driver_class.offer(service.settings).is_database
    }


def unsupported_changes(
    old: Config, new: Config, running: Container[NodeName] | None = None
) -> tuple[ConfigIssue, ...]:
    """Return an error for each change that agents running with `old` cannot apply.

    `running` is as in `requires_cluster_restart`.
    """
    errors = [
        _error(
            ("group", name, "vips"),
            f"{vip} currently belongs to group {owner}, and moving it in one step could put it "
            "on two nodes; remove it from that group and apply that change first",
        )
        for name, vip, owner in _moved_vips(old, new)
    ]
    errors += _replaced_copies(old, new)
    return (*requires_cluster_restart(old, new, running), *errors, *immutable_key_changes(old, new))


def _replaced_copies(old: Config, new: Config) -> Iterator[ConfigIssue]:
    """Yield an error for each change of nodes after which copies of files may be outdated."""
    for name, group in new.group.items():
        former = {each.name: each for each in old.group[name].service} if name in old.group else {}
        for service in group.service:
            count = service.driver_class.offer(service.settings).copy_hosts
            if count and service.name in former:
                before = service_config(old, name, former[service.name])
                if text := _unsafe_move(before, service_config(new, name, service), count):
                    yield _error(("group", name, "nodes"), text)


def _unsafe_move(old: ServiceConfig[Any], new: ServiceConfig[Any], count: int) -> str:
    before = {*old.nodes[:count]}
    after = {*new.nodes[:count]}
    if len(before) == 1 and {*new.nodes} - {*new.settings.copy_only} != before:
        return (
            f"only {old.nodes[0]} has the files of {old.name}; keep that node, and add others with "
            "`hamgr node add`, or name them in the service's copy_only"
        )
    if len(before) == 1 or (len(after) == 1 and after <= before):
        return ""
    if old.arbiter in after or new.arbiter in before:
        return (
            f"a node cannot change between storing {old.name} and being its witness; return to one "
            "node, and add the others again"
        )
    if len({*before, old.arbiter} - {*after, new.arbiter, ""}) > 1:
        return (
            f"the first {count} nodes have the copies of {old.name}; replace one at a time, and "
            "wait until the cluster is healthy"
        )
    return ""


def requires_cluster_restart(
    old: Config, new: Config, running: Container[NodeName] | None = None
) -> tuple[ConfigIssue, ...]:
    """Return an error for each change that requires stopping all agents.

    Only the `running` nodes, by default all, need a ring that does not change.
    """
    errors = []
    if old.cluster.name != new.cluster.name:
        errors.append(
            _error(
                ("cluster", "name"),
                f'cannot be changed in a running cluster; keep "{old.cluster.name}", or '
                f"{_RESTART_REMEDY}",
            )
        )
    if old.heartbeat.port != new.heartbeat.port:
        errors.append(
            _error(
                ("heartbeat", "port"),
                "cannot be changed in a running cluster, because nodes with different ports "
                f"cannot reach each other; keep {old.heartbeat.port}, or {_RESTART_REMEDY}",
            )
        )
    staying = [name for name in old.node if name in new.node]
    staying = [name for name in staying if running is None or name in running]
    if staying and not _has_unchanged_ring(old, new, staying):
        errors.append(
            _error(
                ("node",),
                "every ring changes, so the nodes would lose contact during the change; "
                f"use `hamgr node readdress`, change one ring at a time, or {_RESTART_REMEDY}",
            )
        )
    return tuple(errors)


def immutable_key_changes(old: Config, new: Config) -> tuple[ConfigIssue, ...]:
    """Return an error for each key that cannot change under the same group or service name."""
    for name, app in new.applications.items():
        former = old.applications.get(name)
        is_running = app.group("data") in old.group
        if former and is_running and former.profile.single_server != app.profile.single_server:
            text = (
                "changes single_server, which a running application cannot follow; run `hamgr app "
                "remove`, which keeps the data, restart hamgr on each node in turn, and install "
                "the application again"
            )
            return (_error(("app", name, "profile"), text),)
    return tuple(
        error
        for name in old.group
        if name in new.group
        for error in _other_kind(name, old.group[name], new.group[name])
    )


def moved_services(old: Config, new: Config) -> tuple[ConfigIssue, ...]:
    """Return an error for each service that is renamed, or moved between groups on a shared node.

    Both definitions manage the same resource, so stopping the old one would race with starting the
    new one.
    """
    gone = {
        identity: (group.nodes, name, service.name)
        for name, group in old.group.items()
        for service in removed_services(group, new.group.get(name))
        if (identity := _identity(service)) is not None
        and _is_unique(identity, old)
        and _is_unique(identity, new)
    }
    errors = []
    for name, group in new.group.items():
        for service in removed_services(group, old.group.get(name)):
            nodes, owner, before = gone.get(_identity(service), ((), "", ""))
            if not {*nodes}.isdisjoint(group.nodes):
                errors.append(
                    _error(
                        ("group", name, "service", service.name),
                        (
                            f"is currently service {before} of group {owner}, which would be "
                            "stopped while this one starts; remove it there and apply that "
                            "change, then add it here after it has stopped"
                        ),
                    )
                )
    return tuple(errors)


def _identity(service: Service) -> Hashable | None:
    """Return what identifies the resource that a service manages, or None if nothing does."""
    identity = service.driver_class.identity(service.settings)
    return None if identity is None else (service.driver, identity)


def _is_unique(identity: Hashable, config: Config) -> bool:
    """Return whether at most one service has this identity. A shared script identifies nothing."""
    services = (service for group in config.group.values() for service in group.service)
    return sum(_identity(service) == identity for service in services) <= 1


def _other_kind(name: GroupName, old: Group, new: Group) -> Iterator[ConfigIssue]:
    """Yield an error for each change of a group that its running services could not follow."""
    if old.mode != new.mode:
        yield _error(
            ("group", name, "mode"),
            f'cannot be changed to "{new.mode}" for an existing group; give the group another '
            "name, so that hamgr stops the old group and starts the new one",
        )
    known = {service.name: service for service in old.service}
    for service in new.service:
        for key in _changed_immutable_keys(known.get(service.name, service), service):
            yield _error(
                ("group", name, "service", service.name, key),
                "cannot be changed for an existing service; give the service another name than "
                f"{service.name}, so that hamgr stops the old service and starts the new one",
            )


def _changed_immutable_keys(old: Service, new: Service) -> Iterator[str]:
    if old.driver != new.driver:
        yield "driver"
    elif old.effective_driver == new.effective_driver:  # A placeholder's keys are unknown.
        for key in new.driver_class.immutable_keys:
            before = getattr(old.settings, key)
            after = getattr(new.settings, key)
            is_discovered = key in new.driver_class.discovered_keys and not (before and after)
            if before != after and not is_discovered:
                yield key
    if old.promotable != new.promotable:
        yield "promotable"


_RESTART_REMEDY = (
    "stop hamgr on all nodes, install the file on each, start hamgr again, and then apply it"
)


def changes_during_maintenance(
    old: Config, new: Config, maintained: tuple[GroupName, ...]
) -> tuple[ConfigIssue, ...]:
    """Return an error for each group in maintenance whose nodes, VIPs or services would change."""
    return tuple(
        _error(
            ("group", name),
            "is in maintenance, so its nodes, VIPs and services cannot be changed; "
            "run `hamgr maintenance off` first",
        )
        for name in maintained
        if name in old.group
        and _fixed_in_maintenance(old, name) != _fixed_in_maintenance(new, name)
    )


def merge_configs(new: Config, former: Config) -> Config:
    """Return `new` extended by the groups, group nodes, VIPs and services that only `former` has.

    The result describes everything that may be running while `new` replaces `former`.
    """
    groups = dict(new.group)
    for name, group in former.group.items():
        # Peers derive their wait from `new`, so removed services must not lengthen the limit.
        limit = TimeSpan((new if name in groups else former).stop_within(name))
        merged = _merge_groups(groups[name], group) if name in groups else group
        groups[name] = replace(merged, stop_within=limit)
    return replace(new, group=groups)


def removed_services(old: Group | None, new: Group | None) -> tuple[Service, ...]:
    """Return the services of `old` whose names do not occur in `new`. None is an empty group."""
    names = [service.name for service in new.service] if new is not None else []
    return tuple(
        service for service in (old.service if old is not None else ()) if service.name not in names
    )


def added_services(old: Config, new: Config) -> tuple[str, ...]:
    """Return the names of the services that `new` adds to new or existing groups."""
    return tuple(
        service.name
        for name, group in new.group.items()
        for service in removed_services(group, old.group.get(name))
    )


def _merge_groups(new: Group, former: Group) -> Group:
    addresses = set(map(vip_key, new.vips))
    return replace(
        new,
        nodes=tuple(dict.fromkeys((*new.nodes, *former.nodes))),
        vips=(*new.vips, *(vip for vip in former.vips if vip_key(vip) not in addresses)),
        routes=tuple(dict.fromkeys((*new.routes, *former.routes))),
        rules=tuple(dict.fromkeys((*new.rules, *former.rules))),
        virtual_mac=new.virtual_mac or former.virtual_mac,
        service=(*new.service, *removed_services(former, new)),
    )


def _has_unchanged_ring(old: Config, new: Config, staying: list[NodeName]) -> bool:
    rings = min(len(config.node[name].addresses) for config in (old, new) for name in staying)
    return any(
        all(old.node[name].addresses[ring] == new.node[name].addresses[ring] for name in staying)
        for ring in range(rings)
    )


def _moved_vips(old: Config, new: Config) -> Iterator[tuple[GroupName, str, GroupName]]:
    owners = {vip_key(vip): name for name, group in old.group.items() for vip in group.vips}
    for name, group in new.group.items():
        for vip in group.vips:
            owner = owners.get(vip_key(vip), name)
            if owner != name:
                yield name, str(vip.address.ip), owner


def _fixed_in_maintenance(config: Config, name: GroupName) -> object:
    group = config.group.get(name)
    if group is None:
        return None
    network = group.vips, group.routes, group.rules, group.virtual_mac
    return group.nodes, network, [service.name for service in group.service]


def _error(path: KeyPath, text: str) -> ConfigIssue:
    return ConfigIssue(line=None, key=dotted(path), text=text)


def _differ(old: Any, new: Any, path: KeyPath) -> Iterator[tuple[KeyPath, Any, Any]]:
    if isinstance(old, dict) and isinstance(new, dict):
        for key in dict.fromkeys((*old, *new)):
            yield from _differ(old.get(key), new.get(key), (*path, key))
    elif len(path) == 3 and path[0] == "group" and path[2] in ("service", "job") and old != new:
        before = _by_name(old)
        after = _by_name(new)
        if list(before) != list(after) and {*before} == {*after}:
            yield (*path, "order"), list(before), list(after)
        yield from _differ(before, after, path)
    elif old != new:
        yield path, old, new


def _by_name(services: list[dict[str, Any]] | None) -> dict[str, Any]:
    return {service["name"]: service for service in services or ()}


def in_maintenance(plan: Plan | None) -> tuple[GroupName, ...]:
    """Return the groups that are in maintenance, or are entering or leaving it."""
    return tuple(
        name
        for name, group in (plan.groups.items() if plan is not None else ())
        if group.maintenance is not Maintenance.OFF
    )


def voters(config: Config) -> tuple[NodeName, ...]:
    """Return the names of the nodes that are configured as voters."""
    return tuple(name for name, node in config.node.items() if node.voter)


def grantees(plan: Plan | None) -> set[NodeName]:
    """Return the nodes that hold a group, or may take one over."""
    groups = plan.groups.values() if plan is not None else ()
    return {grant.node for group in groups for grant in group.grants}


def unconfirmed_stops(plan: Plan) -> dict[NodeName, GroupName]:
    """Return the nodes on which a group may still run without a grant, and one such group."""
    return {
        node: name
        for name, group in plan.groups.items()
        for node in (*group.strays, *(grant.node for grant in group.unclean))
    }


def removed_voters(plan: Plan | None, new: Config) -> Iterator[str]:
    """Yield a message for each voter in the plan that `new` no longer contains."""
    for name in dict.fromkeys(plan.voters.voting if plan is not None else ()):
        if name not in new.node:
            yield f"{name} is still a voter; use `hamgr config apply`, which removes its vote first"


def removed_grantees(plan: Plan | None, new: Config) -> Iterator[str]:
    """Yield a message for each node that has a grant but that `new` no longer contains."""
    for name, group in plan.groups.items() if plan is not None else ():
        for grant in group.grants:
            if grant.node not in new.node:
                yield (
                    f"node.{grant.node}: the node is the holder or successor of {name}; "
                    f"run `hamgr standby {grant.node}` and stop hamgr there first"
                )


def conflicts_with_plan(plan: Plan, new: Config) -> Iterator[str]:
    """Yield a message for each change that the leader would refuse (rules 23 and 24)."""
    yield from removed_grantees(plan, new)
    wanted = voters(new)
    for name, group in plan.groups.items():
        holder = group.holder.node if group.holder is not None else ""
        if holder in new.node and holder in plan.voters.names and holder not in wanted:
            yield (
                f"node.{holder}.voter: the node holds {name} and therefore must remain a voter; "
                f"run `hamgr standby {holder}` first"
            )
    if not any(name in new.node for name in plan.voters.names):
        yield (
            "node: all current voters would be removed; add the new nodes and apply that change "
            "before you remove the old nodes"
        )


MaintenanceVips = Mapping[GroupName, Sequence[str]]
"""For each group in maintenance on this node, the VIPs that it had when maintenance began."""


def missing_maintenance_items(
    config: Config, kept: MaintenanceVips, there: Container[str]
) -> tuple[ConfigIssue, ...]:
    """Return an error for each group or VIP in maintenance here that the file omits (rule 22).

    The agent may not touch such an item, and could never stop it without its definition, so the
    agent refuses to start. `there` holds the addresses that the kernel has. A group without VIPs is
    assumed to be still running.
    """
    errors = []
    for group, vips in kept.items():
        gone = [vip for vip in vips if vip in there and vip not in _vips(config, group)]
        if group not in config.group and (gone or not vips):
            errors.append(
                ConfigIssue(
                    line=None,
                    key=dotted(("group", group)),
                    text=_GROUP.format(having=f", with {' and '.join(gone)}" if gone else ""),
                )
            )
        elif gone:
            errors.append(
                ConfigIssue(
                    line=None,
                    key=dotted(("group", group, "vips")),
                    text=_VIPS.format(gone=" and ".join(gone)),
                )
            )
    return tuple(errors)


_GROUP = (
    "is in maintenance on this node{having}, but is missing from the file, so hamgr could not "
    "stop it; restore the group, end its maintenance, and then remove it"
)
_VIPS = (
    "{gone} is still on this node and the group is in maintenance; restore the VIP in the file "
    "until maintenance ends, or remove it with `ip address del`"
)


def groups_exempt_from_cleanup(config: Config, kept: MaintenanceVips) -> frozenset[GroupName]:
    """Return the groups that the startup cleanup must not touch.

    These are the groups in maintenance, and any group that has one of their VIPs, because it may be
    the same group under a new name.
    """
    addresses = {vip for vips in kept.values() for vip in vips}
    return frozenset(
        name
        for name in config.group
        if name in kept or not addresses.isdisjoint(_vips(config, name))
    )


def _vips(config: Config, group: GroupName) -> frozenset[str]:
    known = config.group.get(group)
    return frozenset(str(vip.address.ip) for vip in known.vips) if known else frozenset()
