"""Executes the steps of a random sequence on the ZooKeeper model and on real servers."""

import asyncio
import contextlib
import random
import uuid
from collections.abc import Callable, Iterator, Sequence
from typing import Any
from unittest.mock import patch

from kazoo.client import KazooClient

from hamgr.adapters.zookeeper import NotAnswered, NotSent
from hamgr.adapters.zookeeper.coordinator import READ_AGAIN_S
from hamgr.adapters.zookeeper.records import SESSIONS
from hamgr.adapters.zookeeper.session import ZooKeeperSession as RealSession
from hamgr.model.effects import Op
from hamgr.model.events import Event, WriteAnswered, ZooKeeperChanged
from hamgr.model.types import SECOND
from tests.integration.zookeeper.sequences import NAMES, Reread, Transactions
from tests.simulator.hosts.clock import Scheduler
from tests.simulator.hosts.session import ConnectionState
from tests.simulator.hosts.zookeeper import Ensemble
from tests.support.coordinator import TIMEOUT_S, Node
from tests.support.zookeeper import Server as RealServer
from tests.unit.simulation.client import Client

FOLLOWED = ("n1", "n2")
ROUNDS = 4
"""Sync rounds needed to settle: for the watch event, the listing, the read, and one spare."""
QUIET = 3 * SECOND


class ModelSide:
    """The ZooKeeper model and its clients."""

    def __init__(self, seed: str, make: Callable[..., Ensemble] = Ensemble) -> None:
        self._seed = seed
        self.scheduler = Scheduler()
        self.ensemble = make(
            self.scheduler,
            random.Random(f"{seed}/servers"),
            ("", "", ""),
            lambda sender, receiver: True,
        )
        self.clients = {name: self._client(name, seed) for name in NAMES}
        self.settle()

    def _client(self, name: str, seed: str) -> Client:
        return Client(
            self.scheduler, self.ensemble, name, nodes=FOLLOWED, seed=seed, timeout=10 * SECOND
        )

    def settle(self) -> None:
        """Advance time until all clients are connected and have received all events."""
        self.scheduler.run_until(self.scheduler.now + QUIET)
        while any(
            client.session.states[-1] is not ConnectionState.CONNECTED
            for client in self.clients.values()
        ):
            self.scheduler.run_until(self.scheduler.now + QUIET)

    def write(self, client_name: str, ops: tuple[Op, ...]) -> WriteAnswered:
        """Send a transaction and return its result."""
        client = self.clients[client_name]
        number = client.write(*ops)
        self.settle()
        return _answer(client.events, number)

    def change_session(self, client_name: str, what: str) -> None:
        """Apply a `SessionChange` to a client."""
        if what == "rejoined":
            self.clients[client_name] = self._client(
                client_name, f"{self._seed}/{self.scheduler.now}"
            )
            self.settle()
            return
        session = self.clients[client_name].session
        connection = session._connection
        if what == "left":
            self.clients.pop(client_name).session.close()
        elif what == "without server":
            assert connection is not None
            self.ensemble.set_up(connection.server, False)
            self.settle()
            self.ensemble.set_up(connection.server, True)
        elif what == "expired":
            self.ensemble.end_session(session.number)
        else:
            assert connection is not None, "the client must be connected"
            lose = session._disconnect if what == "moved" else session._stalled
            lose(connection)
        self.settle()

    def sessions(self) -> list[str]:
        """Return the names of the clients that have a session."""
        return sorted(
            path.rpartition("/")[2] for path in self.ensemble.tree if path.startswith(SESSIONS)
        )


