"""Reports the records that an agent has rejected, and removes those that it safely can (rule 29).

Requests, history entries and session records can be deleted at any time. Attribute and fence test
records are restored from the agents' copies after a deletion. The engine and the configuration
manager repair the remaining records.
"""

import asyncio
import contextlib
import logging
import time
from collections import deque
from collections.abc import Callable
from typing import NamedTuple

from kazoo.exceptions import KazooException

from hamgr.adapters.zookeeper.client import NotSent
from hamgr.adapters.zookeeper.records import (
    ATTRIBUTES,
    DRILLS,
    FENCE_TESTS,
    JOBS,
    SESSIONS,
    RecordRejectedError,
)
from hamgr.adapters.zookeeper.session import NotAnswered
from hamgr.adapters.zookeeper.tree import Tree
from hamgr.model.records import ESSENTIAL, HISTORY, MEMBERS, REQUESTS, ROOT
from hamgr.model.types import Rejection
from hamgr.ports import RejectedRecord

log = logging.getLogger(__name__)

REMOVE_AFTER_S = 2.0
"""The delay before a removal, during which all agents read and report the record."""
REMEMBER_S = 60.0
"""How long a repaired record is still reported, so that monitoring notices the event."""
AUDIT_S = 300.0
"""The interval at which the records that no agent watches are verified."""
REPORTED_MAX = 10
"""The most records to report, and to log per REMEMBER_S. An intruder could create thousands."""
_REMOVABLE = (REQUESTS, HISTORY, SESSIONS, ATTRIBUTES, DRILLS, FENCE_TESTS, JOBS)
_FAILURES = (NotSent, NotAnswered, KazooException)


class _Repaired(NamedTuple):
    path: str
    reason: str
    at_s: float


class Rejections:
    """The rejected records of one agent. `Tree` reports the result of every read to `observe`."""

    def __init__(self, tree: Tree, is_member: Callable[[str], bool]) -> None:
        """`is_member` returns whether a path is the member record of a configured node."""
        self._tree = tree
        self._is_member = is_member
        self._current: dict[str, RecordRejectedError] = {}
        self._repaired: deque[_Repaired] = deque(maxlen=REPORTED_MAX)
        self._logged_at: deque[float] = deque(maxlen=REPORTED_MAX)
        self._removal: asyncio.Task[None] | None = None
        self._audit: asyncio.Task[None] | None = None

    def paths(self) -> tuple[str, ...]:
        """Return the paths of the records that are rejected now."""
        return tuple(self._current)

    def report(self) -> dict[str, RejectedRecord]:
        """Return at most REPORTED_MAX current or recently repaired rejections, by path."""
        # Sorting by depth keeps a flood of requests from hiding the plan.
        report = {
            path: RejectedRecord(kind=error.kind, reason=str(error))
            for path, error in sorted(self._current.items(), key=lambda item: item[0].count("/"))
            if self._is_reportable(path, error)
        }
        for path, reason, at_s in reversed(self._repaired):
            if time.monotonic() < at_s + REMEMBER_S:
                report.setdefault(
                    path, RejectedRecord(kind=Rejection.INVALID, reason=reason, repaired=True)
                )
        return dict([*report.items()][:REPORTED_MAX])

    def observe(self, path: str, error: RecordRejectedError | None) -> None:
        """Record that a read was rejected with `error`, or found a valid record or none."""
        before = self._current.pop(path, None)
        if error is None:
            if before is not None and before.kind.is_repairable and self._is_automatic(path):
                self._repaired.append(_Repaired(path, str(before), time.monotonic()))
            return
        self._current[path] = error
        if str(before) != str(error) and self._is_reportable(path, error) and self._may_log():
            log.error("ignoring the ZooKeeper record %r, because %s", path or "root", error)
        if self._removal is None or self._removal.done():
            self._removal = asyncio.create_task(self._remove())

    def start(self) -> None:
        """Start verifying the history and the session records periodically."""
        self._audit = asyncio.create_task(self._audit_periodically())

    def stop(self) -> None:
        """Cancel all background work."""
        for task in (self._removal, self._audit):
            if task is not None:
                task.cancel()

    def _is_reportable(self, path: str, error: RecordRejectedError) -> bool:
        # A wrong key, login or cluster ID affects every record, and naming the root is enough.
        return self._tree.has_own_root or path == ROOT or error.kind is Rejection.INVALID

    def _is_automatic(self, path: str) -> bool:
        """Return whether the agents repair a record without an operator, who would know of it."""
        return path not in ESSENTIAL

    def _may_log(self) -> bool:
        now = time.monotonic()
        if len(self._logged_at) == REPORTED_MAX and now < self._logged_at[0] + REMEMBER_S:
            return False
        self._logged_at.append(now)
        return True

    def _removable(self) -> list[str]:
        return [
            path
            for path, error in self._current.items()
            if error.kind.is_repairable
            and (folder := path.partition("/")[0]) in (*_REMOVABLE, MEMBERS)
            and not (folder == MEMBERS and self._is_member(path))
        ]

    async def _remove(self) -> None:
        while paths := self._removable():
            await asyncio.sleep(REMOVE_AFTER_S)
            for path in paths:
                if self._tree.has_own_root:
                    with contextlib.suppress(*_FAILURES):
                        await self._tree.remove_if_rejected(path, repairable_only=True)

    async def _audit_periodically(self) -> None:
        await asyncio.sleep(REMEMBER_S / 4)
        while True:
            with contextlib.suppress(*_FAILURES):
                await self._tree.audit((HISTORY, SESSIONS), self.paths())
            await asyncio.sleep(AUDIT_S)
