"""Replays the logs of one real MariaDB server, without Galera, a repository or an agent."""

import asyncio
import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any, cast

import pymysql
import pytest
from msgspec.structs import replace

from hamgr.databases.mariadb import binlog, options
from hamgr.databases.mariadb.backup.catalog import ArchiveEntry
from hamgr.databases.mariadb.backup.recovery import DATA, LOGS, LogRecovery
from hamgr.databases.mariadb.session import MariadbSession, MariadbStatementError, Rows
from hamgr.databases.mariadb.settings import MariadbSettings
from hamgr.databases.runtime.system import ServerError
from hamgr.drivers.units.processes import children
from hamgr.options.backup import BackupSettings
from tests.integration.install.nodes import wait_for
from tests.support.limitations import expect, known_limitation

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(600)]

OPTIONS = "[mariadbd]\nuser = root\ninnodb_log_file_size = 4M\n"
SETUP = (
    "CREATE DATABASE crm",
    "CREATE TABLE crm.t (id int PRIMARY KEY, note longblob)",
    "CREATE DATABASE hamgr",
    "CREATE TABLE hamgr.archive (id varchar(40) PRIMARY KEY)",
    "CREATE USER crm",
    "GRANT ALL ON crm.* TO crm",
)
ROUTINES = (
    "CREATE TABLE audit (id int)",
    "CREATE FUNCTION twice(n int) RETURNS int RETURN 2 * n",
    "CREATE TRIGGER noted AFTER INSERT ON t FOR EACH ROW INSERT audit VALUES (twice(NEW.id))",
    "INSERT t VALUES (1, '')",
    "DROP TRIGGER noted",
)


class Source:
    """A server with hamgr's options. It is also the archive of its own logs."""

    def __init__(self, base: Path) -> None:
        self.base = base
        self.data = base / "live"
        self.option_file = base / "my.cnf"
        self.option_file.write_text(OPTIONS)
        self.settings = MariadbSettings(
            user="root",
            port=1024 + os.getpid() % 1000,
            data_directory=str(self.data),
            socket=str(base / "socket"),
            config_file=str(self.option_file),
            backup=BackupSettings(repository="/unused"),
        )
        self.root = MariadbSession(self.settings, None)
        self.chain: list[ArchiveEntry] = []

    @contextmanager
    def running(self, *, has_backups: bool = True) -> Iterator[None]:
        def answers() -> bool:
            with suppress(MariadbStatementError):
                return bool(self.root.query("SELECT 1"))
            return False

        settings = self.settings if has_backups else replace(self.settings, backup=None)
        argv = [settings.program, f"--defaults-file={self.option_file}", *options.common(settings)]
        argv += ["--skip_networking", "--read_only=OFF"]
        with subprocess.Popen([*argv, f"--tmpdir={self.base}"]) as server, closing(self.root):
            try:
                wait_for(answers, "the server")
                yield
            finally:
                server.terminate()

    def as_application(self, *statements: str) -> None:
        with pymysql.connect(
            unix_socket=self.settings.socket, user="crm", database="crm", autocommit=True
        ) as connection:
            for statement in statements:
                connection.cursor().execute(statement)

    def archive(self) -> None:
        """End an entry of the chain. The first one belongs to the backup."""
        end = binlog.new_marker()
        self.root.query("INSERT hamgr.archive VALUES (%s)", end)
        start = self.chain[-1].end if self.chain else ""
        self.chain.append(ArchiveEntry(id=start, start=start, end=end, time=0, history=""))

    async def run(self, *arguments: str, **_: object) -> None:
        """Stand in for `restic restore`."""
        target = Path(arguments[-2].removeprefix("--target="))
        logs = binlog.files(self.data)
        if start := binlog.locate(self.data, arguments[-1]):
            logs = logs[logs.index(start.file) :]
        else:
            shutil.copytree(self.base / "backup", target / DATA)
            (target / DATA / "xtrabackup_binlog_info").write_text(f"{logs[0].name} 4")
            target /= LOGS
        os.mkdir(target)
        for file in logs:
            shutil.copy(file, target)

    def restore(self, examine: Callable[[MariadbSession], None], target: int | None = None) -> None:
        self.archive()
        directory = Path(tempfile.mkdtemp(prefix=".work", dir=self.data))
        recovery = LogRecovery(cast(Any, self), self.chain, target)
        before = {*children(os.getpid())}

        async def recover() -> None:
            try:
                await recovery.run(directory, lambda *_: None, examine)
            finally:  # The event loop must outlast a killed server.
                await asyncio.to_thread(
                    wait_for, lambda: {*children(os.getpid())} <= before, "the server's end"
                )

        asyncio.run(recover())
        assert not [*(directory / DATA).glob("*.info"), *binlog.files(directory)]

    def restored(self, query: str, target: int | None = None) -> Rows:
        rows: Rows = []
        self.restore(lambda session: rows.extend(session.query(query)), target)
        return rows


