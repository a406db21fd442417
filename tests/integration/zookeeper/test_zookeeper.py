"""Tests of record reads, watches and transactions against a real ZooKeeper server."""

import asyncio
import logging
import time
import uuid
from collections.abc import Iterator

import pytest
from kazoo.client import KazooClient
from kazoo.security import make_acl

from hamgr.adapters.zookeeper import NotSent, ZooKeeper, connected, deadline_for
from hamgr.model.effects import Op
from hamgr.model.events import RecordRead, ZooKeeperChanged
from hamgr.model.records import History, Leader, Request, Root
from hamgr.model.timing import Timing
from hamgr.model.types import MILLISECOND, Rejection
from tests.support.coordinator import (
    CONFLICT,
    DONE,
    MEMBER,
    REFUSED,
    TIMEOUT_S,
    async_test,
    create,
    nodes,
    set_leader,
    wait_for_sessions,
)
from tests.support.records import CLUSTER_ID, KEY, codec
from tests.support.zookeeper import Server, ensemble

pytestmark = pytest.mark.ci


@pytest.fixture(scope="module")
def server() -> Iterator[Server]:
    with ensemble() as (started,):
        yield started


@async_test
async def test_missing_records_are_reported_as_missing(server: Server) -> None:
    async with nodes([server]) as (n1,):
        for path in ("", "leader", "plan", "config", "members/n1", "members/n2"):
            assert await n1.read(path) == RecordRead(path=path, record=None, version=-1)
        assert n1.events[0] == ZooKeeperChanged(connected=True)


@async_test
async def test_writes_are_reported_to_other_nodes(server: Server) -> None:
    async with nodes([server], "n1", "n2") as (n1, n2):
        await n2.read("leader", version=-1)
        assert (await n1.write(create("leader", Leader(term=1)))).versions == (0,)
        assert (await n2.read("leader", version=0)).record == Leader(term=1)
        for term in range(2, 6):
            assert (await n1.write(set_leader(term, term - 2))).versions == (term - 1,)
            assert (await n2.read("leader", version=term - 1)).record == Leader(term=term)
        assert [read.version for read in n2.reads("leader")] == [-1, 0, 1, 2, 3, 4]


@async_test
async def test_loser_of_concurrent_write_gets_conflict_and_current_record(server: Server) -> None:
    async with nodes([server], "n1", "n2") as (n1, n2):
        await n1.write(create("leader", Leader(term=1)))
        first, second = n1.send(set_leader(10, 0)), n2.send(set_leader(20, 0))
        outcomes = [(await n1.answer(first)).outcome, (await n2.answer(second)).outcome]
        assert sorted(outcomes) == [CONFLICT, DONE]
        winner, loser = (n1, n2) if outcomes[0] is DONE else (n2, n1)
        assert (await loser.read("leader", version=1)).record == Leader(
            term=10 if winner is n1 else 20
        )


@async_test
async def test_records_are_reread_after_conflict(server: Server) -> None:
    async with nodes([server]) as (n1,):
        await n1.write(create("leader", Leader(term=1)))
        await n1.read("leader", version=0)
        before = len(n1.events)
        assert (await n1.write(set_leader(2, 7))).outcome is CONFLICT
        assert (await n1.read("leader", since=before)).version == 0


@async_test
async def test_transaction_is_atomic(server: Server) -> None:
    async with nodes([server]) as (n1,):
        await n1.write(create("leader", Leader(term=1)), create("members/n1", MEMBER))
        stale = Op(kind="check", path="leader", version=3)
        fresh = Op(kind="check", path="leader", version=0)
        member = Op(kind="set", path="members/n1", version=0, record=MEMBER)
        extra = create("history/1", History(revision=1, by="n1", lines=("x",)))
        assert (await n1.write(stale, member, extra)).outcome is CONFLICT
        assert (await n1.write(member, extra, stale)).outcome is CONFLICT
        assert await n1.zk.tree.names("history") == []
        answer = await n1.write(fresh, member, extra)
        assert (answer.outcome, answer.versions) == (DONE, (-1, 1, 0))
        delete = await n1.write(Op(kind="delete", path="history/1", version=0))
        assert (delete.outcome, delete.versions) == (DONE, (-1,))


