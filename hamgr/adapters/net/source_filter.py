"""A socket filter that makes the kernel drop UDP datagrams from unknown source addresses.

Without it, a flood from any host fills the receive buffer and displaces heartbeats. The filter is a
classic BPF program (socket(7), Documentation/networking/filter.rst).
"""

import contextlib
import socket
import struct
from collections.abc import Iterable
from ipaddress import ip_address

from hamgr.adapters.net import bpf

_SO_DETACH_FILTER = 27
_SO_MEMINFO = 55
_MEMINFO = struct.Struct("9I")
"""The counters of SO_MEMINFO. The last is SK_MEMINFO_DROPS (sock_diag(7))."""
_NETWORK_HEADER = -0x100000 & 0xFFFFFFFF
"""SKF_NET_OFF. Offset 0 of a UDP socket's filter is the UDP header."""
_SOURCE_AT = {socket.AF_INET: 12, socket.AF_INET6: 8}


def accept_only(sock: socket.socket, sources: Iterable[str]) -> None:
    """Replace the socket's filter. Addresses of the other family are ignored.

    Raises OSError if the kernel refuses the filter. The socket then has none.
    """
    size = 4 if sock.family == socket.AF_INET else 16
    packed = (ip_address(text).packed for text in sources)
    addresses = [each for each in packed if len(each) == size]
    program = b"".join(_match(address, _SOURCE_AT[sock.family]) for address in addresses)
    try:
        bpf.attach(sock, program + bpf.DROP)
    except OSError:
        # The previous filter would drop the heartbeats of new nodes.
        with contextlib.suppress(OSError):
            sock.setsockopt(socket.SOL_SOCKET, _SO_DETACH_FILTER, 0)
        raise


def kernel_drops(sock: socket.socket) -> int:
    """Return how many datagrams the filter or a full buffer has dropped, modulo 2^32.

    The result is 0 if the kernel does not report the number.
    """
    try:
        counters = _MEMINFO.unpack(sock.getsockopt(socket.SOL_SOCKET, _SO_MEMINFO, _MEMINFO.size))
    except (OSError, struct.error):
        return 0
    return int(counters[-1])


def _match(address: bytes, offset: int) -> bytes:
    """Return instructions that accept one source address, and otherwise continue after them."""
    chunks = struct.unpack(f"!{len(address) // 4}I", address)
    instructions = []
    for index, chunk in enumerate(chunks):
        remaining = 2 * (len(chunks) - index) - 1
        instructions += [
            bpf.instruction(bpf.LOAD_32, _NETWORK_HEADER + offset + 4 * index),
            bpf.instruction(bpf.IF_EQUAL, chunk, if_false=remaining),
        ]
    return b"".join((*instructions, bpf.ACCEPT))
