"""Tests the worker with one real server and no agent."""

import asyncio
import shutil
import socket
import subprocess
import tempfile
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from hamgr.adapters.process.client import CommandRunner
from hamgr.adapters.process.worker import Worker
from hamgr.drivers.postgresql.driver import PostgresqlDriver
from hamgr.drivers.postgresql.settings import PostgresqlSettings
from hamgr.drivers.replicated.messages import Act, Configure, Operate, Operation, Status
from hamgr.model.effects import RunService
from hamgr.model.types import SECOND, ObservedState, ServiceAction
from hamgr.replication.actions import Result
from hamgr.replication.model import Policy
from hamgr.replication.summary import OPERATION, PENDING_RESTART, MemberSummary
from tests.integration.postgresql.cluster import AS_POSTGRES, WAIT_S, programs

pytestmark = pytest.mark.timeout(600)


class Machine:
    """A database with one member, which is also its only voter."""

    def __init__(self, base: Path, programs: Path) -> None:
        self.base, self.programs, self.data = base, programs, base / "main"
        with socket.create_server(("127.0.0.1", 0)) as probe:
            self.port = probe.getsockname()[1]
        self.parameters: dict[str, str | int | bool] = {
            "listen_addresses": "",
            "shared_buffers": "8MB",
        }
        self.state_file = base / "state/db"
        self.statuses: list[Status] = []

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        runner = CommandRunner()
        self.worker = Worker(
            runner, "db", PostgresqlDriver.handler, event_type=Status, on_event=self.statuses.append
        )
        try:
            yield
        finally:
            await self.worker.close()
            await runner.close()

    async def act(self, action: str, epoch: int = 0) -> Result:
        settings = PostgresqlSettings(
            bin_directory=str(self.programs),
            data_directory=str(self.data),
            socket_directory=str(self.base),
            port=self.port,
            parameters=self.parameters,
        )
        configure = Configure(
            cluster="test",
            name="db",
            node="n1",
            policy=Policy(members=("n1",), voters=("n1",)),
            addresses={"n1": ("127.0.0.1",)},
            port=self.port,
            keys=(b"k" * 32,),
            state_file=str(self.state_file),
            cgroup="",
            paused=False,
            settings=PostgresqlDriver.worker_settings(settings),
        )
        run = RunService(
            run=1,
            group="g",
            service="db",
            action=ServiceAction(action),
            epoch=epoch,
            timeout=60 * SECOND,
            active=bool(epoch),
            planned=True,
        )
        return await self.worker.call(Act(configure, run), Result, WAIT_S)

    async def promote(self, epoch: int) -> None:
        assert (await self.act("start")).ok
        assert await self.act("promote", epoch) == Result(True)

    async def wait(self, condition: Callable[[MemberSummary], object]) -> None:
        deadline = time.monotonic() + WAIT_S
        while not any(map(condition, self.statuses[-1].summary.members)):
            assert time.monotonic() < deadline, self.statuses[-1]
            await asyncio.sleep(0.05)

    def program(self, name: str, *arguments: object) -> str:
        argv = [*AS_POSTGRES, str(self.programs / name), *map(str, arguments)]
        result = subprocess.run(argv, capture_output=True, text=True, cwd="/", check=False)
        assert result.returncode == 0, result.stdout + result.stderr
        return result.stdout.strip()

    def sql(self, statement: str) -> str:
        return self.program("psql", "-XAtq", "-h", self.base, "-p", self.port, "-c", statement)

    def start_by_hand(self) -> None:
        options = f"-k {self.base} -p {self.port} -h ''"
        self.program("pg_ctl", "-D", self.data, "-l", self.base / "log", "-o", options, "start")


