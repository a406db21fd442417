"""Collects what one node's VRRP instances and sync groups move together."""

from dataclasses import dataclass, field
from typing import Any

from hamgr.admin.importer.directives import Directive
from hamgr.admin.importer.draft import Table
from hamgr.admin.importer.keepalived import network
from hamgr.admin.importer.keepalived.scripts import (
    Scripts,
    TrackedCheck,
    interface_check,
    tracking_weight,
)
from hamgr.admin.importer.notes import Kind

_OWNER_PRIORITY = 255


@dataclass(eq=False)
class NodeGroup:
    """A sync group, or an instance outside any, as one node has configured it."""

    node: str
    name: str
    block: Directive
    priority: int = 100
    preempt_delay: float | None = None
    """In seconds. None stands for `nopreempt`."""
    virtual_mac: str = ""
    vips: dict[str, dict[str, Any]] = field(default_factory=dict)
    """The table of each VIP, by its address without the prefix length."""
    routes: list[dict[str, Any]] = field(default_factory=list)
    rules: list[dict[str, Any]] = field(default_factory=list)
    interfaces: list[str] = field(default_factory=list)
    checks: list[TrackedCheck] = field(default_factory=list)
    services: list[Table] = field(default_factory=list)


def node_groups(node: str, root: Directive, scripts: Scripts) -> list[NodeGroup]:
    """Return the groups of one node, in the order of its file. Raises InputError."""
    instances: dict[str, Directive] = {}
    for block in root.take_all("vrrp_instance"):
        if instances.setdefault(block.value, block) is not block:
            block.discard(Kind.DROPPED, f"another instance is named {block.value}")
    groups = []
    for block in root.take_all("vrrp_sync_group"):
        # Old versions list the instances directly in the block.
        entries = block.take_entries("group") or block.take_all("", *instances)
        members = []
        for entry, name in ((line, token) for line in entries for token in line.tokens):
            if name in instances:
                members.append(instances.pop(name))
            else:
                entry.note(Kind.DROPPED, f"no instance {name} exists outside other sync groups")
        groups.append(_group(node, block, members, scripts))
    groups += [_group(node, block, [block], scripts) for block in instances.values()]
    for group in groups:
        if not group.vips and not group.services:
            group.block.discard(Kind.DROPPED, "it has neither VIPs nor notify scripts")
    return [group for group in groups if group.vips or group.services]


def _group(node: str, block: Directive, members: list[Directive], scripts: Scripts) -> NodeGroup:
    group = NodeGroup(node, block.value, block)
    for instance in members:
        priority, delay = _precedence(instance)
        if instance is members[0]:
            group.priority = priority
            group.preempt_delay = delay
        elif (priority, delay) != (group.priority, group.preempt_delay):
            text = f"the priority and preemption of {members[0].value} apply to the sync group"
            instance.note(Kind.CHANGED, text)
        _addresses(group, instance)
        _virtual_mac(group, instance, is_alone=len(members) == 1)
        _tracking(group, instance, scripts)
        group.services += scripts.notifications(instance, priority)
    for instance in members:
        routes = (
            network.route(line, group.vips) for line in instance.take_entries("virtual_routes")
        )
        group.routes += filter(None, routes)
        group.rules += filter(None, map(network.rule, instance.take_entries("virtual_rules")))
    if block.keyword == "vrrp_sync_group":
        _tracking(group, block, scripts)
        group.services += scripts.notifications(block, 0)
        if not block.take("sync_group_tracking_weight", "global_tracking"):
            for check in group.checks:
                if "weight" in check.keys:
                    check.entry.note(Kind.CHANGED, "the weight now applies despite the sync group")
    return group


def _precedence(instance: Directive) -> tuple[int, float | None]:
    """Return the priority, and the preemption delay or None."""
    priority = int(instance.take_number("priority", 100))
    delay = instance.take_number("preempt_delay", 0)
    starts_as_master = instance.take_value("state").upper() == "MASTER"
    choice = instance.take("nopreempt", "preempt")
    if choice is None or choice.keyword == "preempt":
        return priority, delay
    if starts_as_master or priority == _OWNER_PRIORITY:
        choice.note(Kind.UNNEEDED, "Keepalived ignores it with state MASTER or priority 255")
        return priority, delay
    return priority, None


def _addresses(group: NodeGroup, instance: Directive) -> None:
    interface = instance.take_value("interface")
    for entry in instance.take_entries("virtual_ipaddress", "virtual_ipaddress_excluded"):
        vip = network.vip(entry, interface)
        if vip and group.vips.setdefault(vip["address"].partition("/")[0], vip) is not vip:
            entry.note(Kind.UNNEEDED, "the address is listed twice")
    if line := instance.take("dont_track_primary"):
        line.note(Kind.CHANGED, "hamgr always tracks the interfaces of the VIPs")
    elif interface:
        group.interfaces.append(interface)


def _virtual_mac(group: NodeGroup, instance: Directive, *, is_alone: bool) -> None:
    router = int(instance.take_number("virtual_router_id", 0))
    if not (line := instance.take("use_vmac")):
        return
    if not is_alone:
        line.note(Kind.DROPPED, "a group has only one virtual MAC address; split the sync group")
        return
    # RFC 5798, section 7.3.
    family = 2 if ":" in next(iter(group.vips), "") else 1
    explicit = next((token for token in line.arguments if token.count(":") == 5), "")
    group.virtual_mac = explicit or f"00:00:5e:00:{family:02x}:{router:02x}"
    line.note(Kind.CHANGED, "the name of the macvlan begins with hamgr; adapt firewall rules")


def _tracking(group: NodeGroup, block: Directive, scripts: Scripts) -> None:
    group.checks += scripts.tracked(block)
    for entry in block.take_entries("track_interface"):
        if weight := tracking_weight(entry, []):
            group.checks.append(interface_check(entry, weight))
        elif weight == 0:
            group.interfaces.append(entry.keyword)
