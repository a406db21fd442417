"""The layout of a cluster's znodes, and one-off reads and writes of its records."""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import asynccontextmanager
from operator import methodcaller
from typing import Any, NamedTuple

from kazoo.exceptions import BadVersionError, NoAuthError, NodeExistsError, NoNodeError

from hamgr.adapters.zookeeper.access import OPEN, Access, AccessError
from hamgr.adapters.zookeeper.client import NotSent
from hamgr.adapters.zookeeper.records import (
    ATTRIBUTES,
    DRILLS,
    FENCE_TESTS,
    JOBS,
    PLACEHOLDER,
    SESSIONS,
    AgentSession,
    RecordCodec,
    RecordRejectedError,
    Verified,
    Znode,
    needs_placeholder,
)
from hamgr.adapters.zookeeper.servers import ServerList
from hamgr.adapters.zookeeper.session import DEADLINE_S, ZooKeeperSession
from hamgr.model.codec import encode
from hamgr.model.drill import DrillResult
from hamgr.model.events import RecordRead
from hamgr.model.records import (
    ESSENTIAL,
    FIXED,
    HISTORY,
    MEMBERS,
    PLAN,
    REQUESTS,
    ROOT,
    Record,
    Request,
    Root,
)
from hamgr.model.records import History as HistoryRecord
from hamgr.model.types import SECOND, NodeName, Rejection, RequestState
from hamgr.ports import FenceTestRecord

BASE = "/hamgr"
_RESTART_LOCK = "/hamgr-server-restart"
FOLDERS = (MEMBERS, REQUESTS, HISTORY, SESSIONS, ATTRIBUTES, FENCE_TESTS, DRILLS, JOBS)
_DIGITS_MAX = 18
"""The maximum length of a history entry's numeric name. Longer names are ignored."""


class TimedHistoryEntry(NamedTuple):
    """One history entry, with the wall-clock time at which ZooKeeper created it."""

    created_ms: int
    record: HistoryRecord


