"""Read the kernel's neighbor tables (rtnetlink(7)).

`hamgr status` imports this module, so it must not import pyroute2, which is slow to load.
"""

import ipaddress
import socket
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path

from hamgr.adapters.net.netlink import dump, split_attributes
from hamgr.model.types import NodeName

INTERFACES = Path("/sys/class/net")
RTM_GETNEIGH = 30
_NDMSG_SIZE = 12
_NDA_DST = 1
_NDA_LLADDR = 2
_MAC_SIZE = 6


def neighbours() -> dict[bytes, str]:
    """Return the kernel's ARP and IPv6 neighbor tables as MAC addresses by packed IP address.

    Entries without a MAC address are omitted. Raises OSError.
    """
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE) as sock:
        messages = dump(sock, RTM_GETNEIGH, bytes(_NDMSG_SIZE))
    macs = {}
    for message in messages:
        attributes = split_attributes(message, _NDMSG_SIZE)
        mac = attributes.get(_NDA_LLADDR, b"")
        if _NDA_DST in attributes and len(mac) == _MAC_SIZE and any(mac):
            macs[attributes[_NDA_DST]] = mac.hex(":")
    return macs


def known_macs(local: NodeName, rings: Mapping[NodeName, Iterable[str]]) -> dict[str, NodeName]:
    """Map MAC addresses to nodes, using the local interfaces and the kernel's neighbour table.

    `rings` contains the heartbeat addresses of each node.
    """
    nodes = {
        ipaddress.ip_address(address.partition("%")[0]).packed: name
        for name, addresses in rings.items()
        for address in addresses
    }
    try:
        table = neighbours()
    except OSError:
        table = {}  # The status then shows MAC addresses instead of node names.
    peers = {mac: nodes[packed] for packed, mac in table.items() if packed in nodes}
    return peers | dict.fromkeys(_local_macs(), local)


def _local_macs() -> Iterator[str]:
    for path in INTERFACES.glob("*/address"):
        with suppress(OSError):  # The interface may have been removed since it was listed.
            yield path.read_text().strip()
