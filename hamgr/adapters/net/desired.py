"""Derive what a group needs in the kernel from its settings and the node's current network state.

`resolve` is a function of the current state, so the result does not depend on the order in which
changes happened. `encode` turns it into requests, so that a failover has nothing to prepare.
"""

import zlib
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from msgspec import Struct

from hamgr.adapters.net import macvlan, messages
from hamgr.adapters.net.interfaces import NetworkState
from hamgr.adapters.net.vip import (
    LINK_LOCAL,
    Binding,
    GroupNetwork,
    GroupRoute,
    GroupRule,
    GroupVip,
    Nic,
    Subnet,
    text_of,
)
from hamgr.model.types import GroupName

_SUBNET_METRIC = 1 << 30
"""The lowest metric of a route to a VIP's subnet. Any route of the node takes precedence."""


class DesiredNetwork(Struct, frozen=True):
    """The addresses, routes and rules that a group has on this node while it is held."""

    bindings: Mapping[GroupVip, Binding] = {}
    """Lacks the VIPs that have no interface."""
    routes: tuple[tuple[GroupRoute, int], ...] = ()
    """Each route with the index of its interface, in the order in which they can be added."""
    rules: tuple[GroupRule, ...] = ()
    links: tuple[tuple[int, str], ...] = ()
    """The index and name of each interface that must work."""
    missing_link: str = ""
    """Why a tracked interface cannot be found, or ""."""
    error: str = ""
    """Why a VIP or route has no interface, or ""."""

    @property
    def macvlans(self) -> dict[int, Nic]:
        """The parent of each macvlan that carries a VIP, by the macvlan's index."""
        bindings = self.bindings.values()
        return {each.device: each.nic for each in bindings if each.device != each.nic.index}


class NetlinkStep(NamedTuple):
    """The requests that add and remove one address, route or rule, or set a macvlan up and down."""

    label: str
    add: bytes
    remove: bytes


class Steps(NamedTuple):
    """The encoded form of `DesiredNetwork`."""

    links: tuple[NetlinkStep, ...] = ()
    addresses: tuple[NetlinkStep, ...] = ()
    routes: tuple[NetlinkStep, ...] = ()
    """Routes, followed by rules."""

    @property
    def removals(self) -> tuple[NetlinkStep, ...]:
        """All steps in the order of removal. The addresses go first, because safety needs that."""
        return (*self.addresses, *reversed(self.routes), *self.links)

    def without(self, other: "Steps") -> "Steps":
        """Return the steps whose effect `other` does not have."""
        kept = {step.remove for step in (*other.links, *other.addresses)}
        kept_routes = {step.add for step in other.routes}
        return Steps(
            tuple(step for step in self.links if step.remove not in kept),
            tuple(step for step in self.addresses if step.remove not in kept),
            tuple(step for step in self.routes if step.add not in kept_routes),
        )

    def joined(self, other: "Steps") -> "Steps":
        """Return these steps, followed by those of `other` that have another effect."""
        return Steps(*(own + more for own, more in zip(self, other.without(self), strict=True)))


def subnet_metric(group: GroupName) -> int:
    """Return the metric of a group's subnet routes, which tells them from those of other groups."""
    return _SUBNET_METRIC + zlib.crc32(group.encode()) % _SUBNET_METRIC


def resolve(
    group: GroupName, network: GroupNetwork, state: NetworkState, in_use: Mapping[GroupVip, Binding]
) -> DesiredNetwork:
    """Return what a group needs. `in_use` has its bindings if its VIPs are on this node now."""
    errors: list[str] = []
    bindings = _bind(network, state, in_use, errors)
    routes = list(_subnet_routes(group, bindings, state))
    links = {binding.nic.index: binding.nic.name for binding in bindings.values()}
    for route in sorted(network.routes, key=lambda route: bool(route.gateway)):
        ifindex = _route_interface(route, bindings, state, routes)
        if isinstance(ifindex, str):
            errors.append(f"route to {route.destination}: {ifindex}")
            continue
        routes.append((route, ifindex))
        if not macvlan.is_ours(state.nics[ifindex]):
            links[ifindex] = state.nics[ifindex].name
    missing_link = ""
    for name in network.tracked:
        if nic := state.named(name):
            links[nic.index] = nic.name
        else:
            missing_link = f"there is no interface {name}"
    return DesiredNetwork(
        bindings,
        tuple(routes),
        network.rules,
        tuple(links.items()),
        missing_link,
        errors[0] if errors else "",
    )


