"""Change and list addresses, interfaces and neighbors through rtnetlink (rtnetlink(7), RFC 3549).

pyroute2's message classes encode the requests and decode the replies. The sockets are plain
sockets, and the messages for each VIP are encoded in advance. The kernel executes a request inside
send(2), so adding a VIP takes about 0.1 ms and never yields to the event loop. A call through
pyroute2's AsyncIPRoute takes 0.4 to 1 ms.
"""

import asyncio
import errno
import socket
import struct
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from pyroute2.arp import ARPHRD_ETHER
from pyroute2.netlink import NLM_F_ACK, NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE, NLM_F_REQUEST
from pyroute2.netlink.rtnl import (
    RTM_DELADDR,
    RTM_DELLINK,
    RTM_GETADDR,
    RTM_GETLINK,
    RTM_GETNEIGH,
    RTM_NEWADDR,
    RTM_NEWLINK,
    RTMGRP_IPV4_IFADDR,
    RTMGRP_IPV6_IFADDR,
    RTMGRP_LINK,
)
from pyroute2.netlink.rtnl.ifaddrmsg import IFA_F_NODAD, IFA_F_NOPREFIXROUTE, ifaddrmsg
from pyroute2.netlink.rtnl.ifinfmsg import IFF_LOWER_UP, IFF_NOARP, IFF_RUNNING, IFF_UP, ifinfmsg
from pyroute2.netlink.rtnl.ndmsg import ndmsg

from hamgr.adapters.net.netlink import (
    HEADER,
    NLMSG_ERROR,
    RECEIVE_SIZE,
    dump,
    error_number,
    split_attributes,
    split_messages,
    with_attributes,
)
from hamgr.adapters.net.vip import Binding, Nic, Vip

UNLIMITED = 0xFFFFFFFF
"""The lifetime of an address that does not expire."""

# Sizes of the fixed structs between the netlink header and the attributes.
_IFADDRMSG_SIZE, _IFINFOMSG_SIZE, _NDMSG_SIZE = 8, 16, 12
_IFA_ADDRESS, _IFA_LOCAL, _IFA_CACHEINFO = 1, 2, 6
_IFLA_ADDRESS, _IFLA_IFNAME = 1, 3
_NDA_DST, _NDA_LLADDR = 1, 2
_MAC_SIZE = 6

_SOCKET_BUFFER_SIZE = 1 << 20
"""Large enough for the acknowledgements of a batch of about 1,000 addresses."""
_DATAGRAMS_PER_READ = 64
"""Limits the time for which a burst of notifications blocks the event loop."""


class VipMessages(NamedTuple):
    """The encoded requests for one VIP on one interface."""

    add_or_renew: bytes
    add_if_missing: bytes
    """Fails with EEXIST if the VIP is present."""
    pin: bytes
    """Makes the lifetime unlimited."""
    remove: bytes


class InterfaceAddress(NamedTuple):
    """An IP address that is assigned to an interface."""

    packed: bytes
    """The address in network byte order."""
    prefix: int
    ifindex: int
    lifetime_s: int | None = None
    """The remaining lifetime at the time of reading, or None if the address does not expire."""


def encode_messages(vip: Vip, binding: Binding, lifetime_s: int) -> VipMessages:
    """Return the requests that add, renew, pin and remove a VIP.

    An IPv6 VIP is added without the kernel's duplicate address detection, which can leave an
    address permanently unusable after a layer 2 disturbance. hamgr sends its own probes instead.
    The preferred lifetime is 0, so that the node does not choose the VIP as the source address of
    outgoing connections (RFC 6724, rule 3).
    """
    replace, exclusive = NLM_F_CREATE | NLM_F_REPLACE, NLM_F_CREATE | NLM_F_EXCL
    return VipMessages(
        add_or_renew=_encode_addition(vip, binding, replace, lifetime_s),
        add_if_missing=_encode_addition(vip, binding, exclusive, lifetime_s),
        pin=_encode_addition(vip, binding, replace, UNLIMITED),
        remove=encode_removal(InterfaceAddress(vip.packed, binding.prefix, binding.nic.index)),
    )


def encode_removal(address: InterfaceAddress) -> bytes:
    """Return the request that removes an address from its interface."""
    family = socket.AF_INET if len(address.packed) == 4 else socket.AF_INET6
    text = socket.inet_ntop(family, address.packed)
    attributes = [("IFA_LOCAL", text), ("IFA_ADDRESS", text)]
    return _encode(RTM_DELADDR, 0, family, address.prefix, address.ifindex, attributes)


