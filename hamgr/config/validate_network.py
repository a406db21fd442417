"""Validation of the groups' VIPs, routes, rules, virtual MAC addresses and tracked interfaces."""

from collections.abc import Hashable

from hamgr.config.schema import Config, Group, Route, Rule, Vip
from hamgr.options.issues import Issues, KeyPath, closest_match
from hamgr.options.values import Address, LinkName, Network

VIPS_PER_GROUP_MAX = 1024
ROUTES_PER_GROUP_MAX = 128
"""Also applies to rules. With both limits, a group fits into one message to the deadman."""
VIPS_MAX = 4096
"""One node may hold all VIPs, and renewing them takes time in proportion to their square."""
VIRTUAL_MACS_MAX = 8
"""Setting a macvlan down blocks the agent for several milliseconds."""
_RESERVED_TABLES = (253, 255)


def check_networks(config: Config, issues: Issues) -> None:
    """Check the network settings of each group, and that no two groups share an item."""
    for name, group in config.group.items():
        _group(config, group, ("group", name), issues)
    _unique_vips(config, issues)
    _unique_routes(config, issues)
    _virtual_macs(config, issues)
    _uninferable_subnets(config, issues)
    count = sum(len(group.vips) for group in config.group.values())
    if count > VIPS_MAX:
        issues.error(
            ("group",),
            f"{count} VIPs are configured, but a cluster can have at most {VIPS_MAX}; route a "
            "subnet to one VIP instead, or use a second cluster",
        )


def vip_key(vip: Vip) -> Hashable:
    """Return what identifies a VIP in a configuration. A link-local one is unique per link."""
    is_scoped = vip.address.version == 6 and vip.address.is_link_local
    return vip.address.ip, vip.interface if is_scoped else None


def _group(config: Config, group: Group, path: KeyPath, issues: Issues) -> None:
    for here, vip in issues.items((*path, "vips"), group.vips):
        _vip(vip, here, issues)
        _link(config, group, vip.interface, (*here, "interface"), issues, is_required=True)
    for here, route in issues.items((*path, "routes"), group.routes):
        _route(group, route, here, issues)
        _link(config, group, route.interface, (*here, "interface"), issues, is_required=True)
    for here, rule in issues.items((*path, "rules"), group.rules):
        _rule(rule, here, issues)
    for here, link in issues.items((*path, "track_interfaces"), group.track_interfaces):
        _link(config, group, link, here, issues, is_required=False)
    for key in ("routes", "rules", "virtual_mac"):
        if getattr(group, key) and not group.vips and not issues.rejected_below((*path, "vips")):
            issues.error((*path, key), "moves with the VIPs, but the group has none; add vips")
    limits = {"vips": VIPS_PER_GROUP_MAX, "routes": ROUTES_PER_GROUP_MAX}
    for key, limit in (limits | {"rules": ROUTES_PER_GROUP_MAX}).items():
        if (count := len(getattr(group, key))) > limit:
            issues.error(
                (*path, key),
                f"has {count} entries, but a group can have at most {limit}; move some to another "
                "group, and keep the groups together with colocate_with",
            )


def _vip(vip: Vip, path: KeyPath, issues: Issues) -> None:
    address = vip.address
    subnet = vip.address.network
    hosts_only = subnet.prefixlen >= subnet.max_prefixlen - 1
    if not hosts_only and address.ip == subnet.network_address:
        kind = (
            "the subnet-router anycast address" if address.version == 6 else "the network address"
        )
        issues.error(
            path,
            f'"{address}" is {kind} of its subnet, not a host; choose a free '
            f"address such as {subnet.network_address + 100}",
        )
    if not hosts_only and address.version == 4 and address.ip == subnet.broadcast_address:
        issues.error(
            path, f'"{address}" is the broadcast address of its subnet; choose a free address in it'
        )
    if address.version == 6 and address.ip.is_link_local and not vip.interface:
        issues.error(
            path,
            f'"{address}" is a link-local address, so its interface cannot be inferred; '
            f'write {{ address = "{address}", interface = "..." }}',
        )


def _link(
    config: Config,
    group: Group,
    link: LinkName,
    path: KeyPath,
    issues: Issues,
    *,
    is_required: bool,
) -> None:
    """Check a table of interface names. With `is_required`, it must name every node."""
    unknown = [node for node in link.nodes if node not in config.node]
    for node in unknown:
        suggestion = closest_match(node, config.node)
        remedy = f'did you mean "{suggestion}"?' if suggestion else "remove the entry"
        issues.error(path, f'node "{node}" is not configured; {remedy}')
    missing = [node for node in group.nodes if link.on(node) is None]
    if is_required and link.nodes and missing and not unknown:
        issues.error(
            path,
            f'has no name for {", ".join(missing)}; add an entry such as {missing[0]} = "eth0"',
        )


