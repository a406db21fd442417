"""Watches and writes the cluster's records in ZooKeeper. Implements the Coordinator port.

Three parent znodes are watched for new children, and each existing record for changes. Watches do
not survive a connection, so all records are read and posted again after each reconnect.

Reads never go back in time. A server that lags behind refuses to continue a session, and a new
session begins with a write that its server has seen (ZooKeeper's single system image).
"""

import asyncio
import functools
import logging
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any

from kazoo.exceptions import (
    BadVersionError,
    KazooException,
    NodeExistsError,
    NoNodeError,
    NotEmptyError,
    RolledBackError,
    RuntimeInconsistency,
)

from hamgr.adapters.zookeeper.access import OPEN, Access
from hamgr.adapters.zookeeper.client import NotSent
from hamgr.adapters.zookeeper.permission import DENIED, Permission
from hamgr.adapters.zookeeper.presence import SessionRecord
from hamgr.adapters.zookeeper.records import (
    ATTRIBUTES,
    DRILLS,
    FENCE_TESTS,
    JOBS,
    RecordCodec,
    RecordRejectedError,
    UnwritableRecordError,
    needs_placeholder,
)
from hamgr.adapters.zookeeper.rejections import Rejections
from hamgr.adapters.zookeeper.servers import ServerList
from hamgr.adapters.zookeeper.session import DEADLINE_S, NotAnswered, ZooKeeperSession
from hamgr.adapters.zookeeper.shared_records import Owner, SharedRecords
from hamgr.adapters.zookeeper.tree import TimedHistoryEntry, Tree, record_read
from hamgr.model.codec import encode
from hamgr.model.effects import Op, Write
from hamgr.model.events import RecordRead, WriteAnswered, ZooKeeperChanged
from hamgr.model.records import FIXED, HISTORY, MEMBERS, REQUESTS, ROOT, Root, member_path
from hamgr.model.types import NodeName, OpKind, Outcome
from hamgr.ports import Post, RejectedRecord

log = logging.getLogger(__name__)

SESSION_TIMEOUT_S = 4.0
READ_AGAIN_S = 0.2
"""The delay before an unanswered read is retried on the same connection."""
DENIED_AGAIN_S = 1.0
"""The delay before a denied read is retried. ZooKeeper does not report changes of an ACL."""
CONTRADICTIONS_MAX = 5
"""How often a write may fail for versions that the server itself has reported."""

_WATCHED = (ROOT, MEMBERS, REQUESTS)
_CONFLICT = (BadVersionError, NoNodeError, NodeExistsError, NotEmptyError, FileExistsError)
_BYSTANDERS = (RolledBackError, RuntimeInconsistency)
"""The results of the other operations in a transaction in which one operation failed."""