@async_test
async def test_creating_existing_or_changing_missing_record_is_conflict(server: Server) -> None:
    async with nodes([server]) as (n1,):
        assert (await n1.write(set_leader(1, 0))).outcome is CONFLICT
        await n1.write(create("leader", Leader(term=1)))
        assert (await n1.write(create("leader", Leader(term=1)))).outcome is CONFLICT
        delete = Op(kind="delete", path="plan", version=0)
        assert (await n1.write(delete)).outcome is CONFLICT


@async_test
async def test_root_record_is_created_once_although_its_znode_exists(server: Server) -> None:
    async with nodes([server], "n1", "n2") as (n1, n2):
        assert (await n1.write(create("", Root(cluster_id="a")))).outcome is DONE
        assert (await n2.write(create("", Root(cluster_id="b")))).outcome is CONFLICT
        root = await n2.read("", version=1)
        assert root.record == Root(cluster_id="a")
        checked = Op(kind="check", path="", version=root.version)
        assert (await n2.write(checked, create("leader", Leader(term=1)))).outcome is DONE


@async_test
async def test_write_without_version_check_is_rejected(server: Server) -> None:
    async with nodes([server]) as (n1,):
        with pytest.raises(AssertionError):
            n1.send(set_leader(1, -1))


@async_test
async def test_creation_and_deletion_of_requests_are_reported(server: Server) -> None:
    async with nodes([server]) as (n1,):
        request = Request(id="r1", kind="standby", node="n2")
        await n1.zk.tree.create("requests/r1", request)
        assert (await n1.read("requests/r1")).record == request
        await n1.write(Op(kind="delete", path="requests/r1", version=1))
        assert (await n1.read("requests/r1", version=-1)).record is None
        await n1.zk.tree.create("requests/r1", request)
        await n1.until(lambda e: len(n1.reads("requests/r1")) == 3)
        assert n1.reads("requests/r1")[-1].record == request


@async_test
async def test_recreated_record_with_same_version_is_reported(server: Server) -> None:
    async with nodes([server]) as (n1,):
        await n1.write(create("leader", Leader(term=1)))
        delete = Op(kind="delete", path="leader", version=0)
        await n1.write(delete, create("leader", Leader(term=9)))
        await n1.until(lambda e: isinstance(e, RecordRead) and e.record == Leader(term=9))


@async_test
async def test_unchanged_record_is_reported_only_on_explicit_read(server: Server) -> None:
    async with nodes([server]) as (n1,):
        await n1.write(create("leader", Leader(term=1)))
        await n1.read("leader", version=0)
        count = len(n1.reads("leader"))
        # A spurious watch event.
        n1.zk._children_changed(type("Event", (), {"path": n1.zk.tree.at("")}))
        n1.zk._read("leader")
        n1.zk.read(("leader",))
        await n1.until(lambda e: len(n1.reads("leader")) == count + 1)
        assert (await n1.write(set_leader(2, 0))).outcome is DONE
        await n1.read("leader", version=1)
        assert len(n1.reads("leader")) == count + 2


