"""Tests the worker with one real server and no agent."""

import asyncio
import resource
import shutil
import socket
import subprocess
from contextlib import ExitStack, asynccontextmanager, closing
from pathlib import Path

import pymongo
import pytest

from hamgr.databases.bootstrap.data_record import DataPosition, DataRecord
from hamgr.databases.mongodb.adoption import NO_AUTHENTICATION
from hamgr.databases.runtime.messages import Operate
from hamgr.databases.runtime.store import SlotFile
from hamgr.databases.self_electing.worker import RECORD_BYTES
from hamgr.drivers.units.jobs import journal_command
from hamgr.model.database.requests import MemberOperation
from hamgr.model.database.summary import TRANSACTIONS
from tests.support.databases.mongodb import Mongodb
from tests.support.databases.product import PASSWORD, SYSTEM_USER
from tests.support.databases.single import Machine, SingleMember, temporary_machine

pytestmark = pytest.mark.nightly


@pytest.fixture
def machine(server_units):
    with temporary_machine(Mongodb()) as machine:
        yield machine


class TestSingleMember(SingleMember):
    connection_limit = "maxConns"


@pytest.mark.timeout(900)
def test_adopts_standalone_data_and_refuses_another_replica_set(server_host, machine: Machine):
    def insert():
        with machine.database.connect("127.0.0.1", machine.port) as c:
            return c.crm.ledger.insert_one({"writer": "test", "number": 7})

    async def scenario():
        with machine.database.connect("127.0.0.1", machine.port, username=None, password=None) as c:
            await machine.wait(
                lambda: c.admin.command("createUser", "hamgr", pwd=PASSWORD, roles=["root"])
            )
        await machine.insert(7)
        server_host.disk.flush()
        async with machine.running():
            await machine.act("monitor")
            await machine.wait(lambda: machine.statuses and "n2" in machine.problem)
            server.terminate()  # hamgr leaves it running, because it could not serve again.
            await machine.wait(lambda: machine.statuses and machine.statuses[-1].summary.obstacle)
            with pytest.raises(Mongodb.errors):
                insert()  # No replica set can reach the data either.
            assert not await machine.worker.call(
                Operate(MemberOperation.ACCEPT_LOSS, "n1"), str, 30
            )
            await machine.wait_primary()
            await machine.wait(lambda: machine.rows() == {7})

            (machine.data / "rollback/collection").mkdir(parents=True)
            (machine.data / "rollback/collection/removed.bson").touch()
            await machine.wait(lambda: machine.member.details.get("rollback_files") == "1")

            await machine.act("stop")
            shutil.rmtree(machine.data / ".hamgr")
            machine.settings["replica_set"] = "other"
            await machine.act("start")
            await machine.wait(lambda: "rs0" in machine.problem)
            machine.settings["replica_set"] = "rs0"
            await machine.act("monitor")
            await machine.wait_primary()
            assert machine.rows() == {7}

    machine.members = ("n1", "n2")
    options = [f"--dbpath={machine.data}", f"--port={machine.port}", "--nounixsocket", "--auth"]
    server = subprocess.Popen(
        [machine.database.program, *options], user=SYSTEM_USER, stdout=subprocess.DEVNULL
    )
    try:
        asyncio.run(scenario())
    finally:
        server.kill()
        server.wait()
    machine.assert_survives_power_cut(server_host)


@pytest.mark.timeout(900)
def test_server_gets_the_vendors_limit_of_open_files_or_the_configured_one(machine: Machine):
    def limit():
        (pid,) = machine.pids()
        return int(Path(f"/proc/{pid}/limits").read_text().partition("open files")[2].split()[0])

    async def scenario():
        async with machine.running():
            await machine.act("start")
            await machine.insert(1)
            assert limit() == min(64000, resource.getrlimit(resource.RLIMIT_NOFILE)[1])
            with ExitStack() as stack:
                for _ in range(450):  # With 1,024 files, the server accepts 409 connections.
                    stack.enter_context(socket.create_connection(("127.0.0.1", machine.port)))
                assert machine.rows() == {1}
            machine.settings["limits"] = {"open_files": 2000}
            await machine.act("monitor")
            machine.kill()
            await machine.insert(2)
            assert limit() == 2000

    asyncio.run(scenario())


