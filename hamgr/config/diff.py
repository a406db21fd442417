"""From one document to another: what differs, what of it a running cluster cannot take over.

A document held against the plan: what stands in its way, and what it wants of the plan.

Checks the file against what is in maintenance on this node and still there (rule 22).

Maintenance is the operator's word that nothing is touched here. So what is taken out of the file
meanwhile is neither removed (it may be in use) nor forgotten (its addresses have no lifetime, and
the commands that stop its services are gone): the agent does not start without it. Pacemaker as
well leaves such an orphan alone while it is unmanaged, and stops it afterwards; for that it keeps
the definition, which hamgr has from the file alone.
"""

from collections.abc import Container, Iterator, Mapping, Sequence
from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from hamgr.config.load import to_tables
from hamgr.config.schema import Document, Group, Service
from hamgr.model.records import Plan
from hamgr.model.types import GroupName, Maintenance, NodeName
from hamgr.options.issues import ConfigIssue, KeyPath, dotted


class Difference(Struct, frozen=True, kw_only=True):
    """One key that the documents do not agree on; values as they would be written, None: none."""

    key: str
    old: Any
    new: Any


def differences(old: Document, new: Document) -> tuple[Difference, ...]:
    """Return what differs in meaning, key by key; a table that only one has is one difference."""
    found = _differ(to_tables(old, defaults=True), to_tables(new, defaults=True), ())
    return tuple(
        Difference(key=dotted(path), old=before, new=after) for path, before, after in found
    )


def unsupported_changes(old: Document, new: Document) -> tuple[ConfigIssue, ...]:
    """Return what agents that run with `old` cannot take over, each with the remedy."""
    faults = [
        _fault(
            ("group", name, "vips"),
            f"{vip} is a VIP of group {owner} until now; take it "
            "out there and apply that first, or two nodes could have it for a moment",
        )
        for name, vip, owner in _wandering(old, new)
    ]
    return (*requires_cluster_restart(old, new), *faults, *immutable_key_changes(old, new))


def requires_cluster_restart(old: Document, new: Document) -> tuple[ConfigIssue, ...]:
    """Return what no running cluster can take over: all of it has to be stopped for that."""
    faults = []
    if old.cluster.name != new.cluster.name:
        faults.append(
            _fault(
                ("cluster", "name"),
                "another name is another cluster, with records "
                f'of its own; keep "{old.cluster.name}", or {_ANEW}',
            )
        )
    if old.heartbeat.port != new.heartbeat.port:
        faults.append(
            _fault(
                ("heartbeat", "port"),
                "nodes that have changed and nodes that have "
                f"not would not hear each other; keep {old.heartbeat.port}, or "
                f"{_ANEW}",
            )
        )
    staying = [name for name in old.node if name in new.node]
    if staying and not _common_ring(old, new, staying):
        faults.append(
            _fault(
                ("node",),
                "no ring stays as it is on every node, and without one "
                "they would not hear each other meanwhile; change one ring at a time, "
                f"or {_ANEW}",
            )
        )
    return tuple(faults)


def immutable_key_changes(old: Document, new: Document) -> tuple[ConfigIssue, ...]:
    """Return what would take the name of something of another kind, which may still run."""
    return tuple(
        fault
        for name in old.group
        if name in new.group
        for fault in _other_kind(name, old.group[name], new.group[name])
    )


def moved_services(old: Document, new: Document) -> tuple[ConfigIssue, ...]:
    """Return the services that take the place of another one, in its group or in one that may be on
    the same node: that one would be stopped while this one is started, and both are the same thing.
    """
    gone = {
        thing: (group.nodes, name, service.name)
        for name, group in old.group.items()
        for service in removed_services(group, new.group.get(name))
        if (thing := _thing(service)) and _is_one(thing, old) and _is_one(thing, new)
    }
    faults = []
    for name, group in new.group.items():
        for service in removed_services(group, old.group.get(name)):
            nodes, owner, before = gone.get(_thing(service), ((), "", ""))
            if not {*nodes}.isdisjoint(group.nodes):
                faults.append(
                    _fault(
                        ("group", name, "service", service.name),
                        (
                            f"is {before} of group {owner} until now, which would be stopped while this "
                            "one is started; take it out there, apply that, and add it here once it has "
                            "stopped"
                        ),
                    )
                )
    return tuple(faults)


