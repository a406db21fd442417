"""Tests of the ZooKeeper adapter with servers that crash, hang or lose their data."""

import asyncio
import signal
import threading
import time
import uuid
from collections.abc import Iterator

import pytest
from kazoo.client import KazooClient

from hamgr.adapters.zookeeper.coordinator import CONTRADICTIONS_MAX
from hamgr.adapters.zookeeper.servers import ServerList
from hamgr.adapters.zookeeper.session import IN_FLIGHT_MAX, ZooKeeperSession
from hamgr.model.effects import Op
from hamgr.model.events import WriteAnswered
from hamgr.model.records import Leader, Request, Root
from tests.support.coordinator import (
    DONE,
    REFUSED,
    TIMEOUT_S,
    UNKNOWN,
    Node,
    async_test,
    create,
    nodes,
    outage,
    set_leader,
    wait_for_sessions,
)
from tests.support.zookeeper import Server, ensemble

pytestmark = pytest.mark.nightly


LOOPBACK = "127.0.0.1"


@pytest.fixture(scope="module")
def server() -> Iterator[Server]:
    with ensemble() as (started,):
        yield started


@pytest.mark.affected
@outage(1)
async def test_writes_are_not_queued_while_server_is_down(servers: list[Server]) -> None:
    (server,) = servers
    async with nodes(servers) as (n1,):
        await n1.write(create("leader", Leader(term=1)))
        server.kill()
        down = await n1.change(up=False)
        assert [(await n1.write(set_leader(term, 0))).outcome for term in range(2, 5)] == [
            REFUSED
        ] * 3
        n1.zk.read(("leader",))
        server.start()
        up = await n1.change(up=True, since=down)
        read = await n1.read("leader", since=up)
        assert (read.record, read.version) == (Leader(term=1), 0)


@outage(1)
async def test_write_after_undetected_disconnect_is_refused(
    servers: list[Server],
) -> None:
    """The event loop has not seen the disconnect yet. kazoo would send the write later."""
    (server,) = servers
    async with nodes(servers) as (n1,):
        await n1.write(create("leader", Leader(term=1)))
        session = n1.zk._current()
        server.kill()
        while session._client.connected:
            time.sleep(0.01)  # noqa: ASYNC251 - the event loop must not run
        assert n1.zk._connected
        assert (await n1.write(set_leader(2, 0))).outcome is REFUSED
        server.start()
        up = await n1.change(up=True, since=await n1.change(up=False))
        assert (await n1.read("leader", since=up)).version == 0


@pytest.mark.affected
@outage(1)
async def test_only_conflicts_that_contradict_the_reads_end_the_session(
    servers: list[Server],
) -> None:
    """The altered transaction stands in for an ensemble leader that has another version."""
    async with nodes(servers) as (n1,):
        await n1.write(create("leader", Leader(term=1)))
        await n1.read("leader")
        session = n1.zk._current()
        for _ in range(2 * CONTRADICTIONS_MAX):
            await n1.write(set_leader(2, 7))
        assert n1.zk._current() is session
        transaction = n1.zk._transaction
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(
                n1.zk, "_transaction", lambda ops, *rest: transaction((set_leader(2, 7),), *rest)
            )
            for _ in range(CONTRADICTIONS_MAX):
                await n1.write(set_leader(2, 0))
        await n1.change(up=True, since=await n1.change(up=False))
        assert n1.zk._current() is not session


@outage(1)
async def test_writes_in_flight_during_crash_have_unknown_outcome(servers: list[Server]) -> None:
    (server,) = servers
    async with nodes(servers) as (n1,):
        await n1.write(create("leader", Leader(term=0)))
        sent: list[int] = []
        for _ in range(30):
            for _ in range(5):
                sent.append(n1.send(set_leader(len(sent) + 1, len(sent))))
            await n1.answer(sent[-5])
            if len(sent) == 75:
                server.kill()
        for write in sent:
            await n1.answer(write)
        answers = dict(n1.answers()[1:])
        assert len(n1.answers()) == 1 + len(sent), "each write must have exactly one result"
        assert set(answers.values()) <= {DONE, UNKNOWN, REFUSED}
        assert REFUSED in answers.values() and DONE in answers.values()
        server.start()
        up = await n1.change(up=True, since=await n1.change(up=False))
        stored = await n1.read("leader", since=up)
        assert isinstance(stored.record, Leader) and stored.record.term == stored.version
        done = list(answers.values()).count(DONE)
        unknown = list(answers.values()).count(UNKNOWN)
        assert done <= stored.record.term <= done + unknown