def encode(desired: DesiredNetwork, lifetime_s: int) -> Steps:
    """Return the requests for a group. VIPs expire after `lifetime_s` unless they are renewed."""
    links = (
        NetlinkStep(
            f"the virtual MAC on {parent.name}",
            messages.set_link(index, up=True),
            messages.set_link(index, up=False),
        )
        for index, parent in desired.macvlans.items()
    )
    addresses = (
        NetlinkStep(
            f"{vip.address} on {binding.nic.name}",
            messages.add_address(vip.packed, binding.device, lifetime_s),
            messages.remove_address(vip.packed, binding.device),
        )
        for vip, binding in desired.bindings.items()
    )
    routes = (
        NetlinkStep(
            f"the route to {route.destination}",
            messages.add_route(route, ifindex),
            messages.remove_route(route),
        )
        for route, ifindex in desired.routes
    )
    rules = (
        NetlinkStep(f"rule {rule.priority}", messages.add_rule(rule), messages.remove_rule(rule))
        for rule in desired.rules
    )
    return Steps(tuple(links), tuple(addresses), (*routes, *rules))


def _bind(
    network: GroupNetwork,
    state: NetworkState,
    in_use: Mapping[GroupVip, Binding],
    errors: list[str],
) -> dict[GroupVip, Binding]:
    """Return the binding of each VIP that has one, and append the reasons for the others."""
    bindings = {}
    by_address = {vip.packed: binding for vip, binding in in_use.items()}
    for vip in network.vips:
        old = in_use.get(vip) or by_address.get(vip.packed)
        choice = state.choose(vip, old.nic.index if old else 0)
        if isinstance(choice, str):
            errors.append(choice)
            if old is None or old.nic.index not in state.nics:
                continue
            # Restarting the network service flushes the node's addresses briefly.
            choice = state.nics[old.nic.index], old.subnet
        nic, subnet = choice
        if (vip.packed, nic.index) in state.own_addresses:
            errors.append(
                f"{vip.address} is this node's own address on {nic.name}; choose another VIP, or "
                "remove that address"
            )
            continue
        device: Nic | None = nic
        if network.virtual_mac:
            device = state.named(macvlan.name_for(network.virtual_mac, nic))
        if device is None:
            errors.append(f"there is no macvlan for the virtual MAC address on {nic.name}")
        else:
            bindings[vip] = Binding(nic, device.index, network.virtual_mac or nic.mac, subnet)
    return bindings


def _subnet_routes(
    group: GroupName, bindings: Mapping[GroupVip, Binding], state: NetworkState
) -> Iterator[tuple[GroupRoute, int]]:
    """Yield a route to the clients for each subnet to which the node has no route of its own."""
    seen: set[tuple[Subnet, int]] = set()
    for vip, binding in bindings.items():
        key = binding.subnet, binding.device
        if key in seen or binding.subnet.is_host:
            continue
        seen.add(key)
        if not state.is_connected(binding.nic.index, vip.packed):
            # The kernel deletes an IPv4 route when its source address expires.
            source = vip.packed if vip.version == 4 else b""
            metric = subnet_metric(group)
            table = binding.nic.table
            yield (
                GroupRoute(binding.subnet, source=source, metric=metric, table=table),
                binding.device,
            )


def _route_interface(
    route: GroupRoute,
    bindings: Mapping[GroupVip, Binding],
    state: NetworkState,
    earlier: Sequence[tuple[GroupRoute, int]],
) -> int | str:
    """Return the index of a route's interface, or the reason why the route cannot be added.

    `earlier` has the group's routes that are added before this one, with their interfaces.
    """
    sources = [vip.packed for vip in bindings] + [own.packed for own in state.node_addresses]
    if route.source and route.source not in sources:
        return f"this node does not have the source address {text_of(route.source)}"
    named = state.named(route.interface) if route.interface else None
    if route.interface and named is None:
        return f"there is no interface {route.interface}"
    of_vips = [binding.nic.index for binding in bindings.values()]
    for ifindex in [named.index] if named else [*of_vips, *state.connected]:
        if ifindex in state.nics and state.is_connected(ifindex, route.gateway):
            return ifindex
    for binding in bindings.values():
        if named in (None, binding.nic) and binding.subnet.covers(route.gateway):
            return binding.device
    if named is None:
        return f"no interface is in the subnet of the gateway {text_of(route.gateway)}"
    # An interface that is down has no routes, and is reported for being down.
    if not route.gateway or named.problem or LINK_LOCAL.covers(route.gateway):
        return named.index
    direct = [own.destination for own, index in earlier if index == named.index and not own.gateway]
    if any(subnet.covers(route.gateway) for subnet in (*direct, *state.on_link(named.index))):
        return named.index
    return f"the gateway {text_of(route.gateway)} is in no subnet of {named.name}"