def _thing(service: Service) -> object:
    """Return what tells one thing that runs from another, by what starts it; nothing if there is
    none. Two of an agent without parameters may be two."""
    if service.unit:
        return service.unit
    if service.agent:
        return (service.agent, *sorted(service.parameters.items())) if service.parameters else ""
    return service.start or service.promote


def _is_one(thing: object, document: Document) -> bool:
    """Tell whether a document starts it once at most: a script of several tells none of them."""
    return (
        sum(
            _thing(service) == thing
            for group in document.group.values()
            for service in group.service
        )
        <= 1
    )


def _other_kind(name: GroupName, old: Group, new: Group) -> Iterator[ConfigIssue]:
    """Yield what would run on, or start, by other rules than those by which it was started."""
    if old.mode != new.mode:
        yield _fault(
            ("group", name, "mode"),
            f'cannot become "{new.mode}" while it runs; give '
            "the new group another name: this one is stopped first, in order",
        )
    known = {service.name: service for service in old.service}
    for service in new.service:
        before = known.get(service.name, service)
        for key in ("driver", "unit", "agent", "promotable"):
            if getattr(before, key) != getattr(service, key):
                yield _fault(
                    ("group", name, "service", service.name, key),
                    "cannot change under the same name, since what runs was started by "
                    f"the other one; call the new one otherwise than {service.name}: "
                    "that is stopped then, and the new one started",
                )


_ANEW = (
    "stop hamgr on every node, put the file in place on all of them, start them again, and "
    "apply it then"
)


def changes_during_maintenance(
    old: Document, new: Document, maintained: tuple[GroupName, ...]
) -> tuple[ConfigIssue, ...]:
    """Return what may not change of groups in maintenance: their nodes, VIPs and services."""
    return tuple(
        _fault(
            ("group", name),
            "is in maintenance, so its nodes, VIPs and services must stay as "
            "they are: end the maintenance first (hamgr maintenance off)",
        )
        for name in maintained
        if name in old.group and _shape(old, name) != _shape(new, name)
    )


def merge_configs(new: Document, former: Document) -> Document:
    """Return a document that also has the nodes, VIPs and services of groups that only `former`
    gives them: what may be here while one takes the place of the other."""
    groups = dict(new.group)
    for name, group in former.group.items():
        groups[name] = _joined(groups[name], group) if name in groups else group
    return replace(new, group=groups)


def removed_services(old: Group | None, new: Group | None) -> tuple[Service, ...]:
    """Return the services that a group has, or had, and another state of it has not."""
    names = [service.name for service in new.service] if new is not None else []
    return tuple(
        service for service in (old.service if old is not None else ()) if service.name not in names
    )


def added_services(old: Document, new: Document) -> tuple[str, ...]:
    """Return the names of services that are new in their group, or in a new one."""
    return tuple(
        service.name
        for name, group in new.group.items()
        for service in removed_services(group, old.group.get(name))
    )


def _joined(new: Group, former: Group) -> Group:
    addresses = [vip.address.ip for vip in new.vips]
    return replace(
        new,
        nodes=tuple(dict.fromkeys((*new.nodes, *former.nodes))),
        vips=(*new.vips, *(vip for vip in former.vips if vip.address.ip not in addresses)),
        service=(*new.service, *removed_services(former, new)),
    )


def _common_ring(old: Document, new: Document, staying: list[NodeName]) -> bool:
    rings = min(len(document.node[name].addresses) for document in (old, new) for name in staying)
    return any(
        all(old.node[name].addresses[ring] == new.node[name].addresses[ring] for name in staying)
        for ring in range(rings)
    )


def _wandering(old: Document, new: Document) -> Iterator[tuple[GroupName, str, GroupName]]:
    owners = {vip.address.ip: name for name, group in old.group.items() for vip in group.vips}
    for name, group in new.group.items():
        for vip in group.vips:
            owner = owners.get(vip.address.ip, name)
            if owner != name:
                yield name, str(vip.address.ip), owner


def _shape(document: Document, name: GroupName) -> object:
    group = document.group.get(name)
    return group and (group.nodes, group.vips, [service.name for service in group.service])


def _fault(path: KeyPath, text: str) -> ConfigIssue:
    return ConfigIssue(line=None, key=dotted(path), text=text)


def _differ(old: Any, new: Any, path: KeyPath) -> Iterator[tuple[KeyPath, Any, Any]]:
    if isinstance(old, dict) and isinstance(new, dict):
        for key in dict.fromkeys((*old, *new)):
            yield from _differ(old.get(key), new.get(key), (*path, key))
    elif path[-1:] == ("service",) and old != new:
        before, after = _by_name(old), _by_name(new)
        if list(before) != list(after) and {*before} == {*after}:
            yield (*path, "order"), list(before), list(after)
        yield from _differ(before, after, path)
    elif old != new:
        yield path, old, new


