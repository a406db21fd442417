"""Tests the worker with one real server and no agent."""

import asyncio
import shutil
import subprocess

import pytest

from hamgr.drivers.replicated.messages import Operate, Operation
from tests.support.databases.mongodb import Mongodb
from tests.support.databases.product import SYSTEM_USER
from tests.support.databases.single import Machine, SingleMember, temporary_machine


@pytest.fixture
def machine():
    with temporary_machine(Mongodb()) as machine:
        yield machine


class TestSingleMember(SingleMember):
    pass


@pytest.mark.timeout(900)
def test_adopts_standalone_data_and_refuses_another_replica_set(machine: Machine):
    def insert():
        with machine.database.connect("127.0.0.1", machine.port, username=None, password=None) as c:
            return c.crm.ledger.insert_one({"writer": "test", "number": 7})

    async def scenario():
        await machine.wait(insert)
        async with machine.running():
            await machine.act("monitor")
            await machine.wait(lambda: machine.statuses and machine.statuses[-1].summary.obstacle)
            with pytest.raises(Mongodb.errors):
                insert()  # No replica set can reach the data either.
            assert not await machine.worker.call(Operate(Operation.ACCEPT_LOSS, "n1"), str, 30)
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
    options = [f"--dbpath={machine.data}", f"--port={machine.port}", "--nounixsocket"]
    server = subprocess.Popen(
        [machine.database.program, *options], user=SYSTEM_USER, stdout=subprocess.DEVNULL
    )
    try:
        asyncio.run(scenario())
    finally:
        server.kill()
        server.wait()