@pytest.fixture(scope="module")
def backup() -> Iterator[Path]:
    with tempfile.TemporaryDirectory() as base:
        source = Source(Path(base))
        place = (f"--defaults-file={source.option_file}", f"--datadir={source.data}")
        subprocess.run(
            ["mariadb-install-db", *place, f"--tmpdir={base}", "--skip-test-db"], check=True
        )
        with source.running(has_backups=False):
            for statement in SETUP:
                source.root.query(statement)
        for file in source.data.glob("*.info"):
            file.unlink()
        yield source.data


@pytest.fixture
def stopped(backup: Path) -> Iterator[Source]:
    with tempfile.TemporaryDirectory() as base:
        source = Source(Path(base))
        shutil.copytree(backup, source.data)
        Path(base, "backup").symlink_to(backup)
        yield source


@pytest.fixture
def source(stopped: Source) -> Iterator[Source]:
    with stopped.running():
        yield stopped


@pytest.mark.affected
def test_comment_in_a_schema_change_does_not_become_a_statement(source: Source):
    source.as_application("CREATE TABLE t0(a text) --\x01 /*!*/; CREATE DATABASE canary")
    query = (
        "SELECT schema_name FROM information_schema.schemata WHERE schema_name = 'canary' UNION "
        "SELECT table_name FROM information_schema.tables WHERE table_name = 't0'"
    )
    assert source.restored(query) == [("t0",)]


def test_replay_gives_the_application_no_file_and_no_other_definer(source: Source):
    source.as_application(
        "CREATE VIEW v AS SELECT 1",
        "CREATE PROCEDURE p() DO 0",
        "CREATE EVENT e ON SCHEDULE EVERY 1 + IFNULL(LENGTH(LOAD_FILE('/etc/passwd')), 0) SECOND "
        "DO INSERT t VALUES (1, '')",
        "ALTER DEFINER = CURRENT_USER EVENT e COMMENT 'changed'",
        "CREATE TABLE copied SELECT LOAD_FILE('/etc/passwd') AS content",
    )
    with pytest.raises(pymysql.Error):
        source.as_application("SET binlog_format = STATEMENT")
    query = (
        "SELECT v.definer, p.definer, e.definer, interval_value, content, @@event_scheduler "
        "FROM information_schema.views v, mysql.proc p, mysql.event e, crm.copied "
        "WHERE table_schema = 'crm' AND p.db = 'crm'"
    )
    assert source.restored(query) == [("crm@%", "crm@%", "crm@%", 1, None, "OFF")]


def test_superuser_of_the_private_server_reaches_no_other_file(source: Source):
    def examine(restored: MariadbSession) -> None:
        for statement in (
            f"LOAD DATA INFILE '{source.option_file}' IGNORE INTO TABLE crm.t",
            f"SELECT 1 INTO OUTFILE '{source.base}/canary'",
            f"SET GLOBAL general_log_file = '{source.base}/canary', GLOBAL general_log = ON",
            f"CREATE TABLE crm.outside (id int) DATA DIRECTORY '{source.base}/canary'",
        ):
            with pytest.raises(MariadbStatementError):
                restored.query(statement)

    source.restore(examine)
    assert not (source.base / "canary").exists()