class Tree:
    """Direct reads and writes of one cluster's records.

    All znode data passes through `verify` or `sign`. Every call raises NotSent without a
    connection, NotAnswered after a timeout, and a KazooException for any other error from the
    server. Writes also raise UnwritableRecordError.
    """

    def __init__(
        self, cluster: str, session: Callable[[], ZooKeeperSession], codec: RecordCodec
    ) -> None:
        """`session` returns the current session. Raises ValueError for an invalid name."""
        if not cluster or "/" in cluster or cluster in (".", ".."):
            raise ValueError(f"a cluster cannot be named {cluster!r}")
        self._root = f"{BASE}/{cluster}"
        self._session = session
        self.codec = codec
        self._created: dict[str, int] = {}
        """The czxid of each znode, as last read."""
        self.has_own_root = False
        """The root record, as last read, is authentic and names this cluster."""
        self.observe: Callable[[str, RecordRejectedError | None], None] = lambda path, error: None
        """Called for each znode that was read, with the reason if its record was rejected."""

    def at(self, path: str) -> str:
        """Return the absolute ZooKeeper path for a path relative to the cluster's root."""
        return f"{self._root}/{path}" if path else self._root

    def verify(self, path: str, answered: "asyncio.Future[Any]") -> tuple[Verified | None, Any]:
        """Return the record in a completed read, and the znode's stat.

        Both are None if the znode does not exist. The record alone is None if it has not been
        written yet. Raises RecordRejectedError, or the error with which the read failed.
        """
        try:
            found, stat = self._verify(path, answered)
        except RecordRejectedError as error:
            self.has_own_root &= path != ROOT
            self.observe(path, error)
            raise
        if path == ROOT:
            self.has_own_root = found is not None and self.codec.adopt(found.value)
        self.observe(path, None)
        return found, stat

    def _verify(self, path: str, answered: "asyncio.Future[Any]") -> tuple[Verified | None, Any]:
        try:
            data, stat = answered.result()
        except NoNodeError:
            self._created.pop(path, None)
            return None, None
        except NoAuthError:
            raise RecordRejectedError(Rejection.ACL, "its ACL forbids reading it") from None
        if not path.startswith(HISTORY):  # Entries are pruned unread, and would accumulate here.
            self._created[path] = stat.czxid
        return self.codec.verify(path, Znode(data, stat.version, stat.czxid)), stat

    def sign(self, path: str, body: bytes, replaces: int, cluster_id: str = "") -> bytes:
        """Return the data that replaces version `replaces` of a znode, or creates it if -1.

        Raises NotSent for a plan whose znode has not been read yet, because it could be replayed.
        """
        if replaces < 0:
            self._created.pop(path, None)
        elif path == PLAN and path not in self._created:
            raise NotSent("the plan has not been read yet")
        return self.codec.sign(path, body, replaces + 1, self._created.get(path, 0), cluster_id)

    async def read(self, path: str) -> tuple[Verified | None, Any]:
        """Read a znode. Returns and raises like `verify`."""
        answered = asyncio.ensure_future(
            self._session().submit(lambda zk: zk.get_async(self.at(path)))
        )
        with contextlib.suppress(NoNodeError, NoAuthError):
            await answered
        return self.verify(path, answered)

    async def record(self, path: str) -> RecordRead:
        """Read one record. Also raises RecordRejectedError."""
        return record_read(path, *await self.read(path))

    async def names(self, folder: str) -> list[str]:
        """Return the sorted children of a znode, or an empty list if it does not exist."""
        try:
            found = await self._session().submit(lambda zk: zk.get_children_async(self.at(folder)))
        except NoNodeError:
            return []
        return sorted(found)

    async def open_znodes(self) -> list[str]:
        """Return the cluster's root and those of its children whose ACL admits any client."""
        found = []
        for path in map(self.at, (ROOT, *await self.names(ROOT))):
            with contextlib.suppress(NoNodeError):
                acl, _ = await self._session().submit(methodcaller("get_acls_async", path))
                if any(entry.id.scheme == "world" for entry in acl):
                    found.append(path)
        return found

    async def reconfigure(self, members: str, version: int) -> None:
        """Replace the ensemble's members, provided that their list still has this version."""
        await self._session().submit(methodcaller("reconfig_async", None, None, members, version))

    async def try_restart_lock(self) -> bool:
        """Return whether this session has the ensemble's restart lock, which ends with it."""
        session = self._session()
        with contextlib.suppress(NodeExistsError):
            await session.submit(methodcaller("create_async", _RESTART_LOCK, ephemeral=True))
        stat = await session.submit(methodcaller("exists_async", _RESTART_LOCK))
        return stat is not None and stat.ephemeralOwner == session.id

    async def history(self, limit: int) -> list[TimedHistoryEntry]:
        """Return the last `limit` history entries that are not rejected, oldest first."""
        names = [
            name
            for name in await self.names(HISTORY)
            if name.isdecimal() and len(name) <= _DIGITS_MAX
        ]
        entries: list[TimedHistoryEntry] = []
        for name in sorted(names, key=int, reverse=True):
            if len(entries) == limit:
                break
            found, stat = await self._read_valid(f"{HISTORY}/{name}")
            if found is not None:
                entries.append(TimedHistoryEntry(stat.ctime, found.value))
        return entries[::-1]

    async def sessions(self) -> dict[NodeName, AgentSession]:
        """Return the session record of each connected agent, except rejected records."""
        return await self.children(SESSIONS)

    async def fence_tests(self) -> dict[NodeName, FenceTestRecord]:
        """Return each node's fence test record, except rejected records."""
        return await self.children(FENCE_TESTS)

    async def drills(self) -> list[DrillResult]:
        """Return the results of the latest drills, unless their record is rejected."""
        records = await self.children(DRILLS)
        return [result for record in records.values() for result in record.results]

    async def children(self, folder: str) -> dict[str, Any]:
        """Return the decoded records below a znode by name, except rejected records."""
        records = {}
        for name in await self.names(folder):
            found, _ = await self._read_valid(f"{folder}/{name}")
            if found is not None:
                records[name] = found.value
        return records

    async def create(self, path: str, record: Record) -> int:
        """Create a record and return its version. Raises FileExistsError if the record exists.

        After NotAnswered, repeat the call. FileExistsError then means that the first one worked.
        """
        if not needs_placeholder(path):
            if not await self.create_znode(path, encode(record)):
                raise FileExistsError(path)
            return 0
        await self.create_znode(path, PLACEHOLDER)
        try:
            found, stat = await self.read(path)
            if found is not None:
                raise FileExistsError(path)
            if stat is None:
                raise NoNodeError(path)
            await self.replace(path, encode(record), stat)
        except (RecordRejectedError, BadVersionError):
            raise FileExistsError(path) from None
        return 1

    async def start_over(self, root: Root) -> None:
        """Delete all of the cluster's znodes, and create its root record. No agent may run."""
        await self._delete_below(ROOT)
        await self._session().submit(methodcaller("ensure_path_async", BASE))
        self.codec.adopt(root)
        await self.create(ROOT, root)

    async def _delete_below(self, path: str) -> None:
        for name in await self.names(path):
            await self._delete_below(f"{path}/{name}" if path else name)
        with contextlib.suppress(NoNodeError):
            await self._session().submit(methodcaller("delete_async", self.at(path)))

    async def create_znode(self, path: str, body: bytes, *, ephemeral: bool = False) -> bool:
        """Create a znode with a signed JSON record. Return False if the znode exists."""
        data = self.codec.sign(path, body, 0, 0)
        try:
            await self._session().submit(
                lambda zk: zk.create_async(self.at(path), data, ephemeral=ephemeral)
            )
        except NodeExistsError:
            return False
        return True

    async def replace(self, path: str, body: bytes, stat: Any) -> None:
        """Replace the record that was read with `stat`. Raises BadVersionError if it changed."""
        data = self.codec.sign(path, body, stat.version + 1, stat.czxid)
        await self._session().submit(lambda zk: zk.set_async(self.at(path), data, stat.version))

    async def audit(self, folders: Iterable[str], paths: Iterable[str] = ()) -> None:
        """Read all records in `folders` and at `paths`, so that `observe` learns their state."""
        listed = [f"{folder}/{name}" for folder in folders for name in await self.names(folder)]
        for path in dict.fromkeys((*listed, *paths)):
            await self._read_valid(path)

    async def sign_again(self) -> None:
        """Rewrite every valid record that is not signed with the signing key (rule 29.7)."""
        async for path in self._paths():
            while True:
                found, stat = await self._read_valid(path)
                if found is None or found.key == self.codec.signing_key:
                    break
                with contextlib.suppress(BadVersionError, NoNodeError):
                    await self.replace(path, found.body, stat)

    async def remove_rejected(self) -> list[str]:
        """Delete the rejected records that a rebuild does not write, and return their paths."""
        await self._read_valid(ROOT)
        return [
            path
            async for path in self._paths()
            if self.has_own_root
            and path not in ESSENTIAL
            and await self.remove_if_rejected(path, repairable_only=False)
        ]

    async def remove_if_rejected(self, path: str, *, repairable_only: bool) -> bool:
        """Delete a znode if its record is still rejected. Return whether it was."""
        # The version is read first, so that a valid record that is written meanwhile survives.
        version = await self._version(path)
        try:
            await self.read(path)
        except RecordRejectedError as error:
            if version is not None and (error.kind.is_repairable or not repairable_only):
                with contextlib.suppress(BadVersionError, NoNodeError):
                    await self._session().submit(lambda zk: zk.delete_async(self.at(path), version))
                    self.observe(path, None)
                    return True
        return False

    async def _version(self, path: str) -> int | None:
        try:
            stat = await self._session().submit(lambda zk: zk.exists_async(self.at(path)))
        except NoAuthError:
            return -1  # Since ZooKeeper 3.8.4, this call needs the permission to read.
        return None if stat is None else int(stat.version)

    async def _paths(self) -> AsyncIterator[str]:
        """Yield the path of every record, starting with the root."""
        for path in FIXED:
            yield path
        for folder in FOLDERS:
            for name in await self.names(folder):
                yield f"{folder}/{name}"

    async def _read_valid(self, path: str) -> tuple[Verified | None, Any]:
        try:
            return await self.read(path)
        except RecordRejectedError:
            return None, None


