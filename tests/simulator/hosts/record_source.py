"""A model of `hamgr.agent.record_source`, which serves records from disk during a recovery.

Outside a recovery (rule 28), it only passes calls and events on, and draws no random numbers.
"""

from collections.abc import Callable, Mapping
from typing import cast

from hamgr.agent.record_source import RecordSource
from hamgr.model.effects import Op, Write
from hamgr.model.events import Event, RecordRead, WriteAnswered, ZooKeeperChanged
from hamgr.model.records import FIXED, HISTORY, PLAN, ROOT, Record
from hamgr.model.types import Instant, OpKind, Outcome
from hamgr.ports import LocalRecords
from tests.simulator.hosts.config_changes import AgentProcess
from tests.simulator.hosts.session import SimulatedSession
from tests.simulator.hosts.zookeeper import Commit, Znode

FINISH = -1
"""The number of the write that finishes a recovery. The engine uses no negative number."""


class SimulatedRecordSource:
    """The source of the records of one agent process."""

    def __init__(self, agent: AgentProcess, post: Callable[[Event], None]) -> None:
        """`post` delivers events to the engine. The session's events must go to `self.post`."""
        self._agent, self._host, self._post = agent, agent.host, post
        self._local: LocalRecords = {}
        """The records of the recovery in progress; empty if there is none."""
        self._session: SimulatedSession | None = None
        self._connected = False
        self.lost_at: Instant = 0
        """When ZooKeeper last became unusable, by the host's clock."""
        self.stored: dict[str, RecordRead] = {}
        """During a recovery: the records read from ZooKeeper on the current connection."""

    def begin(self, session: SimulatedSession) -> None:
        """Serve a new incarnation, from the disk if that has the records of a recovery."""
        self._session, self._connected, self._local = session, False, self._host.disk.recovery
        self.stored.clear()
        if self._local:
            self._later(self._post, ZooKeeperChanged(connected=True))
            self._later(self._post_local, ())

    def save(self, records: Mapping[str, Record], done: Callable[[], None]) -> None:
        """Save the first records of a recovery. They are used from the next incarnation."""
        first = {path: (0, record) for path, record in records.items()}
        self._agent.disk_writer.submit(lambda: self._save(first, (), tuple(first)), done)

    def finish(self, ops: tuple[Op, ...]) -> None:
        """Send ZooKeeper the transaction that finishes the recovery."""
        assert self._session is not None
        self._session.write(Write(write=FINISH, ops=ops))

    def post(self, event: Event) -> None:
        """Pass a session's event on, unless it is about ZooKeeper during a recovery."""
        if isinstance(event, WriteAnswered) and event.write == FINISH:
            return
        if isinstance(event, ZooKeeperChanged):
            self._connected, self.lost_at = event.connected, self._host.clock.now()
            self.stored.clear()
        if not self._local or not isinstance(event, ZooKeeperChanged | RecordRead):
            self._post(event)
        elif isinstance(event, RecordRead):
            self.stored[event.path] = event
            if event.path in (ROOT, PLAN) and self._is_superseded():
                self._on_disk(self._return_to_zookeeper)

    def write(self, write: Write) -> None:
        """Submit a transaction."""
        assert self._session is not None
        if self._local:
            session = self._session
            self._on_disk(lambda: self._write_local(write, session))
        else:
            self._session.write(write)

    def read(self, paths: tuple[str, ...]) -> None:
        """Read these records again, or all if `paths` is empty."""
        assert self._session is not None
        if self._local:
            self._later(self._post_local, paths)
        else:
            self._session.read(paths)

    def _on_disk(self, action: Callable[[], None]) -> None:
        """Run an action at the end of a disk write, where it may submit further writes."""
        self._agent.disk_writer.submit(lambda: None, action)

    def _later(self, action: Callable[..., None], argument: object) -> None:
        self._host.world.scheduler.after(0, self._agent.in_process, action, argument)

    def _post_local(self, paths: tuple[str, ...]) -> None:
        for path in paths or dict.fromkeys((*FIXED, *self._local)):
            if self._local and not path.startswith(HISTORY):
                version, record = self._local.get(path, (-1, None))
                self._post(RecordRead(path=path, record=record, version=version))

    def _write_local(self, write: Write, session: SimulatedSession) -> None:
        outcome, versions = self._commit(write.ops) if self._local else (Outcome.REFUSED, ())
        if session is self._session:  # The next incarnation numbers its writes anew.
            self._post(WriteAnswered(write=write.write, outcome=outcome, versions=versions))
        self._post_local(tuple(op.path for op in write.ops))

    def _commit(self, ops: tuple[Op, ...]) -> tuple[Outcome, tuple[int, ...]]:
        records, versions = dict(self._local), []
        for op in ops:
            version = records[op.path][0] if op.path in records else -1
            if version != (-1 if op.kind == OpKind.CREATE else op.version):
                return Outcome.CONFLICT, ()
            if op.record is not None:
                records[op.path] = (version + 1, op.record)
            elif op.kind == OpKind.DELETE:
                del records[op.path]
            versions.append(-1 if op.record is None else version + 1)
        self._local = records
        self._save(records, ops, tuple(op.path for op in ops if op.record is not None))
        return Outcome.DONE, tuple(versions)

    def _save(self, records: LocalRecords, ops: tuple[Op, ...], paths: tuple[str, ...]) -> None:
        self._host.disk.recovery = records
        changed = tuple((path, Znode(records[path][1], records[path][0])) for path in paths)
        self._host.observer.on_local_commit(Commit(self._host.name, ops, changed))

    def _is_superseded(self) -> bool:
        """Apply the real test of rule 28.7, which reads only `_local` and `stored`."""
        return RecordSource._is_superseded(cast(RecordSource, self))

    def _return_to_zookeeper(self) -> None:
        if not self._is_superseded():
            return
        root = self.stored[ROOT]
        self._local = self._host.disk.recovery = {}
        self._post(ZooKeeperChanged(connected=False))
        self._post(root)
        self._post(ZooKeeperChanged(connected=self._connected))
        self.read(())