def _by_name(services: list[dict[str, Any]] | None) -> dict[str, Any]:
    return {service["name"]: service for service in services or ()}


def in_maintenance(plan: Plan | None) -> tuple[GroupName, ...]:
    """Return the groups that are in maintenance by the plan, or on the way in or out."""
    return tuple(
        name
        for name, group in (plan.groups.items() if plan is not None else ())
        if group.maintenance is not Maintenance.OFF
    )


def voters(document: Document) -> tuple[NodeName, ...]:
    """Return the nodes that shall vote."""
    return tuple(name for name, node in document.node.items() if node.voter)


def removed_voters(plan: Plan | None, new: Document) -> Iterator[str]:
    """Say which nodes a document has no more, although they vote."""
    for name in dict.fromkeys(plan.voters.voting if plan is not None else ()):
        if name not in new.node:
            yield f"{name} still votes: hamgr config apply changes that first"


def removed_grantees(plan: Plan | None, new: Document) -> Iterator[str]:
    """Say which nodes a document has no more, although they have a right in a group."""
    for name, group in plan.groups.items() if plan is not None else ():
        for right in group.rights:
            if right.node not in new.node:
                yield (
                    f"node.{right.node}: it has a right in {name}; put it in standby first "
                    f"(hamgr standby {right.node}), and stop hamgr there"
                )


def conflicts_with_plan(plan: Plan, new: Document) -> Iterator[str]:
    """Say what no leader would grant (rules 23, 24), with the remedy."""
    yield from removed_grantees(plan, new)
    wanted = voters(new)
    for name, group in plan.groups.items():
        holder = group.holder.node if group.holder is not None else ""
        if holder in new.node and holder in plan.voters.names and holder not in wanted:
            yield (
                f"node.{holder}.voter: it has {name}, and no owner may lose its vote; put it "
                f"in standby first (hamgr standby {holder})"
            )
    if not any(name in new.node for name in plan.voters.names):
        yield (
            "node: none of the present voters would stay; add the new nodes first, apply that, "
            "and take the old ones out then"
        )
    if new.timing.claim != plan.times.claim:
        yield (
            f"zookeeper.claim: it cannot be changed while the cluster runs; write claim = "
            f'"{plan.times.claim // 1_000_000}ms", and times that go with it'
        )


MaintenanceVips = Mapping[GroupName, Sequence[str]]
"""The addresses of each group when its maintenance began on this node."""


def missing_maintenance_items(
    document: Document, kept: MaintenanceVips, there: Container[str]
) -> tuple[ConfigIssue, ...]:
    """Return what the file has to get back. `there`: addresses that the kernel has.

    A group without addresses may still run, for all that can be seen.
    """
    faults = []
    for group, vips in kept.items():
        gone = [vip for vip in vips if vip in there and vip not in _vips(document, group)]
        if group not in document.group and (gone or not vips):
            faults.append(
                ConfigIssue(
                    line=None,
                    key=dotted(("group", group)),
                    text=_GROUP.format(having=f", with {' and '.join(gone)}" if gone else ""),
                )
            )
        elif gone:
            faults.append(
                ConfigIssue(
                    line=None,
                    key=dotted(("group", group, "vips")),
                    text=_VIPS.format(gone=" and ".join(gone)),
                )
            )
    return tuple(faults)


_GROUP = (
    "is in maintenance and still on this node{having}, but not in the file: put it back, end its "
    "maintenance, and only then take it out, for nobody else knows how to stop it"
)
_VIPS = (
    "{gone} is still on this node, where the group is in maintenance: put it back until the "
    "maintenance has ended, or take it off yourself with 'ip address del'"
)


def groups_exempt_from_cleanup(document: Document, kept: MaintenanceVips) -> frozenset[GroupName]:
    """Return the groups of the file that a cleaning leaves alone.

    Also those that were given an address of a group in maintenance: it may be that group, renamed.
    """
    addresses = {vip for vips in kept.values() for vip in vips}
    return frozenset(
        name
        for name in document.group
        if name in kept or not addresses.isdisjoint(_vips(document, name))
    )


def _vips(document: Document, group: GroupName) -> frozenset[str]:
    known = document.group.get(group)
    return frozenset(str(vip.address.ip) for vip in known.vips) if known else frozenset()
