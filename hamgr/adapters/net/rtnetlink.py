"""Send requests and read the kernel's network state through rtnetlink (rtnetlink(7), RFC 3549).

The socket is a plain socket. The kernel executes a request inside send(2), so adding a VIP takes
about 0.1 ms and never yields to the event loop. A call through pyroute2's AsyncIPRoute takes 0.4 to
1 ms. Replies are decoded here because pyroute2 needs 50 us for an address and 240 us for a link.
A thousand VIPs, or the interfaces of a container host, would then endanger the lease.
"""

import socket
import struct
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import NamedTuple

from pyroute2.arp import ARPHRD_ETHER
from pyroute2.netlink.rtnl import RTM_GETADDR, RTM_GETLINK, RTM_GETROUTE
from pyroute2.netlink.rtnl.ifinfmsg import (
    IFF_LOOPBACK,
    IFF_LOWER_UP,
    IFF_NOARP,
    IFF_RUNNING,
    IFF_UP,
)

from hamgr.adapters.net.netlink import (
    HEADER,
    NLMSG_ERROR,
    RECEIVE_SIZE,
    dump,
    each_attribute,
    enlarge_receive_buffer,
    error_number,
    split_attributes,
    split_messages,
)
from hamgr.adapters.net.vip import MAIN_TABLE, Nic, Subnet

UNLIMITED = 0xFFFFFFFF
"""The lifetime of an address that does not expire."""
PROTOCOL = 104
"""Marks hamgr's addresses, routes and rules. No other program has registered this number."""
RTPROT_KERNEL = 2
RTPROT_BOOT = 3
RTPROT_STATIC = 4
RTPROT_DHCP = 16
RTN_UNICAST = 1
BATCH_SIZE = 64
"""Requests per send(2). Each reply takes about 1 KiB of the receive buffer until it is read."""

IFADDRMSG = struct.Struct("=BBBBI")
"""struct ifaddrmsg: family, prefix length, flags, scope and interface index."""
RTMSG = struct.Struct("=BBBBBBBBI")
"""struct rtmsg: family, two prefix lengths, TOS, table, protocol, scope, type and flags."""
_IFINFOMSG = struct.Struct("=BxHiII")
"""struct ifinfomsg: family, hardware type, index, flags and change mask."""

IFA_ADDRESS = 1
IFA_LOCAL = 2
IFA_CACHEINFO = 6
IFA_PROTO = 11
RTA_DST = 1
RTA_OIF = 4
RTA_GATEWAY = 5
RTA_PRIORITY = 6
RTA_PREFSRC = 7
RTA_TABLE = 15
_IFLA_ADDRESS = 1
_IFLA_IFNAME = 3
_IFLA_MTU = 4
_IFLA_LINK = 5
_IFLA_MASTER = 10
_IFLA_LINKINFO = 18
_IFLA_LINK_NETNSID = 37
_IFLA_PROP_LIST = 52
_IFLA_INFO_SLAVE_KIND = 4
_IFLA_INFO_SLAVE_DATA = 5
_IFLA_VRF_PORT_TABLE = 1
_SOL_NETLINK = 270
_NETLINK_GET_STRICT_CHK = 12
_MAC_SIZE = 6


class InterfaceAddress(NamedTuple):
    """An IP address that is assigned to an interface."""

    packed: bytes
    """The address in network byte order."""
    prefix: int
    ifindex: int
    lifetime_s: int | None = None
    """The remaining lifetime at the time of reading, or None if the address does not expire."""
    is_marked: bool = False
    """hamgr added the address. Kernels before 5.18 do not store this mark."""
    peer: bytes = b""
    """The other end of a point-to-point link, or empty."""

    @property
    def subnet(self) -> Subnet:
        """The address with its prefix length."""
        return Subnet(self.packed, self.prefix)


class KernelRoute(NamedTuple):
    """A unicast route in the kernel. Addresses are packed, or empty if unset."""

    destination: Subnet
    gateway: bytes
    ifindex: int
    source: bytes
    metric: int
    table: int
    protocol: int
    message: bytes
    """The kernel's complete description."""


def _number(value: bytes | None) -> int:
    return int.from_bytes(value or b"", sys.byteorder)


def _name(value: bytes) -> str:
    return value.rstrip(b"\0").decode(errors="replace")


def parse_address(message: bytes) -> InterfaceAddress:
    """Decode an RTM_NEWADDR or RTM_DELADDR message."""
    _, prefix, _, _, ifindex = IFADDRMSG.unpack_from(message, HEADER.size)
    attributes = split_attributes(message, IFADDRMSG.size)
    lifetimes = attributes.get(IFA_CACHEINFO)
    valid = _number(lifetimes[4:8]) if lifetimes else UNLIMITED
    remote = attributes.get(IFA_ADDRESS, b"")
    local = attributes.get(IFA_LOCAL, remote)
    return InterfaceAddress(
        local,
        prefix,
        ifindex,
        None if valid == UNLIMITED else valid,
        _number(attributes.get(IFA_PROTO)) == PROTOCOL,
        b"" if remote == local else remote,
    )


def parse_route(message: bytes) -> KernelRoute:
    """Decode an RTM_NEWROUTE or RTM_DELROUTE message."""
    family, prefix, _, _, table, protocol, *_ = RTMSG.unpack_from(message, HEADER.size)
    attributes = split_attributes(message, RTMSG.size)
    unspecified = bytes(4 if family == socket.AF_INET else 16)
    return KernelRoute(
        destination=Subnet(attributes.get(RTA_DST, unspecified), prefix),
        gateway=attributes.get(RTA_GATEWAY, b""),
        ifindex=_number(attributes.get(RTA_OIF)),
        source=attributes.get(RTA_PREFSRC, b""),
        metric=_number(attributes.get(RTA_PRIORITY)),
        table=_number(attributes.get(RTA_TABLE)) or table,
        protocol=protocol,
        message=message,
    )


