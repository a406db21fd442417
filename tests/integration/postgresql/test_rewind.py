"""Tests rewinds and copies between two real servers, without a worker or an agent."""

import asyncio
import multiprocessing
import os
import pwd
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from unittest.mock import AsyncMock, Mock, patch

import pytest

from hamgr.databases.postgresql import transfer
from hamgr.databases.postgresql.archive import Archiver
from hamgr.databases.postgresql.layout import Layout, is_changed_by_rewind
from hamgr.databases.postgresql.programs import ControlData
from hamgr.databases.postgresql.repairs import Repairs
from hamgr.databases.promotion.model import Fetch, Install, Rewind
from hamgr.databases.runtime.system import ServerError, change_user
from hamgr.drivers.units.processes import send_signal
from tests.integration.postgresql.cluster import DEBIAN_VERSION, WAIT_S, programs
from tests.support.netns import eventually

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(600)]


class Server:
    def __init__(self, base: Path, bin_directory: Path, port: int) -> None:
        self.base, self.port, self.data = base, port, base / str(port)
        self.layout = Layout(bin_directory, self.data, self.data, base, None)
        self.files = Mock(layout=self.layout, file=self.data / "postgresql.conf", read=AsyncMock())
        self.files.has_linked_wal = False
        self.files.conninfo.return_value = self.source = f"host={base} port=1 dbname=postgres"
        self.repairs = Repairs(self.files, Archiver(self.files))

    def run(self, program: str, *arguments: object) -> str:
        argv = [str(each) for each in (self.layout.bin / program, *arguments)]
        return subprocess.check_output(argv, text=True).strip()

    def control(self, *arguments: object) -> None:
        self.run("pg_ctl", "-D", self.data, "-l", self.base / "log", *arguments)

    def start(self, source: str | None = None) -> None:
        if source is not None:
            (self.data / "standby.signal").touch()
        options = f"-k {self.base} -p {self.port} -h '' --primary_conninfo='{source or ''}'"
        self.control("-o", f"{options} --wal_keep_size=100 --fsync=off", "start")

    def sql(self, *statements: str) -> str:
        commands = (f"--command={each}" for each in statements)
        return self.run("psql", "-XAtq", "-h", self.base, "-p", self.port, *commands)

    def perform(self, action: Fetch | Install | Rewind) -> None:
        asyncio.run(self.repairs.perform(action))


def diverge(source: Server, target: Server) -> None:
    """Promote the target, and stop it before it has a checkpoint on its timeline."""
    target.start(source="")
    checkpointer = "SELECT pid FROM pg_stat_activity WHERE backend_type = 'checkpointer'"
    pid = int(target.sql(checkpointer))
    os.kill(pid, signal.SIGSTOP)
    target.control("promote")
    target.sql("INSERT INTO t VALUES (2)")
    target.control("-W", "-mi", "stop")
    send_signal([pid], signal.SIGKILL)
    eventually(lambda: not (target.data / "postmaster.pid").exists(), within_s=WAIT_S)
    target.start(source="")
    eventually(lambda: target.sql("SELECT sum(n) FROM t") == "3", within_s=WAIT_S)
    target.control("stop")
    source.sql("CREATE TABLE later ()", "CHECKPOINT")


def rewind_without_a_checkpoint_on_the_last_timeline(source: Server, target: Server) -> None:
    diverge(source, target)
    control = asyncio.run(ControlData.read(target.layout.bin, target.data))
    assert control.timeline > control.checkpoint_timeline
    target.perform(Rewind("source", None))
    assert is_changed_by_rewind(target.layout)
    source.sql("CHECKPOINT")
    target.start(target.source)
    assert target.sql("TABLE later", "TABLE t") == "1"


def only_a_permanent_failure_justifies_a_copy(source: Server, target: Server) -> None:
    target.start(source="")
    target.control("promote")
    target.sql("SELECT pg_switch_wal()", "CHECKPOINT")
    target.control("stop")
    (source.data / "lost+found").mkdir(0)
    with pytest.raises(ServerError, match="pg_rewind"):
        target.perform(Rewind("source", 0))
    assert not target.repairs.copy_reason
    assert is_changed_by_rewind(target.layout) is False
    assert not list(target.base.glob("*.kept-*"))
    (source.data / "lost+found").rmdir()
    for file in target.data.glob("pg_wal/00000001*"):
        file.unlink()
    with pytest.raises(ServerError):
        target.perform(Rewind("source", None))
    assert target.repairs.copy_reason


def kept_data_includes_its_tablespace_and_wal(source: Server, target: Server) -> None:
    diverge(source, target)
    target.perform(Fetch("source", keep=True))
    target.perform(Install(keep=True))
    target.start(source="")
    assert target.sql("TABLE t") == "1"
    assert (target.data / "pg_wal").readlink() == target.base / "wal"
    target.control("stop")
    [target.data] = target.base.glob("*.kept-*Z")
    target.start()
    assert target.sql("SELECT sum(n) FROM t") == "3"


def copy_from_a_hung_source_ends_and_leaves_nothing(source: Server, target: Server) -> None:
    pid = int(source.sql("SELECT pid FROM pg_stat_activity WHERE backend_type = 'checkpointer'"))
    os.kill(pid, signal.SIGSTOP)
    try:
        with patch.object(transfer, "PREPARATION_POLLS", 2), pytest.raises(ServerError) as error:
            target.perform(Fetch("source"))
    finally:
        os.kill(pid, signal.SIGCONT)
    assert error.match("progress")
    assert not list(target.base.rglob("*hamgr-new"))


def run_as_postgres(scenario: Callable[[Server, Server], None], base: Path, path: Path) -> None:
    change_user(pwd.getpwnam("postgres"))
    os.chdir(base)
    source, target = Server(base, path, 1), Server(base, path, 2)
    try:
        source.run("initdb", "--no-sync", "-k", "-Atrust", "--wal-segsize=1", source.data)
        source.start()
        (base / "a").mkdir()
        source.sql(
            f"CREATE TABLESPACE a LOCATION '{base}/a'",
            "CREATE TABLE t TABLESPACE a AS SELECT 1 AS n",
        )
        volumes = f"-T{base}/a={base}/b", f"--waldir={base}/wal"
        target.run("pg_basebackup", "-Ncfast", "-d", target.source, "-D", target.data, *volumes)
        scenario(source, target)
    finally:
        for server in (target, source):
            with suppress(subprocess.CalledProcessError):
                server.control("-mi", "stop")


@pytest.mark.parametrize("version", [DEBIAN_VERSION, 18], ids=["debian", "v18"])
@pytest.mark.parametrize(
    "scenario",
    [
        rewind_without_a_checkpoint_on_the_last_timeline,
        only_a_permanent_failure_justifies_a_copy,
        kept_data_includes_its_tablespace_and_wal,
        copy_from_a_hung_source_ends_and_leaves_nothing,
    ],
)
def test_repair(scenario: Callable[[Server, Server], None], version: int) -> None:
    with tempfile.TemporaryDirectory(prefix="hamgr-postgresql-") as base:
        shutil.chown(base, "postgres", "postgres")
        process = multiprocessing.get_context("fork").Process(
            target=run_as_postgres, args=(scenario, Path(base), programs(version))
        )
        process.start()
        process.join()
        assert process.exitcode == 0, Path(base, "log").read_text()[-3000:]
