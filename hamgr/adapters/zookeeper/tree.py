"""The layout of a cluster's znodes, and one-off reads and writes of its records."""

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from typing import Any, NamedTuple

import msgspec
from kazoo.exceptions import NodeExistsError, NoNodeError

from hamgr.adapters.zookeeper.access import OPEN, Access, AccessError
from hamgr.adapters.zookeeper.client import NotSent
from hamgr.adapters.zookeeper.session import Session
from hamgr.model.codec import decode, encode, parse_json
from hamgr.model.events import RecordRead
from hamgr.model.records import HISTORY, ROOT, Record
from hamgr.model.records import History as HistoryRecord

BASE = "/hamgr"
SESSIONS = "sessions"
ATTRIBUTES = "attributes"
"""The parent of the attribute records: one per node, and one for the whole cluster."""
FENCE_TESTS = "fence-tests"
"""The parent of the fence test records: one per node that has passed a test."""
_DIGITS_MAX = 18
"""The maximum length of a history entry's numeric name. Longer names are ignored."""


class TimedHistoryEntry(NamedTuple):
    """One history entry, with the wall-clock time at which ZooKeeper created it."""

    created_ms: int
    record: HistoryRecord


class Tree:
    """Direct reads and writes of one cluster's records.

    Every call raises NotSent without a connection, NotAnswered after a timeout, and a
    KazooException for any other error from the server.
    """

    def __init__(self, cluster: str, session: Callable[[], Session]) -> None:
        """`session` returns the current session. Raises ValueError for an invalid name."""
        if not cluster or "/" in cluster or cluster in (".", ".."):
            raise ValueError(f"a cluster cannot be named {cluster!r}")
        self._root = f"{BASE}/{cluster}"
        self._session = session

    def at(self, path: str) -> str:
        """Return the absolute ZooKeeper path for a path relative to the cluster's root."""
        return f"{self._root}/{path}" if path else self._root

    async def record(self, path: str) -> RecordRead:
        """Read one record. Also raises msgspec.MsgspecError if its data is invalid."""
        try:
            data, stat = await self._get(path)
        except NoNodeError:
            return RecordRead(path=path, record=None, version=-1)
        return decode_read(path, data, stat.version)

    async def names(self, folder: str) -> list[str]:
        """Return the sorted children of a znode, or an empty list if it does not exist."""
        try:
            found = await self._session().submit(lambda zk: zk.get_children_async(self.at(folder)))
        except NoNodeError:
            return []
        return sorted(found)

    async def history(self, limit: int) -> list[TimedHistoryEntry]:
        """Return the readable entries among the last `limit` of the history, oldest first."""
        revisions = sorted(
            int(name)
            for name in await self.names(HISTORY)
            if name.isdecimal() and len(name) <= _DIGITS_MAX
        )
        paths = [f"{HISTORY}/{revision}" for revision in revisions[-limit:]]
        found = await asyncio.gather(*(self._history_entry(path) for path in paths))
        return [entry for entry in found if entry is not None]

    async def sessions(self) -> dict[str, dict[str, Any]]:
        """Return the session record of each connected agent. An unreadable record is empty."""
        return await self._fields(SESSIONS)

    async def fence_tests(self) -> dict[str, dict[str, Any]]:
        """Return the fields of each node's fence test record. An unreadable record is empty."""
        return await self._fields(FENCE_TESTS)

    async def _fields(self, folder: str) -> dict[str, dict[str, Any]]:
        records = {}
        for name in await self.names(folder):
            try:
                data, _ = await self._get(f"{folder}/{name}")
            except NoNodeError:
                continue  # The record has been deleted.
            try:
                records[name] = parse_json(data)
            except msgspec.MsgspecError:
                records[name] = {}
        return records

    async def create(self, path: str, record: Record) -> None:
        """Create a record, such as an operator's request. Raises FileExistsError if it exists.

        After NotAnswered, read the record to find out whether it was created.
        """
        try:
            await self._session().submit(lambda zk: zk.create_async(self.at(path), encode(record)))
        except NodeExistsError:
            raise FileExistsError(path) from None

    async def put(self, path: str, record: Record, version: int) -> None:
        """Replace a record if it has this version. Raises BadVersionError otherwise."""
        await self._session().submit(
            lambda zk: zk.set_async(self.at(path), encode(record), version)
        )

    async def _get(self, path: str) -> Any:
        return await self._session().submit(lambda zk: zk.get_async(self.at(path)))

    async def _history_entry(self, path: str) -> TimedHistoryEntry | None:
        try:
            data, stat = await self._get(path)
            record = decode(path, data)
        except (NoNodeError, msgspec.MsgspecError):
            return None  # The entry has been pruned, or has another format.
        assert isinstance(record, HistoryRecord)
        return TimedHistoryEntry(stat.ctime, record)


def decode_read(path: str, data: bytes, version: int) -> RecordRead:
    """Decode a znode into a RecordRead event. Raises msgspec.MsgspecError for invalid data.

    A root znode without data counts as missing, because agents create it before its record.
    """
    if path == ROOT and not data:
        return RecordRead(path=path, record=None, version=-1)
    return RecordRead(path=path, record=decode(path, data), version=version)


@asynccontextmanager
async def connected(
    hosts: Sequence[str],
    cluster: str,
    *,
    within_s: float = 5.0,
    session_timeout_s: float = 4.0,
    access: Access = OPEN,
) -> AsyncIterator[Tree]:
    """Yield a Tree with its own session, for use by a command.

    Raises NotSent, with the reason, if a local certificate or password file is unusable or if no
    server accepts the connection within `within_s` seconds.
    """
    try:
        access.check()
    except AccessError as error:
        raise NotSent(str(error)) from error
    up = asyncio.Event()
    refusals: dict[str, str] = {}
    session = Session(
        hosts,
        timeout_s=session_timeout_s,
        access=access,
        changed=lambda _, is_connected: up.set() if is_connected else up.clear(),
        stalled=lambda _: None,
        failed=lambda _, server, reason: refusals.update({server: reason}),
    )
    tree = Tree(cluster, lambda: session)
    session.start()
    try:
        try:
            async with asyncio.timeout(within_s):
                await up.wait()
        except TimeoutError:
            raise NotSent(
                "; ".join(dict.fromkeys(filter(None, refusals.values())))
                or f"no ZooKeeper server ({', '.join(hosts)}) answered within {within_s:g} s"
            ) from None
        yield tree
    finally:
        await session.close(1.0)
