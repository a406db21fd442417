"""Predicts from the last days' growth which of this node's disks will fill within a week."""

import os
import statistics
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import pairwise
from pathlib import Path

from msgspec import DecodeError, Struct, json

from hamgr.files import write_file

WARNING_DAYS = 7
SAMPLE_S = 3600
_PER_DAY = 24
_SAMPLES_MAX = 8 * _PER_DAY
_LOCAL_TYPES = ("btrfs", "ext3", "ext4", "f2fs", "xfs", "zfs")


class _Samples(Struct):
    taken_at: float | None = None
    free: dict[str, list[int]] = {}
    """The free bytes in each hour, oldest first, by mount point."""


def days_left(free: Sequence[int]) -> float | None:
    """Return the days until a disk is full, or None unless it grows. `free` has hourly samples.

    A day counts with its highest value, which hides the temporary copies of backups and drills. The
    median of the days' losses hides a single step, such as an import. It is also taken of the last
    two losses alone, so that a quiet week does not hide new growth.
    """
    ends = range(len(free), 0, -_PER_DAY)
    newest_first = [max(free[max(0, end - _PER_DAY) : end]) for end in ends]
    losses = [earlier - later for later, earlier in pairwise(newest_first)]
    if len(losses) < 2:
        return None
    per_day = max(statistics.median_low(losses), statistics.median_low(losses[:2]))
    # On a growing disk, the last day's highest value is a day old.
    return max(0, newest_first[0] / per_day - 1) if per_day > 0 else None


def free_bytes() -> dict[str, int]:
    """Return the available bytes of each local file system, by its shortest mount point."""
    mounts = [line.split() for line in Path("/proc/mounts").read_text(errors="replace").split("\n")]
    paths: dict[str, str] = {}
    for device, path, kind, *_ in sorted(filter(None, mounts), key=lambda each: len(each[1])):
        if kind in _LOCAL_TYPES:
            paths.setdefault(device, path.replace(r"\040", " "))
    found = {}
    for path in paths.values():
        with suppress(OSError):
            usage = os.statvfs(path)
            found[path] = usage.f_bavail * usage.f_frsize
    return found


class DiskForecast:
    """Keeps the samples in a file of the run directory, which outlasts a restart of the agent."""

    def __init__(self, file: Path, measure: Callable[[], dict[str, int]] = free_bytes) -> None:
        self._file = file
        self._measure = measure
        self._samples = _Samples()
        with suppress(OSError, DecodeError):
            self._samples = json.decode(file.read_bytes(), type=_Samples)
        self.filling = self._predict()
        """The whole days that each endangered disk has left. It is replaced, and never changed."""

    def update(self, now: float) -> None:
        """Take a sample if one is due. `now` is `time.monotonic()`. Blocks while a disk hangs."""
        old = self._samples
        if old.taken_at is not None and 0 <= now - old.taken_at < SAMPLE_S:
            return
        with suppress(OSError):
            free = {
                path: [*old.free.get(path, ()), count][-_SAMPLES_MAX:]
                for path, count in self._measure().items()
            }
            self._samples = _Samples(now, free)
            self.filling = self._predict()
            write_file(self._file, json.encode(self._samples), durable=False)

    def _predict(self) -> dict[str, int]:
        left = {path: days_left(free) for path, free in self._samples.free.items()}
        return {
            path: int(days)
            for path, days in left.items()
            if days is not None and days < WARNING_DAYS
        }