def record_read(path: str, found: Verified | None, stat: Any) -> RecordRead:
    """Return the event for a result of `Tree.verify`. An unwritten record counts as missing."""
    if found is None:
        return RecordRead(path=path, record=None, version=-1)
    record = found.value
    submitted_at = None
    if isinstance(record, Request) and record.submitted_at and record.state == RequestState.OPEN:
        submitted_at = record.submitted_at * SECOND - time.time_ns() + time.monotonic_ns()
    return RecordRead(path=path, record=record, version=stat.version, submitted_at=submitted_at)


@asynccontextmanager
async def connected(
    hosts: Sequence[str],
    cluster: str,
    keys: Sequence[bytes],
    *,
    within_s: float = 5.0,
    deadline_s: float = DEADLINE_S,
    session_timeout_s: float = 4.0,
    access: Access = OPEN,
) -> AsyncIterator[Tree]:
    """Yield a Tree with its own session, for use by a command. The first of `keys` signs.

    Raises NotSent, with the reason, if a local certificate or password file is unusable or if no
    server accepts the connection within `within_s` seconds.
    """
    try:
        access.check()
    except AccessError as error:
        raise NotSent(str(error)) from error
    up = asyncio.Event()
    refusals: dict[str, str] = {}
    servers = ServerList(hosts)
    session = ZooKeeperSession(
        servers,
        timeout_s=session_timeout_s,
        deadline_s=deadline_s,
        access=access,
        changed=lambda _, is_connected: up.set() if is_connected else up.clear(),
        stalled=lambda _: None,
        failed=lambda _, server, reason: refusals.update({server: reason}),
    )
    tree = Tree(cluster, lambda: session, RecordCodec(cluster, keys))
    session.start()
    try:
        if not await _wait_connected(up, servers, within_s):
            reasons = [
                "; ".join(dict.fromkeys(filter(None, refusals.values())))
                or f"no ZooKeeper server ({', '.join(hosts)}) answered within {within_s:g} s",
                *(f"cannot resolve {name}: {error}" for name, error in servers.failures().items()),
            ]
            raise NotSent("; ".join(reasons))
        with contextlib.suppress(RecordRejectedError):
            await tree.read(ROOT)  # The cluster ID is needed to verify the other records.
        yield tree
    finally:
        servers.close()
        await session.close(1.0)


async def _wait_connected(up: asyncio.Event, servers: ServerList, within_s: float) -> bool:
    """Wait for a connection, and twice more as long if a lookup was in progress meanwhile.

    The resolver needs 5 s to give up on each name server that is down (resolv.conf(5)).
    """
    for _ in range(3):
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(within_s / 2):
                await up.wait()
        was_resolving = servers.awaits_lookup
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(within_s / 2):
                await up.wait()
        if up.is_set() or not was_resolving:
            break
    return up.is_set()
