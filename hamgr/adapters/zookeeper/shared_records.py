"""Small records that any node may write, kept consistent by merging and compare-and-set.

The records are the children of one znode. An `Owner` computes the new contents of a record from its
current contents. If another node wrote first, the record is read and merged again, so no update is
lost. Changes within WAIT_S are combined into one write. After an outage, all records are read and
merged again. The owner never sees a rejected record, and does not write until it is removed.
"""

import asyncio
import logging
from collections.abc import Callable
from functools import partial
from typing import Any, Protocol

from kazoo.exceptions import BadVersionError, KazooException, NodeExistsError, NoNodeError

from hamgr.adapters.zookeeper.client import NotSent
from hamgr.adapters.zookeeper.permission import DENIED
from hamgr.adapters.zookeeper.records import RecordRejectedError, UnwritableRecordError
from hamgr.adapters.zookeeper.session import NotAnswered, ZooKeeperSession
from hamgr.adapters.zookeeper.tree import Tree

log = logging.getLogger(__name__)

WAIT_S = 0.05
"""The delay before a write, which combines the changes of one resource agent action."""
AGAIN_S = 0.5
"""The delay before an unanswered call is retried on the same connection."""
DENIED_S = 5.0
"""The delay before a denied write is retried."""
_CONFLICT = (BadVersionError, NodeExistsError, NoNodeError)


class Owner(Protocol):
    """The component that holds the local state of the records. It is called in the event loop."""

    def names(self) -> tuple[str, ...]:
        """Return the names of the records to read even if they do not exist yet."""

    def read(self, name: str, data: bytes | None) -> None:
        """Process the current contents of a record. None means that it does not exist."""

    def merged(self, name: str, data: bytes | None) -> bytes | None:
        """Return the new contents of a record, given its current data, or None for no change.

        Empty contents request one attempt to delete the record.
        """


