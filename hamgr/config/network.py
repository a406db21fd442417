"""Conversion of a group's network settings to the form that the address adapter uses."""

from hamgr.adapters.net.vip import GroupNetwork, GroupRoute, GroupRule, GroupVip, Subnet
from hamgr.config import schema
from hamgr.model.types import GroupName, NodeName
from hamgr.options.values import Network

IPV6_FIRST_METRIC = 1
"""The kernel would turn metric 0 into 1024, and balance the load with the node's own route."""


def group_networks(config: schema.Config, node: NodeName) -> dict[GroupName, GroupNetwork]:
    """Return the network settings of every group as they apply to a node."""
    return {name: group_network(group, node) for name, group in config.group.items()}


def group_network(group: schema.Group, node: NodeName) -> GroupNetwork:
    """Return a group's network settings as they apply to a node."""
    vips = tuple(local_vip(vip, node) for vip in group.vips)
    if node not in group.nodes:
        return GroupNetwork(vips, is_member=False)
    return GroupNetwork(
        vips,
        routes=tuple(_route(route, node) for route in group.routes),
        rules=tuple(map(_rule, group.rules)),
        virtual_mac=bytes.fromhex((group.virtual_mac or "").replace(":", "")),
        tracked=tuple(filter(None, (link.on(node) for link in group.track_interfaces))),
    )


def local_vip(vip: schema.Vip, node: NodeName) -> GroupVip:
    """Return a VIP with the interface name that applies to a node."""
    return GroupVip(str(vip.address.ip), vip.address.network.prefixlen, vip.interface.on(node))


def _route(route: schema.Route, node: NodeName) -> GroupRoute:
    return GroupRoute(
        _subnet(route.destination),
        gateway=route.gateway.packed if route.gateway else b"",
        interface=route.interface.on(node),
        source=route.source.packed if route.source else b"",
        metric=route.metric or (IPV6_FIRST_METRIC if route.destination.version == 6 else 0),
        table=route.table,
    )


def _rule(rule: schema.Rule) -> GroupRule:
    given = rule.source or rule.destination
    assert given is not None, "the configuration has been validated"
    everything = given.supernet(new_prefix=0)
    return GroupRule(
        rule.priority,
        rule.table,
        _subnet(rule.source or everything),
        _subnet(rule.destination or everything),
        rule.fwmark,
    )


def _subnet(network: Network) -> Subnet:
    return Subnet(network.network_address.packed, network.prefixlen)
