"""The macvlan interfaces that carry the VIPs of groups with a virtual MAC address.

Every node of the group has the macvlan, so that a failover creates nothing, but it is up only on
the holder. If the agent and the deadman both die, it stays up after the VIPs have expired. Its
settings keep it silent then, so that switches learn the MAC address from the new holder. The
exception is the MLD reports that the kernel sends when an IPv6 VIP expires (RFC 3810, section 6.1).
"""

import zlib

from hamgr.adapters.net import sysctl
from hamgr.adapters.net.vip import Nic

_PREFIX = "hamgr"
_SETTINGS = (
    (4, "arp_ignore", 1),  # Do not answer for the addresses of the parent.
    (4, "rp_filter", 2),  # Replies leave through the parent, which the strict mode rejects.
    (6, "addr_gen_mode", 1),  # A link-local address would be the same on every node.
    (6, "accept_ra", 0),
)
_PARENT_SETTINGS = (
    ("arp_ignore", 1, (1, 2, 8)),  # Do not answer for the VIP with the parent's MAC address.
    ("arp_announce", 2, (2,)),  # Do not send ARP requests from the VIP.
)
"""The name, the value to set, and the values that are sufficient."""


def name_for(mac: bytes, parent: Nic) -> str:
    """Return the name of the macvlan with this MAC address on this parent."""
    return f"{_PREFIX}{zlib.crc32(mac + parent.index.to_bytes(4)):08x}"


def is_ours(nic: Nic) -> bool:
    """Return whether an interface has a name from `name_for`."""
    return nic.name.startswith(_PREFIX) and len(nic.name) == len(_PREFIX) + 8 and bool(nic.lower)


def apply_settings(name: str, parent: Nic, *, ipv6: bool) -> None:
    """Give a macvlan and its parent the ARP and IPv6 settings that they need. Raises OSError."""
    for version, setting, value in _SETTINGS:
        sysctl.write(version, name, setting, value)
    sysctl.write(6, name, "disable_ipv6", int(not ipv6))
    for setting, value, sufficient in _PARENT_SETTINGS:
        if sysctl.read(4, parent.name, setting) not in sufficient:
            sysctl.write(4, parent.name, setting, value)
