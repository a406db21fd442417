"""The test client, which writes to a VIP every millisecond and records each reply.

Run it as `python -m tests.lab.probe_client ADDRESS RECORD`. It prints a `served` JSON line when
replies start or come from another node, and a `silent` line when they stop. When its standard input
closes, it writes the file RECORD and exits.
"""

import json
import select
import socket
import struct
import sys
import time
from array import array
from pathlib import Path

from tests.lab.realtime import enable_realtime
from tests.lab.responder import PORT, REQUEST

INTERVAL_NS = 1_000_000
SILENCE_NS = 20_000_000
"""The time without replies after which an outage is reported. Scheduling noise is shorter."""
ROW = struct.Struct("!QQH")
"""One write in the result file: time sent, time acknowledged (0 if never), and node index."""


class Prober:
    """A client that sends numbered writes to one address and records the replies."""

    def __init__(self, address: str) -> None:
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        self.target = (address, PORT)
        self.sock = socket.socket(family, socket.SOCK_DGRAM)
        self.sock.setblocking(False)
        self.sent = array("Q")
        self.answered = array("Q")
        self.by = array("H")
        self.nodes: list[str] = []
        self.newest = -1
        self.last = 0
        self.last_by = ""
        self.silent = True

    def run(self) -> None:
        """Write each millisecond until standard input closes."""
        due, stdin = time.monotonic_ns(), sys.stdin.fileno()
        while True:
            wait = max(0, due - time.monotonic_ns()) / 1e9
            readable, _, _ = select.select([self.sock, stdin], [], [], wait)
            if self.sock in readable:
                self._receive()
            if stdin in readable:
                return
            now = time.monotonic_ns()
            if now >= due:
                self._send(now)
                # Skip the writes that became due while this process was delayed.
                due = max(due + INTERVAL_NS, now - now % INTERVAL_NS)
            if not self.silent and now - self.last > SILENCE_NS:
                self.silent = True
                _print_line(silent=self.last_by, since=self.last)

    def save(self, record: Path) -> None:
        """Write the result file: one line of node names, followed by binary rows."""
        rows = b"".join(map(ROW.pack, self.sent, self.answered, self.by))
        record.write_bytes(" ".join(self.nodes).encode() + b"\n" + rows)

    def _send(self, now: int) -> None:
        number = len(self.sent)
        self.sent.append(now)
        self.answered.append(0)
        self.by.append(0)
        try:
            self.sock.sendto(REQUEST.pack(number, now), self.target)
        except OSError:  # Without a route or neighbor, the write counts as unacknowledged.
            return

    def _receive(self) -> None:
        while True:
            try:
                data = self.sock.recv(256)
            except BlockingIOError:
                return
            number, _ = REQUEST.unpack_from(data)
            self.note(number, data[REQUEST.size :].decode(), time.monotonic_ns())

    def note(self, number: int, node: str, now: int) -> None:
        """Record a reply. An out-of-order reply does not change the serving node."""
        if node not in self.nodes:
            self.nodes.append(node)
        self.answered[number] = now
        self.by[number] = self.nodes.index(node)
        if number < self.newest:
            return
        if self.silent or node != self.last_by:
            _print_line(served=node, at=now, after=now - self.last if self.last else 0)
        self.newest, self.silent, self.last, self.last_by = number, False, now, node


def _print_line(**line: str | int) -> None:
    sys.stdout.write(json.dumps(line) + "\n")
    sys.stdout.flush()


def main(address: str, record: Path) -> None:
    """Probe an address until standard input closes, then write the result file."""
    enable_realtime()
    prober = Prober(address)
    try:
        prober.run()
    finally:
        prober.save(record)


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]))
