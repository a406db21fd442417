"""Netlink message framing (netlink(7)), shared by the rtnetlink and sock_diag sockets.

`hamgr status` imports this module, so it does not take its constants from pyroute2.
"""

import errno
import os
import socket
import struct
from collections.abc import Iterator, Mapping

HEADER = struct.Struct("=IHHII")
"""struct nlmsghdr: length, type, flags, sequence number and port."""
ATTRIBUTE_HEADER = struct.Struct("=HH")
"""struct nlattr: length and type."""
NLMSG_ERROR = 2
NLMSG_DONE = 3
NLM_F_REQUEST = 0x1
NLM_F_ACK = 0x4
NLM_F_DUMP_INTR = 0x10
NLM_F_DUMP = 0x300
RECEIVE_SIZE = 1 << 17
"""Buffer size for one recv(2) call. The kernel returns at most 32 KiB."""
SOCKET_BUFFER_SIZE = 4 << 20
"""Saves rescans after bursts of notifications. Nothing depends on getting this much."""
_DUMP_ATTEMPTS = 5
_SO_RCVBUFFORCE = 33
_TYPE_MASK = 0x3FFF
"""Removes NLA_F_NESTED and NLA_F_NET_BYTEORDER from an attribute type."""


def split_messages(data: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the type and the bytes, including the header, of each message in a datagram."""
    offset = 0
    while offset + HEADER.size <= len(data):
        length, kind, *_ = HEADER.unpack_from(data, offset)
        yield kind, data[offset : offset + length]
        offset += (length + 3) & ~3


def each_attribute(data: bytes, offset: int = 0) -> Iterator[tuple[int, bytes]]:
    """Yield the type and the undecoded value of each attribute from `offset` on."""
    while offset + 4 <= len(data):
        length, kind = ATTRIBUTE_HEADER.unpack_from(data, offset)
        yield kind & _TYPE_MASK, data[offset + 4 : offset + length]
        offset += max(4, (length + 3) & ~3)


def split_attributes(message: bytes, struct_size: int) -> dict[int, bytes]:
    """Return the undecoded attribute values of a message, by attribute type.

    `struct_size` is the size of the fixed struct between the netlink header and the attributes.
    """
    return dict(each_attribute(message, HEADER.size + struct_size))


def request(kind: int, flags: int, fixed: bytes, attributes: Mapping[int, bytes]) -> bytes:
    """Return a request with NLM_F_ACK set, built from its fixed struct and its attributes."""
    body = fixed
    for number, value in attributes.items():
        body += ATTRIBUTE_HEADER.pack(4 + len(value), number) + value + bytes(-len(value) % 4)
    flags |= NLM_F_REQUEST | NLM_F_ACK
    return HEADER.pack(HEADER.size + len(body), kind, flags, 0, 0) + body


def enlarge_receive_buffer(sock: socket.socket) -> None:
    """Ask for a large receive buffer. Only a process with CAP_NET_ADMIN can exceed rmem_max."""
    try:
        sock.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, SOCKET_BUFFER_SIZE)
    except PermissionError:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, SOCKET_BUFFER_SIZE)


def error_number(message: bytes) -> int:
    """Return the errno in an NLMSG_ERROR message, which is 0 for an acknowledgement."""
    return -int(struct.unpack_from("=i", message, HEADER.size)[0])


def dump(sock: socket.socket, kind: int, fixed: bytes) -> list[bytes]:
    """Request a kernel table and return its messages.

    `fixed` is the fixed struct of this message type, which can select entries. Raises OSError, with
    EAGAIN if the table changed during every attempt to read it.
    """
    header = HEADER.pack(HEADER.size + len(fixed), kind, NLM_F_REQUEST | NLM_F_DUMP, 0, 0)
    for _ in range(_DUMP_ATTEMPTS):
        sock.send(header + fixed)
        messages, consistent = _read_dump(sock)
        if consistent:
            return messages
    raise OSError(
        errno.EAGAIN,
        f"the kernel table changed during each of {_DUMP_ATTEMPTS} attempts to read it",
    )


def _read_dump(sock: socket.socket) -> tuple[list[bytes], bool]:
    messages: list[bytes] = []
    consistent = True
    while True:
        for kind, message in split_messages(sock.recv(RECEIVE_SIZE)):
            if HEADER.unpack_from(message)[2] & NLM_F_DUMP_INTR:
                consistent = False
            if kind == NLMSG_DONE:
                return messages, consistent
            if kind == NLMSG_ERROR:
                raise OSError(error_number(message), os.strerror(error_number(message)))
            messages.append(message)
