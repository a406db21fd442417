"""Data types for a group's network settings, network interfaces and the binding between them."""

import ipaddress
import socket
from functools import cached_property
from typing import NamedTuple

from msgspec import Struct

MAIN_TABLE = 254
"""RT_TABLE_MAIN, the routing table that `ip route` shows."""


def family_of(packed: bytes) -> socket.AddressFamily:
    """Return AF_INET or AF_INET6 for an address in network byte order."""
    return socket.AF_INET if len(packed) == 4 else socket.AF_INET6


def text_of(packed: bytes) -> str:
    """Return the usual notation of an address in network byte order."""
    return socket.inet_ntop(family_of(packed), packed)


class Subnet(NamedTuple):
    """An IP prefix. `packed` is in network byte order, and may have host bits set."""

    packed: bytes
    prefix: int

    def __str__(self) -> str:
        """Format the prefix in CIDR notation, without host bits."""
        return f"{text_of(self.network.packed)}/{self.prefix}"

    @property
    def is_host(self) -> bool:
        """Whether the prefix contains a single address."""
        return self.prefix == 8 * len(self.packed)

    @property
    def network(self) -> "Subnet":
        """The same prefix with the host bits cleared."""
        shift = 8 * len(self.packed) - self.prefix
        number = int.from_bytes(self.packed) >> shift << shift
        return Subnet(number.to_bytes(len(self.packed)), self.prefix)

    def covers(self, packed: bytes) -> bool:
        """Return whether the prefix contains an address, which may be of the other IP version."""
        if len(packed) != len(self.packed):
            return False
        shift = 8 * len(packed) - self.prefix
        return int.from_bytes(packed) >> shift == int.from_bytes(self.packed) >> shift


class GroupVip(Struct, frozen=True, dict=True):
    """A virtual IP address of a group."""

    address: str
    prefix: int
    """Prefix length of the clients' subnet."""
    interface: str | None = None
    """The interface name, or None to use the interface that has an address in the same subnet."""

    @cached_property
    def packed(self) -> bytes:
        """The address in network byte order (4 or 16 bytes). Compare this instead of the text."""
        return ipaddress.ip_address(self.address).packed

    @cached_property
    def subnet(self) -> Subnet:
        """The clients' subnet."""
        return Subnet(self.packed, self.prefix).network

    @property
    def version(self) -> int:
        """The IP version, 4 or 6."""
        return 4 if len(self.packed) == 4 else 6


class GroupRoute(Struct, frozen=True):
    """A route that exists while a group's VIPs do. Addresses are packed, or empty if unset."""

    destination: Subnet
    gateway: bytes = b""
    interface: str | None = None
    """The interface name, or None to use the interface on which the gateway is."""
    source: bytes = b""
    metric: int = 0
    table: int = MAIN_TABLE


class GroupRule(Struct, frozen=True):
    """A policy routing rule (ip-rule(8)) that exists while a group's VIPs do."""

    priority: int
    table: int
    source: Subnet
    destination: Subnet
    fwmark: int = 0


class GroupNetwork(Struct, frozen=True):
    """The network settings of one group, as they apply to this node."""

    vips: tuple[GroupVip, ...] = ()
    routes: tuple[GroupRoute, ...] = ()
    rules: tuple[GroupRule, ...] = ()
    virtual_mac: bytes = b""
    tracked: tuple[str, ...] = ()
    """Names of further interfaces that must work."""
    is_member: bool = True
    """This node is one of the group's nodes. Other nodes only remove the VIPs if they appear."""


class Nic(Struct, frozen=True):
    """A network interface as reported by the kernel."""

    index: int
    name: str
    mac: bytes
    """Empty if the interface has no 6-byte hardware address."""
    ethernet: bool
    """The interface uses ARP and neighbor discovery over Ethernet, so VIPs can be announced."""
    problem: str = ""
    """Why the interface is unusable, such as "eth0 has no carrier"; empty if it works."""
    is_up: bool = True
    """The administrative state."""
    is_loopback: bool = False
    mtu: int = 0
    altnames: tuple[str, ...] = ()
    lower: int = 0
    """The index of the parent or veth peer, if that is in this network namespace."""
    master: int = 0
    """The index of the bridge, bond or VRF of which the interface is a port."""
    table: int = MAIN_TABLE
    """The routing table of the interface's VRF."""


class Binding(Struct, frozen=True):
    """The place of a VIP on this node."""

    nic: Nic
    """The interface that connects to the clients."""
    device: int
    """The index of the interface that gets the address: `nic`, or a macvlan on top of it."""
    mac: bytes
    """The MAC address that is announced."""
    subnet: Subnet
    """The clients' subnet."""


LINK_LOCAL = Subnet(bytes.fromhex("fe80").ljust(16, b"\0"), 10)
"""The IPv6 addresses that are valid only together with an interface (RFC 4291)."""