def parse_link(message: bytes) -> Nic:
    """Decode an RTM_NEWLINK or RTM_DELLINK message."""
    _, hardware, index, flags, _ = _IFINFOMSG.unpack_from(message, HEADER.size)
    attributes = split_attributes(message, _IFINFOMSG.size)
    name = _name(attributes.get(_IFLA_IFNAME, b""))
    mac = attributes.get(_IFLA_ADDRESS, b"")
    if not flags & IFF_UP:
        problem = f"{name} is down"
    elif not flags & IFF_LOWER_UP:
        problem = f"{name} has no carrier"
    elif not flags & IFF_RUNNING:
        problem = f"{name} is not operational"
    else:
        problem = ""
    properties = each_attribute(attributes.get(_IFLA_PROP_LIST, b""))
    return Nic(
        index=index,
        name=name,
        mac=mac if len(mac) == _MAC_SIZE else b"",
        ethernet=hardware == ARPHRD_ETHER and not flags & IFF_NOARP,
        problem=problem,
        is_up=bool(flags & IFF_UP),
        is_loopback=bool(flags & IFF_LOOPBACK),
        mtu=_number(attributes.get(_IFLA_MTU)),
        altnames=tuple(_name(value) for _, value in properties),
        lower=0 if _IFLA_LINK_NETNSID in attributes else _number(attributes.get(_IFLA_LINK)),
        master=_number(attributes.get(_IFLA_MASTER)),
        table=_vrf_table(attributes.get(_IFLA_LINKINFO, b"")) or MAIN_TABLE,
    )


def _vrf_table(link_info: bytes) -> int:
    info = dict(each_attribute(link_info))
    if _name(info.get(_IFLA_INFO_SLAVE_KIND, b"")) != "vrf":
        return 0
    port = dict(each_attribute(info.get(_IFLA_INFO_SLAVE_DATA, b"")))
    return _number(port.get(_IFLA_VRF_PORT_TABLE))


class Rtnetlink:
    """A socket for rtnetlink requests. All methods are synchronous."""

    def __init__(self, between_batches: Callable[[], object] = lambda: None) -> None:
        """Open the socket. `between_batches` can read the notifications that a batch causes."""
        self._between_batches = between_batches
        self._socket = self._open()

    def apply(self, messages: Sequence[bytes]) -> list[int]:
        """Send requests in batches and return the errno of each, which is 0 on success.

        Every request must have NLM_F_ACK set. Raises OSError if the socket itself fails.
        """
        results: list[int] = []
        for start in range(0, len(messages), BATCH_SIZE):
            if start:
                self._between_batches()
            results += self._exchange(messages[start : start + BATCH_SIZE])
        return results

    def ask(self, message: bytes) -> int:
        """Like `apply`, for a single request."""
        return self._exchange([message])[0]

    def addresses(self) -> list[InterfaceAddress]:
        """Return the IP addresses of all interfaces. Raises OSError."""
        return [
            parse_address(message)
            for message in self._dump(RTM_GETADDR, bytes(IFADDRMSG.size))
            if message[HEADER.size] in (socket.AF_INET, socket.AF_INET6)
        ]

    def links(self) -> list[Nic]:
        """Return all interfaces. Raises OSError."""
        return [parse_link(message) for message in self._dump(RTM_GETLINK, bytes(_IFINFOMSG.size))]

    def routes(
        self, protocol: int, families: Sequence[int] = (socket.AF_INET, socket.AF_INET6)
    ) -> list[KernelRoute]:
        """Return the unicast routes of one protocol in all tables. Raises OSError.

        The kernel selects them, so the table of a BGP router is never transferred.
        """
        return [
            route
            for family in families
            for message in self._dump(
                RTM_GETROUTE, RTMSG.pack(family, 0, 0, 0, 0, protocol, 0, RTN_UNICAST, 0)
            )
            # A kernel without IPv6 answers with the routes of all families.
            if message[HEADER.size] == family
            and (route := parse_route(message)).protocol == protocol
        ]

    def close(self) -> None:
        """Close the socket."""
        self._socket.close()

    def _exchange(self, batch: Sequence[bytes]) -> list[int]:
        results: list[int] = []
        try:
            self._socket.send(b"".join(batch))
            while len(results) < len(batch):
                results += (
                    error_number(message)
                    for kind, message in split_messages(self._socket.recv(RECEIVE_SIZE))
                    if kind == NLMSG_ERROR
                )
        except OSError:
            self._reopen()
            raise
        return results

    def _dump(self, kind: int, fixed: bytes) -> list[bytes]:
        try:
            return dump(self._socket, kind, fixed)
        except OSError:
            self._reopen()
            raise

    def _reopen(self) -> None:
        """Replace the socket, so that a late reply is not attributed to the next request."""
        self._socket.close()
        self._socket = self._open()

    @staticmethod
    def _open() -> socket.socket:
        sock = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE)
        enlarge_receive_buffer(sock)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, struct.pack("=qq", 1, 0))
        with suppress(OSError):  # Kernels before 4.20 cannot filter a dump.
            sock.setsockopt(_SOL_NETLINK, _NETLINK_GET_STRICT_CHK, 1)
        return sock
