"""Mass deletions, crashes and wrong clocks, with one real Galera member, restic, and no agent."""

import asyncio
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from hamgr.app.databases.mariadb import LocalMariadb
from hamgr.databases.mariadb.backup import jobs
from hamgr.databases.mariadb.backup.archive import RESTORED
from hamgr.databases.mariadb.backup.rows import count_rows, count_table
from hamgr.databases.mariadb.directory import DataDirectory, GaleraPosition
from hamgr.databases.mariadb.driver import MariadbDriver
from hamgr.databases.mariadb.server import MariadbServer
from hamgr.databases.mariadb.session import MariadbSession, MariadbStatementError
from hamgr.databases.promotion.model import Policy
from hamgr.databases.runtime.messages import Configure
from hamgr.databases.runtime.system import ServerError
from hamgr.databases.self_electing.server import START_S
from hamgr.model.retention import ACCEPT_DELETION
from tests.integration.backup import mariadb_server
from tests.integration.backup.mariadb_server import Writer
from tests.support.limitations import expect, known_limitation

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(900)]
writer = mariadb_server.writer


@pytest.mark.affected("Backups")
def test_deleted_rows_suspend_the_expiry_until_they_are_accepted(writer: Writer) -> None:
    assert not writer.back_up(0)
    writer.query("DELETE FROM crm.t WHERE n > 100")
    assert all(writer.back_up(day) for day in (1, 2, 3))
    assert writer.backups() == 4
    assert not writer.back_up(3, ACCEPT_DELETION)
    assert writer.backups() < 5


def test_restored_data_may_have_fewer_rows(writer: Writer) -> None:
    writer.back_up(0)
    writer.query("DELETE FROM crm.t")
    history = writer.archive.ancestry().history
    writer.query(f"INSERT hamgr.history VALUES ('{history}', '{RESTORED}0a:1')")
    assert not writer.back_up(0)


def test_running_old_site_changes_nothing_after_a_takeover(writer: Writer, tmp_path) -> None:
    archive = writer.archive
    writer.back_up(0)
    [own] = asyncio.run(archive.read()).backups
    (tmp_path / "data").touch()
    asyncio.run(archive.store(replace(own, id="", history="recovered"), tmp_path))
    before = asyncio.run(archive.read()).entries
    with pytest.raises(ServerError):
        writer.back_up(30)
    with pytest.raises(ServerError):
        asyncio.run(archive.store_logs())
    assert asyncio.run(archive.read()).entries == before


@pytest.mark.parametrize("wrong_day", [30, -30])
def test_wrong_clock_keeps_the_history_and_the_latest_rows(writer: Writer, wrong_day: int) -> None:
    writer.back_up(0)
    writer.back_up(0)
    writer.back_up(wrong_day)
    writer.query("INSERT crm.t VALUES (-1)")
    assert writer.restored_rows(None) == 2001
    writer.day = 0
    writer.query("INSERT crm.t VALUES (-2)")
    assert writer.restored_rows(None) == 2002
    writer.back_up(0)
    assert writer.backups() == 4
    writer.query("INSERT crm.t VALUES (-3)")
    target = int(time.time()) + 1
    time.sleep(1)
    writer.query("DELETE FROM crm.t")
    assert writer.restored_rows(target) == 2003


def test_counting_runs_no_function_of_the_application(writer: Writer) -> None:
    writer.query("CREATE TABLE crm.`odd%s``` (n int PRIMARY KEY)")
    writer.query(
        "CREATE FUNCTION crm.f() RETURNS int DETERMINISTIC SQL SECURITY INVOKER RETURN @ran := 1"
    )
    writer.query("CREATE SQL SECURITY INVOKER VIEW crm.v AS SELECT n FROM crm.t WHERE crm.f()")
    assert count_table(writer.session, "crm", "odd%s`") == 0
    assert count_rows(writer.settings) == {"crm": 2000}
    with pytest.raises(MariadbStatementError):
        count_table(writer.session, "crm", "v")
    assert writer.session.query("SELECT @ran") == [(None,)]


