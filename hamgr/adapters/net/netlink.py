"""The framing of netlink messages (netlink(7)), by the standard library alone.

Commands that people wait for read the kernel's tables without importing pyroute2 (0.1 s).

rtnetlink messages (RFC 3549, rtnetlink(7)): built by pyroute2, before they are needed.

What the kernel sends is taken apart here, by its fixed headers: pyroute2 takes 40 us for an address
and 165 us for a link, and a busy host has hundreds of them, in the agent's loop.

A socket for rtnetlink requests: ready-made messages, sent and acknowledged.

Theory. The kernel carries a request out inside send(2), so its acknowledgement can be read at once:
a batch costs one send and one short recv for each message, about 0.1 ms for one address, with
nothing awaited, opened or imported in between (a call of AsyncIPRoute costs 0.4 to 1 ms).

Hears of every change of links and addresses from the kernel, as it happens.

The kernel's table of neighbours, for IPv4 and IPv6: whose MAC an address has on the wire.
"""

import asyncio
import errno
import os
import socket
import struct
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from pyroute2.netlink import NLM_F_ACK, NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE, NLM_F_REQUEST
from pyroute2.netlink.rtnl import (
    RTM_DELADDR,
    RTM_DELLINK,
    RTM_GETADDR,
    RTM_GETLINK,
    RTM_NEWADDR,
    RTM_NEWLINK,
)
from pyroute2.netlink.rtnl.ifaddrmsg import IFA_F_NODAD, IFA_F_NOPREFIXROUTE, ifaddrmsg

from hamgr.adapters.net.vip import Nic, Place, Vip

HEADER = struct.Struct("=IHHII")
"""struct nlmsghdr: length, type, flags, sequence number, port."""
NLMSG_ERROR, NLMSG_DONE = 2, 3
RECEIVE = 1 << 17
"""Bytes of one read: the kernel fills at most 32 KiB."""
_REQUEST, _DUMP, _DUMP_INTR = 0x1, 0x300, 0x10