def _encode_addition(vip: Vip, binding: Binding, flags: int, lifetime_s: int) -> bytes:
    ipv6 = vip.family == socket.AF_INET6
    lifetimes = {
        "ifa_preferred": 0 if ipv6 else lifetime_s,
        "ifa_valid": lifetime_s,
        "cstamp": 0,
        "tstamp": 0,
    }
    attributes: list[tuple[str, object]] = [
        ("IFA_LOCAL", vip.address),
        ("IFA_ADDRESS", vip.address),
        ("IFA_CACHEINFO", lifetimes),
    ]
    if ipv6:
        route_flag = IFA_F_NOPREFIXROUTE if binding.has_route else 0
        attributes.append(("IFA_FLAGS", IFA_F_NODAD | route_flag))
    return _encode(RTM_NEWADDR, flags, vip.family, binding.prefix, binding.nic.index, attributes)


def _encode(
    kind: int,
    flags: int,
    family: int,
    prefix: int,
    ifindex: int,
    attributes: Sequence[tuple[str, object]],
) -> bytes:
    message = ifaddrmsg()
    message["header"] = {
        "type": kind,
        "flags": NLM_F_REQUEST | NLM_F_ACK | flags,
        "sequence_number": 0,
        "pid": 0,
    }
    message["family"], message["prefixlen"], message["index"] = family, prefix, ifindex
    message["attrs"] = list(attributes)
    message.encode()
    return bytes(message.data)


def _decode(message_class: Any, message: bytes, size: int, attributes: Mapping[int, bytes]) -> Any:
    """Decode a message with pyroute2, reduced to its fixed struct of `size` and `attributes`.

    pyroute2 creates an object for every attribute and needs about 240 us for a complete link
    message. Listing the hundreds of interfaces of a container host would then block the event loop
    long enough to endanger the lease.
    """
    decoded = message_class(with_attributes(message, size, attributes))
    decoded.decode()
    return decoded


def _local_address(message: bytes) -> bytes:
    """Return the packed address in an RTM_NEWADDR or RTM_DELADDR message.

    This takes 2 us, and decoding with pyroute2 takes 50 us. The difference matters in two places.
    A switchover waits while the old holder searches all addresses to verify a removal, and an idle
    agent receives a notification for every renewal of every VIP.
    """
    attributes = split_attributes(message, _IFADDRMSG_SIZE)
    return attributes.get(_IFA_LOCAL) or attributes.get(_IFA_ADDRESS, b"")


def _parse_address(message: bytes, packed: bytes) -> InterfaceAddress:
    attributes = split_attributes(message, _IFADDRMSG_SIZE)
    needed = {kind: value for kind, value in attributes.items() if kind == _IFA_CACHEINFO}
    address = _decode(ifaddrmsg, message, _IFADDRMSG_SIZE, needed)
    lifetimes = address.get_attr("IFA_CACHEINFO")
    expires = lifetimes is not None and lifetimes["ifa_valid"] != UNLIMITED
    return InterfaceAddress(
        packed, address["prefixlen"], address["index"], lifetimes["ifa_valid"] if expires else None
    )


def _parse_link(message: bytes) -> Nic:
    attributes = split_attributes(message, _IFINFOMSG_SIZE)
    needed = {_IFLA_IFNAME: attributes.get(_IFLA_IFNAME, b"\0")}
    if len(attributes.get(_IFLA_ADDRESS, b"")) == _MAC_SIZE:
        needed[_IFLA_ADDRESS] = attributes[_IFLA_ADDRESS]
    link = _decode(ifinfmsg, message, _IFINFOMSG_SIZE, needed)
    name, flags = str(link.get_attr("IFLA_IFNAME")), link["flags"]
    if not flags & IFF_UP:
        problem = f"{name} is down"
    elif not flags & IFF_LOWER_UP:
        problem = f"{name} has no carrier"
    elif not flags & IFF_RUNNING:
        problem = f"{name} is not operational"
    else:
        problem = ""
    return Nic(
        index=link["index"],
        name=name,
        mac=bytes.fromhex(link.get_attr("IFLA_ADDRESS", "").replace(":", "")),
        ethernet=link["ifi_type"] == ARPHRD_ETHER and not flags & IFF_NOARP,
        problem=problem,
    )