def recover_and_start(writer: Writer, monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the driver recover the data of a single member, without systemd."""
    configure = Configure(
        cluster="test",
        name="db",
        node="n1",
        policy=Policy(members=("n1",), voters=("n1",)),
        addresses={"n1": ("127.0.0.1",)},
        port=writer.settings.port,
        keys=(b"key",),
        state_file="",
        cgroup="",
        paused=False,
        settings=MariadbDriver.worker_settings(writer.settings),
    )
    server = MariadbServer(configure, Mock(start=AsyncMock(side_effect=subprocess.check_call)))
    monkeypatch.setattr(server, "launch", AsyncMock())
    for name in ("pid", "begin_start", "_check_supported"):
        monkeypatch.setattr(server, name, lambda: 0)
    asyncio.run(server.start())
    log = (writer.settings.run_directory / "recovery.log").read_text()
    position = GaleraPosition.find("Recovered position: {}:{}", log)
    assert position
    DataDirectory(server.data).permit_bootstrap(position)
    writer.start(f"--wsrep_start_position={position}")


def test_logs_of_a_single_member_continue_after_a_crash(writer: Writer, monkeypatch) -> None:
    writer.back_up(0)
    writer.query("INSERT crm.t VALUES (-1)")
    writer.kill()
    recover_and_start(writer, monkeypatch)
    writer.query("INSERT crm.t VALUES (-2)")
    assert writer.restored_rows(None) == 2002


@known_limitation("L372")
def test_schema_change_waits_for_the_lock_of_a_backup(writer: Writer) -> None:
    with closing(MariadbSession(writer.settings, None, is_local=False)) as backup:
        backup.query("BACKUP STAGE START")
        backup.query("BACKUP STAGE BLOCK_COMMIT")
        # The server ends this idle session, and so releases the lock.
        backup.query("SET wait_timeout = 20")
        with suppress(MariadbStatementError):
            writer.query("CREATE TABLE crm.added (n int PRIMARY KEY)")
    expect(writer.session.query("SHOW TABLES FROM crm LIKE 'added'"), "the table exists")


def test_long_backup_gives_way_to_a_state_transfer(writer: Writer, monkeypatch) -> None:
    """Two sessions hold the lock like the first copy of a large database, and like the transfer."""
    has_lock, has_transferred = threading.Event(), threading.Event()

    async def execute(*argv, execute=jobs.execute, **options):
        if "--backup" in argv and not has_lock.is_set():
            with closing(MariadbSession(writer.settings)) as copy:
                copy.query("BACKUP STAGE START")
                has_lock.set()
                while not has_transferred.is_set():  # noqa: ASYNC110
                    await asyncio.sleep(0.1)
        return await execute(*argv, **options)

    def transfer() -> None:
        try:
            assert has_lock.wait(120)
            with closing(MariadbSession(writer.settings, None, is_local=False)) as donor:
                donor.query("SET lock_wait_timeout = %s", int(START_S))
                donor.query("SET GLOBAL wsrep_desync = ON")
                donor.query("BACKUP STAGE START")
                donor.query("BACKUP STAGE END")
                donor.query("SET GLOBAL wsrep_desync = OFF")
        finally:
            has_transferred.set()

    monkeypatch.setattr(jobs, "execute", execute)
    monkeypatch.setattr(jobs, "_REPEAT_AFTER_S", 0)
    with ThreadPoolExecutor() as pool:
        transferred = pool.submit(transfer)
        writer.back_up(0)
        transferred.result()
    assert writer.backups() == 1


def test_long_backup_gives_way_to_each_migration(writer: Writer, monkeypatch) -> None:
    """The first two copies hold their locks for two minutes, like those of a large database."""
    copies = threading.Semaphore(0)
    long_copies = ["cancelled", "cancelled"]
    remaining = iter(range(len(long_copies)))
    hold = f"mariadb --no-defaults -S {writer.settings.socket} -Nn -e"
    script = "BACKUP STAGE START; BACKUP STAGE BLOCK_COMMIT; SELECT 'locked'; DO SLEEP(120)"

    async def execute(*argv, execute=jobs.execute, **options):
        if "--backup" in argv and (number := next(remaining, None)) is not None:
            lock = argv[: argv.index("mariadb-backup")]
            await execute(*lock, *hold.split(), script, on_line=lambda _: copies.release())
            long_copies[number] = "finished"
        return await execute(*argv, **options)

    def migrate() -> None:
        for number in range(len(long_copies)):
            assert copies.acquire(timeout=120)
            with LocalMariadb(Mock(), writer.settings).changing_schema():
                writer.query(f"CREATE TABLE crm.added{number} (n int PRIMARY KEY)")

    monkeypatch.setattr(jobs, "execute", execute)
    monkeypatch.setattr(jobs, "_REPEAT_AFTER_S", 0)
    with ThreadPoolExecutor() as pool:
        migrated = pool.submit(migrate)
        writer.back_up(0)
        migrated.result()
    assert long_copies == ["cancelled", "cancelled"]
    assert writer.backups() == 1


def test_size_of_galeras_cache_is_read_from_its_file(writer: Writer) -> None:
    """With a wrong size, each start would resize or discard the cache."""
    assert DataDirectory(writer.archive.data).cache_mb() == 4