class ZooKeeper:
    """Implements the port Coordinator for one node."""

    def __init__(
        self,
        node: NodeName,
        nodes: Sequence[NodeName],
        cluster: str,
        hosts: Sequence[str],
        post: Post,
        *,
        codec: RecordCodec,
        session_timeout_s: float = SESSION_TIMEOUT_S,
        deadline_s: float = DEADLINE_S,
        access: Access = OPEN,
        macs: Callable[[], Sequence[str]] = tuple,
        attributes: Owner | None = None,
        fence_tests: Owner | None = None,
        drills: Owner | None = None,
        jobs: Owner | None = None,
    ) -> None:
        """`hosts` are "host:port" strings. Raises ValueError if `cluster` is not a valid znode
        name.

        The member records of `nodes` are posted even if they do not exist. `macs` returns this
        node's MAC addresses for its session record. Each `Owner` manages a set of shared records.
        """
        self._member_paths = tuple(member_path(name) for name in nodes)
        self._post = post
        self._session_timeout_s = session_timeout_s
        self._servers = ServerList(hosts)
        self._new_session = functools.partial(
            ZooKeeperSession,
            self._servers,
            timeout_s=session_timeout_s,
            deadline_s=deadline_s,
            access=access,
            changed=self._changed,
            stalled=self._stalled,
            failed=self._failed,
        )
        self._session: ZooKeeperSession | None = None
        self._tree = Tree(cluster, self._current, codec)
        self._rejections = Rejections(self._tree, lambda path: path in self._member_paths)
        self._tree.observe = self._rejections.observe
        self._cluster_ids = codec.cluster_ids
        """The cluster IDs against which the records were last verified."""
        self._prefix = self._tree.at(ROOT) + "/"
        self._permission = Permission(self._tree, access, self._submit, self._permitted)
        self._presence = SessionRecord(node, self._tree, macs)
        self._shared = {
            folder: SharedRecords(self._tree, folder, owner)
            for folder, owner in (
                (ATTRIBUTES, attributes),
                (FENCE_TESTS, fence_tests),
                (DRILLS, drills),
                (JOBS, jobs),
            )
            if owner is not None
        }
        self._connected = False
        self._usable = False
        """The state last posted to the engine: connected and permitted to write."""
        self._refusals: dict[str, str] = {}
        """The last refusal by each server during the current outage, oldest first. An empty reason
        means that the server did not answer.
        """
        self._logged: set[str] = set()
        self._replace_timer: asyncio.TimerHandle | None = None
        self._known: dict[str, tuple[RecordRead, int]] = {}
        """The last event for each path, with the ID of the transaction that wrote the znode."""
        self._posted: dict[str, None] = {}
        self._denied: set[str] = set()
        self._creating: set[asyncio.Future[Any]] = set()
        self._contradictions: Counter[tuple[tuple[str, int], ...]] = Counter()
        """How often writes have failed although they expected the paths and versions last read."""

    async def start(self) -> None:
        """Start connecting, and return without waiting."""
        self._begin()
        self._rejections.start()

    def configure(self, nodes: Sequence[NodeName]) -> None:
        """Set the names of the configured nodes."""
        self._member_paths = tuple(member_path(name) for name in nodes)

    def use_servers(self, hosts: Sequence[str]) -> None:
        """Use these "host:port" strings for the next connection. The current one stays open."""
        self._servers.configure(hosts)

    def use_keys(self, keys: Sequence[bytes]) -> None:
        """Sign with the first of `keys`, accept all of them, and verify all records again."""
        self._tree.codec.use_keys(keys)
        self._verify_again()

    def write(self, write: Write) -> None:
        """Send a transaction. Exactly one WriteAnswered is posted within the call deadline."""
        assert all(op.version >= 0 for op in write.ops if op.kind != OpKind.CREATE), write
        try:
            future = (
                _not_sent(self._permission.reason)
                if self._permission.reason
                else self._send(write.ops)
            )
        except (UnwritableRecordError, NotSent) as error:
            if isinstance(error, UnwritableRecordError):
                log.error("ZooKeeper: %s", error)
            future = _not_sent(str(error))
        future.add_done_callback(functools.partial(self._wrote, write))

    def read(self, paths: tuple[str, ...]) -> None:
        """Read these records again, or all if `paths` is empty. Each posts a RecordRead."""
        if not paths:
            self._known.clear()
            self._watch_all()
        for path in paths:
            self._read(path, force=True)

    async def history(self, limit: int) -> list[TimedHistoryEntry]:
        """Return the last `limit` history entries, oldest first. Raises like Tree."""
        return await self._tree.history(limit)

    def announce_again(self) -> None:
        """Update this node's session record if its contents have changed."""
        if self._session is not None and self._connected:
            self._presence.begin(self._session)

    def attributes_changed(self, name: str) -> None:
        """Schedule a write of the attribute record `name`, if it needs one."""
        self._touch(ATTRIBUTES, name)

    def fence_tests_changed(self, name: str) -> None:
        """Schedule a write of the fence test record `name`, if it needs one."""
        self._touch(FENCE_TESTS, name)

    def drills_changed(self, name: str) -> None:
        """Schedule a write of the drill record `name`, if it needs one."""
        self._touch(DRILLS, name)

    def jobs_changed(self, name: str) -> None:
        """Schedule a write of the job record `name`, if it needs one."""
        self._touch(JOBS, name)

    def _touch(self, folder: str, name: str) -> None:
        if folder in self._shared:
            self._shared[folder].touch(name)

    @property
    def access_error(self) -> str:
        """The reason why ZooKeeper refuses this node's connection or writes, or "" if none."""
        if self._permission.reason:
            return self._permission.reason
        reason = next(filter(None, reversed(self._refusals.values())), "")
        unreachable = ", ".join(server for server, refusal in self._refusals.items() if not refusal)
        return f"{reason}; no answer from {unreachable}" if reason and unreachable else reason

    @property
    def unresolved(self) -> dict[str, str]:
        """The error of each server name that cannot be resolved."""
        return self._servers.failures()

    def statistics(self) -> dict[str, int]:
        """Return `ping_us`, the response time of the latest ping, while there is a connection."""
        ping_s = self._servers.ping_s
        return {"ping_us": round(ping_s * 1e6)} if self._connected and ping_s is not None else {}

    @property
    def rejected(self) -> dict[str, RejectedRecord]:
        """Some of the records that are rejected now or were repaired recently, by path."""
        return self._rejections.report()

    async def remove_rejected(self) -> list[str]:
        """Delete rejected records for a rebuild, and return their paths. Raises OSError."""
        try:
            return await self._tree.remove_rejected()
        except (NotSent, NotAnswered, KazooException) as error:
            raise OSError(str(error) or type(error).__name__) from error

    @property
    def tree(self) -> Tree:
        """Direct access to the records through the agent's session."""
        return self._tree

    async def close(self, within_s: float) -> None:
        """Close the session, and return within `within_s` seconds in any case."""
        session, self._session = self._session, None
        self._connected = False
        self._servers.close()
        self._permission.stop()
        self._rejections.stop()
        self._stop_following()
        if self._replace_timer is not None:
            self._replace_timer.cancel()
        if session is not None:
            await session.close(within_s)

    # Session

    def _begin(self) -> None:
        session = self._new_session()
        session.start()
        self._session = session
        self._expect_connection()

    def _expect_connection(self) -> None:
        """Replace the client if it stays disconnected for two session timeouts."""
        loop = asyncio.get_running_loop()
        self._replace_timer = loop.call_later(2 * self._session_timeout_s, self._replace)

    def _replace(self) -> None:
        session, self._session = self._session, None
        assert session is not None and self._replace_timer is not None
        self._replace_timer.cancel()
        session.abandon()
        self._lost()
        self._begin()

    def _stalled(self, session: ZooKeeperSession) -> None:
        if session is self._session:
            log.warning("ZooKeeper does not answer; reconnecting")
            self._replace()

    def _changed(self, session: ZooKeeperSession, connected: bool) -> None:
        if session is not self._session:
            return
        assert self._replace_timer is not None
        self._replace_timer.cancel()
        self._lost()
        if not connected:
            self._expect_connection()
            return
        self._connected = True
        self._known.clear()
        self._contradictions.clear()
        self._refusals.clear()
        self._logged.clear()
        self._post_usable()
        self._permission.ask()
        self._verify_again()

    def _verify_again(self) -> None:
        """Read all records and rewrite the session record, for a new session, key or ID."""
        self._cluster_ids = self._tree.codec.cluster_ids
        if self._session is not None and self._connected:
            self._presence.begin(self._session)
            self._watch_all()
            for records in self._shared.values():
                records.begin(self._session)

    def _lost(self) -> None:
        self._permission.stop()
        self._stop_following()
        self._connected = False
        self._post_usable()

    def _stop_following(self) -> None:
        self._presence.cancel()
        for records in self._shared.values():
            records.stop()

    def _post_usable(self) -> None:
        """Post whether ZooKeeper is usable, which requires a connection and write permission.

        Records are still watched while they are only readable.
        """
        usable = self._connected and not self._permission.reason
        if usable != self._usable:
            self._usable = usable
            self._post(ZooKeeperChanged(connected=usable))

    def _permitted(self) -> None:
        """Handle a change of this node's write permission."""
        self._post_usable()
        if self._usable:
            self.announce_again()

    def _failed(self, session: ZooKeeperSession, server: str, reason: str) -> None:
        """Record a server's refusal, and log each distinct reason once per outage."""
        if session is self._session and not self._connected:
            if reason and reason not in self._logged:
                log.warning("ZooKeeper: %s", reason)
                self._logged.add(reason)
            self._refusals.pop(server, None)
            self._refusals[server] = reason

    def _current(self) -> ZooKeeperSession:
        if self._session is None or not self._connected:
            raise NotSent("no connection to ZooKeeper")
        return self._session

    def _submit(self, call: Any) -> "asyncio.Future[Any]":
        try:
            return self._current().submit(call)
        except NotSent as error:
            return _not_sent(str(error))

    # Watching

    def _watch_all(self) -> None:
        """Read and watch everything. Parents come first, so that no new child is missed."""
        for folder in _WATCHED:
            self._list(folder)
        rejected = [path for path in self._rejections.paths() if path.startswith(_WATCHED[1:])]
        for path in dict.fromkeys((*FIXED, *self._member_paths, *self._posted, *rejected)):
            self._read(path)

    def _list(self, folder: str) -> None:
        future = self._submit(
            lambda zk: zk.get_children_async(self._tree.at(folder), watch=self._children_changed)
        )
        future.add_done_callback(functools.partial(self._listed, self._session, folder))

    def _listed(
        self, session: ZooKeeperSession | None, folder: str, future: "asyncio.Future[Any]"
    ) -> None:
        error = future.exception()
        if session is not self._session or not self._connected:
            return
        if error is not None:
            if isinstance(error, NoNodeError) and self._usable:
                self._permission.ask()
            self._retry_read(error, folder or "the root", functools.partial(self._list, folder))
            return
        if folder == ROOT and ROOT not in self._posted:
            self._read(ROOT)  # A read of a missing znode has set no watch.
        for name in sorted(future.result()):
            path = f"{folder}/{name}" if folder else name
            if (folder or path in FIXED) and path not in self._posted:
                self._read(path)

    def _read(self, path: str, force: bool = False) -> None:
        future = self._submit(
            lambda zk: zk.get_async(self._tree.at(path), watch=self._record_changed)
        )
        future.add_done_callback(functools.partial(self._on_read, self._session, path, force))

    def _on_read(
        self,
        session: ZooKeeperSession | None,
        path: str,
        force: bool,
        future: "asyncio.Future[Any]",
    ) -> None:
        error = future.exception()
        if session is not self._session or not self._connected:
            return
        try:
            found, stat = self._tree.verify(path, future)
            read = record_read(path, found, stat)
        except RecordRejectedError as rejection:
            stat = future.result()[1] if error is None else None
            if error is not None:
                self._read_later(DENIED_AGAIN_S, functools.partial(self._read_denied, path))
            read = self._rejected_read(path, rejection, stat)
        except (NotSent, NotAnswered, KazooException) as failure:
            self._retry_read(failure, path, functools.partial(self._read, path, force))
            return
        self._post_record(read, stat.mzxid if stat is not None else -1, force)
        if self._cluster_ids != self._tree.codec.cluster_ids:
            self._verify_again()

    def _rejected_read(self, path: str, error: RecordRejectedError, stat: Any) -> RecordRead:
        """Return the event for a rejected record. Only the version of its znode is passed on."""
        if stat is None:
            self._denied.add(path)
        if path in FIXED or path in self._member_paths:
            version = -1 if stat is None else stat.version
            return RecordRead(path=path, record=None, version=version, rejected=error.kind)
        return RecordRead(path=path, record=None, version=-1)

    def _read_denied(self, path: str) -> None:
        """Poll a znode whose ACL forbids reading, once per interval however often it was read."""
        if path in self._denied:
            self._denied.remove(path)
            self._read(path)

    def _post_record(self, read: RecordRead, written: int, force: bool) -> None:
        path = read.path
        is_expected = path in FIXED or path in self._member_paths or path in self._posted
        if read.record is None and not (is_expected or force):
            return
        is_changed = self._known.get(path) != (read, written)
        self._known[path] = (read, written)
        if read.record is not None:
            self._posted[path] = None
        else:
            self._posted.pop(path, None)
        if is_changed or force:
            self._post(read)

    def _retry_read(self, error: BaseException, what: str, read: Any) -> None:
        """Retry a failed read, because its watch may not have been set either."""
        if not isinstance(error, NotSent | NotAnswered | NoNodeError) and what not in self._logged:
            self._logged.add(what)
            log.error("cannot read %s from ZooKeeper, retrying: %r", what, error)
        self._read_later(READ_AGAIN_S, read)

    def _read_later(self, delay_s: float, read: Any) -> None:
        session = self._session
        asyncio.get_running_loop().call_later(
            delay_s, lambda: read() if session is self._session and self._connected else None
        )

    def _record_changed(self, event: Any) -> None:
        if self._connected and event.path is not None:
            self._read(self._relative(event.path))

    def _children_changed(self, event: Any) -> None:
        if self._connected and event.path is not None:
            self._list(self._relative(event.path))

    def _relative(self, path: str) -> str:
        return path.removeprefix(self._prefix) if path.startswith(self._prefix) else ROOT

    # Writing

    def _send(self, ops: tuple[Op, ...]) -> "asyncio.Future[Any]":
        """Sign and submit a transaction. Raises UnwritableRecordError or NotSent."""
        if any(op.kind == OpKind.CREATE and needs_placeholder(op.path) for op in ops):
            (op,) = ops  # Such a record takes two steps, so it cannot be part of a transaction.
            task = asyncio.ensure_future(self._create(op))
            self._creating.add(task)
            task.add_done_callback(self._creating.discard)
            return task
        root = next((op.record for op in ops if isinstance(op.record, Root)), None)
        signed = [self._sign(op, root.cluster_id if root is not None else "") for op in ops]
        return self._submit(functools.partial(self._transaction, ops, signed))

    async def _create(self, op: Op) -> list[int]:
        assert op.record is not None
        return [await self._tree.create(op.path, op.record)]

    def _sign(self, op: Op, cluster_id: str) -> bytes:
        if op.record is None:
            return b""
        replaces = op.version if op.kind == OpKind.SET else 0 if op.path == ROOT else -1
        return self._tree.sign(op.path, encode(op.record), replaces, cluster_id)

    def _transaction(self, ops: tuple[Op, ...], signed: list[bytes], client: Any) -> Any:
        transaction = client.transaction()
        for op, data in zip(ops, signed, strict=True):
            path = self._tree.at(op.path)
            if op.kind == OpKind.CREATE and op.path == ROOT:
                # The root exists already, without data.
                transaction.set_data(path, data, version=0)
            elif op.kind == OpKind.CREATE:
                transaction.create(path, data)
            elif op.kind == OpKind.SET:
                transaction.set_data(path, data, version=op.version)
            elif op.kind == OpKind.CHECK:
                transaction.check(path, op.version)
            else:
                assert op.kind == OpKind.DELETE, op
                # A key rotation raises the versions of history entries, which no leader reads.
                transaction.delete(path, -1 if op.path.startswith(HISTORY) else op.version)
        return transaction.commit_async()

    def _wrote(self, write: Write, future: "asyncio.Future[Any]") -> None:
        if future.cancelled():
            return  # The event loop is shutting down.
        error = future.exception() or _failure(future.result())
        outcome = _outcome(error)
        versions = tuple(map(_version, write.ops, future.result())) if error is None else ()
        for op in write.ops:
            if error is None and isinstance(op.record, Root):
                self._tree.codec.adopt(op.record)  # The engine may write again before it is read.
        self._post(WriteAnswered(write=write.write, outcome=outcome, versions=versions))
        if isinstance(error, DENIED):
            self._permission.denied(error)
        if outcome in (Outcome.CONFLICT, Outcome.UNKNOWN) and self._connected:
            if isinstance(error, NoNodeError) and self._usable:
                self._permission.ask()
            self.read(tuple(op.path for op in write.ops))
            if isinstance(error, BadVersionError):
                self._leave_diverged_server(write.ops)

    def _leave_diverged_server(self, ops: tuple[Op, ...]) -> None:
        """Reconnect if a write keeps failing although it expects the versions that were read.

        The connected server answers reads, but the ensemble's leader checks writes. The two can
        disagree permanently after ZooKeeper has lost transactions (ZOOKEEPER-4785). Another server
        shows the loss, which the engine then reports (rule 25.2).
        """
        expected = tuple((op.path, op.version) for op in ops if op.kind != OpKind.CREATE)
        self._contradictions[expected] += 1
        for versions in list(self._contradictions):
            if not all(self._was_read(path, version) for path, version in versions):
                del self._contradictions[versions]
        if self._contradictions[expected] == CONTRADICTIONS_MAX:
            log.error(
                "ZooKeeper rejects writes that match the data of the connected server, so its "
                'servers have diverged; trying another server. See "If ZooKeeper has lost recent '
                'writes" in the manual'
            )
            self._replace()

    def _was_read(self, path: str, version: int) -> bool:
        """Return whether the server's latest answer for a path had this version."""
        return path in self._known and self._known[path][0].version == version


def _not_sent(reason: str) -> "asyncio.Future[Any]":
    future: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
    future.set_exception(NotSent(reason))
    return future


def _failure(results: list[Any]) -> BaseException | None:
    """Return the error that caused a transaction to fail, or None."""
    errors = [result for result in results if isinstance(result, Exception)]
    causes = [error for error in errors if not isinstance(error, _BYSTANDERS)]
    return next(iter(causes or errors), None)


def _outcome(error: BaseException | None) -> Outcome:
    if error is None:
        return Outcome.DONE
    if isinstance(error, (*_CONFLICT, *_BYSTANDERS)):
        return Outcome.CONFLICT
    if isinstance(error, (NotSent, UnwritableRecordError, *DENIED)):
        return Outcome.REFUSED
    return Outcome.UNKNOWN


def _version(op: Op, result: Any) -> int:
    """Return a record's version after an operation, or -1 for checks and deletes."""
    if isinstance(result, int) and op.kind == OpKind.CREATE:
        return result
    if op.kind == OpKind.SET or (op.kind == OpKind.CREATE and op.path == ROOT):
        return int(result.version)
    return 0 if op.kind == OpKind.CREATE else -1