@pytest.mark.timeout(900)
def test_outdated_member_is_not_elected_until_a_worker_finds_it_current(machine: Machine):
    def record(position: DataPosition):
        with closing(SlotFile(machine.data.with_name("state"), DataRecord(), RECORD_BYTES)) as file:
            file.write(DataRecord(0, position))

    def is_primary():
        with machine.database.connect("127.0.0.1", machine.port) as client:
            return client.admin.command("hello")["isWritablePrimary"]

    async def work(number):
        async with machine.running():
            await machine.act("start")
            await machine.insert(number)

    async def step_down():
        async with machine.running():
            await machine.act("start")
            await machine.wait(lambda: machine.member.state == "streaming")
            machine.paused = True
            await machine.act("monitor")
            await asyncio.sleep(1)
        await asyncio.sleep(35)  # A set of one member elects as soon as its freeze ends.

    asyncio.run(work(1))
    record(DataPosition((9, 1, 1), "other 9 1 1"))
    asyncio.run(step_down())
    assert not is_primary()
    record(DataPosition())
    asyncio.run(work(2))


@asynccontextmanager
async def set_initiated_by_hand(machine: Machine):
    """Run a replica set that has no collection of sessions yet, and then kill its server."""
    options = [f"--dbpath={machine.data}", f"--port={machine.port}", "--nounixsocket"]
    options += [
        "--replSet=rs0",
        "--oplogSize=64",
        "--setParameter=disableLogicalSessionCacheRefresh=true",
    ]
    server = subprocess.Popen(  # noqa: ASYNC220
        [machine.database.program, *options], user=SYSTEM_USER, stdout=subprocess.DEVNULL
    )
    try:
        with machine.database.connect("127.0.0.1", machine.port, username=None, password=None) as c:
            await machine.wait(lambda: c.admin.command("replSetInitiate"))
            await machine.wait(
                lambda: c.admin.command("createUser", "hamgr", pwd=PASSWORD, roles=["root"])
            )
        await machine.insert(1)
        yield
    finally:
        server.kill()
        server.wait()


@pytest.mark.affected
@pytest.mark.timeout(900)
def test_adopted_member_is_not_examined_after_a_crash(server_host, machine: Machine):
    async def scenario():
        async with set_initiated_by_hand(machine), machine.running():
            await machine.act("start")
            await machine.wait(lambda: TRANSACTIONS in machine.member.details)
        async with machine.running():
            await machine.act("start")
            await machine.insert(2)
            assert machine.rows() == {1, 2}

    asyncio.run(scenario())
    log = subprocess.check_output(journal_command(machine.unit(), 1), text=True)
    assert "keyFile" in log and "examine.sock" not in log
    machine.assert_survives_power_cut(server_host)


@pytest.mark.timeout(900)
def test_examination_creates_no_collection(machine: Machine):
    async def scenario():
        async with set_initiated_by_hand(machine):
            pass
        async with machine.running():
            await machine.act("start")
            await machine.wait(lambda: "rs0" in machine.problem)

    machine.settings["replica_set"] = "other"  # The examination then does not end.
    machine.settings["parameters"]["setParameter"] = "logicalSessionRefreshMillis=100"
    asyncio.run(scenario())
    address = f"{machine.data}/.hamgr/examine.sock".replace("/", "%2F")
    with pymongo.MongoClient(f"mongodb://{address}") as client:
        asyncio.run(machine.wait(lambda: client.admin.command("serverStatus")["uptime"] >= 5))
        assert "system.sessions" not in client.config.list_collection_names()


@pytest.mark.timeout(900)
def test_set_without_authentication_is_reported_and_not_restarted(machine: Machine):
    async def scenario():
        async with set_initiated_by_hand(machine), machine.running():
            await machine.act("start")
            await machine.wait(lambda: NO_AUTHENTICATION.remedy in machine.problem)
            assert await machine.worker.call(Operate(MemberOperation.RESTART, "n1"), str, 30)

    asyncio.run(scenario())


@pytest.mark.timeout(900)
def test_member_that_the_vendors_unit_starts_standalone_is_restarted(machine: Machine):
    async def work():
        async with machine.running():
            await machine.act("start")
            await machine.wait(lambda: TRANSACTIONS in machine.member.details)
            await machine.act("stop")

    asyncio.run(work())
    options = [f"--dbpath={machine.data}", f"--port={machine.port}", "--nounixsocket"]
    server = subprocess.Popen(
        [machine.database.program, *options], user=SYSTEM_USER, stdout=subprocess.DEVNULL
    )
    try:
        asyncio.run(machine.wait(lambda: machine.rows() == set()))
        asyncio.run(work())
    finally:
        server.kill()
        server.wait()


@pytest.mark.timeout(900)
def test_local_user_cannot_take_over_a_server_without_accounts(machine: Machine):
    async def scenario():
        async with machine.running():
            await machine.act("start")
            await machine.wait(lambda: machine.statuses and machine.statuses[-1].summary.obstacle)

    machine.members = ("n1", "n2")
    asyncio.run(scenario())
    client = machine.database.connect("127.0.0.1", machine.port, username=None, password=None)
    with client, pytest.raises(Mongodb.errors, match="Unauthorized"):
        client.admin.command("replSetInitiate")
