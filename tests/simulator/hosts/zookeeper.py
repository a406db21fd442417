"""A model of a ZooKeeper ensemble: linearizable transactions, elections, sessions, stale reads.

There is one committed tree, and each server has a view of it that can lag. A server that has lost
its quorum serves stale reads for up to 11 s (measured with ZooKeeper 3.8) before it drops its
clients. A former leader even accepts reconnects during that time. An election takes 1 to 4 s,
during which no write is committed and no session is created or expired.

tests/integration/zookeeper/test_model.py compares the model with real servers. The model makes
three simplifications. Parent znodes always exist, because every client creates them before it
writes. A session's ephemeral znode is empty and replaces an older one atomically, because no
protocol rule depends on it. A write in progress on a failing leader is committed immediately or
never, because clients cannot observe the difference during an election.
"""

import enum
import random
from collections.abc import Callable
from typing import NamedTuple, Protocol

from hamgr.model.codec import decode, encode
from hamgr.model.effects import Op
from hamgr.model.records import ROOT, Record
from hamgr.model.types import MILLISECOND, SECOND, Duration, Instant, NodeName, OpKind, Outcome
from tests.simulator.hosts.clock import Scheduler

ELECTION_MIN = 1 * SECOND
ELECTION_SPREAD = 3 * SECOND
STALE_MIN = 500 * MILLISECOND
STALE_SPREAD = 10_500 * MILLISECOND
LAG_SPREAD = 3 * MILLISECOND
LAG_SHARE = 0.02
LAG_LONG = 200 * MILLISECOND
TICK = 500 * MILLISECOND
"""The default `tickTime` of `hamgr init`. Sessions expire on a tick and last at least two ticks."""


class Znode(NamedTuple):
    """The content and metadata of a znode."""

    record: Record | None
    version: int
    written: int = 0
    """The number of the transaction that last modified the znode (mzxid)."""
    owner: int = 0
    """The session that owns an ephemeral znode, or 0."""


MISSING = Znode(None, -1)
FOLDER = Znode(None, 0)
"""The root znode before it holds a record. It exists and therefore has a version."""


class Commit(NamedTuple):
    """A committed transaction, with its author and the new content of each changed path."""

    by: NodeName
    ops: tuple[Op, ...]
    changed: tuple[tuple[str, Znode], ...]
    opened: int = 0
    """The session that the transaction created, or 0."""
    ended: int = 0
    """The session that the transaction ended, or 0."""


class Admission(enum.Enum):
    """A server's response to a client that tries to resume its session."""

    IN = enum.auto()
    EXPIRED = enum.auto()
    """The server does not know the session."""
    REFUSED = enum.auto()
    """The server has no leader, or has applied fewer transactions than the client has seen."""