@outage(1)
async def test_frozen_server_times_out_and_receives_no_later_write(
    servers: list[Server],
) -> None:
    (server,) = servers
    async with nodes(servers, deadline_s=1.5) as (n1,):
        await n1.write(create("leader", Leader(term=1)))
        server.signal(signal.SIGSTOP)
        started = time.monotonic()
        assert (await n1.write(set_leader(2, 0))).outcome is UNKNOWN
        down = await n1.change(up=False)
        assert (await n1.write(set_leader(3, 0))).outcome is REFUSED
        assert time.monotonic() - started < 10 * 1.5
        server.signal(signal.SIGCONT)
        up = await n1.change(up=True, since=down)
        stored = await n1.read("leader", since=up)
        assert stored.record in (Leader(term=1), Leader(term=2))
        assert (await n1.write(set_leader(4, stored.version))).outcome is DONE


def test_access_error_reflects_latest_failure_of_each_server() -> None:
    """A dying server closes connections before it refuses them. That error must not persist."""

    async def run() -> None:
        listeners = [
            await asyncio.start_server(lambda _, writer: writer.close(), LOOPBACK) for _ in range(2)
        ]
        hosts = [f"{LOOPBACK}:{door.sockets[0].getsockname()[1]}" for door in listeners]
        possible = ("quorum", *hosts)
        node = Node("c", hosts)
        await node.zk.start()

        async def wait_for_error(*expected: str) -> None:
            async with asyncio.timeout(TIMEOUT_S):
                while {part for part in possible if part in node.zk.access_error} != set(expected):  # noqa: ASYNC110
                    await asyncio.sleep(0.01)

        try:
            listeners[0].close()
            await wait_for_error("quorum", *hosts)
            assert node.zk.access_error.startswith(hosts[1])
            assert node.zk.access_error.endswith(hosts[0])
            listeners[1].close()
            await wait_for_error()
            assert node.zk.access_error == ""
        finally:
            await node.zk.close(2)

    asyncio.run(run())


@outage(3)
async def test_client_moves_from_frozen_server_to_another(servers: list[Server]) -> None:
    async with nodes(servers, deadline_s=1.5) as (n1,):
        await n1.write(create("leader", Leader(term=1)))
        current = next(server for server in servers if server.sessions())
        current.signal(signal.SIGSTOP)
        assert (await n1.write(set_leader(2, 99))).outcome is UNKNOWN
        up = await n1.change(up=True, since=await n1.change(up=False))
        reads = [
            await n1.read(path, since=up)
            for path in ("", "leader", "plan", "config", "members/n1", "members/n2")
        ]
        assert [read.version for read in reads] == [-1, 0, -1, -1, -1, -1]
        await write_until_done(n1, "leader")
        current.signal(signal.SIGCONT)


@outage(3)
async def test_records_are_reread_from_another_server_after_crash(servers: list[Server]) -> None:
    async with nodes(servers) as (n1,):
        await n1.write(create("leader", Leader(term=1)))
        await n1.zk.tree.create("requests/r", Request(id="r", kind="resume"))
        await n1.read("requests/r")
        next(server for server in servers if server.sessions()).kill()
        up = await n1.change(up=True, since=await n1.change(up=False))
        for path in ("", "leader", "plan", "config", "members/n1", "members/n2", "requests/r"):
            await n1.read(path, since=up)
        await write_until_done(n1, "leader")


async def write_until_done(node: Node, path: str) -> None:
    """Retry a write until it succeeds, because the ensemble may be electing a leader."""
    async with asyncio.timeout(TIMEOUT_S):
        while True:
            version = node.reads(path)[-1].version
            term = version + 100
            if (
                await node.write(
                    Op(kind="set", path=path, version=version, record=Leader(term=term))
                )
            ).outcome is DONE:
                return
            await asyncio.sleep(0.05)


