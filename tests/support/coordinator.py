"""A ZooKeeper adapter for tests that records the events that it posts."""

import asyncio
import uuid
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from typing import Any

from hamgr.adapters.zookeeper import ZooKeeper
from hamgr.model.effects import Op, Write
from hamgr.model.events import Event, RecordRead, WriteAnswered, ZooKeeperChanged
from hamgr.model.records import Leader, MemberRecord, Record
from hamgr.model.types import MemberState, OpKind, Outcome
from tests.support.records import codec
from tests.support.zookeeper import Server, ensemble

TIMEOUT_S = 60
DONE, CONFLICT, UNKNOWN, REFUSED = (
    Outcome.DONE,
    Outcome.CONFLICT,
    Outcome.UNKNOWN,
    Outcome.REFUSED,
)


class Node:
    """One adapter and the events that it has posted, in order.

    Its default timeouts are long, so that a busy machine does not look like an outage.
    """

    def __init__(self, cluster: str, hosts: list[str], name: str = "n1", **options: Any) -> None:
        self.events: list[Event] = []
        self._posted = asyncio.Event()
        self._writes = 0
        self.zk = ZooKeeper(
            name,
            ("n1", "n2"),
            cluster,
            hosts,
            self._post,
            **{"codec": codec(cluster), "session_timeout_s": 10.0, "deadline_s": 10.0, **options},
        )

    def _post(self, event: Event) -> None:
        self.events.append(event)
        self._posted.set()

    async def until(self, matches: Callable[[Event], bool], since: int = 0) -> Event:
        """Return the first matching event from index `since` on, waiting for it if necessary."""
        async with asyncio.timeout(TIMEOUT_S):
            while True:
                for event in self.events[since:]:
                    if matches(event):
                        return event
                self._posted.clear()
                await self._posted.wait()

    def send(self, *ops: Op) -> int:
        self._writes += 1
        self.zk.write(Write(write=self._writes, ops=ops))
        return self._writes

    async def write(self, *ops: Op) -> WriteAnswered:
        return await self.answer(self.send(*ops))

    async def answer(self, write: int) -> WriteAnswered:
        answered = await self.until(lambda e: isinstance(e, WriteAnswered) and e.write == write)
        assert isinstance(answered, WriteAnswered)
        return answered

    async def change(self, up: bool, since: int = 0) -> int:
        """Wait until the connection is up or down, and return the index of that event."""
        return self.events.index(
            await self.until(lambda e: e == ZooKeeperChanged(connected=up), since), since
        )

    async def read(self, path: str, since: int = 0, version: int | None = None) -> RecordRead:
        event = await self.until(
            lambda e: isinstance(e, RecordRead) and e.path == path and version in (None, e.version),
            since,
        )
        assert isinstance(event, RecordRead)
        return event

    def answers(self) -> list[tuple[int, Outcome]]:
        return [(e.write, e.outcome) for e in self.events if isinstance(e, WriteAnswered)]

    def reads(self, path: str) -> list[RecordRead]:
        return [e for e in self.events if isinstance(e, RecordRead) and e.path == path]


@asynccontextmanager
async def nodes(
    servers: list[Server], *names: str, cluster: str = "", **options: Any
) -> AsyncIterator[list[Node]]:
    cluster = cluster or uuid.uuid4().hex
    started = [
        Node(cluster, [server.host for server in servers], name, **options)
        for name in names or ("n1",)
    ]
    try:
        for node in started:
            await node.zk.start()
            await node.change(up=True)
        yield started
    finally:
        for node in started:
            await node.zk.close(2)


async def wait_for_sessions(node: Node, names: list[str]) -> None:
    """Wait until these nodes, and no others, have a session."""
    async with asyncio.timeout(TIMEOUT_S):
        while True:
            if sorted(await node.zk.tree.sessions()) == names:
                return
            await asyncio.sleep(0.01)


def create(path: str, record: Record) -> Op:
    return Op(kind=OpKind.CREATE, path=path, record=record)


def set_leader(term: int, version: int) -> Op:
    return Op(kind=OpKind.SET, path="leader", version=version, record=Leader(term=term))


MEMBER = MemberRecord(incarnation=1, generation=1, state=MemberState.ZK_LEASE, by="n1")


def async_test(body: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., None]:
    """Turn a coroutine function that takes a server into a test function."""

    def test(server: Server) -> None:
        asyncio.run(body(server))

    test.__name__, test.__doc__ = body.__name__, body.__doc__
    return test


def outage(count: int) -> Callable[..., Callable[[], None]]:
    """Turn a coroutine function into a test with its own servers, which it may disrupt."""

    def decorate(body: Callable[..., Coroutine[Any, Any, None]]) -> Callable[[], None]:
        def test() -> None:
            with ensemble(count) as servers:
                asyncio.run(body(servers))

        test.__name__, test.__doc__ = body.__name__, body.__doc__
        return test

    return decorate
