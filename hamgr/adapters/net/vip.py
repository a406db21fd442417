"""Data types for VIPs, network interfaces and the binding between them."""

import ipaddress
import socket
from functools import cached_property

from msgspec import Struct


class Vip(Struct, frozen=True, dict=True):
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

    @property
    def family(self) -> socket.AddressFamily:
        """AF_INET or AF_INET6."""
        return socket.AF_INET if len(self.packed) == 4 else socket.AF_INET6

    @property
    def version(self) -> int:
        """The IP version, 4 or 6."""
        return 4 if len(self.packed) == 4 else 6

    @property
    def subnet(self) -> str:
        """The clients' subnet in CIDR notation, for messages."""
        return str(ipaddress.ip_network(f"{self.address}/{self.prefix}", strict=False))

    def shares_subnet(self, packed: bytes, prefix: int) -> bool:
        """Return whether the VIP is in the subnet of a packed address with this prefix length."""
        if len(packed) != len(self.packed):
            return False
        shift = 8 * len(packed) - prefix
        return int.from_bytes(packed) >> shift == int.from_bytes(self.packed) >> shift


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


class Binding(Struct, frozen=True):
    """The interface and prefix length with which a VIP is added on this node."""

    nic: Nic
    prefix: int
    has_route: bool
    """The interface has its own address in the VIP's subnet, and therefore a route to it."""