@pytest.mark.affected
@async_test
async def test_expired_session_is_replaced(server: Server) -> None:
    async with nodes([server]) as (n1,):
        await n1.read("members/n2")
        session = n1.zk._current()
        duplicate = KazooClient(hosts=server.host, client_id=session._client.client_id)
        await asyncio.to_thread(duplicate.start)
        await asyncio.to_thread(duplicate.stop)  # This ends the session like an expiry.
        await asyncio.to_thread(duplicate.close)
        up = await n1.change(up=True, since=await n1.change(up=False))
        for path in ("", "leader", "plan", "config", "members/n1", "members/n2"):
            await n1.read(path, since=up)
        assert (await n1.write(create("leader", Leader(term=1)))).outcome is DONE
        await wait_for_sessions(n1, ["n1"])


@async_test
async def test_request_deleted_while_disconnected_is_reported(server: Server) -> None:
    async with nodes([server], "n1", "n2") as (n1, n2):
        await n1.write(create("requests/r", Request(id="r", kind="resume")))
        await n2.read("requests/r")
        n2.zk._replace()
        n2.zk._session._handler.cut()
        assert (await n1.write(Op(kind="delete", path="requests/r", version=1))).outcome is DONE
        up = await n2.change(up=True, since=await n2.change(up=False))
        # If the client reconnects before the deletion, it first reports the request again.
        await n2.read("requests/r", since=up, version=-1)


@outage(1)
async def test_lost_data_is_reported_as_missing(servers: list[Server]) -> None:
    """The server rejects clients that have seen newer data. Rule 25 must still detect the loss."""
    (server,) = servers
    async with nodes(servers, session_timeout_s=1.0) as (n1,):
        await n1.write(create("", Root(cluster_id="a")), create("leader", Leader(term=1)))
        server.kill()
        server.wipe()
        server.start()
        up = await n1.change(up=True, since=await n1.change(up=False))
        assert (await n1.read("", since=up)).record is None
        assert (await n1.read("leader", since=up)).record is None


@async_test
async def test_hung_client_is_replaced(server: Server) -> None:
    """kazoo's thread can hang indefinitely. The event loop must never wait for it."""
    hang = threading.Event()
    returned: list[bool] = []

    def select(*_: object, **__: object) -> tuple[list[object], list[object], list[object]]:
        returned.append(hang.wait(30))
        return [], [], []

    async with nodes([server], deadline_s=1.5) as (n1,):
        await n1.write(create("leader", Leader(term=1)))
        n1.zk._current()._handler.select = select
        sent = [n1.send(set_leader(2, 0)) for _ in range(2 * IN_FLIGHT_MAX)]
        assert not returned, "the event loop waited for the hung thread"
        outcomes = [(await n1.answer(write)).outcome for write in sent]
        up = await n1.change(up=True, since=await n1.change(up=False))
        stored = await n1.read("leader", since=up)
        assert set(outcomes) == {UNKNOWN, REFUSED} and stored.version == 0
        assert not returned
        await write_until_done(n1, "leader")
        hang.set()


@outage(1)
async def test_close_does_not_wait_for_frozen_server(servers: list[Server]) -> None:
    async with nodes(servers) as (n1,):
        servers[0].signal(signal.SIGSTOP)
        write = n1.send(create("leader", Leader(term=1)))
        async with asyncio.timeout(5):
            await n1.zk.close(0.5)
        assert n1.events[-1] == WriteAnswered(write=write, outcome=UNKNOWN)


@async_test
async def test_close_removes_session_record(server: Server) -> None:
    cluster = uuid.uuid4().hex
    async with nodes([server], "n1", "n2", cluster=cluster) as (n1, n2):
        await wait_for_sessions(n1, ["n1", "n2"])
        await n2.zk.close(5)
        await wait_for_sessions(n1, ["n1"])


def test_close_leaves_no_thread_running() -> None:
    async def open_and_close() -> None:
        session = ZooKeeperSession(
            ServerList(["127.0.0.1:1"]), timeout_s=1, changed=print, stalled=print, failed=print
        )
        session.start()
        await session.close(10)

    before = set(threading.enumerate())
    asyncio.run(open_and_close())
    for thread in set(threading.enumerate()) - before:
        thread.join(TIMEOUT_S)  # The thread may still be exiting.
        assert not thread.is_alive()