class RealSide:
    """Real ZooKeeper servers and their clients."""

    def __init__(self, servers: Sequence[RealServer]) -> None:
        self._servers = servers
        self._hosts = [server.host for server in servers]
        self._cluster = uuid.uuid4().hex
        self.clients: dict[str, Node] = {}
        self.states: list[str] = []

    async def start(self) -> None:
        for name in NAMES:
            await self._start_client(name)
        await self.settle()

    async def close(self) -> None:
        await asyncio.gather(*(node.zk.close(2) for node in self.clients.values()))

    async def _start_client(self, name: str) -> None:
        self.clients[name] = node = Node(self._cluster, self._hosts, name)
        await node.zk.start()
        await node.change(up=True)

    async def settle(self) -> None:
        """Wait for all pending events. A server sends them before it replies to a sync."""
        for node in self.clients.values():
            await node.zk._presence.done()
        for _ in range(ROUNDS):
            await asyncio.gather(
                *(
                    node.zk._current().submit(lambda zk: zk.sync_async("/"))
                    for node in self.clients.values()
                )
            )

    async def _recover(self) -> None:
        """Wait until all clients have reconnected and have received all events."""
        async with asyncio.timeout(TIMEOUT_S):
            while True:
                try:
                    await self.settle()
                    return
                except (NotSent, NotAnswered):
                    await asyncio.sleep(0.1)
                # the disconnect cancelled the write of the session znode
                except asyncio.CancelledError:
                    if asyncio.current_task().cancelling():  # type: ignore[union-attr]
                        raise

    async def transact(self, step: Transactions) -> list[WriteAnswered]:
        """Send the transactions concurrently and return their results."""
        mark = {name: len(node.events) for name, node in self.clients.items()}
        sent = [
            (client_name, self.clients[client_name].send(*ops)) for client_name, ops in step.writes
        ]
        if step.cut:
            await self._cut(step.cut, mark[step.cut])
        answers = [await self.clients[client_name].answer(number) for client_name, number in sent]
        if step.cut:
            # wait for the adapter to repeat unanswered reads
            await asyncio.sleep(1.5 * READ_AGAIN_S)
        await self.settle()
        return answers

    async def read(self, step: Reread) -> None:
        """Make a client read records again."""
        self.clients[step.client_name].zk.read(step.paths)
        await self.settle()

    async def change_session(self, client_name: str, what: str) -> None:
        """Apply a `SessionChange` to a client."""
        if what == "rejoined":
            await self._start_client(client_name)
            await self.settle()
            return
        node = self.clients[client_name]
        if what == "left":
            del self.clients[client_name]
            await node.zk.close(5)
            await self.settle()
            return
        mark, session = len(node.events), node.zk._current()
        self.states = []
        session._client.add_listener(self.states.append)
        if what == "replaced":
            node.zk._replace()
            await node.change(up=True, since=await node.change(up=False, since=mark))
        elif what == "moved":
            await self._cut(client_name, mark)
        elif what == "without server":
            server = self.server_of(client_name)
            server.kill()
            await node.change(up=True, since=await node.change(up=False, since=mark))
            await self._recover()
            server.start()
            await asyncio.to_thread(server.wait)
        else:
            known_as = session._client.client_id
            with disconnected(session):
                await node.change(up=False, since=mark)
                await asyncio.to_thread(_end, self._hosts, known_as)
            await node.change(up=True, since=mark)
        await self.settle()

    async def sessions(self) -> list[str]:
        """Return the names of the clients that have a session."""
        return await next(iter(self.clients.values())).zk.tree.names(SESSIONS)

    def server_of(self, client_name: str) -> RealServer:
        """Return the server that a client is connected to."""
        address, _ = (
            self.clients[client_name].zk._current()._client._connection._socket.getpeername()
        )
        return next(server for server in self._servers if server.address == address)

    async def _cut(self, client_name: str, mark: int) -> None:
        node = self.clients[client_name]
        node.zk._current()._handler.cut()
        await node.change(up=True, since=await node.change(up=False, since=mark))


@contextlib.contextmanager
def disconnected(session: RealSession) -> Iterator[None]:
    """Break a client's connection and keep it from reconnecting within the context."""
    with patch.object(session._handler, "create_connection", side_effect=ConnectionRefusedError):
        session._handler.cut()
        yield


def _end(hosts: list[str], client_id: Any) -> None:
    """Close a session from another client, which looks like expiry to its owner."""
    double = KazooClient(hosts=",".join(hosts), client_id=client_id)
    double.start()
    double.stop()
    double.close()


def _answer(events: Sequence[Event], number: int) -> WriteAnswered:
    (answer,) = [
        event for event in events if isinstance(event, WriteAnswered) and event.write == number
    ]
    return answer


def changes(events: Sequence[Event]) -> list[bool]:
    return [event.connected for event in events if isinstance(event, ZooKeeperChanged)]
