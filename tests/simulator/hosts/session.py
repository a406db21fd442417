"""A model of `hamgr.adapters.zookeeper` and kazoo, implementing `hamgr.ports.Coordinator`.

Every write gets exactly one answer. The outcome is UNKNOWN if the call times out or the connection
breaks, and the write may still be committed. Records are followed with watches and are read again
after each reconnect, conflict and unknown outcome.

Like the adapter, the client starts every connection with a write. That write waits for the leader,
so later reads are at least as recent as the connection. The client is replaced if it receives no
reply within the call deadline, or has no connection for twice the session timeout.

The model differs in one harmless way: it delivers a late read result where the adapter would repeat
the read.
"""

import enum
import random
from collections.abc import Callable
from typing import Any

from hamgr.model.effects import Write
from hamgr.model.events import Event, RecordRead, WriteAnswered, ZooKeeperChanged
from hamgr.model.records import FIXED, member_path
from hamgr.model.types import MICROSECOND, MILLISECOND, SECOND, Duration, NodeName, Outcome
from tests.simulator.hosts.clock import Action, Scheduler
from tests.simulator.hosts.connection import FOLDERS, Connection, folder_of
from tests.simulator.hosts.zookeeper import MISSING, Admission, Ensemble, Server, Znode

CALL_DEADLINE = 1 * SECOND
SESSION_TIMEOUT = 4 * SECOND
PING_SHARE = 3
"""Pings per session timeout. The connection is closed if one is unanswered at the next."""
SESSIONS = "sessions"


class ConnectionState(enum.Enum):
    """The connection states of kazoo."""

    CONNECTED = enum.auto()
    SUSPENDED = enum.auto()
    """Disconnected. The client cannot know whether its session is alive until it reconnects."""
    LOST = enum.auto()
    """No session exists yet, or a server has reported it as expired."""


