"""A simulated TCP connection to a ZooKeeper server, including the server's watches for it.

Messages are ordered in both directions. A reply follows the watch events for the changes that it
shows. A request that waits for a leader blocks all later requests, including pings.
"""

from collections import deque
from collections.abc import Callable
from typing import Any, NamedTuple, Protocol

from hamgr.model.records import MEMBERS, REQUESTS, ROOT
from hamgr.model.types import MILLISECOND, Duration
from tests.simulator.hosts.clock import Action, Scheduler
from tests.simulator.hosts.zookeeper import Ensemble, Server

RETRANSMISSION = 200 * MILLISECOND
FOLDERS = (ROOT, MEMBERS, REQUESTS)
"""The znodes whose children clients watch."""


class Client(Protocol):
    """The client end of a connection."""

    scheduler: Scheduler
    path_open: Callable[[Server, bool], bool]

    def delay(self) -> Duration:
        """Return a random one-way delay for a message."""

    def connection_lost(self, connection: "Connection") -> None:
        """Handle the loss of the connection."""

    def on_reply(self, applied: int) -> None:
        """Note that a ZooKeeper server has replied and has applied `applied` transactions."""

    def record_changed(self, connection: "Connection", path: str) -> None:
        """Handle a data watch event."""

    def folder_changed(self, connection: "Connection", folder: str) -> None:
        """Handle a child watch event."""


class QueuedRequest(NamedTuple):
    """A request that has reached the server."""

    needs_leader: bool
    action: Action
    args: tuple[Any, ...]


class Pipe:
    """One direction of a TCP connection. It retransmits in order while the path is cut."""

    def __init__(
        self, scheduler: Scheduler, delay: Callable[[], Duration], is_open: Callable[[], bool]
    ) -> None:
        self._scheduler = scheduler
        self._delay = delay
        self._is_open = is_open
        self._queue: deque[tuple[int, Action, tuple[Any, ...]]] = deque()
        self._free_at = 0

    def push(self, action: Action, *args: Any) -> None:
        """Run `action` at the other end, after all messages sent before it."""
        self._free_at = max(self._free_at, self._scheduler.now + self._delay())
        self._queue.append((self._free_at, action, args))
        if len(self._queue) == 1:
            self._scheduler.at(self._free_at, self._pump)

    def close(self) -> None:
        """Discard the messages in flight."""
        self._queue.clear()

    def _pump(self) -> None:
        if not self._queue or self._queue[0][0] > self._scheduler.now:
            return
        if not self._is_open():
            self._scheduler.after(RETRANSMISSION, self._pump)
            return
        _, action, args = self._queue.popleft()
        if self._queue:
            self._scheduler.at(max(self._queue[0][0], self._scheduler.now), self._pump)
        action(*args)


class Connection:
    """A connection between one client and one server."""

    def __init__(self, client: Client, ensemble: Ensemble, server: Server, session: int) -> None:
        self.server = server
        self.session = session
        self.is_live = True
        self._client = client
        self._ensemble = ensemble
        self._records: set[str] = set()
        self._folders: set[str] = set()
        self._held: deque[QueuedRequest] = deque()
        self._to_server = Pipe(
            client.scheduler, client.delay, lambda: client.path_open(server, True)
        )
        self._to_client = Pipe(
            client.scheduler, client.delay, lambda: client.path_open(server, False)
        )
        server.connections.append(self)

    def request(self, action: Action, *args: Any, needs_leader: bool = False) -> None:
        """Send a request, which runs `action` on the server."""
        self._to_server.push(self._serve, QueuedRequest(needs_leader, action, args))

    def reply(self, action: Action, *args: Any) -> None:
        """Send a reply, which runs `action` on the client."""
        if self.is_live:
            self._to_client.push(self._answered, self.server.applied, action, args)

    def watch_record(self, path: str) -> None:
        """Set a one-shot data watch on a znode."""
        self._records.add(path)

    def watch_folder(self, folder: str) -> None:
        """Set a one-shot child watch on a znode."""
        self._folders.add(folder)

    def path_changed(self, path: str, created_or_deleted: bool) -> None:
        """Fire the watches that a change of `path` triggers."""
        folder = folder_of(path)
        if path in self._records:
            self._records.discard(path)
            self._notify(self._client.record_changed, path)
        if created_or_deleted and folder in self._folders:
            self._folders.discard(folder)
            self._notify(self._client.folder_changed, folder)

    def leader_found(self) -> None:
        """Serve the requests that waited for a ZooKeeper leader, even if the client has since
        closed.
        """
        held, self._held = self._held, deque()
        for request in held:
            self._serve(request)
        if not self.is_live:
            self._forget()

    def dropped(self) -> None:
        """Close the connection from the server side. The client sees a reset once the network
        allows.
        """
        self._to_server.close()
        self._held.clear()
        if self.is_live:
            self._to_client.push(self._client.connection_lost, self)

    def close(self, flush: bool) -> None:
        """Close from the client side. With `flush`, requests in flight still reach the server."""
        self.is_live = False
        self._to_client.close()
        if not flush:
            self._to_server.close()
        if not self._held:
            self._forget()

    def _serve(self, request: QueuedRequest) -> None:
        if not self.server.up:
            return
        if self._held or (request.needs_leader and not self._ensemble.serves(self.server)):
            self._held.append(request)
            return
        self._ensemble.touch(self.server, self.session)
        request.action(*request.args)

    def _answered(self, applied: int, action: Action, args: tuple[Any, ...]) -> None:
        if self.is_live:
            self._client.on_reply(applied)
            action(*args)

    def _notify(self, action: Action, path: str) -> None:
        if self.is_live:
            self._to_client.push(action, self, path)

    def _forget(self) -> None:
        if self in self.server.connections:
            self.server.connections.remove(self)


def folder_of(path: str) -> str:
    """Return the parent of a path. For the root, return "/", which no client watches."""
    if path == ROOT:
        return "/"
    return path.rpartition("/")[0]
