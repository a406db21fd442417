"""Measure the total CPU load of the machine, to show whether other work disturbed a run."""

from pathlib import Path
from typing import NamedTuple

_STAT = Path("/proc/stat")
_IDLE, _IOWAIT, _COUNTED = 3, 4, 8
"""Field positions in /proc/stat (proc(5)). Fields after the eighth repeat time already counted."""


class CpuTimes(NamedTuple):
    """Processor time since boot, in clock ticks."""

    idle: int
    all: int

    @classmethod
    def now(cls) -> "CpuTimes":
        """Read the current counters from /proc/stat."""
        fields = [int(field) for field in _STAT.read_text().split("\n", 1)[0].split()[1:]]
        return cls(fields[_IDLE] + fields[_IOWAIT], sum(fields[:_COUNTED]))

    def percent_since(self, before: "CpuTimes") -> float:
        """Return the utilization of all CPUs since `before`, in percent."""
        elapsed = self.all - before.all
        return round(100 * (1 - (self.idle - before.idle) / elapsed), 1) if elapsed else 0.0