@pytest.fixture(params=[15, 18], ids="v{}".format)
def machine(request: pytest.FixtureRequest) -> Iterator[Machine]:
    base = Path(tempfile.mkdtemp(prefix="hamgr-postgresql-"))
    shutil.chown(base, "postgres", "postgres")
    machine = Machine(base, programs(request.param))
    yield machine
    stop = [*AS_POSTGRES, machine.programs / "pg_ctl", "-D", machine.data, "-mi", "stop"]
    subprocess.run(stop, capture_output=True, cwd="/", check=False)
    shutil.rmtree(base)


def test_database_is_created_promoted_restarted_and_never_starts_writable(machine: Machine) -> None:
    async def scenario() -> None:
        async with machine.running():
            assert (await machine.act("probe")).state is ObservedState.STOPPED
            await machine.promote(1)
            machine.sql("CREATE TABLE t AS SELECT 1 AS n")

            machine.parameters |= {"max_connections": 50, "work_mem": "7MB"}
            assert (await machine.act("monitor", 1)).ok
            await machine.wait(lambda own: own.details.get(PENDING_RESTART) == "max_connections")
            assert machine.sql("SHOW work_mem") == "7MB"
            assert await machine.worker.call(Operate(Operation.RESTART, "n1"), str, WAIT_S) == ""
            await machine.wait(lambda own: OPERATION in own.details)
            await machine.wait(lambda own: own.state == "primary" and not own.details)
            assert machine.sql("SHOW max_connections") == "50"

            machine.parameters["max_connections"] = 40
            assert (await machine.act("demote", 1)).ok
            await machine.wait(lambda own: own.state == "waiting")
            assert machine.sql("SHOW max_connections") == "50"
            await machine.promote(1)
            await machine.wait(lambda own: (machine.data / "standby.signal").exists())
        async with machine.running():
            assert (await machine.act("probe")).state is ObservedState.PROMOTED
            assert (await machine.act("monitor", 1)).ok
            machine.sql("INSERT INTO t VALUES (2)")
        machine.program("pg_ctl", "-D", machine.data, "-mi", "stop")
        machine.start_by_hand()
        assert machine.sql("SELECT pg_is_in_recovery(), count(*) FROM t") == "t|2"

    asyncio.run(scenario())


def test_running_database_is_adopted_and_overrides_are_removed(machine: Machine) -> None:
    machine.program("initdb", "--no-sync", "-D", machine.data)
    machine.start_by_hand()
    machine.sql("CREATE TABLE t AS SELECT 1 AS n")
    machine.sql("ALTER SYSTEM SET synchronous_standby_names = 'gone'")

    async def scenario() -> None:
        async with machine.running():
            assert (await machine.act("probe")).state is ObservedState.STARTED
            await machine.promote(1)
            assert machine.sql("INSERT INTO t VALUES (2) RETURNING n") == "2"
            assert (await machine.act("demote", 1)).ok
            assert (await machine.act("stop")).ok
            assert not (machine.data / "postmaster.pid").exists()

            machine.data.rename(machine.base / "unmounted")
            machine.data.mkdir()
            assert (await machine.act("start")).ok
            await machine.wait(lambda own: own.problem)
            assert not (await machine.act("promote", 2)).ok
            assert list(machine.data.iterdir()) == []

    asyncio.run(scenario())


def test_primary_is_demoted_without_the_state_disk(machine: Machine) -> None:
    async def scenario() -> None:
        async with machine.running():
            await machine.promote(1)
        machine.state_file = Path("/proc/hamgr/db")
        async with machine.running():
            assert (await machine.act("demote", 1)).ok
            assert not (machine.data / "postmaster.pid").exists()
            assert not (await machine.act("promote", 2)).ok

    asyncio.run(scenario())


def test_missing_server_fails_only_its_start(machine: Machine) -> None:
    machine.programs = machine.base / "missing"

    async def scenario() -> None:
        async with machine.running():
            assert (await machine.act("probe"))[:2] == (True, ObservedState.STOPPED)
            assert (await machine.act("start"))[:2] == (False, ObservedState.ABSENT)
            assert (await machine.act("stop")).ok

    asyncio.run(scenario())