class SharedRecords:
    """Watches and writes one set of shared records while there is a connection."""

    def __init__(self, tree: Tree, folder: str, owner: Owner) -> None:
        self._tree = tree
        self._folder = folder
        self._owner = owner
        self._session: ZooKeeperSession | None = None
        self._connection = 0
        """A connection counter, used to ignore responses from earlier connections."""
        self._known: dict[str, tuple[bytes | None, int]] = {}
        """The data and version of each record, as last read or written."""
        self._rejected: set[str] = set()
        self._reading: set[str] = set()
        self._busy: set[str] = set()
        self._due: dict[str, asyncio.TimerHandle] = {}
        self._error_logged = False

    def begin(self, session: ZooKeeperSession) -> None:
        """Read all records on a new connection, and write any pending changes."""
        self.stop()
        if not self._tree.codec.cluster_ids:
            return
        self._session = session
        self._list()
        for name in self._owner.names():
            self._read(name)

    def stop(self) -> None:
        """Forget all state after the connection is lost."""
        self._connection += 1
        self._session = None
        self._known.clear()
        self._rejected.clear()
        self._reading.clear()
        self._busy.clear()
        for timer in self._due.values():
            timer.cancel()
        self._due.clear()

    def touch(self, name: str) -> None:
        """Schedule a merge of a record, and a write if the merge changes it."""
        if name not in self._due:
            self._later(WAIT_S, name, self._write)

    def _later(self, seconds: float, name: str, then: Callable[[str], None]) -> None:
        """Schedule an action for a record, replacing any action that is already scheduled."""
        if self._session is None:
            return
        if name in self._due:
            self._due[name].cancel()

        def due() -> None:
            del self._due[name]
            then(name)

        self._due[name] = asyncio.get_running_loop().call_later(seconds, due)

    def _call(self, call: Callable[[Any], Any], then: Callable[[Any], None]) -> None:
        """Submit a call, and pass its future to `then` unless the connection has changed."""
        if self._session is None:
            return
        connection = self._connection
        future = self._session.submit(call)

        def done(answered: "asyncio.Future[Any]") -> None:
            answered.exception()  # Retrieve the exception so that asyncio does not log it.
            if connection == self._connection:
                then(answered)

        future.add_done_callback(done)

    def _watch(self, then: Callable[[], None]) -> Callable[[Any], None]:
        connection = self._connection
        return lambda event: (
            then() if connection == self._connection and event.path is not None else None
        )

    # Watching

    def _list(self) -> None:
        watch = self._watch(self._list)
        self._call(
            lambda zk: zk.get_children_async(self._tree.at(self._folder), watch=watch), self._listed
        )

    def _listed(self, answered: "asyncio.Future[Any]") -> None:
        if answered.exception() is not None:
            # The parent may be missing as long as this node is not allowed to create it.
            self._later(AGAIN_S, "", lambda _: self._list())
            return
        for name in sorted(answered.result()):
            if self._known.get(name, (None, -1))[0] is None:
                self._read(name)

    def _read(self, name: str) -> None:
        self._reading.add(name)
        watch = self._watch(partial(self._read, name))
        self._call(
            lambda zk: zk.get_async(self._tree.at(f"{self._folder}/{name}"), watch=watch),
            partial(self._on_read, name),
        )

    def _on_read(self, name: str, answered: "asyncio.Future[Any]") -> None:
        self._reading.discard(name)
        try:
            found, stat = self._tree.verify(f"{self._folder}/{name}", answered)
        except RecordRejectedError:
            self._rejected.add(name)
            self._known.pop(name, None)
            if answered.exception() is not None:  # A denied read sets no watch.
                self._later(DENIED_S, name, self._read)
            return
        except (NotSent, NotAnswered, KazooException) as error:
            self._failed(error, f"cannot read {self._folder}/{name}")
            self._later(AGAIN_S, name, self._read)
            return
        self._rejected.discard(name)
        if found is None and name not in self._owner.names():
            self._known[name] = (None, -1)
        else:
            self._store(name, *((None, -1) if found is None else (found.body, stat.version)))
        self._write(name)

    def _store(self, name: str, data: bytes | None, version: int) -> None:
        self._known[name] = (data, version)
        self._owner.read(name, data)

    # Writing

    def _write(self, name: str) -> None:
        if name in self._reading or name in self._busy:
            return  # The pending call merges the record again when it completes.
        if name not in self._known:
            if name not in self._rejected:
                self._read(name)
            elif name not in self._due:
                self._later(DENIED_S, name, self._read)
            return
        before, version = self._known[name]
        data = self._owner.merged(name, before)
        if data is None:
            return
        path = self._tree.at(f"{self._folder}/{name}")
        if not data:  # The watch reports the result.
            self._call(lambda zk: zk.delete_async(path, version), lambda answered: None)
            return
        try:
            signed = self._tree.sign(f"{self._folder}/{name}", data, version)
        except UnwritableRecordError as error:
            self._failed(error, f"cannot write {self._folder}/{name}")
            return
        self._busy.add(name)
        self._call(
            lambda zk: (
                zk.create_async(path, signed)
                if version < 0
                else zk.set_async(path, signed, version)
            ),
            partial(self._wrote, name, data),
        )

    def _wrote(self, name: str, data: bytes, answered: "asyncio.Future[Any]") -> None:
        self._busy.discard(name)
        error = answered.exception()
        if isinstance(error, DENIED):
            self._failed(error, f"not allowed to write {self._folder}/{name}")
            self._later(DENIED_S, name, self._read)
        elif isinstance(error, _CONFLICT):
            self._read(name)
        elif error is not None:
            self._failed(error, f"cannot write {self._folder}/{name}")
            self._later(AGAIN_S, name, self._read)
        else:
            self._error_logged = False
            created = isinstance(answered.result(), str)
            self._store(name, data, 0 if created else answered.result().version)
            if created:
                self._read(name)  # A new record has no watch yet.
            else:
                self.touch(name)

    def _failed(self, error: BaseException, what: str) -> None:
        if not self._error_logged and not isinstance(error, NotSent | NotAnswered):
            self._error_logged = True
            log.error("ZooKeeper: %s: %r", what, error)
