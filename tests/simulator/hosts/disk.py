"""The simulated state directory of a node (`hamgr.ports.Store`), on a disk that can be full."""

import random
from collections import deque
from collections.abc import Callable

from hamgr.model.records import ConfigRecord
from hamgr.model.types import MILLISECOND, SECOND, Duration, Epoch, GroupName
from tests.simulator.hosts.clock import Scheduler

RETRY: Duration = 1 * SECOND
"""The interval at which an agent retries a write to a full disk."""
FSYNC: Duration = 2 * MILLISECOND

Job = tuple[Callable[[], None], Callable[[], None]]


class Disk:
    """Persistent state. It survives reboots, but not the replacement of the machine."""

    def __init__(self) -> None:
        self.full = False
        """While set, all writes fail."""
        self.incarnation = 0
        self.facts: tuple[str, int] = ("", 0)
        """Cluster id and plan revision."""
        self.maintenance: dict[GroupName, Epoch] = {}
        self.rebooted = False
        """Whether the host has rebooted since the maintenance state was stored."""
        self.document: ConfigRecord | None = None
        """The configuration that was applied last."""

    def save_maintenance(self, group: GroupName, epoch: Epoch, on: bool) -> None:
        """Store or delete the record that a group is in maintenance on this host."""
        self.maintenance.pop(group, None)
        if on:
            self.maintenance[group], self.rebooted = epoch, False


class DiskWriter:
    """Executes an agent's disk writes in order, retrying every second while the disk is full."""

    def __init__(
        self,
        scheduler: Scheduler,
        rng: random.Random,
        disk: Callable[[], Disk],
        in_process: Callable[..., None],
    ) -> None:
        self._scheduler = scheduler
        self._rng = rng
        self._disk = disk
        self._in_process = in_process
        self._jobs: deque[Job] = deque()

    def submit(self, write: Callable[[], None], done: Callable[[], None] = lambda: None) -> None:
        """Queue `write` and call `done` after it has succeeded."""
        self._jobs.append((write, done))
        if len(self._jobs) == 1:
            self._later(int(self._rng.random() * FSYNC))

    def _later(self, delay: Duration) -> None:
        self._scheduler.after(delay, self._in_process, self._work)

    def _work(self) -> None:
        if self._disk().full:
            self._later(RETRY)
            return
        write, done = self._jobs.popleft()
        write()
        if self._jobs:
            self._later(int(self._rng.random() * FSYNC))
        done()
