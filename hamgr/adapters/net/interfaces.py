"""Read the node's interfaces, addresses and connected routes, and choose each VIP's interface."""

from collections.abc import Collection, Iterable, Sequence
from contextlib import closing
from typing import NamedTuple

from hamgr.adapters.net import macvlan
from hamgr.adapters.net.route_backups import NODE_PROTOCOLS
from hamgr.adapters.net.rtnetlink import RTPROT_KERNEL, InterfaceAddress, Rtnetlink
from hamgr.adapters.net.vip import GroupVip, Nic, Subnet


class NetworkState:
    """The kernel's network state at one instant. Only `nics` follows later notifications."""

    def __init__(self, netlink: Rtnetlink, vips: Collection[bytes]) -> None:
        """Read the state. The packed `vips` do not count as node addresses. Raises OSError."""
        self.nics = {nic.index: nic for nic in netlink.links()}
        self._by_name = {
            name: nic.index for nic in self.nics.values() for name in (nic.name, *nic.altnames)
        }
        addresses = [address for address in netlink.addresses() if address.ifindex in self.nics]
        self.vip_addresses = [address for address in addresses if address.packed in vips]
        """Every occurrence of the VIPs, on any interface."""
        self.node_addresses = [address for address in addresses if address.packed not in vips]
        self.connected: dict[int, list[Subnet]] = {}
        """The subnets to which each interface has a route of its own."""
        for route in netlink.routes(RTPROT_KERNEL):
            if not (route.gateway or route.source in vips):
                self.connected.setdefault(route.ifindex, []).append(route.destination)
        self.own_addresses: Collection[tuple[bytes, int]] = ()
        """The VIPs, with their interface indexes, that the caller knows to be node addresses."""
        self._candidates: dict[Subnet, list[InterfaceAddress]] = {}
        self._netlink = netlink

    def named(self, name: str) -> Nic | None:
        """Return the interface with this name or alternative name."""
        return self.nics.get(self._by_name.get(name, 0))

    def is_connected(self, ifindex: int, packed: bytes) -> bool:
        """Return whether an interface has a route of its own to a subnet with this address."""
        subnets = self.connected.get(ifindex, ())
        return any(subnet.covers(packed) and not subnet.is_host for subnet in subnets)

    def on_link(self, ifindex: int) -> list[Subnet]:
        """Read the destinations of the node's routes on an interface that have no gateway.

        Unlike `connected`, these include static and DHCP routes. Raises OSError.
        """
        return [
            route.destination
            for protocol in NODE_PROTOCOLS
            for route in self._netlink.routes(protocol)
            if route.ifindex == ifindex and not route.gateway
        ]

    def is_only_address(self, address: InterfaceAddress) -> bool:
        """Return whether another program added an address, and its subnet depends on it."""
        return not (address.is_marked or address.subnet.is_host) and not any(
            own.ifindex == address.ifindex and address.subnet.covers(own.packed)
            for own in self.node_addresses
        )

    def choose(self, vip: GroupVip, current: int = 0) -> tuple[Nic, Subnet] | str:
        """Return a VIP's interface and the clients' subnet, or why no interface is suitable.

        `current` is the index of the interface on which the VIP is in use. That interface is kept
        while it is suitable, so that an address on an unrelated interface cannot attract the VIP.
        """
        in_subnet = [own for own in self._in_subnet(vip.subnet) if own.subnet.covers(vip.packed)]
        if vip.interface is not None:
            nic = self.named(vip.interface)
            if nic is None:
                return f"there is no interface {vip.interface}"
        elif in_subnet:
            best = min(in_subnet, key=lambda own: self._rank(own, vip, current))
            nic = self.nics[best.ifindex]
        else:
            return (
                f"no interface has an address in {vip.subnet}; add an address in that subnet, or "
                f"name the interface of {vip.address} in the configuration"
            )
        if vip.subnet.is_host:
            subnets = (own.subnet.network for own in in_subnet if own.ifindex == nic.index)
            return nic, next(subnets, vip.subnet)
        return nic, vip.subnet

    def _in_subnet(self, subnet: Subnet) -> list[InterfaceAddress]:
        """Return the node addresses in a subnet. A single address does not narrow the choice."""
        key = Subnet(bytes(len(subnet.packed)), 0) if subnet.is_host else subnet
        if key not in self._candidates:
            self._candidates[key] = [
                own
                for own in self.node_addresses
                if key.covers(own.packed) and not self.nics[own.ifindex].is_loopback
            ]
        return self._candidates[key]

    def _rank(self, own: InterfaceAddress, vip: GroupVip, current: int) -> tuple[int, ...]:
        has_problem = bool(self.nics[own.ifindex].problem)
        is_other_prefix = own.prefix != vip.prefix
        return own.ifindex != current, is_other_prefix, -own.prefix, has_problem, own.ifindex


class VipLocation(NamedTuple):
    """The interface that has a VIP, or that would get it."""

    interface: str
    """Empty if no interface is suitable. For a VIP on hamgr's macvlan, this is the parent."""
    present: bool
    lifetime_s: int | None = None
    """The remaining lifetime, or None if the VIP is absent or does not expire."""


def locate_vips(vips: Sequence[GroupVip]) -> list[VipLocation]:
    """Return the location of each VIP, in order, without the help of a running agent.

    Pass all configured VIPs, so that none is taken for an address of the node. Raises OSError.
    """
    state = _read_state(vips)
    copies: dict[bytes, list[InterfaceAddress]] = {}
    for address in state.vip_addresses:
        copies.setdefault(address.packed, []).append(address)
    return [_locate(vip, state, copies.get(vip.packed, ())) for vip in vips]


def missing_interface_reasons(vips: Sequence[GroupVip], others: Sequence[GroupVip]) -> list[str]:
    """Return for each of `vips` why this node has no suitable interface, or "" if it has one.

    `others` are the remaining configured VIPs, which must not be taken for addresses of the node.
    Raises OSError.
    """
    state = _read_state((*vips, *others))
    return [choice if isinstance(choice, str) else "" for choice in map(state.choose, vips)]


def foreign_copies(vips: Sequence[GroupVip], lifetime_s: int) -> list[GroupVip]:
    """Return the VIPs that another program has put on their own interface. Raises OSError.

    Without the kernel's mark, hamgr's own copies are those that expire within `lifetime_s`.
    """
    state = _read_state(vips)
    foreign = {
        (each.packed, each.ifindex)
        for each in state.vip_addresses
        if not each.is_marked and (each.lifetime_s is None or each.lifetime_s > lifetime_s)
    }
    choices = ((vip, state.choose(vip)) for vip in vips)
    return [
        vip
        for vip, choice in choices
        if not isinstance(choice, str) and (vip.packed, choice[0].index) in foreign
    ]


def _read_state(vips: Iterable[GroupVip]) -> NetworkState:
    with closing(Rtnetlink()) as netlink:
        return NetworkState(netlink, {vip.packed for vip in vips})


def _locate(vip: GroupVip, state: NetworkState, copies: Iterable[InterfaceAddress]) -> VipLocation:
    choice = state.choose(vip)
    chosen = None if isinstance(choice, str) else choice[0]
    for copy in copies:
        nic = state.nics[copy.ifindex]
        if macvlan.is_ours(nic):
            nic = state.nics.get(nic.lower, nic)
        could_be_here = copy.is_marked or (chosen is None and not nic.is_loopback)
        if nic is chosen or (vip.interface is None and could_be_here):
            return VipLocation(nic.name, present=True, lifetime_s=copy.lifetime_s)
    return VipLocation(chosen.name if chosen else "", present=False)
