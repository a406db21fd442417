"""Classic BPF socket filters (socket(7)), which keep unrelated traffic from waking the agent."""

import ctypes
import socket
import struct
from collections.abc import Iterable

LOAD_32 = 0x20
LOAD_16 = 0x28
LOAD_8 = 0x30
IF_EQUAL = 0x15
IF_ABOVE = 0x25
IF_AT_LEAST = 0x35
_RETURN = 0x06
_SO_ATTACH_FILTER = 26
RANGES_MAX = 64
"""Keeps a program far below BPF_MAXINSNS and the smallest default of net.core.optmem_max."""


def instruction(operation: int, value: int, if_true: int = 0, if_false: int = 0) -> bytes:
    """Return a struct sock_filter. A jump skips `if_true` or `if_false` instructions."""
    return struct.pack("=HBBI", operation, if_true, if_false, value)


ACCEPT = instruction(_RETURN, 0xFFFFFFFF)
DROP = instruction(_RETURN, 0)


def accept_any_of(values: Iterable[int]) -> bytes:
    """Return instructions that accept a packet if the loaded number is one of `values`.

    Neighbouring values are merged into at most RANGES_MAX ranges, so the program can accept other
    numbers too. The receiver must check each packet again.
    """
    ordered = sorted(set(values))
    if not ordered:
        return DROP
    by_gap = sorted(range(1, len(ordered)), key=lambda at: ordered[at - 1] - ordered[at])
    starts = [0, *sorted(by_gap[: RANGES_MAX - 1])]
    ranges = (
        instruction(IF_AT_LEAST, ordered[start], 0, 2)
        + instruction(IF_ABOVE, ordered[end - 1], 1, 0)
        + ACCEPT
        for start, end in zip(starts, [*starts[1:], len(ordered)], strict=True)
    )
    return b"".join(ranges) + DROP


def attach(sock: socket.socket, program: bytes) -> None:
    """Set or replace the filter of a socket. Raises OSError."""
    buffer = ctypes.create_string_buffer(program, len(program))
    # struct sock_fprog holds the number of 8-byte instructions and a pointer to them.
    sock.setsockopt(
        socket.SOL_SOCKET,
        _SO_ATTACH_FILTER,
        struct.pack("HP", len(program) // 8, ctypes.addressof(buffer)),
    )
