"""The histories of the jobs, which the agents share through ZooKeeper."""

import asyncio
from collections.abc import Callable, Iterable

import msgspec

from hamgr.drivers.settings import JobConfig
from hamgr.model.jobs import JobHistory

KEPT_S = 3600.0
"""How long the record of a removed job stays, so that a rollback does not hide its failure."""
_EMPTY = JobHistory()


class JobRecords:
    """Caches and merges one record per job for adapters.zookeeper.shared_records.

    Every agent keeps what it has read, and so restores the records if ZooKeeper loses them.
    """

    def __init__(self) -> None:
        self._histories: dict[str, JobHistory] = {}
        self._configured: set[str] = set()
        self._timers: dict[str, asyncio.TimerHandle] = {}
        self._expired: set[str] = set()
        self.publish: Callable[[str], None] = lambda name: None
        """Callback that requests a record to be written."""

    def configure(self, jobs: Iterable[JobConfig]) -> None:
        """Set the jobs, and schedule the deletion of the records of those that are removed."""
        former, self._configured = self._configured, {*map(_name, jobs)}
        self._expired -= self._configured
        for name in self._configured & self._timers.keys():
            self._timers.pop(name).cancel()
        for name in former:
            self._schedule_expiry(name)

    def _schedule_expiry(self, name: str) -> None:
        if name not in self._configured and name not in self._timers:
            self._timers[name] = asyncio.get_running_loop().call_later(KEPT_S, self._expire, name)

    def _expire(self, name: str) -> None:
        del self._timers[name]
        self._expired.add(name)
        self.publish(name)

    def history(self, job: JobConfig) -> JobHistory:
        """Return what this node knows about a job's runs."""
        return self._histories.get(_name(job), _EMPTY)

    def add(self, job: JobConfig, update: JobHistory) -> None:
        """Add to a job's history. ZooKeeper receives the change as soon as it is available."""
        self._histories[_name(job)] = self.history(job).merge(update)
        self.publish(_name(job))

    def names(self) -> tuple[str, ...]:
        """Return the names of the records that must exist."""
        return tuple(self._histories)

    def read(self, name: str, data: bytes | None) -> None:
        """Add the contents of a record that was read. None means that it does not exist."""
        self._histories[name] = self._histories.get(name, _EMPTY).merge(_decoded(data))
        if data is not None:  # The job may have been removed before this agent started.
            self._schedule_expiry(name)

    def merged(self, name: str, data: bytes | None) -> bytes | None:
        """Return the new contents of a record, given its current data, or None for no change."""
        if name in self._expired:
            # Only once, because a node that still has the job restores its record.
            self._expired.remove(name)
            self._histories.pop(name, None)
            return None if data is None else b""
        if data is None and name not in self._configured:
            self._histories.pop(name, None)
            return None
        stored = _decoded(data)
        wanted = self._histories.get(name, _EMPTY).merge(stored)
        return None if wanted == stored.merge(stored) else msgspec.json.encode(wanted)


def _name(job: JobConfig) -> str:
    return f"{job.group}:{job.name}"


def _decoded(data: bytes | None) -> JobHistory:
    """Decode a record, which the record codec has already validated."""
    return msgspec.json.decode(data, type=JobHistory) if data else _EMPTY