def test_every_commit_before_the_target_is_applied_whatever_the_options(stopped: Source):
    source = stopped
    for first in (0, 3):
        with source.running():
            source.archive()
            source.as_application(f"INSERT t VALUES ({first}, REPEAT('x', 9e6))")
            source.as_application("SET skip_replication = 1", f"INSERT t VALUES ({first + 1}, '')")
            source.archive()
            source.as_application(f"INSERT t VALUES ({first + 2}, '')")
    target = int(time.time()) + 1
    with source.running():
        wait_for(lambda: time.time() > target, "the next second")
        source.as_application("DELETE FROM t WHERE id > 0")
        source.option_file.write_text(
            f"{OPTIONS}replicate_ignore_db = crm\nreplicate_wild_do_table = other.%\n"
            "replicate_rewrite_db = crm->other\nslave_parallel_threads = 2\n"
            "replicate_events_marked_for_skip = FILTER_ON_SLAVE\n"
            f"innodb_tmpdir = {source.base}\n"
        )
        assert source.restored("SELECT count(*) FROM crm.t", target) == [(6,)]
        assert source.restored("SELECT count(*), @@gtid_slave_pos FROM crm.t") == [(1, "")]


def test_event_that_cannot_be_applied_fails_the_restore(source: Source):
    source.root.query("SET STATEMENT sql_log_bin = 0 FOR INSERT crm.t VALUES (1, '')")
    source.as_application("DELETE FROM t")
    source.option_file.write_text(f"{OPTIONS}slave_skip_errors = all\n")
    with pytest.raises(ServerError, match="crm"):
        source.restored("SELECT 1")


def test_damaged_event_fails_the_restore(source: Source):
    source.as_application("INSERT t VALUES (1, 'intact')")
    [file] = binlog.files(source.data)
    file.write_bytes(file.read_bytes().replace(b"intact", b"broken"))
    with pytest.raises(ServerError):
        source.restored("SELECT 1")


def test_triggers_and_functions_work_with_backups_and_do_not_run_again(source: Source):
    source.as_application(*ROUTINES)
    assert source.restored("SELECT id, crm.twice(2) FROM crm.audit") == [(2, 4)]


def test_backups_do_not_change_what_the_application_may_do(stopped: Source):
    statements = (
        *ROUTINES,
        "ALTER FUNCTION twice MODIFIES SQL DATA",
        "SET timestamp = 1e9",
        "SET sql_log_bin = 0",
        "CREATE TEMPORARY TABLE scratch SELECT UUID()",
        *("DROP FUNCTION twice", "DROP TABLE audit", "TRUNCATE t"),
    )

    def permitted(*, has_backups: bool) -> Iterator[str]:
        with stopped.running(has_backups=has_backups):
            for statement in statements:
                with suppress(pymysql.Error):
                    stopped.as_application(statement)
                    yield statement

    assert [*permitted(has_backups=False)] == [*permitted(has_backups=True)]


def test_superuser_of_the_real_server_cannot_load_a_key(source: Source):
    key = source.base / "key"
    key.write_text("1\tsecret\n")
    with pytest.raises(MariadbStatementError):
        source.root.query(f"LOAD DATA INFILE '{key}' INTO TABLE crm.t")
    assert source.restored("SELECT * FROM crm.t") == []


@known_limitation("L320")
def test_string_in_a_schema_change_does_not_become_a_statement(source: Source):
    """MariaDB logs another sql_mode than the one with which it has parsed the statement."""
    source.as_application(
        "SET STATEMENT sql_mode = NO_BACKSLASH_ESCAPES, max_statement_time = "
        r"LENGTH('\') FOR CREATE DATABASE canary -- ') FOR CREATE TABLE t0(a int)"
    )
    expect(not source.restored("SHOW DATABASES LIKE 'canary'"), "only the table is created")
