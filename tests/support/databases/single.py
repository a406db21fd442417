"""A worker with one real server and no agent, and the tests that every driver passes with it."""

import asyncio
import itertools
import os
import shutil
import signal
import socket
import subprocess
import tempfile
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

from hamgr.adapters.process.client import CommandRunner
from hamgr.databases.promotion.actions import Result
from hamgr.databases.promotion.model import Policy
from hamgr.databases.runtime.messages import Act, Configure, Operate, Status
from hamgr.databases.runtime.unit_worker import UnitWorker
from hamgr.drivers import registry
from hamgr.drivers.units.definition import Unit
from hamgr.model.database.requests import MemberOperation
from hamgr.model.database.summary import ERROR, TRANSACTIONS, WARNING, MemberSummary
from hamgr.model.effects import RunService
from hamgr.model.types import SECOND, ObservedState, ServiceAction
from tests.integration.postgresql.cluster import WAIT_S
from tests.support.databases.product import PASSWORD, SYSTEM_USER, Product
from tests.support.server_units import ServerHost, unit_of


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return int(probe.getsockname()[1])


class Machine:
    """The only member of a database."""

    def __init__(self, database: Product, base: Path, **settings: Any) -> None:
        self.database, self.data, self.port = database, base / "data", free_port()
        self.password, self.key = PASSWORD, b"k" * 32
        self.paused = False
        self.members: tuple[str, ...] = ("n1",)
        self.settings = {
            "program": str(database.program),
            "user": SYSTEM_USER,
            "data_directory": str(self.data),
            "port": self.port,
            "parameters": dict(database.parameters),
            **settings,
        }
        self.statuses: list[Status] = []
        Product.prepare(database, self.data)

    def unit(self) -> Unit:
        driver = self.database.driver
        settings = registry.load(driver).settings_type(**self.settings)
        return unit_of(driver, settings, self.data.parent)

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Run a worker. The server outlives it."""
        runner, self.statuses = CommandRunner(), []
        handler = getattr(registry.load(self.database.driver), "handler")  # noqa: B009
        self.worker = UnitWorker(runner, "db", handler, self.unit, on_status=self.statuses.append)
        try:
            yield
        finally:
            await self.worker.close()
            await runner.close()

    async def act(self, action: str) -> Result:
        configure = Configure(
            cluster="test",
            name="db",
            node="n1",
            policy=Policy(members=self.members, voters=()),
            addresses={node: (f"127.0.0.{node[1:]}",) for node in self.members},
            port=self.port,
            keys=(self.key,),
            state_file=str(self.data.parent / "state"),
            cgroup=self.unit().cgroup,
            paused=self.paused,
            settings=self.settings,
            secrets={"password": self.password},
        )
        run = RunService(
            run=1, group="g", service="db", action=ServiceAction(action), epoch=0, timeout=SECOND
        )
        return await self.worker.call(Act(configure, run), Result, WAIT_S)

    @property
    def member(self) -> MemberSummary:
        if not self.statuses:
            return MemberSummary(node="n1", state=None)
        return self.statuses[-1].summary.members[0]

    @property
    def problem(self) -> str:
        return self.member.problem + self.member.details.get(ERROR, "")

    async def wait(self, condition: Callable[[], object]) -> None:
        deadline = time.monotonic() + WAIT_S
        while not self._holds(condition):
            assert time.monotonic() < deadline, self.member
            await asyncio.sleep(0.2)

    def _holds(self, condition: Callable[[], object]) -> bool:
        with suppress(*self.database.errors):
            return bool(condition())
        return False

    async def wait_primary(self) -> None:
        await self.wait(lambda: self.statuses and self.statuses[-1].primary_term)

    async def insert(self, number: int) -> None:
        def insert() -> bool:
            self.database.create_schema(self.data, self.port)
            with self.database.writing("127.0.0.1", self.port) as write:
                write("test", number)
            return True

        await self.wait(insert)

    def rows(self) -> set[int]:
        return self.database.rows(self.data, self.port, "test", 0)

    def assert_survives_power_cut(self, host: ServerHost) -> None:
        """Cut the power. The client must then write with its old account, and miss no row."""

        def write() -> bool:
            with self.database.writing("127.0.0.1", self.port) as insert:
                insert("test", 0)
            return True

        async def boot() -> None:
            async with self.running():
                await self.act("start")
                await self.wait_primary()
                await self.wait(write)

        before = self.rows()
        host.cut_power()
        assert not self.pids()
        asyncio.run(boot())
        assert before and self.rows() == {0, *before}

    def pids(self) -> list[int]:
        found = []
        for process in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                if (process / "cwd").readlink().is_relative_to(self.data):
                    found.append(int(process.name))
        return found

    def send_signal(self, number: signal.Signals) -> None:
        for pid in self.pids():
            os.kill(pid, number)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


@contextmanager
def temporary_machine(database: Product, **settings: Any) -> Iterator[Machine]:
    base = Path(tempfile.mkdtemp(prefix="hamgr-db-"))
    base.chmod(0o755)
    machine = Machine(database, base, **settings)
    try:
        yield machine
    finally:
        machine.kill()
        shutil.rmtree(base, ignore_errors=True)


@pytest.mark.timeout(900)
class SingleMember:
    """Subclasses provide the fixture `machine`."""

    connection_limit: str
    """The name of the server's parameter."""

    def test_reports_that_all_connections_are_in_use(self, machine: Machine) -> None:
        def is_full() -> bool:
            with suppress(*machine.database.errors):
                write = clients.enter_context(machine.database.writing("127.0.0.1", machine.port))
                write("test", next(numbers))
            return WARNING in machine.member.details

        async def scenario() -> None:
            async with machine.running():
                await machine.act("start")
                await machine.insert(1)
                await machine.wait(lambda: TRANSACTIONS in machine.member.details)
                with clients:
                    await machine.wait(is_full)
                await machine.wait(lambda: WARNING not in machine.member.details)

        clients, numbers = ExitStack(), itertools.count(2)
        machine.settings["parameters"][self.connection_limit] = 20
        asyncio.run(scenario())

    def test_creates_restarts_and_stops_the_database(self, machine: Machine) -> None:
        async def scenario() -> None:
            async with machine.running():
                assert (await machine.act("probe")).state is ObservedState.STOPPED
                assert (await machine.act("start")).ok
                await machine.wait_primary()
                assert (await machine.act("promote")).ok
                await machine.wait(lambda: TRANSACTIONS in machine.member.details)
                await machine.insert(1)
                machine.kill()
                await machine.wait(lambda: machine.statuses[-1].score < 0)
                await machine.wait_primary()
                assert machine.rows() == {1}
            pids, machine.password = machine.pids(), "wrong"
            async with machine.running():
                assert (await machine.act("probe")).state is ObservedState.STARTED
                await machine.wait(lambda: "`password`" in machine.problem)
                machine.password = PASSWORD
                await machine.act("monitor")
                await machine.wait(
                    lambda: machine.statuses[-1].primary_term and not machine.problem
                )
                assert (machine.pids(), machine.rows()) == (pids, {1})
            machine.paused = True
            async with machine.running():
                await machine.act("probe")
                await machine.wait(lambda: TRANSACTIONS in machine.member.details)
                assert (await machine.act("stop")).ok
                assert (await machine.act("probe")).state is ObservedState.STOPPED

        asyncio.run(scenario())

    def test_restored_data_is_used_only_after_an_accepted_loss(self, machine: Machine) -> None:
        snapshot, state = machine.data.with_name("snapshot"), machine.data.with_name("state")

        async def write(number: int) -> None:
            async with machine.running():
                await machine.act("start")
                await machine.wait_primary()
                saved = state.read_bytes()
                await machine.insert(number)
                await machine.wait(lambda: state.read_bytes() != saved)
                await machine.act("stop")

        async def recover() -> None:
            async with machine.running():
                await machine.act("start")
                await machine.wait(lambda: machine.statuses[-1].summary.obstacle)
                assert all(s.summary.members[0].state != "primary" for s in machine.statuses)
                assert all(status.score < 0 for status in machine.statuses)
                assert not await machine.worker.call(
                    Operate(MemberOperation.ACCEPT_LOSS, "n1"), str, 30
                )
                await machine.wait_primary()
                await machine.insert(3)
                assert machine.rows() == {1, 3}

        machine.data.rmdir()
        machine.database.prepare(machine.data)
        asyncio.run(write(1))
        subprocess.run(["cp", "-a", machine.data, snapshot], check=True)
        asyncio.run(write(2))
        shutil.rmtree(machine.data)
        snapshot.rename(machine.data)
        asyncio.run(recover())

    def test_blocked_commits_end_the_proof(self, machine: Machine) -> None:
        async def scenario() -> None:
            async with machine.running():
                await machine.act("start")
                await machine.insert(1)
                await machine.wait(lambda: machine.statuses[-1].last_flush)
                with machine.database.writes_blocked(machine.data, machine.port):
                    await machine.wait(lambda: time.time() - machine.statuses[-1].last_flush > 6)
                    await machine.wait(lambda: machine.problem)
                    proven = machine.statuses[-1].last_flush
                await machine.wait(lambda: machine.statuses[-1].last_flush > proven)

        machine.data.rmdir()
        machine.database.prepare(machine.data)
        asyncio.run(scenario())

    def test_reports_that_most_commits_are_slow(self, machine: Machine) -> None:
        async def scenario() -> None:
            async with machine.running():
                await machine.act("start")
                await machine.insert(1)
                await machine.wait(lambda: machine.statuses[-1].last_flush)
                await machine.wait(lambda: WARNING not in machine.member.details)
                deadline = time.monotonic() + WAIT_S
                while WARNING not in machine.member.details:
                    assert time.monotonic() < deadline, machine.member
                    # Imitate a CPU quota. Each commit waits, but too briefly to count as blocked.
                    machine.send_signal(signal.SIGSTOP)
                    await asyncio.sleep(2.5)
                    machine.send_signal(signal.SIGCONT)
                    await asyncio.sleep(0.4)
                await machine.wait(lambda: WARNING not in machine.member.details)

        asyncio.run(scenario())

    def test_leaves_a_foreign_directory_alone(self, machine: Machine) -> None:
        async def scenario() -> None:
            async with machine.running():
                await machine.act("start")
                await machine.wait(lambda: "PG_VERSION" in machine.problem)

        (machine.data / "PG_VERSION").touch()
        asyncio.run(scenario())
        assert [path.name for path in machine.data.iterdir()] == ["PG_VERSION"]

    def test_reports_why_the_server_exits(self, machine: Machine) -> None:
        async def scenario() -> None:
            async with machine.running():
                await machine.act("start")
                await machine.wait(lambda: "misspelled" in machine.problem)

        machine.data.rmdir()
        machine.database.prepare(machine.data)
        machine.settings["parameters"]["misspelled"] = 1
        asyncio.run(scenario())

    def test_reports_a_missing_program(self, machine: Machine) -> None:
        async def scenario() -> None:
            async with machine.running():
                result = await machine.act("start")
                assert result.state is ObservedState.ABSENT and "/missing" in result.reason
                assert (await machine.act("stop")).ok

        machine.settings["program"] = "/missing"
        asyncio.run(scenario())
