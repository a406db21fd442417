"""Predicts from the recent growth which of this node's file systems will fill within a week.

hamgr-disks.timer runs this module each hour, and the agent only reads the result from memory. A
thread of the agent that waits for hung storage could keep the agent from exiting.
"""

import os
import statistics
import sys
import threading
from collections.abc import Mapping, Sequence
from contextlib import suppress
from itertools import pairwise
from pathlib import Path

from msgspec import DecodeError, Struct, json

from hamgr.files import write_file

WARNING_DAYS = 7
_FILE = "disk-forecast.json"
_ANSWER_S = 20.0
_BRIEF_HOURS = 2
_URGENT_DAYS = 2
_PER_DAY = 24
_SAMPLES_MAX = 8 * _PER_DAY
_TYPES = (
    *("btrfs", "ext3", "ext4", "f2fs", "xfs", "zfs"),
    *("ceph", "cifs", "nfs", "nfs4", "smb3", "virtiofs", "fuse.glusterfs", "fuse.sshfs"),
)


class _Samples(Struct):
    free: list[int] = []
    """The free bytes in each hour, oldest first."""
    missed: int = 0
    """The hours since the last sample, in which the file system was absent or did not answer."""


def days_left(free: Sequence[int]) -> float | None:
    """Return the days until a disk is full, or None unless it grows. `free` has hourly samples.

    A day counts with its highest value, which hides the temporary copies of backups and drills. The
    median of the days' losses hides a single step, such as an import. It is also taken of the last
    two losses alone, so that a quiet week does not hide new growth.
    """
    newest_first, losses = _periods(free, _PER_DAY)
    if len(losses) < 2:
        return None
    per_day = max(statistics.median_low(losses), statistics.median_low(losses[:2]))
    # On a growing disk, the last day's highest value is a day old.
    return max(0, newest_first[0] / per_day - 1) if per_day > 0 else None


def _urgent_days_left(free: Sequence[int]) -> float | None:
    """Like `days_left`, for steady growth that fills the disk before whole days can show it."""
    _, losses = _periods(free, _BRIEF_HOURS)
    if len(losses) < 3:
        return None
    per_day = min(losses[:3]) * _PER_DAY / _BRIEF_HOURS
    return free[-1] / per_day if free[-1] < per_day * _URGENT_DAYS else None


def _periods(free: Sequence[int], hours: int) -> tuple[list[int], list[int]]:
    """Return the highest value of each period, and the losses between them, newest first."""
    highest = [max(free[max(0, end - hours) : end]) for end in range(len(free), 0, -hours)]
    return highest, [earlier - later for later, earlier in pairwise(highest)]


def free_bytes(table: str) -> dict[str, int]:
    """Return the available bytes of each file system that answers, by its shortest mount point.

    `table` is the text of /proc/mounts.
    """
    mounts = [line.split() for line in table.split("\n") if line]
    paths: dict[str, str] = {}
    for device, path, kind, *_ in sorted(mounts, key=lambda each: len(each[1])):
        if kind in _TYPES:
            paths.setdefault(device, path.replace(r"\040", " "))
    found = {}

    def measure(path: str) -> None:
        with suppress(OSError):
            usage = os.statvfs(path)
            found[path] = usage.f_bavail * usage.f_frsize

    for path in paths.values():
        thread = threading.Thread(target=measure, args=(path,), daemon=True)
        thread.start()
        thread.join(_ANSWER_S)
    return dict(found)


def add_sample(state_dir: Path, run_dir: Path, free: Mapping[str, int]) -> None:
    """Store an hour's free bytes by mount point, and publish the forecast. Raises OSError."""
    known: dict[str, _Samples] = {}
    with suppress(OSError, DecodeError):
        known = json.decode((state_dir / _FILE).read_bytes(), type=dict[str, _Samples])
    samples = {
        path: _Samples(each.free, each.missed + 1)
        for path, each in known.items()
        if each.missed < _PER_DAY
    }
    filling = {}
    for path, count in free.items():
        history = [*samples.get(path, _Samples()).free, count][-_SAMPLES_MAX:]
        samples[path] = _Samples(history)
        estimates = (days_left(history), _urgent_days_left(history), WARNING_DAYS)
        days = min(each for each in estimates if each is not None)
        if days < WARNING_DAYS:
            filling[path] = int(days)
    write_file(run_dir / _FILE, json.encode(filling), durable=False)
    write_file(state_dir / _FILE, json.encode(samples))


def filling_disks(run_dir: Path) -> dict[str, int]:
    """Return the whole days that each endangered file system has left, by mount point."""
    with suppress(OSError, DecodeError):
        return json.decode((run_dir / _FILE).read_bytes(), type=dict[str, int])
    return {}


if __name__ == "__main__":
    mounted = Path("/proc/mounts").read_text(errors="replace")
    add_sample(Path(sys.argv[1]), Path(sys.argv[2]), free_bytes(mounted))
