"""The test service behind the VIP, which logs numbered writes and acknowledges them.

Run it as `python -m tests.lab.responder NODE LEDGER`. Each write is appended to the file LEDGER
before the reply is sent. The reply's source is the VIP, so a node that has lost the VIP cannot
reply.
"""

import contextlib
import socket
import struct
import sys
import time
from pathlib import Path

from tests.lab.realtime import enable_realtime

PORT = 7400
REQUEST = struct.Struct("!IQ")
"""A request: the write's number and the client's timestamp."""
ENTRY = struct.Struct("!IQ")
"""A ledger entry: the write's number and the time in CLOCK_MONOTONIC nanoseconds."""
_PKTINFO_SPACE = socket.CMSG_SPACE(20)


def serve(node: str, ledger: Path) -> None:
    """Serve until killed. Each reply is the request followed by the node's name."""
    enable_realtime()
    name = node.encode()
    with open(ledger, "ab", buffering=0) as entries, _listen() as sock:
        while True:
            data, control, _, client = sock.recvmsg(REQUEST.size, _PKTINFO_SPACE)
            if len(data) != REQUEST.size:
                continue
            entries.write(ENTRY.pack(REQUEST.unpack(data)[0], time.monotonic_ns()))
            with contextlib.suppress(OSError):  # The VIP was removed meanwhile.
                sock.sendmsg((data, name), control, 0, client)


def entries(ledger: Path) -> list[tuple[int, int]]:
    """Return the writes in a ledger as (number, time) pairs."""
    if not ledger.exists():
        return []
    data = ledger.read_bytes()
    whole = len(data) - len(data) % ENTRY.size  # A crash can truncate the last entry.
    return list(ENTRY.iter_unpack(data[:whole]))


def _listen() -> socket.socket:
    sock = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
    sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
    sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVPKTINFO, 1)
    sock.bind(("::", PORT))
    return sock


if __name__ == "__main__":
    serve(sys.argv[1], Path(sys.argv[2]))
