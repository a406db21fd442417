"""Detect CPU stalls, which occur when a hypervisor gives a virtual CPU to another guest.

A real-time process on each CPU sleeps for 1 ms at a time and records every wakeup that is more than
2 ms late. No other process can have run on that CPU in the meantime, so the benchmark excludes this
time from the outage of either system.

The monitor process is `python -m tests.bench.stalls CPU FILE`. It exits when its standard input is
closed.
"""

import gc
import os
import select
import struct
import subprocess
import sys
import time
from collections.abc import Collection, Sequence
from pathlib import Path
from types import TracebackType
from typing import NamedTuple

from hamgr.model.types import MILLISECOND, Duration, Instant

_ROW = struct.Struct("!QQ")
_PRIORITY = 98
"""SCHED_FIFO priority. Priority 99 is left to kernel threads."""
_SLEEP: Duration = MILLISECOND
_LATE: Duration = 2 * MILLISECOND


class Stall(NamedTuple):
    """A period in which one of the CPUs ran no process."""

    start: Instant
    end: Instant


class StallMonitor:
    """A context manager that runs one monitor process per CPU."""

    def __init__(self, directory: Path) -> None:
        self._files = {cpu: directory / f"pulse-{cpu}" for cpu in sorted(os.sched_getaffinity(0))}
        self._processes = [
            subprocess.Popen(
                [sys.executable, "-m", __name__, str(cpu), str(file)],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
            )
            for cpu, file in self._files.items()
        ]

    def __enter__(self) -> "StallMonitor":
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.finish()

    def wait_started(self) -> None:
        """Wait until all monitor processes have started."""
        for process in self._processes:
            assert process.stdout is not None
            process.stdout.readline()

    def finish(self) -> list[Stall]:
        """Stop the monitor processes and return the merged stalls of all CPUs, in order."""
        for process in self._processes:
            assert process.stdin is not None and process.stdout is not None
            process.stdin.close()
            process.wait()
            process.stdout.close()
        stalls = [
            Stall(*row)
            for file in self._files.values()
            for row in _ROW.iter_unpack(file.read_bytes())
        ]
        return merged(stalls)


def merged(stalls: Collection[Stall]) -> list[Stall]:
    """Merge overlapping stalls and return them in chronological order."""
    spans: list[Stall] = []
    for stall in sorted(stalls):
        if spans and stall.start <= spans[-1].end:
            spans[-1] = Stall(spans[-1].start, max(stall.end, spans[-1].end))
        else:
            spans.append(stall)
    return spans


def stall_time(spans: Sequence[Stall], start: Instant, end: Instant) -> Duration:
    """Return the total stall time between `start` and `end`."""
    return sum(max(0, min(stall.end, end) - max(stall.start, start)) for stall in spans)


def main(cpu: int, file: Path) -> None:
    """Monitor one CPU until standard input is closed, then write its stalls to `file`."""
    gc.disable()
    os.sched_setaffinity(0, {cpu})
    os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(_PRIORITY))
    sys.stdout.write("ready\n")
    sys.stdout.flush()
    rows = bytearray()
    slept, stdin = time.monotonic_ns(), sys.stdin.fileno()
    while not select.select([stdin], [], [], _SLEEP / 1e9)[0]:
        now = time.monotonic_ns()
        if now - slept > _SLEEP + _LATE:
            rows += _ROW.pack(slept + _SLEEP, now)
        slept = time.monotonic_ns()
    file.write_bytes(rows)


if __name__ == "__main__":
    main(int(sys.argv[1]), Path(sys.argv[2]))
