"""A FIFO that stands in for a watchdog device and records what the kernel would see.

Each feed is one byte, and a magic close is a "V" before end of file. The real device code is used,
and only ioctl(2) is replaced, by `pretend`. tests/integration/vm covers the actual reset and the
behaviour of real drivers.
"""

import fcntl
import os
import select
import struct
from pathlib import Path
from typing import Any

from tests.support.netns import EVENT_TIMEOUT_S

IDENTITY = "stand-in"
GETSUPPORT, SETTIMEOUT = 0x80285700, 0xC0045706
MAGICCLOSE = 0x0100


def pretend(granted: int = 0) -> None:
    """Replace ioctl in this process. It grants the requested timeout, or always `granted`."""
    real = fcntl.ioctl

    def ioctl(fd: int, request: int, argument: Any = 0, mutate: bool = True) -> Any:
        if request == GETSUPPORT:
            argument[:] = struct.pack("=II32s", MAGICCLOSE, 1, IDENTITY.encode())
        elif request == SETTIMEOUT:
            argument[0] = granted or argument[0]
        else:
            return real(fd, request, argument, mutate)
        return 0

    setattr(fcntl, "ioctl", ioctl)  # noqa: B010 - mypy knows fcntl's overloads


class WatchdogFifo:
    """The reading end of the FIFO."""

    def __init__(self, path: Path) -> None:
        os.mkfifo(path)
        self.path = path
        self._fd = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
        self.received = b""
        """All bytes received, with a "." for each end of file."""

    def receive(self, within_s: float = EVENT_TIMEOUT_S) -> bool:
        """Wait for more bytes or end of file. Return False after a timeout."""
        poll = select.poll()
        poll.register(self._fd, select.POLLIN)
        if not poll.poll(within_s * 1000):
            return False
        data = os.read(self._fd, 65536)
        if data:
            self.received += data
        else:  # End of file repeats until the FIFO is reopened.
            self.received += b"."
            os.close(self._fd)
            self._fd = os.open(self.path, os.O_RDONLY | os.O_NONBLOCK)
        return True

    def until_fed(self, times: int = 1) -> None:
        """Wait for this many further feeds."""
        fed = self.received.count(b"\0") + times
        while self.received.count(b"\0") < fed:
            assert self.receive(), f"not fed: {self.received!r}"

    def until_closed(self) -> str:
        """Wait until the device is closed. Return "magic" or "died"."""
        before = self.received.count(b".")
        while self.received.count(b".") == before:
            assert self.receive(), f"not closed: {self.received!r}"
        return "magic" if self.received.endswith(b"V.") else "died"

    def drain(self) -> None:
        """Read everything that has been written so far."""
        while self.receive(0):
            pass

    def close(self) -> None:
        os.close(self._fd)
