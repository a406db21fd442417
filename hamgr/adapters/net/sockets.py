"""Destroy the TCP connections of a VIP with SOCK_DESTROY (sock_diag(7), Linux 4.9 and later).

A client that is waiting for a response sends nothing, so it would not notice that the VIP has
moved. Destroying the server's socket sends the client a reset. For IPv4, the kernel sends the reset
only while the VIP is still present. Listening sockets are kept, so that servers work again when the
VIP returns.

The request contains a filter program, so the kernel returns only the VIP's sockets. pyroute2's
DiagSocket does not support such filters. Each request scans the kernel's whole connection table
(0.5 ms on a machine with 24 GiB) while a switchover waits. This module therefore uses the older
TCPDIAG_GETSOCK request, which covers both address families in one scan.
"""

import errno
import logging
import os
import socket
import struct
import sys
from collections.abc import Collection, Sequence
from ipaddress import IPv6Address, ip_address

from hamgr.adapters.net.netlink import HEADER, NLMSG_DONE, NLMSG_ERROR, error_number, split_messages

logger = logging.getLogger(__name__)

_NETLINK_SOCK_DIAG = 4
_TCPDIAG_GETSOCK = 18
_SOCK_DESTROY = 21
_NLM_F_REQUEST = 0x1
_NLM_F_ACK = 0x4
_NLM_F_DUMP = 0x300
_STATES = 0xFFF & ~(1 << 6 | 1 << 7 | 1 << 10)
"""Bit mask of all TCP states except TIME_WAIT, CLOSE and LISTEN."""
_BYTECODE = 1
"""INET_DIAG_REQ_BYTECODE (linux/inet_diag.h)."""
_OP_JUMP = 1
"""INET_DIAG_BC_JMP."""
_OP_SOURCE = 7
"""INET_DIAG_BC_S_COND."""
_OP_DESTINATION = 8
"""INET_DIAG_BC_D_COND."""
_FIND = struct.Struct("=4x48xII")
"""The layout of struct inet_diag_req."""
_DESTROY = struct.Struct("=BBBxI")
"""The layout of the start of struct inet_diag_req_v2."""
_OP = struct.Struct("=BBH")
_FAMILY_AT = 16
"""The position of the address family in a reply."""
_ID = slice(20, 68)
"""The position of struct inet_diag_sockid in a reply."""
_PORTS = struct.Struct("!HH")
"""The local and the remote port, with which struct inet_diag_sockid begins."""
_SOURCE = slice(4, 20)
"""The position of the local address in struct inet_diag_sockid."""
_INTERFACE = slice(36, 40)
"""The position of the bound interface in struct inet_diag_sockid."""
_ADDRESSES_PER_PROGRAM = 1024
"""A filter program needs up to 32 bytes per address, and its length is a 16-bit number."""


