"""Read the kernel's neighbor tables (rtnetlink(7)).

`hamgr status` imports this module, so it must not import pyroute2, which is slow to load.
"""

import socket

from hamgr.adapters.net.netlink import dump, split_attributes

RTM_GETNEIGH = 30
_NDMSG_SIZE = 12
_NDA_DST, _NDA_LLADDR = 1, 2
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
