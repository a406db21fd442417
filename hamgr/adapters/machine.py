"""Measures the cores and the memory that this node's services can use."""

import math
import os
from contextlib import suppress
from pathlib import Path

from hamgr.ports import Machine

_GROUPS = ("sys/fs/cgroup", "sys/fs/cgroup/system.slice")
"""A container's limits are at the root of its hierarchy. The caller's own group is irrelevant,
because the servers run in other units."""


def read_machine(root: Path = Path("/")) -> Machine:
    """Return the size of the machine whose /proc and /sys are below `root`. Raises OSError."""
    # Units inherit the affinity of systemd, whereas the agent may be bound to one core.
    cores = len(os.sched_getaffinity(1))
    # Unlike sysconf(3), this file shows the limit of an LXC container.
    words = (root / "proc/meminfo").read_text().split()
    memory_mib = int(words[words.index("MemTotal:") + 1]) >> 10
    for group in _GROUPS:
        # Without a limit, a file is missing or has the word "max".
        for name in ("memory.max", "memory.high"):
            with suppress(OSError, ValueError):
                memory_mib = min(memory_mib, int((root / group / name).read_text()) >> 20)
        with suppress(OSError, ValueError):
            quota, period = map(int, (root / group / "cpu.max").read_text().split())
            cores = min(cores, math.ceil(quota / period))
    return Machine(cores=cores, memory_mib=memory_mib)