def neighbours() -> dict[bytes, str]:
    """Return the kernel's ARP and IPv6 neighbor tables as MAC addresses by packed IP address.

    Entries without a MAC address are omitted. Raises OSError.
    """
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE) as sock:
        messages = dump(sock, RTM_GETNEIGH, _NDMSG_SIZE)
    macs = {}
    for message in messages:
        attributes = split_attributes(message, _NDMSG_SIZE)
        mac = attributes.get(_NDA_LLADDR, b"")
        if _NDA_DST in attributes and len(mac) == _MAC_SIZE and any(mac):
            needed = {kind: attributes[kind] for kind in (_NDA_DST, _NDA_LLADDR)}
            entry = _decode(ndmsg, message, _NDMSG_SIZE, needed)
            packed = socket.inet_pton(entry["family"], entry.get_attr("NDA_DST"))
            macs[packed] = entry.get_attr("NDA_LLADDR")
    return macs


class Rtnetlink:
    """A socket for rtnetlink requests. All methods are synchronous."""

    def __init__(self) -> None:
        self._socket = self._open()

    def apply(self, messages: Sequence[bytes]) -> list[int]:
        """Send requests in one batch and return the errno of each, which is 0 on success.

        Every request must have NLM_F_ACK set. Raises OSError if the socket itself fails.
        """
        results: list[int] = []
        try:
            if messages:
                self._socket.send(b"".join(messages))
            while len(results) < len(messages):
                results += (
                    error_number(message)
                    for kind, message in split_messages(self._socket.recv(RECEIVE_SIZE))
                    if kind == NLMSG_ERROR
                )
        except OSError:
            self._reopen()
            raise
        return results

    def addresses(
        self, wanted: Callable[[bytes], bool] = lambda packed: True
    ) -> list[InterfaceAddress]:
        """Return the IP addresses of all interfaces. Raises OSError.

        `wanted` selects by packed address. Other addresses are skipped without being decoded.
        """
        return [
            _parse_address(message, packed)
            for message in self._dump(RTM_GETADDR, _IFADDRMSG_SIZE)
            if wanted(packed := _local_address(message))
        ]

    def links(self) -> list[Nic]:
        """Return all interfaces. Raises OSError."""
        return [_parse_link(message) for message in self._dump(RTM_GETLINK, _IFINFOMSG_SIZE)]

    def close(self) -> None:
        """Close the socket."""
        self._socket.close()

    def _dump(self, kind: int, struct_size: int) -> list[bytes]:
        try:
            return dump(self._socket, kind, struct_size)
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
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _SOCKET_BUFFER_SIZE)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, struct.pack("=qq", 1, 0))
        return sock


class ChangeMonitor:
    """Receives the kernel's link and address notifications and runs callbacks in the event loop.

    `address_changed` receives the packed address and `link_changed` the interface. Their second
    argument is False if the address or interface was removed. `overflowed` is called when the
    kernel has dropped notifications, after which the caller must read the current state again.
    """

    def __init__(
        self,
        *,
        address_changed: Callable[[bytes, bool], None],
        link_changed: Callable[[Nic, bool], None],
        overflowed: Callable[[], None],
    ) -> None:
        self._address_changed, self._link_changed = address_changed, link_changed
        self._overflowed = overflowed
        self._socket: socket.socket | None = None

    def start(self) -> None:
        """Subscribe to notifications, unless already subscribed. Raises OSError."""
        if self._socket is not None:
            return
        sock = socket.socket(
            socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_NONBLOCK, socket.NETLINK_ROUTE
        )
        try:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _SOCKET_BUFFER_SIZE)
            sock.bind((0, RTMGRP_LINK | RTMGRP_IPV4_IFADDR | RTMGRP_IPV6_IFADDR))
        except OSError:
            sock.close()
            raise
        asyncio.get_running_loop().add_reader(sock, self.read)
        self._socket = sock

    def close(self) -> None:
        """Unsubscribe and close the socket."""
        if self._socket is not None:
            asyncio.get_running_loop().remove_reader(self._socket)
            self._socket.close()
            self._socket = None

    def read(self) -> None:
        """Run the callbacks for queued notifications, without blocking."""
        sock = self._socket
        if sock is None:
            return
        for _ in range(_DATAGRAMS_PER_READ):
            try:
                data = sock.recv(1 << 16)
            except BlockingIOError:
                return
            except OSError as error:
                if error.errno != errno.ENOBUFS:
                    raise
                self._overflowed()
                return
            for kind, message in split_messages(data):
                self._dispatch(kind, message)

    def _dispatch(self, kind: int, message: bytes) -> None:
        if kind in (RTM_NEWADDR, RTM_DELADDR):
            self._address_changed(_local_address(message), kind == RTM_NEWADDR)
        elif kind in (RTM_NEWLINK, RTM_DELLINK) and message[HEADER.size] == socket.AF_UNSPEC:
            # With the family AF_BRIDGE, these types report that a port joined or left a bridge.
            self._link_changed(_parse_link(message), kind == RTM_NEWLINK)