class TrackedSession:
    """The ZooKeeper leader's record of a client session."""

    def __init__(self, timeout: Duration, server: "Server") -> None:
        self.timeout = max(timeout, 2 * TICK)
        self.server = server
        """The server that the client is connected to. Writes through other servers are rejected."""
        self.expires: Instant = 0

    def touch(self, now: Instant) -> None:
        """Restart the session timeout."""
        self.expires = ((now + self.timeout) // TICK + 1) * TICK


class ClientConnection(Protocol):
    """A client connection, as seen by its server."""

    session: int

    def path_changed(self, path: str, created_or_deleted: bool) -> None:
        """Handle a change of the znode at `path`, as seen by this connection's server."""

    def leader_found(self) -> None:
        """Serve the requests that were waiting for the election of a ZooKeeper leader."""

    def dropped(self) -> None:
        """Handle the server closing the connection."""


class Server:
    """One ZooKeeper server, with its view of the tree and its client connections."""

    def __init__(self, name: str, host: NodeName) -> None:
        self.name = name
        self.host = host
        """The node on which the server runs, or "" for a dedicated machine."""
        self.up = True
        self.isolated = 0
        """The number of faults that separate it from the other servers, but not from clients."""
        self.view: dict[str, Znode] = {ROOT: FOLDER}
        self.sessions: set[int] = set()
        self.applied = 0
        self.led = False
        """Whether it lost its quorum as the leader and still considers itself the leader."""
        self.in_quorum = True
        self.left_quorum = 0
        """How often it has lost its quorum. Used to ignore timers from earlier losses."""
        self.connections: list[ClientConnection] = []

    def drop_connections(self) -> None:
        """Close every connection."""
        for connection in list(self.connections):
            connection.dropped()
        self.connections.clear()


class Ensemble:
    """The ZooKeeper servers and their committed tree."""

    def __init__(
        self,
        scheduler: Scheduler,
        rng: random.Random,
        hosts: tuple[NodeName, ...],
        reachable: Callable[[NodeName, NodeName], bool],
    ) -> None:
        self.tree: dict[str, Znode] = {ROOT: FOLDER}
        self.log: list[Commit] = []
        self.sessions: dict[int, TrackedSession] = {}
        """The live sessions, by session id."""
        self.on_commit: Callable[[Commit], None] = lambda commit: None
        self.servers = [Server(f"z{number}", host) for number, host in enumerate(hosts, 1)]
        self.leader: Server | None = self.servers[0]
        self._scheduler = scheduler
        self._rng = rng
        self._reachable = reachable
        self._election = 0
        self._electing = False

    def serves(self, server: Server) -> bool:
        """Return whether a server accepts clients and forwards writes."""
        return server.up and server.in_quorum and self.leader is not None and self.leader.in_quorum

    def sync(self, server: Server) -> None:
        """Bring a server's view up to date, as ZooKeeper's `sync` does."""
        assert self.serves(server), "sync needs a leader"
        self._catch_up(server, len(self.log))

    def open_session(self, server: Server, timeout: Duration) -> int:
        """Create a session and return its id. This is a write, so it requires a leader."""
        assert self.serves(server), "a session needs a leader"
        number = len(self.log) + 1
        tracked = self.sessions[number] = TrackedSession(timeout, server)
        tracked.touch(self._scheduler.now)
        self._scheduler.at(tracked.expires, self._expire, number)
        self._commit(server, Commit("", (), (), opened=number))
        return number

    def resume(self, server: Server, session: int, seen: int) -> Admission:
        """Try to resume a session for a client that has seen `seen` transactions."""
        leads = server.up and server.led
        if not (self.serves(server) or leads) or server.applied < seen:
            return Admission.REFUSED
        known = session in server.sessions if leads else session in self.sessions
        if not known:
            return Admission.EXPIRED
        if not leads:
            self.sessions[session].server = server
            self.touch(server, session)
        return Admission.IN

    def touch(self, server: Server, session: int) -> None:
        """Restart a session's timeout. A follower forwards this to the leader with a delay."""
        if session in self.sessions and self.serves(server):
            delay = 0 if server is self.leader else TICK // 2
            self.sessions[session].touch(self._scheduler.now + delay)

    def is_at(self, server: Server, session: int) -> bool:
        """Return whether the session is alive and the ZooKeeper leader associates it with this
        server.
        """
        return session in self.sessions and self.sessions[session].server is server

    def end_session(self, session: int) -> None:
        """End a closed or expired session and delete its ephemeral znodes."""
        assert self.leader is not None, "ending a session needs a leader"
        if self.sessions.pop(session, None) is not None:
            gone = tuple(
                (path, MISSING) for path, stored in self.tree.items() if stored.owner == session
            )
            self._commit(self.leader, Commit("", (), gone, ended=session))

    def announce(self, server: Server, session: int, path: str) -> None:
        """Create an ephemeral znode for the session, replacing that of any other session."""
        if self.tree.get(path, MISSING).owner != session:
            stored = Znode(None, 0, len(self.log) + 1, session)
            self._commit(server, Commit("", (), ((path, stored),)))

    def transact(
        self, server: Server, by: NodeName, ops: tuple[Op, ...]
    ) -> tuple[Outcome, tuple[int, ...]]:
        """Execute a transaction atomically. Return its outcome and the new znode versions."""
        changed: dict[str, Znode] = {}
        versions: list[int] = []
        for op in ops:
            stored = changed.get(op.path) or self.tree.get(op.path, MISSING)
            if not _precondition_holds(op, stored):
                return Outcome.CONFLICT, ()
            versions.append(_apply(op, stored, changed, len(self.log) + 1))
        commit = Commit(by, ops, tuple(changed.items()))
        self._commit(server, commit)
        self.on_commit(commit)
        return Outcome.DONE, tuple(versions)

    def update_quorum(self) -> None:
        """Recompute the quorum after a change of power or connectivity."""
        quorum = self._quorum()
        for server in self.servers:
            if server.in_quorum and server not in quorum:
                self._leave_behind(server)
            elif server in quorum and not server.in_quorum:
                self._rejoin(server)
        if self.leader is not None and self.leader not in quorum:
            self.leader.led = self.leader.up
            self.lose_leader()
        elif self.leader is None and quorum and not self._electing:
            self._start_election(0)
        self._notify_leader_found()

    def lose_leader(self, extra: Duration = 0) -> None:
        """Make ZooKeeper lose its leader, and start an election of 1 to 4 s plus `extra`."""
        self.leader = None
        self._start_election(extra)
        for server in self.servers:
            if server.up:
                self._scheduler.after(
                    int(self._rng.random() * 400 * MILLISECOND), self._notice_leaderless, server
                )

    def shorten_election(self) -> None:
        """Restart a prolonged election so that it takes only the usual time."""
        if self.leader is None:
            self._start_election(0)

    def set_up(self, server: Server, up: bool) -> None:
        """Start a server, or stop it and drop its connections."""
        server.up = up
        if not up:
            server.led = False
            server.drop_connections()
        self.update_quorum()

    def _commit(self, server: Server, commit: Commit) -> None:
        for path, stored in commit.changed:
            if stored.record is not None:
                assert decode(path, encode(stored.record)) == stored.record, f"{path} as JSON"
            _put(self.tree, path, stored)
        self.log.append(commit)
        self._catch_up(server, len(self.log))
        for other in self.servers:
            if other.in_quorum and other is not server:
                lag = int(self._rng.random() * LAG_SPREAD)
                if self._rng.random() < LAG_SHARE:
                    lag += int(self._rng.random() * LAG_LONG)
                self._scheduler.after(lag, self._catch_up_if_in_quorum, other, len(self.log))

    def _catch_up_if_in_quorum(self, server: Server, upto: int) -> None:
        if server.in_quorum:
            self._catch_up(server, upto)

    def _catch_up(self, server: Server, upto: int) -> None:
        while server.applied < upto:
            commit = self.log[server.applied]
            server.applied += 1
            if commit.opened:
                server.sessions.add(commit.opened)
            for path, stored in commit.changed:
                before = server.view.get(path, MISSING)
                _put(server.view, path, stored)
                for connection in list(server.connections):
                    connection.path_changed(path, (before.version < 0) != (stored.version < 0))
            if commit.ended:
                server.sessions.discard(commit.ended)
                for connection in [
                    connection
                    for connection in server.connections
                    if connection.session == commit.ended
                ]:
                    server.connections.remove(connection)
                    connection.dropped()

    def _expire(self, session: int) -> None:
        tracked = self.sessions.get(session)
        if tracked is None:
            return
        if self.leader is None or self._scheduler.now < tracked.expires:
            self._scheduler.at(
                max(tracked.expires, self._scheduler.now + TICK), self._expire, session
            )
        else:
            self.end_session(session)

    def _notify_leader_found(self) -> None:
        for server in self.servers:
            if self.serves(server):
                for connection in list(server.connections):
                    connection.leader_found()

    def _quorum(self) -> list[Server]:
        for first in self.servers:
            group = [
                other for other in self.servers if other is first or self._joined(first, other)
            ]
            if first.up and len(group) > len(self.servers) // 2:
                return group
        return []

    def _joined(self, server: Server, other: Server) -> bool:
        if not (server.up and other.up) or server.isolated or other.isolated:
            return False
        if not (server.host and other.host):
            return True
        return self._reachable(server.host, other.host) and self._reachable(other.host, server.host)

    def _rejoin(self, server: Server) -> None:
        server.in_quorum = True
        if server.led:
            server.led = False
            server.drop_connections()  # it restarts as a follower of the new leader
        self._catch_up(server, len(self.log))

    def _leave_behind(self, server: Server) -> None:
        server.in_quorum = False
        server.left_quorum += 1
        stale_for = STALE_MIN + int(self._rng.random() ** 2 * STALE_SPREAD)
        self._scheduler.after(stale_for, self._give_up_clients, server, server.left_quorum)

    def _give_up_clients(self, server: Server, left_quorum: int) -> None:
        if server.left_quorum == left_quorum and not server.in_quorum:
            server.led = False
            server.drop_connections()

    def _notice_leaderless(self, server: Server) -> None:
        if self.leader is None and server.in_quorum:
            server.drop_connections()

    def _start_election(self, extra: Duration) -> None:
        self._election += 1
        self._electing = True
        takes = ELECTION_MIN + int(self._rng.random() * ELECTION_SPREAD) + extra
        self._scheduler.after(takes, self._elect, self._election)

    def _elect(self, election: int) -> None:
        if election != self._election:
            return
        self._electing = False
        quorum = self._quorum()
        if quorum:
            self.leader = self._rng.choice(quorum)
            self._catch_up(self.leader, len(self.log))
            for tracked in self.sessions.values():
                tracked.touch(self._scheduler.now)  # a new leader restarts all session timeouts
            self._notify_leader_found()


def _precondition_holds(op: Op, stored: Znode) -> bool:
    if op.kind == OpKind.CREATE:
        return stored == MISSING or (op.path == ROOT and stored == FOLDER)
    assert op.kind in (OpKind.CHECK, OpKind.SET, OpKind.DELETE), f"unknown operation {op.kind}"
    assert op.version >= 0, f"{op.kind} of {op.path!r} without a version"
    return stored.version == op.version and not (op.kind == OpKind.DELETE and op.path == ROOT)


def _apply(op: Op, stored: Znode, changed: dict[str, Znode], number: int) -> int:
    if op.kind == OpKind.CHECK:
        return -1
    if op.kind == OpKind.DELETE:
        changed[op.path] = MISSING
        return -1
    assert op.record is not None, f"{op.kind} of {op.path!r} without a record"
    changed[op.path] = Znode(op.record, stored.version + 1, number)
    return stored.version + 1


def _put(tree: dict[str, Znode], path: str, stored: Znode) -> None:
    if stored.version < 0:
        tree.pop(path, None)
    else:
        tree[path] = stored
