"""Computes the hardware ID, which tells a rebooted machine from a copy of it (rule 26.9).

A hypervisor gives a copy a new DMI product UUID and new MAC addresses, whereas anything on the
disk, such as /etc/machine-id, is copied. Containers share the UUID of their host, and some machines
have none. These are identified by the MAC addresses of their ring interfaces. Other interfaces,
such as a local bridge, can have the same address on many machines.
"""

import hashlib
import ipaddress
import os
from collections.abc import Iterable
from contextlib import closing
from pathlib import Path

from hamgr.adapters.net.rtnetlink import Rtnetlink
from hamgr.model.types import HardwareId

PRODUCT_UUID = "sys/class/dmi/id/product_uuid"
_CONTAINER_MARKERS = ("run/systemd/container", "run/.containerenv", ".dockerenv")
_PLACEHOLDER_UUIDS = (
    "",
    "00000000-0000-0000-0000-000000000000",
    "ffffffff-ffff-ffff-ffff-ffffffffffff",
    "03000200-0400-0500-0006-000700080009",
    "00020003-0004-0005-0006-000700080009",
)


def read_hardware_id(ring_addresses: Iterable[str], root: Path = Path("/")) -> HardwareId:
    """Return the ID of this machine, whose files are below `root`.

    Without a UUID of its own, the ID has no hashes until an interface has one of `ring_addresses`.
    """
    packed = {ipaddress.ip_address(address).packed for address in ring_addresses}
    ring_macs, macs = _read_macs(packed)
    uuid = _read_uuid(root)

    def digest(*chosen: str) -> str:
        return hashlib.sha256(" ".join((uuid, *sorted(chosen))).encode()).hexdigest()[:16]

    aliases = {digest(mac) for mac in macs}
    if has_own_uuid(root) or (uuid and not ring_macs):  # A tunnel has no MAC address.
        return HardwareId((digest(),), frozenset(aliases))
    return HardwareId(tuple(digest(mac) for mac in ring_macs), frozenset(aliases))


def has_own_uuid(root: Path = Path("/")) -> bool:
    """Return whether a DMI product UUID identifies this machine. Only root can read it."""
    is_container = any(os.path.exists(root / marker) for marker in _CONTAINER_MARKERS)
    return not is_container and _read_uuid(root) not in _PLACEHOLDER_UUIDS


def _read_uuid(root: Path) -> str:
    try:
        return (root / PRODUCT_UUID).read_text(errors="replace").strip().lower()
    except OSError:
        return ""


def _read_macs(addresses: set[bytes]) -> tuple[list[str], list[str]]:
    """Return the MAC addresses of the interfaces with `addresses`, and of all, these first."""
    try:
        with closing(Rtnetlink()) as netlink:
            indexes = {own.ifindex for own in netlink.addresses() if own.packed in addresses}
            macs = {nic.index: nic.mac.hex() for nic in netlink.links() if any(nic.mac)}
    except OSError:
        return [], []
    ring_macs = sorted({mac for index, mac in macs.items() if index in indexes})
    return ring_macs, list(dict.fromkeys((*ring_macs, *macs.values())))
