"""Netlink message framing (netlink(7)), shared by the rtnetlink and sock_diag sockets."""

import errno
import os
import socket
import struct
from collections.abc import Iterator, Mapping

from pyroute2.netlink import NLM_F_DUMP, NLM_F_DUMP_INTR, NLM_F_REQUEST

HEADER = struct.Struct("=IHHII")
"""struct nlmsghdr: length, type, flags, sequence number and port."""
ATTRIBUTE_HEADER = struct.Struct("=HH")
"""struct nlattr: length and type."""
NLMSG_ERROR, NLMSG_DONE = 2, 3
RECEIVE_SIZE = 1 << 17
"""Buffer size for one recv(2) call. The kernel returns at most 32 KiB."""
_DUMP_ATTEMPTS = 5


def split_messages(data: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the type and the bytes, including the header, of each message in a datagram."""
    offset = 0
    while offset + HEADER.size <= len(data):
        length, kind, *_ = HEADER.unpack_from(data, offset)
        yield kind, data[offset : offset + length]
        offset += (length + 3) & ~3


def split_attributes(message: bytes, struct_size: int) -> dict[int, bytes]:
    """Return the undecoded attribute values of a message, by attribute type.

    `struct_size` is the size of the fixed struct between the netlink header and the attributes.
    """
    attributes = {}
    offset = HEADER.size + struct_size
    while offset + 4 <= len(message):
        length, kind = ATTRIBUTE_HEADER.unpack_from(message, offset)
        attributes[kind] = message[offset + 4 : offset + length]
        offset += (length + 3) & ~3
    return attributes


def with_attributes(message: bytes, struct_size: int, attributes: Mapping[int, bytes]) -> bytes:
    """Return a copy of a message that has only the given attributes."""
    body = message[HEADER.size : HEADER.size + struct_size]
    for kind, value in attributes.items():
        body += ATTRIBUTE_HEADER.pack(4 + len(value), kind) + value + bytes(-len(value) % 4)
    return HEADER.pack(HEADER.size + len(body), *HEADER.unpack_from(message)[1:]) + body


def error_number(message: bytes) -> int:
    """Return the errno in an NLMSG_ERROR message, which is 0 for an acknowledgement."""
    return -int(struct.unpack_from("=i", message, HEADER.size)[0])


def dump(sock: socket.socket, kind: int, struct_size: int) -> list[bytes]:
    """Request a kernel table and return its messages.

    `struct_size` is the size of the fixed struct of this message type. Raises OSError, with EAGAIN
    if the table changed during every attempt to read it.
    """
    header = HEADER.pack(HEADER.size + struct_size, kind, NLM_F_REQUEST | NLM_F_DUMP, 0, 0)
    for _ in range(_DUMP_ATTEMPTS):
        sock.send(header + bytes(struct_size))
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