def split(data: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield (type, message with its header) for each message of one datagram."""
    offset = 0
    while offset + HEADER.size <= len(data):
        length, kind, *_ = HEADER.unpack_from(data, offset)
        yield kind, data[offset : offset + length]
        offset += (length + 3) & ~3


def error_number(message: bytes) -> int:
    """Return the errno in an NLMSG_ERROR message; 0 in an acknowledgement."""
    return -int(struct.unpack_from("=i", message, HEADER.size)[0])


def attributes(message: bytes, offset: int) -> dict[int, bytes]:
    """Return the attributes of a message, from the offset on."""
    found = {}
    while offset + 4 <= len(message):
        length, kind = struct.unpack_from("=HH", message, offset)
        found[kind] = message[offset + 4 : offset + length]
        offset += (length + 3) & ~3
    return found


def dump(opened: socket.socket, kind: int, body: int) -> list[bytes]:
    """Return every message of a table; `body` is the size of the header that its messages have.

    Raises OSError, with EAGAIN if the table changed during each of five reads.
    """
    request = HEADER.pack(HEADER.size + body, kind, _REQUEST | _DUMP, 0, 0) + bytes(body)
    for _ in range(5):
        opened.send(request)
        answers, whole = _read(opened)
        if whole:
            return answers
    raise OSError(errno.EAGAIN, "the kernel's table changed during each of five reads")


def _read(opened: socket.socket) -> tuple[list[bytes], bool]:
    answers: list[bytes] = []
    whole = True
    while True:
        for kind, message in split(opened.recv(RECEIVE)):
            whole &= not HEADER.unpack_from(message)[2] & _DUMP_INTR
            if kind == NLMSG_DONE:
                return answers, whole
            if kind == NLMSG_ERROR:
                raise OSError(error_number(message), os.strerror(error_number(message)))
            answers.append(message)


UNLIMITED = 0xFFFFFFFF
"""The lifetime of an address that does not expire."""
IFINFO = struct.Struct("=BxHiII")
IFADDR = struct.Struct("=BBBBi")
_IFLA_ADDRESS, _IFLA_IFNAME = 1, 3
_IFA_ADDRESS, _IFA_LOCAL, _IFA_CACHEINFO = 1, 2, 6
_CACHEINFO = struct.Struct("=IIII")
"""struct ifa_cacheinfo: preferred and valid lifetime in seconds, time stamps."""
_IFF_UP, _IFF_RUNNING, _IFF_NOARP, _IFF_LOWER_UP = 0x1, 0x40, 0x80, 0x10000
_ARPHRD_ETHER = 1


class Messages(NamedTuple):
    """Everything that is ever asked of the kernel for one VIP in one place."""

    hold: bytes
    """Add it, or renew its lifetime."""
    restore: bytes
    """Add it, only if it is not there (EEXIST)."""
    pin: bytes
    """Make its lifetime unlimited."""
    remove: bytes


class Presence(NamedTuple):
    """One address that the kernel has."""

    packed: bytes
    prefix: int
    nic: int
    """The index of its interface."""
    lifetime_s: int | None = None
    """What is left of its lifetime when it was read; None: it does not expire."""


def messages_for(vip: Vip, place: Place, valid_lft_s: int) -> Messages:
    """Build the messages for a VIP.

    An IPv6 address is added without duplicate address detection: a probe of our own has come
    before, and the kernel's may leave it unusable for good after a layer-2 disturbance. It is
    deprecated from the start (preferred lifetime 0), so that the node never chooses it as the
    source of its own connections (RFC 6724, rule 3); IPv4 has no such rule, nor the need for it.
    """
    add = NLM_F_CREATE | NLM_F_REPLACE
    return Messages(
        hold=_address_message(vip, place, RTM_NEWADDR, add, valid_lft_s),
        restore=_address_message(vip, place, RTM_NEWADDR, NLM_F_CREATE | NLM_F_EXCL, valid_lft_s),
        pin=_address_message(vip, place, RTM_NEWADDR, add, UNLIMITED),
        remove=removal(Presence(vip.packed, place.prefix, place.nic.index)),
    )


def removal(presence: Presence) -> bytes:
    """Build the message that removes an address."""
    family = socket.AF_INET if len(presence.packed) == 4 else socket.AF_INET6
    text = socket.inet_ntop(family, presence.packed)
    attributes = [("IFA_LOCAL", text), ("IFA_ADDRESS", text)]
    return _encode(RTM_DELADDR, 0, family, presence.prefix, presence.nic, attributes)


def _address_message(vip: Vip, place: Place, kind: int, flags: int, lifetime: int) -> bytes:
    six = vip.family == socket.AF_INET6
    attributes: list[tuple[str, object]] = [
        ("IFA_LOCAL", vip.address),
        ("IFA_ADDRESS", vip.address),
        (
            "IFA_CACHEINFO",
            {
                "ifa_preferred": 0 if six else lifetime,
                "ifa_valid": lifetime,
                "cstamp": 0,
                "tstamp": 0,
            },
        ),
    ]
    if six:
        attributes.append(("IFA_FLAGS", IFA_F_NODAD | IFA_F_NOPREFIXROUTE * place.covered))
    return _encode(kind, flags, vip.family, place.prefix, place.nic.index, attributes)


def _encode(
    kind: int,
    flags: int,
    family: int,
    prefix: int,
    index: int,
    attributes: Sequence[tuple[str, object]],
) -> bytes:
    message = ifaddrmsg()
    message["header"] = {
        "type": kind,
        "flags": NLM_F_REQUEST | NLM_F_ACK | flags,
        "sequence_number": 0,
        "pid": 0,
    }
    message["family"], message["prefixlen"], message["index"] = family, prefix, index
    message["attrs"] = list(attributes)
    message.encode()
    return bytes(message.data)


def parse_address(message: bytes) -> Presence:
    """Read an RTM_NEWADDR or RTM_DELADDR message."""
    _, prefix, _, _, index = IFADDR.unpack_from(message, HEADER.size)
    found = attributes(message, HEADER.size + IFADDR.size)
    _, lifetime, _, _ = _CACHEINFO.unpack(found.get(_IFA_CACHEINFO, bytes(_CACHEINFO.size)))
    expires = _IFA_CACHEINFO in found and lifetime != UNLIMITED
    return Presence(
        found.get(_IFA_LOCAL) or found.get(_IFA_ADDRESS, b""),
        prefix,
        index,
        lifetime if expires else None,
    )


def parse_link(message: bytes) -> Nic:
    """Read an RTM_NEWLINK or RTM_DELLINK message."""
    _, kind, index, flags, _ = IFINFO.unpack_from(message, HEADER.size)
    found = attributes(message, HEADER.size + IFINFO.size)
    name = found.get(_IFLA_IFNAME, b"").rstrip(b"\0").decode()
    if not flags & _IFF_UP:
        fault = f"{name} is down"
    elif not flags & _IFF_LOWER_UP:
        fault = f"{name} has no carrier"
    else:
        fault = "" if flags & _IFF_RUNNING else f"{name} is not operational"
    ethernet = kind == _ARPHRD_ETHER and not flags & _IFF_NOARP
    return Nic(index, name, found.get(_IFLA_ADDRESS, b""), ethernet, fault)


_BUFFER = 1 << 20
"""Room for the acknowledgements of a batch of some 1,000 addresses."""


class Rtnetlink:
    """A socket for requests. Every method is synchronous and takes microseconds."""

    def __init__(self) -> None:
        self._socket = self._open()

    def apply(self, messages: Sequence[bytes]) -> list[int]:
        """Send messages that ask for an acknowledgement, in one go.

        Returns the errno of each, 0 if done. Raises OSError if the socket itself fails.
        """
        answers: list[int] = []
        try:
            if messages:
                self._socket.send(b"".join(messages))
            while len(answers) < len(messages):
                answers += (
                    error_number(message)
                    for kind, message in split(self._socket.recv(RECEIVE))
                    if kind == NLMSG_ERROR
                )
        except OSError:
            self._reopen()
            raise
        return answers

    def addresses(self) -> list[Presence]:
        """Return every address of every interface. Raises OSError."""
        return [parse_address(message) for message in self._dump(RTM_GETADDR, IFADDR.size)]

    def links(self) -> list[Nic]:
        """Return every interface. Raises OSError."""
        return [parse_link(message) for message in self._dump(RTM_GETLINK, IFINFO.size)]

    def close(self) -> None:
        """Close the socket."""
        self._socket.close()

    def _dump(self, kind: int, body: int) -> list[bytes]:
        try:
            return dump(self._socket, kind, body)
        except OSError:
            self._reopen()
            raise

    def _reopen(self) -> None:
        # An answer that comes after all must not be taken for that of the next request.
        self._socket.close()
        self._socket = self._open()

    @staticmethod
    def _open() -> socket.socket:
        opened = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE)
        opened.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _BUFFER)
        opened.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, struct.pack("=qq", 1, 0))
        return opened


_GROUPS = 0x1 | 0x10 | 0x100
"""RTMGRP_LINK, RTMGRP_IPV4_IFADDR, RTMGRP_IPV6_IFADDR (rtnetlink(7))."""
_FAMILY_AT = 16
_AT_ONCE = 64
"""Datagrams read in one go, so that a storm of changes leaves the loop its turn."""


class Monitor:
    """Calls back for each change, in the thread of the loop."""

    def __init__(
        self,
        *,
        address_changed: Callable[[Presence, bool], None],
        link_changed: Callable[[Nic, bool], None],
        missed: Callable[[], None],
    ) -> None:
        """The bool says whether it is there now. missed: too much happened at once, look anew."""
        self._address_changed, self._link_changed = address_changed, link_changed
        self._missed = missed
        self._socket: socket.socket | None = None

    def start(self) -> None:
        """Subscribe, unless that is done: a start may be tried again. Raises OSError."""
        if self._socket is not None:
            return
        opened = socket.socket(
            socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_NONBLOCK, socket.NETLINK_ROUTE
        )
        try:
            opened.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _BUFFER)
            opened.bind((0, _GROUPS))
        except OSError:
            opened.close()
            raise
        asyncio.get_running_loop().add_reader(opened, self.read)
        self._socket = opened

    def close(self) -> None:
        """Unsubscribe."""
        if self._socket is not None:
            asyncio.get_running_loop().remove_reader(self._socket)
            self._socket.close()
            self._socket = None

    def read(self) -> None:
        """Tell what has happened up to now."""
        opened = self._socket
        if opened is None:
            return
        for _ in range(_AT_ONCE):
            try:
                data = opened.recv(1 << 16)
            except BlockingIOError:
                return
            except OSError as error:
                if error.errno != errno.ENOBUFS:
                    raise
                self._missed()
                return
            for kind, message in split(data):
                self._tell(kind, message)

    def _tell(self, kind: int, message: bytes) -> None:
        if kind in (RTM_NEWADDR, RTM_DELADDR):
            self._address_changed(parse_address(message), kind == RTM_NEWADDR)
        elif kind in (RTM_NEWLINK, RTM_DELLINK) and message[_FAMILY_AT] == socket.AF_UNSPEC:
            # With AF_BRIDGE the same types say that an interface joined or left a bridge.
            self._link_changed(parse_link(message), kind == RTM_NEWLINK)


_RTM_GETNEIGH = 30
_NDMSG = struct.Struct("=BxxxiHBB")
"""struct ndmsg (rtnetlink(7)): family, interface, state, flags, type."""
_NDA_DST, _NDA_LLADDR = 1, 2


def neighbours() -> dict[bytes, str]:
    """Return the MAC of each neighbour that has one, by its address in network byte order.

    Raises OSError.
    """
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE) as opened:
        messages = dump(opened, _RTM_GETNEIGH, _NDMSG.size)
    found = (attributes(message, HEADER.size + _NDMSG.size) for message in messages)
    return {
        one[_NDA_DST]: one[_NDA_LLADDR].hex(":")
        for one in found
        if _NDA_DST in one and any(one.get(_NDA_LLADDR, b""))
    }
