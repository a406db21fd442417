"""One real MariaDB server with restic, and an adjustable clock."""

import asyncio
import shutil
import socket
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from unittest.mock import Mock

import pytest

from hamgr.databases.backup import job
from hamgr.databases.mariadb import options, state
from hamgr.databases.mariadb.backup import jobs
from hamgr.databases.mariadb.backup.archive import LogArchive, scratch
from hamgr.databases.mariadb.backup.recovery import LogRecovery
from hamgr.databases.mariadb.driver import MariadbDriver
from hamgr.databases.mariadb.session import MariadbSession, MariadbStatementError, Rows
from hamgr.databases.mariadb.settings import MariadbSettings
from hamgr.model.retention import DAY_S
from hamgr.options.backup import DAY, BackupSettings
from hamgr.options.values import LongTimeSpan
from tests.integration.install.nodes import wait_for
from tests.support.file_backups import reports_shrinkage


class Writer:
    """A server with 2,000 rows in crm.t, and a retention of two days."""

    def __init__(self, base: Path) -> None:
        with socket.create_server(("127.0.0.1", 0)) as probe:
            port = probe.getsockname()[1]
        self.settings = MariadbSettings(
            user="root",
            port=port,
            data_directory=str(base / "data"),
            socket=str(base / "socket"),
            config_file=str(base / "my.cnf"),
            backup=BackupSettings(
                repository=str(base), encryption_key_file="/key", retention=LongTimeSpan(2 * DAY)
            ),
        )
        configure = Mock(
            cluster="test", run_dir=str(base), secrets={"encryption_key_file": "right"}
        )
        configure.name = "db"
        configure.settings = MariadbDriver.worker_settings(self.settings)
        self.archive = LogArchive(configure)
        self.session = MariadbSession(self.settings, None, is_local=False)
        self.day = 0
        """By how many days the clock is ahead."""
        self.command: tuple[str, ...] = ()
        self.process: subprocess.Popen[bytes] | None = None

    def start(self, *arguments: str) -> None:
        self.process = subprocess.Popen([*self.command, *arguments])
        wait_for(self.is_ready, "the server")

    def kill(self) -> None:
        self.session.close()
        if self.process:
            self.process.kill()
            self.process.wait()

    def is_ready(self) -> bool:
        with suppress(MariadbStatementError):
            return state.read(self.session).is_ready
        return False

    def query(self, statement: str) -> None:
        self.session.query(f"SET timestamp = {time.time()}")
        self.session.query(statement)

    def back_up(self, day: int, *arguments: str) -> bool:
        """Return whether the job reports a shrinkage."""
        self.day = day
        lines: list[str] = []
        asyncio.run(jobs.back_up(self.archive, arguments, lambda line, _=None: lines.append(line)))
        return reports_shrinkage(lines)

    def backups(self) -> int:
        return len(asyncio.run(self.archive.read()).backups)

    def restored_rows(self, target: int | None) -> int:
        rows: Rows = []

        def count(session: MariadbSession) -> None:
            rows.extend(session.query("SELECT COUNT(*) FROM crm.t"))

        asyncio.run(self.archive.store_logs())
        chain = asyncio.run(self.archive.read()).choose(target)
        with scratch(self.settings, "drill") as directory:
            asyncio.run(LogRecovery(self.archive, chain, target).run(directory, Mock(), count))
        return int(rows[0][0])


@pytest.fixture
def writer(monkeypatch: pytest.MonkeyPatch) -> Iterator[Writer]:
    with tempfile.TemporaryDirectory() as base:
        found = Writer(Path(base))
        settings = found.settings
        true_time = time.time
        monkeypatch.setattr(time, "time", lambda: true_time() + found.day * DAY_S)
        monkeypatch.setattr(job, "WORKER_WAIT_S", 0)
        # The package mariadb-server-core lacks the plugin that lists the members.
        monkeypatch.setattr(state, "_component", lambda _: (0, {}))
        Path(settings.config_file).write_text(
            f"[mariadbd]\nuser = root\ninnodb_log_file_size = 4M\ntmpdir = {base}\n"
        )
        place = (f"--defaults-file={settings.config_file}", f"--datadir={settings.data_directory}")
        subprocess.run(["mariadb-install-db", *place, "--skip-test-db"], check=True)
        provider = f"gmcast.listen_addr=tcp://127.0.0.1:{settings.port};gcache.size=4M"
        found.command = (
            *(settings.program, *options.offline(settings), "--read_only=OFF", "--wsrep_on=ON"),
            *(f"--wsrep_provider={settings.provider}", f"--wsrep_provider_options={provider}"),
            *("--wsrep_cluster_address=gcomm://", "--wsrep_node_address=127.0.0.1"),
        )
        settings.run_directory.mkdir()
        with closing(found.session):
            try:
                found.start()
                state.write(found.session, state.HEARTBEAT)
                found.query("CREATE DATABASE crm")
                found.query("CREATE TABLE crm.t (n int PRIMARY KEY)")
                found.query("INSERT crm.t SELECT seq FROM crm.seq_1_to_2000")
                found.archive.restic.create()
                yield found
            finally:
                found.kill()
                shutil.rmtree(settings.run_directory)