@pytest.mark.parametrize("path", ["requests/x", "plan", "config", "members/n2"])
def test_znode_without_data_is_reported_and_skipped(
    server: Server, path: str, caplog: pytest.LogCaptureFixture
) -> None:
    """ZooKeeper's shell creates such a znode with `create PATH`; kazoo reads its data as None."""

    async def run() -> None:
        async with nodes([server]) as (n1,):
            await n1.read("plan")
            await n1.write(create("leader", Leader(term=1)))
            submit, znode = n1.zk._current().submit, n1.zk.tree.at(path)
            await submit(lambda zk: zk.create_async(znode, None, makepath=True))
            async with asyncio.timeout(TIMEOUT_S):
                while not any(  # noqa: ASYNC110 - no event exists
                    repr(path) in record.getMessage()
                    for record in caplog.records
                    if record.name.startswith("hamgr.")
                ):
                    await asyncio.sleep(0.01)
            assert all(read.record is None for read in n1.reads(path))
            await n1.write(set_leader(2, 0))
            assert (await n1.read("leader", version=1)).record == Leader(term=2)
            assert list(n1.zk.rejected) == [path]
            await submit(lambda zk: zk.delete_async(znode))
            async with asyncio.timeout(TIMEOUT_S):
                while n1.zk._rejections.paths():  # noqa: ASYNC110 - no event exists
                    await asyncio.sleep(0.01)

    asyncio.run(run())


@async_test
async def test_undecodable_record_is_logged_once_and_skipped(server: Server) -> None:
    cluster = uuid.uuid4().hex
    logged: list[str] = []
    handler = logging.Handler(logging.ERROR)
    error_logged = asyncio.Event()

    def capture(record: logging.LogRecord) -> None:
        logged.append(record.getMessage())
        error_logged.set()

    handler.emit = capture  # type: ignore[method-assign]
    logging.getLogger("hamgr.adapters.zookeeper").addHandler(handler)
    try:
        async with nodes([server], cluster=cluster) as (n1,):
            await n1.read("plan")
            await n1.write(create("leader", Leader(term=1)))
            await n1.read("leader", version=0)
            submit = n1.zk._current().submit
            await submit(lambda zk: zk.set_async(n1.zk.tree.at("leader"), b'{"term": "one"}'))
            n1.zk.read(("leader", "plan"))
            await n1.until(lambda e: len(n1.reads("plan")) == 2)
            await asyncio.wait_for(error_logged.wait(), 10)
            assert n1.reads("leader")[-1] == RecordRead(
                path="leader", record=None, version=1, rejected=Rejection.INVALID
            )
            assert len(logged) == 1 and "'leader'" in logged[0]
            await n1.write(set_leader(3, 1))
            assert (await n1.read("leader", version=2)).record == Leader(term=3)
    finally:
        logging.getLogger("hamgr.adapters.zookeeper").removeHandler(handler)


@async_test
async def test_history_is_ordered_and_has_timestamps(server: Server) -> None:
    async with nodes([server]) as (n1,):
        for revision in range(1, 13):
            await n1.write(
                create(
                    f"history/{revision}",
                    History(revision=revision, by="n1", lines=(f"{revision}",)),
                )
            )
        entries = await n1.zk.history(4)
        assert [entry.record.revision for entry in entries] == [9, 10, 11, 12]
        assert abs(entries[-1].created_ms - time.time() * 1000) < 60_000


@async_test
async def test_cli_client_reads_records_and_sessions_and_creates_requests(server: Server) -> None:
    cluster = uuid.uuid4().hex
    async with nodes([server], "n1", cluster=cluster) as (n1,):
        await n1.write(create("", Root(cluster_id=CLUSTER_ID)), create("members/n1", MEMBER))
        async with connected([server.host], cluster, [KEY]) as tree:
            assert await tree.names("members") == ["n1"]
            assert (await tree.record("members/n1")).record == MEMBER
            assert (await tree.record("members/n2")).record is None
            await wait_for_sessions(n1, ["n1"])
            assert (await tree.sessions())["n1"].node == "n1"
            request = Request(id="r", kind="resume", node="n1")
            await tree.create("requests/r", request)
            with pytest.raises(FileExistsError):
                await tree.create("requests/r", request)
        assert (await n1.read("requests/r")).record == request


def test_cli_client_error_names_unreachable_server() -> None:
    async def connect() -> None:
        async with connected(["127.0.0.1:1"], "crm", [KEY], within_s=0.3):
            raise AssertionError("connected although no server is listening")

    with pytest.raises(NotSent, match=r"127\.0\.0\.1:1"):
        asyncio.run(connect())


