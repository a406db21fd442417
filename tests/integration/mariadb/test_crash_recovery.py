"""InnoDB's recovery after a power cut, in a server without Galera (rule M32).

A checkpoint first flushes the data files, and then asks which pages have been written. It thus
covers a write that completes in between, although nothing has made that durable. If the write was
the first to a preallocated extent, ext4 returns zeros for the page after a power cut.
"""

import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pymysql
import pytest

from hamgr.databases.mariadb.directory import DataDirectory
from tests.integration.install.disks import Disk
from tests.integration.install.nodes import wait_for
from tests.lab.netns import run

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(1800)]

POWER_CUTS = 30
"""With the delays below, about every fourth one has damaged the table."""
ROWS = 1000
OPTIONS = ("--innodb_use_native_aio=0", "--innodb_io_capacity=100", "--innodb_adaptive_flushing=0")
"""Pages are written at a steady rate, with system calls that strace can delay."""
DELAYS = ("--inject=pwrite64:delay_enter=5ms", "--inject=fdatasync:delay_exit=700ms")


class Server:
    """A MariaDB server on a disk that can lose power."""

    def __init__(self, disk: Disk) -> None:
        self.disk = disk
        self.data = disk.path / "data"
        self.socket = disk.directory / "socket"
        self.log = disk.directory / "server.log"
        self._options = ("--no-defaults", "--user=root", f"--datadir={self.data}")

    def create(self) -> None:
        run("mariadb-install-db", *self._options, f"--tmpdir={self.disk.directory}")
        # Write the whole redo log once, as any server that has worked for a while has. Until then,
        # each commit also commits the file system's journal, which makes the pages durable.
        redo_log = self.data / "ib_logfile0"
        redo_log.write_bytes(redo_log.read_bytes())
        self.disk.flush()

    @contextmanager
    def running(self) -> Iterator[subprocess.Popen[bytes]]:
        """Yield the process once it answers or has exited, and cut the power afterwards."""
        self.log.unlink(missing_ok=True)
        places = ("--skip-networking", f"--socket={self.socket}", f"--log-error={self.log}")
        with subprocess.Popen(["mariadbd", *self._options, *places, *OPTIONS]) as process:
            try:
                wait_for(lambda: process.poll() is not None or self._answers(), "the server")
                yield process
                process.send_signal(signal.SIGSTOP)
                time.sleep(0.05)
                self.disk.cut_power()
            finally:
                process.kill()
        self.disk.restart()

    def _answers(self) -> bool:
        with suppress(pymysql.OperationalError):
            return bool(self.query("SELECT 1"))
        return False

    def query(self, *statements: str) -> tuple[object, ...] | None:
        """Return the first row of the last statement."""
        session = pymysql.connect(unix_socket=str(self.socket), user="root", autocommit=True)
        with session, session.cursor() as cursor:
            for statement in statements:
                cursor.execute(statement)
            return cursor.fetchone()

    def await_checkpoint(self) -> None:
        """Return after the next checkpoint, or if the server has nothing more to write."""
        statement = "SHOW GLOBAL STATUS LIKE 'Innodb_lsn_last_checkpoint'"
        before = self.query(statement)
        deadline = time.monotonic() + 3
        while self.query(statement) == before and time.monotonic() < deadline:
            time.sleep(0.02)


@pytest.fixture
def server(tmp_path: Path) -> Iterator[Server]:
    disk = Disk(tmp_path / "disk")
    try:
        disk.create(1024)
        server = Server(disk)
        server.create()
        yield server
    finally:
        disk.remove()


def survives_power_cut(server: Server) -> bool:
    """Fill a table, cut the power just after a checkpoint, and return whether it is intact."""
    with server.running() as process:
        server.query(
            "USE test",
            "CREATE OR REPLACE TABLE t (i int PRIMARY KEY, content text)",
            f"INSERT INTO t SELECT seq, REPEAT('x', 20000) FROM seq_1_to_{ROWS}",
        )
        options = ("--follow-forks", "--quiet=all", "--output=/dev/null", *DELAYS)
        target = (f"--attach={process.pid}", f"--trace-path={server.data}/test/t.ibd")
        with subprocess.Popen(["strace", *options, *target]) as tracer:
            try:
                status = Path(f"/proc/{process.pid}/status")
                wait_for(lambda: "TracerPid:\t0" not in status.read_text(), "strace")
                limits = "innodb_max_dirty_pages_pct_lwm=0.001, innodb_max_dirty_pages_pct=10"
                server.query(f"SET GLOBAL {limits}")
                for _ in range(3):
                    server.await_checkpoint()
            finally:
                tracer.terminate()
    with server.running():
        if "corrupted page" in server.log.read_text():
            return False
        complete = "SELECT count(*) FROM test.t WHERE content = REPEAT('x', 20000)"
        return server.query(complete) == (ROWS,)


def test_synchronous_table_survives_power_cuts(server: Server):
    DataDirectory(server.data).make_tablespaces_synchronous()
    for _ in range(POWER_CUTS):
        assert survives_power_cut(server)


def test_power_cuts_damage_a_table_without_the_attribute(server: Server):
    """If this fails with a later MariaDB, that version may no longer need the rule."""
    assert not all(survives_power_cut(server) for _ in range(2 * POWER_CUTS))
