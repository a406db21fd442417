"""Computes the hardware ID, which tells a rebooted machine from a copy of it (rule 26.5).

A hypervisor gives a clone a new DMI product UUID and new MAC addresses, whereas anything on the
disk, such as /etc/machine-id, is copied. Containers share the UUID of their host, and some machines
have none, so the ID includes both.
"""

import hashlib
import ipaddress
from collections.abc import Iterable
from contextlib import closing
from pathlib import Path

from hamgr.adapters.net.rtnetlink import Rtnetlink

PRODUCT_UUID = Path("/sys/class/dmi/id/product_uuid")


def read_hardware_id(ring_addresses: Iterable[str], uuid_file: Path = PRODUCT_UUID) -> str:
    """Return a hash of the product UUID and the MAC addresses of the interfaces of the rings.

    The result is "" if no interface has one of `ring_addresses`, or if there is nothing to hash.
    """
    packed = {ipaddress.ip_address(address).packed for address in ring_addresses}
    try:
        with closing(Rtnetlink()) as netlink:
            indexes = {own.ifindex for own in netlink.addresses() if own.packed in packed}
            macs = {
                nic.mac.hex() for nic in netlink.links() if nic.index in indexes and any(nic.mac)
            }
    except OSError:
        return ""
    try:
        uuid = uuid_file.read_text(errors="replace").strip().lower()
    except OSError:
        uuid = ""
    if not indexes or not (uuid or macs):
        return ""
    return hashlib.sha256(" ".join((uuid, *sorted(macs))).encode()).hexdigest()[:16]
