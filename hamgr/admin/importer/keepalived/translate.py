"""Merges the Keepalived configurations of several nodes into one cluster configuration."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from ipaddress import ip_address
from itertools import count
from pathlib import Path
from typing import Any

from hamgr.admin.importer.directives import Directive, report_unhandled
from hamgr.admin.importer.draft import (
    ConfigDraft,
    ImportResult,
    Options,
    Table,
    duration,
    unique_name,
)
from hamgr.admin.importer.keepalived.balancers import add_balancers
from hamgr.admin.importer.keepalived.instances import NodeGroup, node_groups
from hamgr.admin.importer.keepalived.scripts import Scripts
from hamgr.admin.importer.keepalived.syntax import Reader
from hamgr.admin.importer.notes import InputError, Kind, Location, Notes
from hamgr.admin.provision.config_text import NodeEntry

_FIRST_RULE_PRIORITY = 16384
_REASONS = {
    "authentication auth_*": (Kind.UNNEEDED, "the cluster key authenticates heartbeats"),
    "garp_* vrrp_garp_* gna_* vrrp_gna_*": (Kind.UNNEEDED, "hamgr announces VIPs by itself"),
    "version vrrp_version vrrp_strict strict_mode *skip_check_adv_addr *mcast_* native_ipv6 "
    "*check_unicast_src unicast_ttl *lower_prio_no_advert *higher_prio_send_advert vmac_xmit_base "
    "old_unicast_checksum v3_checksum_as_v2 accept": (Kind.UNNEEDED, "hamgr does not use VRRP"),
    "promote_secondaries": (Kind.UNNEEDED, "hamgr adds each VIP as a /32"),
    "enable_script_security": (Kind.UNNEEDED, "hamgr always checks the permissions of commands"),
    "vrrp_priority vrrp_no_swap vrrp_rt_priority vrrp_rlimit_* max_auto_priority checker_* debug "
    "*process_name* lvs_id dynamic_interfaces": (Kind.UNNEEDED, "it tunes Keepalived's processes"),
    "init_fail": (Kind.UNNEEDED, "a node is ineligible until its checks have passed"),
    "vrrp_script vrrp_track_process": (Kind.UNNEEDED, "no instance tracks it"),
    "smtp_* notification_email*": (Kind.DROPPED, "configure email as an alert of hamgr"),
    "static_*": (Kind.DROPPED, "move it to the network configuration of the operating system"),
    "notify_fault notify_stop": (Kind.DROPPED, "hamgr runs the same demote hook in every case"),
    "SSL_GET SMTP_CHECK DNS_CHECK MISC_CHECK PING_CHECK UDP_CHECK BFD_CHECK FILE_CHECK": (
        Kind.DROPPED,
        "HAProxy checks only that the backend accepts a connection",
    ),
    "virtual_server_group": (Kind.UNNEEDED, "no imported virtual_server uses it"),
    "lvs_*": (Kind.DROPPED, "hamgr does not use IPVS"),
    "track_file vrrp_track_file": (Kind.DROPPED, "use `hamgr standby`, a check or an attribute"),
}


def translate(paths: Sequence[Path], options: Options) -> ImportResult:
    """Import one file per node. Nodes beyond the last file also use that file.

    Raises InputError.
    """
    draft = ConfigDraft("keepalived", options)
    reader = Reader(draft.notes)
    hosts = [entry for entry in options.nodes if not entry.witness] or _nodes_in_files(paths)
    if len(hosts) < len(paths):
        raise InputError(Location(str(paths[len(hosts)])), "no --node is given for this file")
    roots: dict[str, Directive] = {}
    for number, entry in enumerate(hosts):
        root = roots[entry.name] = reader.read(paths[min(number, len(paths) - 1)], entry.name)
        draft.add_node(entry, root.location)
        if number >= len(paths):
            text = "it has no file of its own, so this file is used for it as well"
            draft.notes.add(root.location, Kind.CHANGED, f"node {entry.name}", text)
    for entry in options.nodes:
        if entry.witness:
            draft.add_node(entry, Location(str(paths[0])))
    groups = [group for node, root in roots.items() for group in _node_groups(draft, node, root)]
    _transport(draft, [*roots.values()])
    for copies in _matched(groups):
        _add_group(draft, sorted(copies, key=lambda copy: -copy.priority))
    add_balancers(draft, roots)
    reader.report_unused_conditions()
    for root in roots.values():
        report_unhandled(root, _REASONS)
    return draft.finish(Location(str(paths[0])))


def _nodes_in_files(paths: Sequence[Path]) -> list[NodeEntry]:
    """Return a node for each file, and one for each unicast peer that has no file."""
    nodes: dict[str, tuple[str, ...]] = {}
    peers: list[str] = []
    for number, path in enumerate(paths, 1):
        root = Reader(Notes()).read(path, "")
        if not path.is_file():
            raise InputError(root.location, "a pipe can be imported only with --node")
        names = [block.take_value("router_id") for block in root.take_all("global_defs")]
        instances = root.take_all("vrrp_instance")
        own = _addresses([line.value for i in instances for line in i.take_all("unicast_src_ip")])
        peers += _addresses([peer.keyword for i in instances[:1] for peer in _peers(i)])
        nodes[unique_name(next(filter(None, names), f"node{number}"), nodes)] = (*own[:1],)
    if len(paths) == 1 or all(nodes.values()):
        for peer in peers:
            if (peer,) not in nodes.values():
                nodes[unique_name(f"node{len(nodes) + 1}", nodes)] = (peer,)
    if len(nodes) == 1:
        nodes[unique_name("node2", nodes)] = ()
    return [NodeEntry(name, addresses) for name, addresses in nodes.items()]


def _peers(instance: Directive) -> list[Directive]:
    return instance.take_entries("unicast_peer")


def _addresses(tokens: list[str]) -> list[str]:
    found = []
    for token in tokens:
        with suppress(ValueError):
            found.append(str(ip_address(token)))
    return found


def _node_groups(draft: ConfigDraft, node: str, root: Directive) -> list[NodeGroup]:
    user: list[str] = []
    for block in root.take_all("global_defs"):
        if line := block.take("script_user"):
            user = line.arguments
        if (line := block.take("router_id")) and unique_name(line.value, ()) != node.lower():
            line.note(Kind.UNNEEDED, "the name of the node identifies it")
    return node_groups(node, root, Scripts(root, user, draft))


def _transport(draft: ConfigDraft, roots: list[Directive]) -> None:
    """Set the heartbeat interval, and note the unicast addresses that no ring uses."""
    instances = [block for root in roots for block in root.take_all("vrrp_instance")]
    lines = [block.take("advert_int") for block in instances]
    draft.interval_s = min((line.number() if line else 1 for line in lines), default=1)
    for line in filter(None, lines):
        if draft.options.interval is not None or line.number() != draft.interval_s:
            line.note(Kind.CHANGED, "the interval in [heartbeat] applies to all groups")
        elif not 0.1 <= line.number() <= 10:
            line.note(Kind.CHANGED, "the import limits the interval to between 100 ms and 10 s")
    rings = {address for node in draft.nodes.values() for address in node.values["addresses"]}
    for instance in instances:
        for line in (*instance.take_all("unicast_src_ip"), *_peers(instance)):
            address = line.value if line.keyword == "unicast_src_ip" else line.keyword
            if not rings.intersection(_addresses([address])):
                line.note(Kind.CHANGED, "heartbeats use only the addresses of the [node] tables")


def _matched(groups: list[NodeGroup]) -> list[list[NodeGroup]]:
    """Combine the groups of different nodes that share a VIP or, without VIPs, their name."""
    matched: list[list[NodeGroup]] = []
    by_key: dict[str, list[NodeGroup]] = {}
    for group in groups:
        keys = [*group.vips] or [group.name]
        copies = next((by_key[key] for key in keys if key in by_key), [])
        if not copies or any(copy.node == group.node for copy in copies):
            copies = []
            matched.append(copies)
        copies.append(group)
        by_key = dict.fromkeys(keys, copies) | by_key
    return matched


def _add_group(draft: ConfigDraft, copies: list[NodeGroup]) -> None:
    """Add a group with the settings of the first copy, which has the highest priority."""
    first = copies[0]
    table = Table(f"{first.block.keyword} {first.name} ({first.block.location})")
    draft.groups[unique_name(first.name, draft.groups)] = table
    priorities = ", ".join(str(copy.priority) for copy in copies)
    table.set("nodes", [copy.node for copy in copies], f"priority {priorities}")
    table.set("vips", [*_vips(copies)])
    table.set("routes", [*_routes(copies)])
    table.set("rules", _rules(draft, first.rules))
    table.set("virtual_mac", first.virtual_mac, "use_vmac")
    table.set("track_interfaces", _tracked_interfaces(copies))
    checks = [_add_check(draft, check.name, check.keys, check.entry) for check in first.checks]
    table.set("track_checks", [*dict.fromkeys(checks)])
    for check in first.checks:
        if "weight" not in check.keys:
            check.entry.note(Kind.CHANGED, "if it fails on all nodes, the VIPs stay in place")
    table.set("prefer", {copy.node: copy.priority for copy in copies}, "priority")
    if first.preempt_delay is None:
        table.set("failback", "never", "nopreempt")
    else:
        table.set("failback", f"after {duration(first.preempt_delay)}", "preemption")
    for service in first.services:
        taken = [other.values["name"] for other in table.services]
        service.values["name"] = unique_name("notify", taken)
        if not first.vips:
            del service.values["after_vips"]
        table.services.append(service)
        table.set("stop_within", "0s", "like Keepalived, do not wait for a failed node's scripts")
    for copy in copies[1:]:
        ours = _shared_settings(first)
        theirs = _shared_settings(copy)
        for name in (name for name in ours if ours[name] != theirs[name]):
            kind = Kind.CHANGED if name in ("VIPs", "preemption settings") else Kind.DROPPED
            text = f"its {name} differ on {copy.node}; those of {first.node} apply to all nodes"
            copy.block.note(kind, "its VIPs differ; all are imported" if name == "VIPs" else text)


def _shared_settings(group: NodeGroup) -> dict[str, object]:
    """Return what hamgr configures once for all nodes."""
    suffix = f" {group.priority}"
    return {
        "VIPs": sorted(vip["address"] for vip in group.vips.values()),
        "routes": [_without_interface(route) for route in group.routes],
        "rules": group.rules,
        "virtual MAC addresses": group.virtual_mac,
        "preemption settings": group.preempt_delay,
        "tracked scripts": [check.keys for check in group.checks],
        "notify scripts": [
            service.values[key].removesuffix(suffix)
            for service in group.services
            for key in ("promote", "demote")
        ],
    }


def _without_interface(table: dict[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in table.items() if key != "interface"}


def _with_interfaces(tables: dict[str, dict[str, Any]]) -> dict[str, Any]:
    """Merge one table per node. The interface becomes a table if its names differ."""
    first = next(iter(tables.values()))
    fallback = next(filter(None, (table.get("interface") for table in tables.values())), "")
    names = {node: table.get("interface") or fallback for node, table in tables.items()}
    if not fallback:
        return _without_interface(first)
    return first | {"interface": names if len({*names.values()}) > 1 else fallback}


def _vips(copies: list[NodeGroup]) -> Iterator[dict[str, Any]]:
    tables = {key: vip for copy in reversed(copies) for key, vip in copy.vips.items()}
    for key in dict.fromkeys(key for copy in copies for key in copy.vips):
        yield _with_interfaces({copy.node: copy.vips.get(key, tables[key]) for copy in copies})


def _routes(copies: list[NodeGroup]) -> Iterator[dict[str, Any]]:
    for route in copies[0].routes:
        wanted = _without_interface(route)
        yield _with_interfaces(
            {
                copy.node: next((r for r in copy.routes if _without_interface(r) == wanted), route)
                for copy in copies
            }
        )


def _rules(draft: ConfigDraft, rules: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Number the rules without a priority downwards, so that later ones take precedence."""
    others = [rule for group in draft.groups.values() for rule in group.values.get("rules", ())]
    taken = {rule.get("priority") for rule in (*others, *rules)}
    free = (number for number in count(_FIRST_RULE_PRIORITY, -1) if number not in taken)
    return [rule if "priority" in rule else {"priority": next(free), **rule} for rule in rules]


def _tracked_interfaces(copies: list[NodeGroup]) -> list[str | dict[str, str]]:
    """Return the tracked interfaces, except those of VIPs, which hamgr always tracks."""
    users: dict[str, list[str]] = {}
    for copy in copies:
        implied = {vip["interface"] for vip in copy.vips.values()}
        for name in dict.fromkeys(copy.interfaces):
            if name not in implied:
                users.setdefault(name, []).append(copy.node)
    return [
        name if len(nodes) == len(copies) else dict.fromkeys(nodes, name)
        for name, nodes in users.items()
    ]


def _add_check(draft: ConfigDraft, original: str, keys: dict[str, Any], entry: Directive) -> str:
    """Return the name of a check with these keys, which is added unless it exists."""
    name = next((name for name, check in draft.checks.items() if check.values == keys), "")
    if not name:
        name = unique_name(original, draft.checks)
        draft.checks[name] = Table(f"{entry.keyword} ({entry.location})", keys)
    return name
