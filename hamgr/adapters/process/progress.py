"""Measures for how long processes have made no progress, so that a limit ends only work that hangs.

Time in which a process waits for a CPU or a working disk does not count, and disk traffic begins
the count again. Sleeping, computing and waiting for a hung disk all count. Source: proc(5).

As a program, this runs Python with the arguments after the first, which is the limit in seconds.
The command runner imports this module, so it uses only the standard library.
"""

import os
import sys
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from subprocess import CompletedProcess

SAMPLE_S = 0.5
PATIENCE = 10
"""The multiple of its limit after which a command ends in any case. A loop can write forever."""
PROGRESS_BYTES = 1 << 20
"""The disk traffic that counts as progress. A hung server may still write its log."""


class ProgressMeter:
    """Follows one piece of work, such as a start. It reads /proc, but no disk."""

    def __init__(self, processes: Callable[[], Iterable[int]]) -> None:
        """`processes` returns the IDs of the processes that do the work at present."""
        self._processes = processes
        self._sampled_at = time.monotonic()
        self._stalled_s = 0.0
        self._cpu_s: float | None = None
        self._bytes = 0
        self._disk_waits: set[bytes] = set()
        self.steps = 0
        """The number of samples that have shown progress, or mostly such a wait."""

    def reset(self) -> None:
        """Begin the count again, because the caller knows that the work advances or is queued."""
        self._stalled_s = 0.0
        self._sampled_at = time.monotonic()

    def stalled_s(self) -> float:
        """Return the seconds without progress. Call this at least once per second."""
        now = time.monotonic()
        if now - self._sampled_at < SAMPLE_S:
            return self._stalled_s
        # A pause of the caller or its machine does not count against the work.
        elapsed_s = min(now - self._sampled_at, 4 * SAMPLE_S)
        self._sampled_at = now
        pids = list(self._processes())
        cpu_s = sum(map(_cpu_s, pids))
        traffic = sum(map(_disk_bytes, pids))
        if self._cpu_s is None:
            self._cpu_s = cpu_s
            self._bytes = traffic
        counted_s = elapsed_s
        is_queued = self._is_queued(pids)
        if traffic >= self._bytes + PROGRESS_BYTES:
            self._bytes = traffic
            self._stalled_s = 0.0
            counted_s = 0.0
        elif is_queued:
            counted_s = min(max(cpu_s - self._cpu_s, 0.0), elapsed_s)
        self._cpu_s = cpu_s
        self._bytes = min(self._bytes, traffic)  # A process may have ended.
        self._stalled_s += counted_s
        self.steps += counted_s < elapsed_s / 2
        return self._stalled_s

    def _is_queued(self, pids: list[int]) -> bool:
        """Return whether a thread can run, or has begun a new wait for a disk.

        Unlike the traffic, this is also visible for the processes of another user.
        """
        threads = [(pid, name) for pid in pids for name in _threads(pid)]
        states = {each: _stat(each[0], f"{each[1]}/stat")[:1] for each in threads}
        # A thread's status ends with the numbers of its context switches.
        before, self._disk_waits = (
            self._disk_waits,
            {
                name.encode() + _read(pid, f"{name}/status").partition(b"\nvoluntary_ctxt")[2]
                for (pid, name), state in states.items()
                if state == [b"D"]
            },
        )
        return [b"R"] in states.values() or not self._disk_waits <= before


class CommandLimit:
    """The time limit of a command and its descendants."""

    def __init__(self, pid: int, limit_s: float) -> None:
        self._meter = ProgressMeter(lambda: _tree(pid))
        self._limit_s = limit_s
        self._end = time.monotonic() + PATIENCE * limit_s

    def is_exceeded(self) -> bool:
        """Return whether the command must be ended. Call this at least once per second."""
        return self._meter.stalled_s() >= self._limit_s or time.monotonic() >= self._end


def run(argv: Iterable[object], limit_s: float, **options: Any) -> "CompletedProcess[str]":
    """Run a command without input, and return its output. `options` are those of `Popen`.

    Raises OSError, or TimeoutExpired if it has made no progress for `limit_s`. The command is then
    killed, but not awaited, because it may wait for a disk.
    """
    import subprocess  # The command runner does not need it.

    command = list(map(str, argv))
    pipe = subprocess.PIPE
    options = {"stdin": subprocess.DEVNULL, "stdout": pipe, "stderr": pipe} | options
    process = subprocess.Popen(command, errors="replace", **options)
    limit = CommandLimit(process.pid, limit_s)
    try:
        while not limit.is_exceeded():
            with suppress(subprocess.TimeoutExpired):
                output, errors = process.communicate(timeout=SAMPLE_S)
                return subprocess.CompletedProcess(command, process.returncode, output, errors)
        raise subprocess.TimeoutExpired(command[0], limit_s)
    finally:
        process.kill()
        for stream in filter(None, (process.stdout, process.stderr)):
            stream.close()


def _read(pid: int, name: str) -> bytes:
    """Return a file of a process, or b"" if it has ended or belongs to another user."""
    with suppress(OSError), open(f"/proc/{pid}/{name}", "rb") as file:
        return file.read()
    return b""


def _threads(pid: int) -> list[str]:
    with suppress(OSError):
        return [f"task/{each}" for each in os.listdir(f"/proc/{pid}/task")]
    return []


def _tree(pid: int) -> list[int]:
    children = (child for each in _threads(pid) for child in _read(pid, f"{each}/children").split())
    return [pid, *(each for child in children for each in _tree(int(child)))]


def _stat(pid: int, name: str) -> list[bytes]:
    """Return the fields from the state on."""
    return _read(pid, name).rpartition(b")")[2].split()


def _cpu_s(pid: int) -> float:
    """Like `_disk_bytes`, this includes the children that have ended."""
    return sum(map(int, _stat(pid, "stat")[11:15])) / os.sysconf("SC_CLK_TCK")


def _disk_bytes(pid: int) -> int:
    lines = (line.split() for line in _read(pid, "io").splitlines())
    return sum(int(value) for name, value in lines if name in (b"read_bytes:", b"write_bytes:"))


if __name__ == "__main__":
    from subprocess import TimeoutExpired

    try:
        ended = run([sys.executable, *sys.argv[2:]], float(sys.argv[1]), stdout=None, stderr=None)
    except TimeoutExpired:
        sys.exit(f"no progress for {sys.argv[1]} s; check the disks")
    sys.exit(ended.returncode)