def _route(group: Group, route: Route, path: KeyPath, issues: Issues) -> None:
    gateway = route.gateway
    version = route.destination.version
    for key, address in (("gateway", gateway), ("source", route.source)):
        if address is not None and address.version != version:
            issues.error(
                (*path, key), f'"{address}" is not an IPv{version} address like the destination'
            )
    if not route.interface and not issues.rejected_below(path):
        if gateway is None:
            issues.error(path, "has neither a gateway nor an interface; add one of them")
        elif gateway.version == 6 and gateway.is_link_local:
            issues.error(path, f'the gateway "{gateway}" is link-local; add the interface')
    if route.source is not None and all(vip.address.ip != route.source for vip in group.vips):
        issues.error(
            (*path, "source"),
            f'"{route.source}" is not a VIP of this group; name one, or remove the key',
        )
    _table(route.table, (*path, "table"), issues)


def _rule(rule: Rule, path: KeyPath, issues: Issues) -> None:
    versions = {subnet.version for subnet in (rule.source, rule.destination) if subnet}
    if not versions and not issues.rejected_below(path):
        issues.error(
            path,
            "has neither a source nor a destination; to match all packets, add "
            'source = "0.0.0.0/0" or "::/0"',
        )
    elif len(versions) > 1:
        issues.error(path, "mixes IPv4 and IPv6; write one rule for each")
    _table(rule.table, (*path, "table"), issues)


def _table(table: int, path: KeyPath, issues: Issues) -> None:
    if table in _RESERVED_TABLES:
        issues.error(path, f"table {table} is reserved; use 254 (main) or another number")


def _unique_vips(config: Config, issues: Issues) -> None:
    taken: dict[Hashable, str] = {
        (address, None): f"the address of node {name}"
        for name, node in config.node.items()
        for address in node.addresses
    }
    for name, group in config.group.items():
        for here, vip in issues.items(("group", name, "vips"), group.vips):
            ip = vip.address.ip
            link = vip.interface
            # Two spellings of a link can name the same interface on one node.
            is_scoped = vip_key(vip) != (ip, None)
            keys = [vip_key(vip), *((ip, node, link.on(node)) for node in group.nodes if is_scoped)]
            if user := next((taken[key] for key in keys if key in taken), None):
                issues.error(here, f'"{ip}" is already {user}; choose an unused address')
            for key in keys:
                taken.setdefault(key, f"a VIP of group {name}")


def _unique_routes(config: Config, issues: Issues) -> None:
    """Reject routes and rules that the kernel could not tell apart when one is removed."""
    routes: dict[tuple[Network, int], dict[int, str]] = {}
    rules: dict[tuple[int, int], str] = {}
    for name, group in config.group.items():
        for here, route in issues.items(("group", name, "routes"), group.routes):
            metrics = routes.setdefault((route.destination, route.table), {})
            if metrics and (route.metric in metrics or 0 in (route.metric, *metrics)):
                issues.error(
                    here,
                    f"group {next(iter(metrics.values()))} already has a route to "
                    f"{route.destination} in this table; give each a different metric above 0",
                )
            metrics[route.metric] = name
        for here, rule in issues.items(("group", name, "rules"), group.rules):
            subnet = rule.source or rule.destination
            key = rule.priority, subnet.version if subnet else 0
            if key in rules:
                issues.error(
                    (*here, "priority"),
                    f"group {rules[key]} already has a rule with priority {rule.priority}; "
                    "choose another number",
                )
            rules[key] = name


def _virtual_macs(config: Config, issues: Issues) -> None:
    users: dict[str, str] = {}
    for name, group in config.group.items():
        path = ("group", name, "virtual_mac")
        mac = group.virtual_mac
        if mac in users:
            issues.error(path, f'"{mac}" is already used by group {users[mac]}; choose another')
        elif mac is not None:
            users[mac] = name
            if len(users) == VIRTUAL_MACS_MAX + 1:
                issues.error(
                    path,
                    f"at most {VIRTUAL_MACS_MAX} groups can have a virtual MAC address; put "
                    "several VIPs into one group",
                )


def _uninferable_subnets(config: Config, issues: Issues) -> None:
    """Warn once per subnet if a node has no configured address that selects the interface.

    The node's prefix lengths are not configured, so nothing is known about a /32 or /128.
    """
    warned: set[Network] = set()
    for name, group in config.group.items():
        for here, vip in issues.items(("group", name, "vips"), group.vips):
            subnet = vip.address.network
            if vip.interface or subnet in warned or subnet.num_addresses == 1:
                continue
            outside = [
                node
                for node in group.nodes
                if node in config.node
                and not issues.rejected_below(("node", node, "addresses"))
                and not _has_address_in(subnet, config.node[node].addresses)
            ]
            if outside:
                warned.add(subnet)
                issues.warn(
                    here,
                    f"no configured address of {', '.join(outside)} is in {subnet}; unless the "
                    "node has another address in that subnet, name the interface: "
                    f'{{ address = "{vip.address}", interface = "eth0" }}',
                )


def _has_address_in(subnet: Network, addresses: tuple[Address, ...]) -> bool:
    return any(address in subnet for address in addresses)
