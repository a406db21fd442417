"""One real PostgreSQL server with its worker and no agent."""

import asyncio
import shutil
import signal
import socket
import subprocess
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, closing
from pathlib import Path
from unittest.mock import Mock

from msgspec.structs import replace

from hamgr.adapters.process.client import CommandRunner
from hamgr.databases.postgresql.driver import PostgresqlDriver
from hamgr.databases.postgresql.settings import PostgresqlSettings
from hamgr.databases.promotion.actions import Result
from hamgr.databases.promotion.model import Branch, Policy, PromotionReport
from hamgr.databases.runtime.messages import Act, Configure, Status
from hamgr.databases.runtime.store import StateFile
from hamgr.databases.runtime.transport import Envelope, ReportTransport
from hamgr.databases.runtime.unit_worker import UnitWorker
from hamgr.drivers.units.processes import members, send_signal
from hamgr.model.database.state import State
from hamgr.model.database.summary import MemberSummary
from hamgr.model.effects import RunService
from hamgr.model.types import SECOND, ServiceAction
from tests.integration.postgresql.cluster import AS_POSTGRES, WAIT_S
from tests.support.netns import eventually
from tests.support.server_units import ServerHost, unit_of

KEY = b"k" * 32


class Machine:
    """A database with one member, which is also its only voter."""

    def __init__(self, base: Path, programs: Path) -> None:
        self.base, self.programs, self.data = base, programs, base / "main"
        with socket.create_server(("127.0.0.1", 0)) as probe:
            self.port = probe.getsockname()[1]
        self.parameters: dict[str, str | int | float | bool] = {
            "listen_addresses": "",
            "shared_buffers": "8MB",
        }
        self.unit = unit_of("postgresql", PostgresqlSettings(port=self.port), base)
        self.log_file = ""
        self.state_file = base / "state/db"
        self.statuses: list[Status] = []
        self.addresses: dict[str, tuple[str, ...]] = {"n1": ("127.0.0.1",)}
        self.pg_hba: tuple[str, ...] = ()

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        runner = CommandRunner()
        self.worker = UnitWorker(
            runner,
            "db",
            PostgresqlDriver.handler,
            lambda: self.unit,
            on_status=self.statuses.append,
        )
        try:
            yield
        finally:
            await self.worker.close()
            await runner.close()

    def configuration(self) -> Configure:
        settings = PostgresqlSettings(
            bin_directory=str(self.programs),
            data_directory=str(self.data),
            socket_directory=str(self.base),
            port=self.port,
            parameters=self.parameters,
            pg_hba=self.pg_hba,
            log_file=self.log_file,
        )
        return Configure(
            cluster="test",
            name="db",
            node="n1",
            policy=Policy(members=tuple(self.addresses), voters=("n1",)),
            addresses=self.addresses,
            port=self.port,
            keys=(KEY,),
            state_file=str(self.state_file),
            cgroup=self.unit.cgroup,
            paused=False,
            settings=PostgresqlDriver.worker_settings(settings),
        )

    async def act(self, action: str, epoch: int = 0, timeout_s: int = 60) -> Result:
        run = RunService(
            run=1,
            group="g",
            service="db",
            action=ServiceAction(action),
            epoch=epoch,
            timeout=timeout_s * SECOND,
            active=bool(epoch),
            planned=True,
        )
        return await self.worker.call(Act(self.configuration(), run), Result, WAIT_S)

    async def promote(self, epoch: int) -> None:
        assert (await self.act("start")).ok
        assert await self.act("promote", epoch) == Result(True)

    @property
    def own(self) -> MemberSummary:
        return self.statuses[-1].summary.members[0]

    @asynccontextmanager
    async def receiving_from_primary(self, *branches: Branch) -> AsyncIterator[None]:
        """Send the reports of a primary n2, whose address leads to this machine's own server."""
        copy = Path(shutil.copy(self.state_file, self.base / "state-copy"))
        with closing(StateFile(copy)) as file:
            stored = file.stored
        assert stored.sync_set is not None
        history = (*stored.history, *branches)
        report = PromotionReport(
            node="n2",
            state=State.PRIMARY,
            promised=history[-1].ballot,
            sync_set=replace(stored.sync_set, ballot=history[-1].ballot, primary="n2"),
            history=history,
            system=stored.sync_set.system,
            ready=True,
            timeline=history[-1].timeline,
            serves_copies=True,
        )

        async def send() -> None:
            configure = replace(self.configuration(), node="n2")
            transport = ReportTransport(configure, PromotionReport, Mock(), Mock(), Mock())
            transport.configure(configure)
            try:
                while True:
                    transport.send(Envelope(report, {}))
                    await asyncio.sleep(0.1)
            finally:
                await transport.close()

        self.addresses = {"n1": ("127.0.0.2",), "n2": ("127.0.0.1",)}
        task = asyncio.create_task(send())
        try:
            yield
        finally:
            task.cancel()

    def append_setting(self, line: str) -> None:
        with open(self.data / "postgresql.conf", "a") as file:
            print(line, file=file)

    def crash(self) -> None:
        send_signal(members(self.unit.cgroup), signal.SIGQUIT)
        eventually(lambda: not members(self.unit.cgroup), within_s=WAIT_S)

    async def wait(self, condition: Callable[[MemberSummary], object]) -> None:
        deadline = time.monotonic() + WAIT_S
        while not condition(self.own):
            assert time.monotonic() < deadline, self.statuses[-1]
            await asyncio.sleep(0.05)

    def program(self, name: str, *arguments: object) -> str:
        argv = [*AS_POSTGRES, str(self.programs / name), *map(str, arguments)]
        result = subprocess.run(argv, capture_output=True, text=True, cwd="/", check=False)
        assert result.returncode == 0, result.stdout + result.stderr
        return result.stdout.strip()

    def sql(self, statement: str) -> str:
        return self.program("psql", "-XAtq", "-h", self.base, "-p", self.port, "-c", statement)

    def assert_survives_power_cut(self, host: ServerHost, epoch: int) -> None:
        """Cut the power. The client must then find all rows of the table t, and write to it."""

        async def boot() -> None:
            async with self.running():
                await self.promote(epoch)
                assert self.sql("INSERT INTO t TABLE t RETURNING n") == before

        before = self.sql("TABLE t")
        host.cut_power()
        self.unit = unit_of("postgresql", PostgresqlSettings(port=self.port), self.base)
        asyncio.run(boot())

    def start_by_hand(self) -> None:
        options = f"-k {self.base} -p {self.port} -h ''"
        self.program("pg_ctl", "-D", self.data, "-l", self.base / "log", "-o", options, "start")