def test_call_deadline_is_at_most_half_of_lease_ttl() -> None:
    """A renewal that hangs on one server must leave time to try another server (rule 6)."""
    assert deadline_for(Timing()) == 1.0
    assert deadline_for(Timing(lease_ttl=400 * MILLISECOND)) == 0.2


@pytest.mark.parametrize("name", ["", "a/b", "..", "."])
def test_cluster_name_must_be_valid_znode_name(name: str) -> None:
    with pytest.raises(ValueError, match="cluster"):
        ZooKeeper("n1", ("n1",), name, ["127.0.0.1:1"], print, codec=codec())


@async_test
async def test_too_short_session_timeout_is_rejected(server: Server) -> None:
    with pytest.raises(ValueError, match="at least 1 s"):
        await ZooKeeper(
            "n1", ("n1",), "crm", [server.host], print, codec=codec(), session_timeout_s=0.5
        ).start()


@async_test
async def test_write_denied_by_acl_is_refused(server: Server) -> None:
    cluster = uuid.uuid4().hex
    async with nodes([server], cluster=cluster) as (n1,):
        await n1.write(create("leader", Leader(term=1)))
        read_only = [make_acl("world", "anyone", read=True, admin=True)]
        await n1.zk._current().submit(
            lambda zk: zk.set_acls_async(n1.zk.tree.at("leader"), read_only)
        )
        assert (await n1.write(set_leader(2, 0))).outcome is REFUSED


@async_test
async def test_session_record_of_previous_incarnation_is_replaced(server: Server) -> None:
    cluster = uuid.uuid4().hex
    earlier = KazooClient(hosts=server.host)
    await asyncio.to_thread(earlier.start)
    path = f"/hamgr/{cluster}/sessions/n1"
    try:
        await asyncio.to_thread(earlier.create, path, b"old", ephemeral=True, makepath=True)
        async with nodes([server], cluster=cluster) as (n1,):
            session = n1.zk._current()
            async with asyncio.timeout(TIMEOUT_S):
                while True:
                    stat = await session.submit(lambda zk: zk.exists_async(path))
                    if stat is not None and stat.ephemeralOwner == session.id:
                        break
    finally:
        await asyncio.to_thread(earlier.stop)
        await asyncio.to_thread(earlier.close)


@async_test
async def test_session_record_lists_current_mac_addresses(server: Server) -> None:
    macs: list[str] = []
    async with nodes([server], macs=lambda: macs) as (n1,):

        async def published_macs() -> object:
            session = (await n1.zk.tree.sessions()).get("n1")
            return session and list(session.macs)

        async def wait_for_macs(wanted: list[str]) -> None:
            async with asyncio.timeout(TIMEOUT_S):
                while await published_macs() != wanted:
                    pass

        await wait_for_macs([])
        macs.append("02:00:00:00:00:01")
        n1.zk.announce_again()
        await wait_for_macs(["02:00:00:00:00:01"])
        session = n1.zk._current()
        path = n1.zk.tree.at("sessions/n1")
        before = await session.submit(lambda zk: zk.exists_async(path))
        n1.zk.announce_again()
        await n1.zk._presence.done()
        after = await session.submit(lambda zk: zk.exists_async(path))
        assert after.version == before.version, "an unchanged record must not be rewritten"


@async_test
async def test_open_request_is_reported_with_its_monotonic_time(server: Server) -> None:
    async with nodes([server]) as (n1,):
        expected_s = time.monotonic() - 3600
        request = Request(id="r1", kind="standby", node="n2", submitted_at=int(time.time()) - 3600)
        await n1.zk.tree.create("requests/r1", request)
        assert (await n1.read("requests/r1")).submitted_at / 1e9 == pytest.approx(
            expected_s, abs=60
        )