class SocketDestroyer:
    """Finds and destroys TCP sockets through a sock_diag netlink socket."""

    def __init__(self) -> None:
        self._socket = self._open()
        self._supported = True

    def destroy(self, addresses: Collection[tuple[bytes, int]]) -> int:
        """Destroy the TCP sockets with one of these local addresses and return their number.

        Each address is packed and comes with an interface index, which identifies a link-local one.
        If the kernel lacks support, this logs one warning and returns 0 from then on. Raises
        OSError for other failures.
        """
        try:
            return self._destroy_all(addresses)
        except OSError:
            # Replace the socket, so that a late reply is not attributed to the next request.
            self._socket.close()
            self._socket = self._open()
            raise

    def destroy_connection(self, local: tuple[str, int], remote: tuple[str, int]) -> bool:
        """Destroy the socket with these addresses and ports. Return whether it existed.

        Raises OSError, and ValueError for an invalid address.
        """
        source, target = (ip_address(host).packed for host, _ in (local, remote))
        no_cookie = b"\xff" * 8
        socket_id = struct.pack("!HH16s16s4x8s", local[1], remote[1], source, target, no_cookie)
        return self._destroy(socket.AF_INET if len(source) == 4 else socket.AF_INET6, socket_id)

    def destroy_with_peer(self, address: str, port: int) -> int:
        """Destroy the sockets with this remote address that have the port at either end.

        Returns their number. Raises OSError, and ValueError for an invalid address.
        """
        found = self._find([ip_address(address).packed], _OP_DESTINATION)
        return sum(
            self._destroy(family, socket_id)
            for family, socket_id in found
            if port in _PORTS.unpack_from(socket_id)
        )

    def close(self) -> None:
        """Close the socket."""
        self._socket.close()

    @staticmethod
    def _open() -> socket.socket:
        sock = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, _NETLINK_SOCK_DIAG)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, struct.pack("=qq", 1, 0))
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 20)
        return sock

    def _destroy_all(self, addresses: Collection[tuple[bytes, int]]) -> int:
        packed = [address for address, _ in addresses] if self._supported else []
        return sum(
            self._destroy(family, socket_id)
            for start in range(0, len(packed), _ADDRESSES_PER_PROGRAM)
            for family, socket_id in self._find(packed[start : start + _ADDRESSES_PER_PROGRAM])
            if not (family == socket.AF_INET6 and _is_on_another_link(socket_id, addresses))
        )

    def _find(self, addresses: Sequence[bytes], end: int = _OP_SOURCE) -> list[tuple[int, bytes]]:
        program = filter_program(addresses, end)
        body = _FIND.pack(_STATES, 0) + struct.pack("=HH", 4 + len(program), _BYTECODE) + program
        self._socket.send(
            HEADER.pack(
                HEADER.size + len(body), _TCPDIAG_GETSOCK, _NLM_F_REQUEST | _NLM_F_DUMP, 0, 0
            )
            + body
        )
        sockets: list[tuple[int, bytes]] = []
        while True:
            for kind, message in split_messages(self._socket.recv(1 << 17)):
                if kind == NLMSG_DONE:
                    return sockets
                if kind == NLMSG_ERROR:
                    self._handle_error(error_number(message))
                    return []
                sockets.append((message[_FAMILY_AT], message[_ID]))

    def _destroy(self, family: int, socket_id: bytes) -> bool:
        body = _DESTROY.pack(family, socket.IPPROTO_TCP, 0, 0) + socket_id
        self._socket.send(
            HEADER.pack(HEADER.size + len(body), _SOCK_DESTROY, _NLM_F_REQUEST | _NLM_F_ACK, 0, 0)
            + body
        )
        number = error_number(self._socket.recv(1 << 16))
        if number not in (0, errno.ENOENT):
            self._handle_error(number)
        return number == 0

    def _handle_error(self, number: int) -> None:
        if number not in (errno.EOPNOTSUPP, errno.ENOENT):
            raise OSError(number, f"sock_diag: {os.strerror(number)}")
        if self._supported:
            logger.warning(
                "this kernel cannot destroy sockets (CONFIG_INET_DIAG_DESTROY is not set); clients "
                "will not notice that a VIP has moved until they send data"
            )
        self._supported = False


def _is_on_another_link(socket_id: bytes, addresses: Collection[tuple[bytes, int]]) -> bool:
    source = socket_id[_SOURCE]
    index = int.from_bytes(socket_id[_INTERFACE], sys.byteorder)
    return IPv6Address(source).is_link_local and (source, index) not in addresses


def filter_program(addresses: Sequence[bytes], end: int = _OP_SOURCE) -> bytes:
    """Return inet_diag bytecode that matches sockets with one of these packed addresses at `end`.

    A jump to the end of the program accepts the socket, and a jump to 4 bytes beyond the end
    rejects it. IPv4 connections to a server that listens on :: use AF_INET6 sockets. The kernel
    matches AF_INET conditions against their IPv4-mapped addresses.
    """
    program = b""
    for address in reversed(addresses):
        family = socket.AF_INET if len(address) == 4 else socket.AF_INET6
        condition = struct.pack("=BBxxi", family, 8 * len(address), -1) + address
        to_jump = _OP.size + len(condition)
        otherwise = to_jump + _OP.size + (0 if program else 4)
        program = (
            _OP.pack(end, to_jump, otherwise)
            + condition
            + _OP.pack(_OP_JUMP, _OP.size, _OP.size + len(program))
            + program
        )
    return program
