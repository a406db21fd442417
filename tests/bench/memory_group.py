"""A memory control group that contains the processes of several labs and limits them together.

With cgroup v2, it is the parent group of all labs. Where the memory controller is mounted as
cgroup v1, it is a new child of this process's group, and processes inherit it from this process.
The kernel charges a page to the group in which it was first used, so the labs must start inside.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from tests.lab.cgroup import LABS, mount
from tests.lab.spec import LabError

_V1_MOUNT = Path("/sys/fs/cgroup/memory")


class MemoryGroup(NamedTuple):
    """The directory of a memory control group, and the cgroup version."""

    path: Path
    is_v1: bool

    @contextmanager
    def entered(self) -> Iterator[None]:
        """Make the lab processes that are started in the block members of the group."""
        if not self.is_v1:
            yield
            return
        (self.path / "cgroup.procs").write_text(str(os.getpid()))
        try:
            yield
        finally:
            (self.path.parent / "cgroup.procs").write_text(str(os.getpid()))

    @contextmanager
    def limited(self, headroom: int) -> Iterator[int]:
        """Set the hard limit to the current usage plus `headroom`, and yield it. Both are bytes."""
        usage, limit, unlimited = (
            ("memory.usage_in_bytes", "memory.limit_in_bytes", "-1")
            if self.is_v1
            else ("memory.current", "memory.max", "max")
        )
        size = int((self.path / usage).read_text()) + headroom
        (self.path / limit).write_text(str(size))
        try:
            yield size
        finally:
            (self.path / limit).write_text(unlimited)


@contextmanager
def memory_group() -> Iterator[MemoryGroup]:
    """Yield a group without a limit. Raise LabError if there is no memory controller."""
    if "memory" in (mount() / "cgroup.subtree_control").read_text().split():
        yield MemoryGroup(mount() / LABS, is_v1=False)
        return
    memberships = (line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().split())
    own = next((path for _, controller, path in memberships if controller == "memory"), None)
    if own is None:
        raise LabError(
            "memory pressure cannot be confined, because the cgroup memory controller is not "
            f"enabled; run `echo +memory >{mount()}/cgroup.subtree_control`"
        )
    path = _V1_MOUNT / own.lstrip("/") / f"hamgr-bench{os.getpid()}"
    path.mkdir()
    try:
        yield MemoryGroup(path, is_v1=True)
    finally:
        with suppress(OSError):  # A lab could not be removed, which is the error to report.
            path.rmdir()