class SimulatedSession:
    """The ZooKeeper client of one agent process. It reports all results through `post`."""

    def __init__(
        self,
        scheduler: Scheduler,
        rng: random.Random,
        ensemble: Ensemble,
        node: NodeName,
        nodes: tuple[NodeName, ...],
        path_open: Callable[[Server, bool], bool],
        post: Callable[[Event], None],
        in_process: Callable[..., None],
        timeout: Duration = SESSION_TIMEOUT,
    ) -> None:
        self.scheduler = scheduler
        self.path_open = path_open
        self.states = [ConnectionState.LOST]
        """All connection states so far, ending with the current state."""
        self.number = 0
        """The session id, or 0 if there is no session."""
        self.slowness: Duration = 0
        self._rng = rng
        self._ensemble = ensemble
        self._node = node
        self._post = post
        self._in_process = in_process
        """Runs an action in the client's process, waiting while the process is frozen."""
        self._timeout = timeout
        self._member_paths = tuple(member_path(name) for name in nodes)
        self._connection: Connection | None = None
        self._pending: dict[int, Write] = {}
        self._known: dict[str, Znode] = {}
        self._reported: dict[str, None] = {}
        self._last_zxid = 0
        """The highest transaction count seen in a reply (ZooKeeper's last seen zxid)."""
        self._last_reply = -1
        self._attempts = 0
        """Counts connection attempts, so that callbacks of earlier attempts can be ignored."""

    def start(self) -> None:
        """Start connecting after a short random delay."""
        self._begin(int(self._rng.random() * 50 * MILLISECOND))

    def delay(self) -> Duration:
        """Return a random one-way message delay, including part of an fsync."""
        delay = 300 * MICROSECOND + int(self._rng.random() * 2 * MILLISECOND)
        if self._rng.random() < 0.01:
            delay += int(self._rng.random() * 100 * MILLISECOND)
        if self.slowness:
            delay += int(self._rng.random() * self.slowness)
        return delay

    def write(self, write: Write) -> None:
        """Send one transaction."""
        connection = self._connection
        if connection is None:
            self.scheduler.after(0, self._answer_refused, write.write)
            return
        self._pending[write.write] = write
        connection.request(self._serve_write, connection, write, needs_leader=True)
        self.scheduler.after(
            CALL_DEADLINE,
            self._in_process,
            self._give_up,
            connection,
            write.write,
            self.scheduler.now,
        )

    def read(self, paths: tuple[str, ...]) -> None:
        """Read records and report them even if unchanged. With no paths, read all records."""
        if self._connection is None:
            return
        if not paths:
            self._known.clear()
            self._follow(self._connection)
        for path in paths:
            self._read(self._connection, path, force=True)

    def end(self, flush: bool) -> None:
        """Drop the client without closing its session. With `flush`, sent requests still arrive."""
        self._attempts += 1
        if self._connection is not None:
            self._connection.close(flush)
            self._connection = None

    def close(self) -> None:
        """Close the session cleanly, which deletes its ephemeral znodes at once."""
        if self._connection is not None:
            self._connection.request(self._ensemble.end_session, self.number, needs_leader=True)
        self.end(flush=True)

    # ---- connecting

    def _begin(self, pause: Duration) -> None:
        self._attempts += 1
        self.scheduler.after(pause, self._in_process, self._try_to_connect, self._attempts)
        self.scheduler.after(2 * self._timeout, self._in_process, self._replace_if, self._attempts)

    def _try_to_connect(self, attempt: int) -> None:
        if attempt != self._attempts:
            return
        server = self._rng.choice(self._ensemble.servers)
        if server.up and self.path_open(server, True) and self.path_open(server, False):
            self.scheduler.after(2 * self.delay(), self._in_process, self._arrive, server, attempt)
        else:
            self._try_again(attempt)

    def _try_again(self, attempt: int) -> None:
        pause = int((0.1 + 0.3 * self._rng.random()) * SECOND)
        self.scheduler.after(pause, self._in_process, self._try_to_connect, attempt)

    def _arrive(self, server: Server, attempt: int) -> None:
        if attempt != self._attempts:
            return
        if self.number:
            admission = self._ensemble.resume(server, self.number, self._last_zxid)
        elif self._ensemble.serves(server):
            self.number = self._ensemble.open_session(server, self._timeout)
            admission = Admission.IN
        else:
            admission = Admission.REFUSED
        if admission is Admission.IN:
            self._connected(server)
            return
        if admission is Admission.EXPIRED:
            self.number = self._last_zxid = 0
            self.states.append(ConnectionState.LOST)
        self._try_again(attempt)

    def _connected(self, server: Server) -> None:
        self._attempts += 1
        connection = self._connection = Connection(self, self._ensemble, server, self.number)
        self.states.append(ConnectionState.CONNECTED)
        self._known.clear()
        self._post(ZooKeeperChanged(connected=True))
        if connection is self._connection:
            self._call(connection, self._serve_announcement, connection, needs_leader=True)
            self._follow(connection)
            self._ping(connection)

    def connection_lost(self, connection: Connection) -> None:
        """Handle the loss of a connection, and reconnect."""
        self._in_process(self._disconnect, connection)

    def _disconnect(self, connection: Connection) -> None:
        if connection is self._connection:
            self.states.append(ConnectionState.SUSPENDED)
            self._report_disconnect(connection)
            self._begin(0)

    def _replace_if(self, attempt: int) -> None:
        """Start over with a new ZooKeeper session if the client is still disconnected.

        The old session must have expired by now.
        """
        if attempt == self._attempts:
            self._forget_session()

    def _stalled(self, connection: Connection) -> None:
        """Replace a client that receives no replies. The new client opens a new session."""
        self._report_disconnect(connection)
        self._forget_session()

    def _forget_session(self) -> None:
        self.number = self._last_zxid = 0
        self.states.append(ConnectionState.LOST)
        self._begin(0)

    def _report_disconnect(self, connection: Connection) -> None:
        """Report the disconnect and fail pending writes, in random order like the real client."""
        connection.close(self._rng.random() < 0.5)
        self._connection = None
        events: list[Event] = [
            WriteAnswered(write=number, outcome=Outcome.UNKNOWN) for number in self._pending
        ]
        self._pending.clear()
        position = len(events) if self._rng.random() < 0.5 else 0
        events.insert(position, ZooKeeperChanged(connected=False))
        for event in events:
            self._post(event)

    def _ping(self, connection: Connection) -> None:
        if connection is not self._connection:
            return
        answered: list[bool] = []
        connection.request(connection.reply, answered.append, True)
        self.scheduler.after(
            self._timeout // PING_SHARE, self._in_process, self._check_ping, connection, answered
        )

    def _check_ping(self, connection: Connection, answered: list[bool]) -> None:
        if answered:
            self._ping(connection)
        else:
            self._disconnect(connection)

    # ---- server side

    def _serve_announcement(self, connection: Connection) -> None:
        if not self._is_at(connection):
            return
        self._ensemble.sync(connection.server)
        self._ensemble.announce(connection.server, connection.session, f"{SESSIONS}/{self._node}")
        connection.reply(_ignore)

    def _serve_write(self, connection: Connection, write: Write) -> None:
        if self._is_at(connection):
            outcome, versions = self._ensemble.transact(connection.server, self._node, write.ops)
            connection.reply(self._in_process, self._answer, connection, write, outcome, versions)

    def _is_at(self, connection: Connection) -> bool:
        """Return whether ZooKeeper still associates the session with the server of this connection.

        If not, close the connection.
        """
        taken = self._ensemble.is_at(connection.server, connection.session)
        if not taken:
            connection.dropped()
        return taken

    def _serve_read(self, connection: Connection, path: str, force: bool) -> None:
        stored = connection.server.view.get(path, MISSING)
        if stored.version >= 0:
            connection.watch_record(path)  # the parent's child watch covers missing znodes
        connection.reply(self._in_process, self._learn, connection, path, stored, force)

    def _serve_list(self, connection: Connection, folder: str) -> None:
        connection.watch_folder(folder)
        children = sorted(path for path in connection.server.view if folder_of(path) == folder)
        connection.reply(self._in_process, self._listed, connection, folder, children)

    # ---- watches

    def _follow(self, connection: Connection) -> None:
        for folder in FOLDERS:
            self._list(connection, folder)
        for path in dict.fromkeys((*FIXED, *self._member_paths, *self._reported)):
            self._read(connection, path)

    def _list(self, connection: Connection, folder: str) -> None:
        self._call(connection, self._serve_list, connection, folder)

    def _read(self, connection: Connection, path: str, force: bool = False) -> None:
        self._call(connection, self._serve_read, connection, path, force)

    def record_changed(self, connection: Connection, path: str) -> None:
        """Read a record after its watch has fired, which also sets the watch again."""
        self._in_process(self._if_connected, self._read, connection, path)

    def folder_changed(self, connection: Connection, folder: str) -> None:
        """List a znode's children after its watch has fired, which also sets the watch again."""
        self._in_process(self._if_connected, self._list, connection, folder)

    def _if_connected(self, action: Action, connection: Connection, path: str) -> None:
        if connection is self._connection:
            action(connection, path)

    def _listed(self, connection: Connection, folder: str, children: list[str]) -> None:
        for path in children:
            if (
                connection is self._connection
                and (folder or path in FIXED)
                and path not in self._reported
            ):
                self._read(connection, path)

    def _learn(self, connection: Connection, path: str, stored: Znode, force: bool) -> None:
        if connection is not self._connection or not (force or self._known.get(path) != stored):
            return
        self._known[path] = stored
        if stored.record is None:
            self._reported.pop(path, None)
            self._post(RecordRead(path=path, record=None, version=-1))
        else:
            self._reported[path] = None
            self._post(RecordRead(path=path, record=stored.record, version=stored.version))

    # ---- calls

    def on_reply(self, applied: int) -> None:
        """Note that a ZooKeeper server has replied and has applied `applied` transactions."""
        self._last_zxid = max(self._last_zxid, applied)
        self._last_reply = self.scheduler.now

    def _call(
        self, connection: Connection, action: Action, *args: Any, needs_leader: bool = False
    ) -> None:
        connection.request(action, *args, needs_leader=needs_leader)
        self.scheduler.after(
            CALL_DEADLINE, self._in_process, self._late, connection, self.scheduler.now
        )

    def _late(self, connection: Connection, sent: int) -> None:
        """Handle a ZooKeeper call's timeout: replace the client if no reply has arrived since the
        call.
        """
        if connection is self._connection and self._last_reply < sent:
            self._stalled(connection)

    def _answer_refused(self, number: int) -> None:
        self._in_process(self._post, WriteAnswered(write=number, outcome=Outcome.REFUSED))

    def _answer(
        self, connection: Connection, write: Write, outcome: Outcome, versions: tuple[int, ...]
    ) -> None:
        if self._pending.pop(write.write, None) is None:
            return
        self._post(WriteAnswered(write=write.write, outcome=outcome, versions=versions))
        if outcome is Outcome.CONFLICT and connection is self._connection:
            self.read(tuple(op.path for op in write.ops))

    def _give_up(self, connection: Connection, number: int, sent: int) -> None:
        if number not in self._pending:
            return
        self._late(connection, sent)
        write = self._pending.pop(number, None)
        if write is not None:
            self._post(WriteAnswered(write=number, outcome=Outcome.UNKNOWN))
            self.read(tuple(op.path for op in write.ops))


def _ignore() -> None:
    """Ignore a reply."""
