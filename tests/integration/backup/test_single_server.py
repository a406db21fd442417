"""Tests the worker and the jobs with one real server, pgBackRest, and no agent."""

import asyncio
import os
import shutil
import subprocess
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest
from msgspec.structs import replace

from hamgr.admin.backups import new_task
from hamgr.databases.postgresql.configuration import ServerFiles
from hamgr.databases.postgresql.pgbackrest import settings
from hamgr.databases.runtime.messages import RunTask
from hamgr.databases.runtime.system import run
from hamgr.model.database.backups import (
    BACKUP_ERROR,
    BACKUP_NEEDED,
    DISCARD_FUTURE,
    RECOVERABLE_FROM,
    RECOVERABLE_UNTIL,
    REPEATED,
    TaskKind,
    TaskState,
)
from hamgr.model.database.summary import ARCHIVE_ERROR
from hamgr.model.retention import ACCEPT_DELETION, DAY_S
from hamgr.model.types import SECOND
from hamgr.options.backup import DAY
from hamgr.options.times import format_time
from tests.integration.backup import postgresql_server
from tests.integration.backup.postgresql_server import BackedUp, in_event_loop
from tests.integration.install.disks import LoopMount
from tests.integration.install.nodes import wait_for
from tests.integration.postgresql.cluster import WAIT_S
from tests.support import s3
from tests.support.file_backups import reports_shrinkage

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(600)]
machine = postgresql_server.machine


@pytest.mark.affected("Backups")
@in_event_loop
async def test_restore_undoes_a_deletion_after_a_crash(machine: BackedUp) -> None:
    async with machine.backed_up():
        machine.insert(1)
        machine.crash()
        await machine.promote(2)
        target = machine.insert(2)
        machine.query("DELETE FROM t")
        await machine.wait_recoverable()
        assert await machine.restore(target) == ""
        assert machine.rows() == [1, 2]
        assert (await machine.act("monitor", 2)).ok
        assert list(machine.base.glob("main.kept-*/PG_VERSION"))


@in_event_loop
async def test_a_time_means_the_database_as_it_was_then(machine: BackedUp) -> None:
    async with machine.backed_up():
        first, second = machine.insert(1), machine.insert(2)
        assert await machine.restore(first) == ""
        await machine.take_needed_backup()
        third = machine.insert(3)
        assert (await machine.task(TaskKind.RESTORE, target=first)).error, "a repeated order"
        for target, rows in ((second, [1, 2]), (third, [1, 3])):
            await asyncio.sleep(1)
            assert await machine.restore(target) == ""
            assert machine.rows() == rows
        await machine.take_needed_backup()
        machine.insert(4)
        assert await machine.restore(None) == ""
        assert machine.rows() == [1, 3, 4]


@in_event_loop
async def test_backups_work_after_a_restore_to_before_several_promotions(machine: BackedUp) -> None:
    async with machine.backed_up():
        target, _ = machine.insert(1), machine.insert(2)
        machine.query("SELECT pg_logical_emit_message(true, '', repeat('x', 60 << 20))")
        for epoch in (2, 3, 4):
            machine.crash()
            await machine.promote(epoch)
        await machine.wait_recoverable()
        assert await machine.restore(target) == ""
        await machine.take_needed_backup()
        target, _ = machine.insert(3), machine.insert(4)
        machine.crash()
        await machine.promote(5)
        await machine.wait_recoverable()
        assert await machine.restore(target) == ""
        assert machine.rows() == [1, 3]


@pytest.mark.parametrize("has_commits", [True, False])
@in_event_loop
async def test_restore_brings_back_a_dropped_database(machine: BackedUp, has_commits: bool) -> None:
    machine.backup["archive_interval"] = 3600 * SECOND
    async with machine.backed_up():
        machine.query("CREATE DATABASE sales", r"\connect sales", "CREATE TABLE s AS SELECT 42")
        if has_commits:
            machine.insert(1)
            machine.query("SELECT pg_switch_wal()")
        else:  # Unlike the job, this backup is not followed by a commit.
            [stanza] = os.listdir(machine.repository / "backup")
            pgbackrest = settings.command(machine.base / "hamgr-db", stanza)
            await run("runuser", "-u", "postgres", "--", *pgbackrest, "backup", "--start-fast")
            await asyncio.sleep(1)
        target = time.time()
        machine.query("DROP DATABASE sales")
        machine.insert(2)
        assert await machine.restore(target) == ""
        assert machine.query(r"\connect sales", "TABLE s") == ["42"]
        assert machine.rows() == ([1] if has_commits else [])


@in_event_loop
async def test_failed_restores_leave_the_database_untouched(machine: BackedUp) -> None:
    async with machine.backed_up():
        assert await machine.job("drill")
        assert await machine.job("backup", "full")
        [damaged] = machine.fill_wal(1)
        before, target = machine.query("SELECT pg_postmaster_start_time()"), machine.insert(1)
        machine.insert(2)
        listing = await machine.result(TaskKind.LIST, target=target)
        for impossible in (target - 3600, target + 3600):
            assert "cannot be restored" in await machine.restore(impossible)

        machine.secrets = {"encryption_key_file": "wrong"}
        await machine.act("monitor", 1)
        assert "encryption_key_file" in await machine.restore(target)
        await machine.wait(lambda own: BACKUP_ERROR in own.details)
        machine.secrets = {"encryption_key_file": "right"}
        await machine.act("monitor", 1)
        await machine.wait_recoverable()

        older, newer = (each.label for each in listing.backups)
        for file in machine.repository.glob(f"backup/*/{newer}/bundle/*"):
            file.write_bytes(file.read_bytes()[:1000] + bytes(64) + file.read_bytes()[1064:])
        assert newer in await machine.restore(target)
        assert not await machine.job("drill")
        [file] = machine.repository.rglob(f"{damaged}-*")
        intact = file.read_bytes()
        file.write_bytes(intact[:100])
        assert damaged in await machine.restore(target, backup=older)

        assert machine.query("SELECT pg_postmaster_start_time()") == before
        assert machine.rows() == [1, 2]
        assert not [each for each in machine.base.glob("main.hamgr-*") if each.is_dir()]
        file.write_bytes(intact)
        assert await machine.restore(target, backup=older) == ""
        assert machine.rows() == [1]


@in_event_loop
async def test_latest_does_not_undo_a_restore(machine: BackedUp) -> None:
    async with machine.backed_up():
        target, _ = machine.insert(1), machine.insert(2)
        await machine.result(TaskKind.LIST, target=target)
        with machine.archiving_blocked():
            await machine.result(TaskKind.RESTORE, target=target)
            assert await machine.restore(None)
        machine.insert(3)
        await machine.wait(lambda own: BACKUP_NEEDED in own.details)
        assert await machine.restore(None) == ""
        assert machine.rows() == [1, 3]


@in_event_loop
async def test_cancelled_restore_leaves_nothing_behind(machine: BackedUp) -> None:
    async with machine.backed_up():
        target, _ = machine.insert(1), machine.insert(2)
        await machine.result(TaskKind.LIST, target=target)
        task = new_task(TaskKind.RESTORE, target=target)
        with machine.archiving_blocked():  # This delays the end of the restore.
            await machine.worker.call(RunTask(task, "n1"), TaskState, WAIT_S)
            await machine.wait(lambda _: any(machine.base.glob("main.*/postmaster.opts")))
            assert (await machine.finish(replace(task, kind=TaskKind.CANCEL))).error
        await machine.wait(lambda _: not any(machine.base.glob("main.*/base")))
        assert machine.rows() == [1, 2]
        assert await machine.restore(target) == ""
        assert machine.rows() == [1]


@in_event_loop
async def test_backups_and_wal_expire_after_the_retention(
    machine: BackedUp, monkeypatch: pytest.MonkeyPatch
) -> None:
    machine.backup["retention"] = 2 * DAY
    clock = machine.adjustable_server_clock()

    async def back_up_after(days: int) -> int:
        clock.write_text(f"+{days}d")
        machine.advance_clock_of_jobs(days, monkeypatch)
        assert await machine.job("backup", "full")
        return len((await machine.result(TaskKind.LIST)).backups)

    async with machine.backed_up():
        expired, [file] = machine.insert(1), machine.fill_wal(1)
        # The pause counts for one day.
        assert [await back_up_after(days) for days in (1, 20, 21)] == [2, 3, 3]
        await machine.wait_recoverable()
        await machine.wait(lambda own: own.details[RECOVERABLE_FROM] > format_time(expired))
        assert not any(machine.repository.rglob(f"{file}-*"))
        assert await machine.restore(expired)
        assert await machine.restore(None) == ""
        assert machine.rows() == [1]


@pytest.mark.affected("Backups")
@in_event_loop
async def test_deleted_rows_suspend_the_expiry_until_they_are_accepted(
    machine: BackedUp, monkeypatch: pytest.MonkeyPatch
) -> None:
    machine.backup["retention"] = DAY
    async with machine.backed_up():
        machine.query("INSERT INTO t SELECT generate_series(1, 2000)")
        assert not await machine.finds_shrinkage()
        [complete] = machine.repository.glob("backup/*/*F")
        machine.query("DELETE FROM t WHERE n > 100")
        assert await machine.finds_shrinkage("full")
        machine.advance_clock_of_jobs(2, monkeypatch)
        assert await machine.finds_shrinkage()
        assert complete.exists()
        assert not await machine.finds_shrinkage(ACCEPT_DELETION)
        assert not complete.exists()


@in_event_loop
async def test_restored_data_may_have_fewer_rows(machine: BackedUp) -> None:
    async with machine.backed_up():
        target = machine.insert(1)
        machine.query("INSERT INTO t SELECT generate_series(1, 2000)")
        assert not await machine.finds_shrinkage()
        assert await machine.restore(target) == ""
        await machine.take_needed_backup()
        assert not reports_shrinkage(machine.output)


@in_event_loop
async def test_backup_is_taken_although_the_rows_cannot_be_compared(machine: BackedUp) -> None:
    async with machine.backed_up():
        [counts] = machine.repository.glob("hamgr/*.rows")
        counts.write_text("damaged")
        assert not await machine.job("backup")
        assert len((await machine.result(TaskKind.LIST)).backups) == 2


@in_event_loop
async def test_clock_that_was_ahead_keeps_the_history_and_the_latest_rows(
    machine: BackedUp, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = machine.adjustable_server_clock()
    async with machine.backed_up():
        assert await machine.job("backup", "full")
        history = {*machine.repository.glob("backup/*/*F")}
        clock.write_text("+400d")
        machine.advance_clock_of_jobs(400, monkeypatch)
        assert await machine.job("backup")
        machine.insert(1)
        clock.write_text("+0d")
        machine.advance_clock_of_jobs(0, monkeypatch)
        target = machine.insert(2)
        await machine.wait(lambda own: BACKUP_NEEDED in own.details)
        assert not await machine.job("backup")
        assert await machine.job("backup", DISCARD_FUTURE)
        await machine.wait_recoverable()
        assert {*machine.repository.glob("backup/*/*F")} == history
        assert await machine.restore(target), "it would lack both rows"
        assert await machine.job("drill")
        assert await machine.restore(None) == ""
        assert machine.rows() == [1, 2]


@in_event_loop
async def test_clock_set_back_across_a_restart_never_shortens_a_restore(machine: BackedUp) -> None:
    clock = machine.adjustable_server_clock()
    async with machine.backed_up():
        before = machine.insert(1)
        machine.insert(2)
        clock.write_text("+1d")
        future = format_time(machine.insert(3) + DAY_S / 2)
        await machine.wait(lambda own: own.details[RECOVERABLE_UNTIL] > future)
        machine.crash()
        await machine.wait(lambda own: RECOVERABLE_UNTIL not in own.details)
        clock.write_text("+0d")
        await machine.promote(2)
        within = machine.insert(4)
        await machine.take_needed_backup()
        after = machine.insert(5)
        clock.write_text("+2d")  # The wrong time has passed.
        await machine.wait(lambda own: own.details[RECOVERABLE_UNTIL] > future)
        assert await machine.restore(within), "it would lack rows 3 and 4"
        assert await machine.restore(after) == ""
        assert machine.rows() == [1, 2, 3, 4, 5]
        assert await machine.restore(before) == ""
        assert machine.rows() == [1]


@in_event_loop
async def test_clock_set_back_for_one_commit_never_shortens_a_restore(machine: BackedUp) -> None:
    clock = machine.adjustable_server_clock()
    async with machine.backed_up():
        before = machine.insert(1)
        machine.insert(2)
        clock.write_text("+2d")
        machine.fill_wal(13)
        clock.write_text("+1d")
        machine.query("INSERT INTO t VALUES (3)")
        clock.write_text("+3d")
        machine.fill_wal(13)
        future = format_time(before + 2.5 * DAY_S)
        await machine.wait(lambda own: own.details[RECOVERABLE_UNTIL] > future)
        await machine.wait(lambda _: any(machine.repository.glob("hamgr/*.order-?")))
        assert await machine.restore(before + 1.5 * DAY_S), "it would lack row 3"
        assert await machine.restore(before) == ""
        assert machine.rows() == [1]


@in_event_loop
async def test_clock_that_is_behind_keeps_the_history_and_the_latest_rows(
    machine: BackedUp, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = machine.adjustable_server_clock()
    async with machine.backed_up():
        clock.write_text("-30d")
        machine.advance_clock_of_jobs(-30, monkeypatch)
        machine.insert(1)
        assert not await machine.job("backup")
        await machine.wait(lambda own: BACKUP_ERROR in own.details)
        assert await machine.restore(None) == ""
        assert machine.rows() == [1]


@pytest.mark.parametrize(
    "damage",
    [shutil.rmtree, lambda full: os.truncate(full / "bundle/1", 1)],
    ids=["deleted", "truncated"],
)
@in_event_loop
async def test_damaged_full_backup_is_reported_and_replaced(
    machine: BackedUp, damage: Callable[[Path], None]
) -> None:
    async with machine.backed_up():
        assert await machine.job("backup")
        [full] = machine.repository.glob("backup/*/*F")
        damage(full)
        assert not (await machine.result(TaskKind.LIST)).periods
        machine.crash()  # A new primary lists the whole repository at once.
        await machine.promote(2)
        await machine.take_needed_backup()
        assert await machine.job("drill")


@in_event_loop
async def test_other_file_with_the_same_name_is_a_gap(machine: BackedUp) -> None:
    async with machine.backed_up():
        with machine.archiving_blocked():
            [name], after = machine.fill_wal(1), machine.insert(1)
            other = max(machine.repository.glob("archive/*/*/*/*.zst"))
            other.with_name(name + other.name[len(name) :]).hardlink_to(other)
        await machine.take_needed_backup()
        assert (await machine.result(TaskKind.LIST)).periods[-1].start > after
        assert await machine.job("drill")


@in_event_loop
async def test_returning_old_site_does_not_archive(machine: BackedUp) -> None:
    async with machine.backed_up():
        machine.insert(1)
    machine.crash()
    copy = 'cd "$0" && mkdir old && cp -a main* state old'
    await run("sh", "-c", copy, machine.base)
    async with machine.running():
        await machine.promote(2)
        await machine.wait_recoverable()
        assert await machine.restore(None) == ""
        await machine.take_needed_backup()
    machine.crash()
    await run("sh", "-c", 'cd "$0" && rm -r main* state && mv old/* .', machine.base)
    before = set(machine.repository.rglob("*"))
    async with machine.running():
        await machine.promote(2)
        machine.fill_wal(2)
        await machine.wait(lambda own: BACKUP_ERROR in own.details)
        assert (await machine.result(TaskKind.LIST)).is_foreign
        assert BACKUP_NEEDED not in machine.own.details
        assert set(machine.repository.rglob("*")) == before


@in_event_loop
async def test_running_old_site_takes_and_expires_no_backup(machine: BackedUp) -> None:
    machine.backup["archive_interval"] = 3600 * SECOND  # The job precedes the next round.
    async with machine.backed_up():
        [backups] = machine.repository.glob("backup/*")
        (machine.repository / f"hamgr/{backups.name}.sites").write_text("[1]")
        before = set(backups.rglob("*"))
        assert not await machine.job("backup", "full")
        assert set(backups.rglob("*")) == before
        machine.backup["archive_interval"] = SECOND
        await machine.act("monitor", 1)
        await machine.wait(lambda own: BACKUP_ERROR in own.details)


@in_event_loop
async def test_late_wal_of_the_old_site_is_not_restored(machine: BackedUp) -> None:
    async with machine.backed_up():
        await machine.result(TaskKind.LIST, target=machine.insert(1))
        arrived = set(machine.repository.glob("archive/**/*.zst"))
        machine.insert(2)
        last = machine.fill_wal(20)[-1]
        await machine.wait(lambda _: any(machine.repository.rglob(f"{last}-*.zst")))
    machine.crash()
    late = set(machine.repository.glob("archive/**/*.zst")) - arrived
    for path in (*late, *machine.base.glob("main*"), machine.state_file.parent):
        path.rename(machine.base / f"old-{path.name}")
    machine.create()
    machine.backup["site"] = 1
    async with machine.running():
        await machine.promote(1)
        assert await machine.restore(None, is_old_site_down=True) == ""
        await machine.take_needed_backup()
        for path in late:
            (machine.base / f"old-{path.name}").rename(path)
        machine.insert(3)
        assert await machine.job("drill")
        assert await machine.restore(None) == ""
        assert machine.rows() == [1, 3]


def archive_from_a_copy(machine: BackedUp, *options: str) -> None:
    """Restore with pgBackRest alone, and let the copy archive a row of its own."""
    [repository] = machine.repository.glob("archive/*")
    copy, command = (
        machine.directory("copy"),
        settings.command(machine.base / "hamgr-db", repository.name),
    )
    command.append(f"--pg1-path={copy}")
    subprocess.run([*command, "restore", *options], user="postgres", cwd="/", check=True)
    (copy / "postgresql.conf").write_text(
        f"port = {machine.port + 1}\nlisten_addresses = ''\nhot_standby = off\n"
        f"unix_socket_directories = '{machine.base}'\narchive_mode = on\n"
        f"archive_command = '{' '.join(command)} archive-push %p'\n"
    )
    machine.program("pg_ctl", "-D", copy, "-l", copy / "log", "start")
    try:
        wait_for(lambda: "ready" in (copy / "postmaster.pid").read_text(), "the copy's promotion")
        machine.query("INSERT INTO t VALUES (-1)", "SELECT pg_switch_wal()", port=machine.port + 1)
    finally:
        machine.program("pg_ctl", "-D", copy, "stop")


@pytest.mark.parametrize("options", [("--type=immediate", "--target-action=promote"), ()])
@in_event_loop
async def test_timeline_of_a_test_copy_is_not_followed(
    machine: BackedUp, options: tuple[str, ...]
) -> None:
    async with machine.backed_up():
        await machine.result(TaskKind.LIST, target=machine.insert(1))
        await asyncio.to_thread(archive_from_a_copy, machine, *options)
        stray = max(int(each.stem, 16) for each in machine.repository.rglob("0*.history"))
        machine.insert(2)
        await machine.wait(lambda own: f"GROUP {stray}`" in own.details.get(BACKUP_ERROR, ""))
        print(machine.own.details[BACKUP_ERROR])  # noqa: T201 - pytest shows it after a failure
        assert "database restore" not in machine.own.details[BACKUP_ERROR]
        assert (await machine.task(TaskKind.CHECK)).error
        assert (await machine.task(TaskKind.IGNORE, timeline=stray - 1)).error
        await machine.result(TaskKind.IGNORE, timeline=stray)
        await machine.wait_recoverable()
        machine.insert(3)
        assert await machine.restore(None) == ""
        assert machine.rows() == [1, 2, 3]


@in_event_loop
async def test_period_ends_before_a_new_tablespace(machine: BackedUp) -> None:
    async with machine.backed_up():
        await machine.result(TaskKind.LIST, target=machine.insert(1))
        space = machine.directory("space")
        machine.query(f"CREATE TABLESPACE s LOCATION '{space}'", "DROP TABLESPACE s")
        between = machine.insert(2)
        assert (await machine.task(TaskKind.CHECK)).error
        await machine.take_needed_backup()
        listing = await machine.result(TaskKind.LIST)
        first, second = listing.periods
        assert first.end < between < second.start
        assert "tablespace" in await machine.restore(between, backup=listing.backups[0].label)
        assert await machine.restore(first.end) == ""
        assert machine.rows() == [1]


@pytest.mark.parametrize("key_file", ["", "/key"])
@in_event_loop
async def test_damaged_last_file_only_shortens_the_period(machine: BackedUp, key_file: str) -> None:
    machine.backup |= {"encryption_key_file": key_file, "archive_interval": 3600 * SECOND}
    async with machine.backed_up():
        for number in (1, 2):
            await machine.result(TaskKind.LIST, target=machine.insert(number))
        last = max(machine.repository.glob("archive/*/*/*/*.zst"))
        last.write_bytes(last.read_bytes()[:50])
        # The restore first archives the present commits, which it must not omit silently.
        assert last.name[:24] in (await machine.task(TaskKind.RESTORE)).error
        assert machine.rows() == [1, 2]
        for later in (each for each in last.parent.glob("*.zst") if each > last):
            later.unlink()
        await machine.result(TaskKind.RESTORE)
        assert machine.rows() == [1]


@pytest.mark.affected("Backups")
@in_event_loop
async def test_copy_and_drill_never_write_to_the_real_tablespaces(machine: BackedUp) -> None:
    space, wal = machine.directory("space"), machine.base / "wal"
    (machine.data / "pg_wal").rename(wal)
    (machine.data / "pg_wal").symlink_to(wal)
    async with machine.backed_up():
        machine.query(f"CREATE TABLESPACE s LOCATION '{space}'", "ALTER TABLE t SET TABLESPACE s")
        machine.insert(1)
        # The first reader sets the row's hint bits. That would otherwise be the backup's ANALYZE.
        machine.query("TABLE t", "CHECKPOINT")
        times = {file: file.stat().st_mtime_ns for file in space.rglob("*/*/*")}
        assert not await machine.job("drill")
        await machine.take_needed_backup()
        assert await machine.job("drill")
        assert times == {file: file.stat().st_mtime_ns for file in space.rglob("*/*/*")}

        target, _ = machine.insert(2), machine.insert(3)
        await machine.result(TaskKind.LIST, target=target)
        histories, place = set(machine.repository.rglob("0*.history")), machine.base / "copy"
        await machine.result(TaskKind.COPY, target=target, directory=str(place), port=5433)
        machine.program("pg_ctl", "start", "-D", place, "-l", place / "log")
        try:
            assert machine.rows(5433) == [1, 2]
            machine.query("TRUNCATE t", port=5433)
        finally:
            machine.program("pg_ctl", "stop", "-D", place)
        assert machine.rows() == [1, 2, 3]
        assert set(machine.repository.rglob("0*.history")) == histories

        assert await machine.restore(target) == ""
        assert machine.rows() == [1, 2]
        assert (machine.data / "pg_wal").resolve() == wal
        assert [link.resolve() for link in machine.data.glob("pg_tblspc/*")] == [space]


@in_event_loop
async def test_wal_beyond_the_budget_is_dropped_and_a_backup_follows(machine: BackedUp) -> None:
    machine.keys["archive_budget"] = "8MB"
    machine.parameters["wal_keep_size"] = 0
    async with machine.backed_up():
        before = machine.insert(1)
        await machine.result(TaskKind.LIST, target=before)
        unmounted = machine.repository.rename(machine.base / "unmounted")
        machine.directory("repository")
        within, files = machine.insert(2), machine.fill_wal(2)
        await machine.wait(lambda own: {ARCHIVE_ERROR, BACKUP_ERROR} <= own.details.keys())
        assert not await machine.job("backup")
        machine.fill_wal(9)
        await machine.wait(lambda _: not (machine.data / "pg_wal" / files[1]).exists())
        unmounted.rename(machine.repository)  # This fails unless the mount point is still empty.
        await machine.take_needed_backup()
        assert len((await machine.result(TaskKind.LIST)).periods) == 2
        assert await machine.restore(within)
        assert await machine.restore(before) == ""
        assert machine.rows() == [1]


@in_event_loop
async def test_gap_of_an_own_archive_command_lasts_until_a_base_backup(machine: BackedUp) -> None:
    archive = machine.base / "archive"
    machine.keys = {"archive_budget": "4MB"}
    machine.parameters |= {"archive_mode": "on", "archive_command": f"cp %p {archive}/%f"}
    async with machine.running():
        await machine.promote(1)
        machine.fill_wal(6)
        await machine.wait(lambda own: "gap" in own.details.get(ARCHIVE_ERROR, ""))
    machine.crash()
    machine.directory("archive")
    async with machine.running():
        await machine.promote(2)
        await machine.wait(lambda own: "gap" in own.details.get(ARCHIVE_ERROR, ""))
        address = ("-h", machine.base, "-p", machine.port)
        machine.program("pg_basebackup", *address, "-Nc", "fast", "-D", machine.base / "base")
        await machine.wait(lambda own: ARCHIVE_ERROR not in own.details)


@in_event_loop
async def test_demotion_does_not_wait_for_a_hung_archive(machine: BackedUp) -> None:
    mount, machine.keys = LoopMount(machine.base / "image", machine.base / "archive"), {}
    script = f"mountpoint {mount.path} && touch began; cp %p {mount.path}/%f"
    machine.parameters |= {"archive_mode": "on", "archive_command": script}
    mount.create(16)
    try:
        shutil.chown(mount.path, "postgres")
        async with machine.running():
            with mount.frozen():
                await machine.promote(1)
                machine.fill_wal(1)
                await machine.wait(lambda _: (machine.data / "began").exists())
                assert (await machine.act("demote", 1)).ok
    finally:
        mount.unmount()


@in_event_loop
async def test_own_archive_command_gets_the_files_of_a_lost_primary(machine: BackedUp) -> None:
    archive, machine.keys = machine.base / "archive", {}
    command = f"test ! -f {archive}/%f && cp %p {archive}/%f"
    machine.parameters |= {"archive_mode": "on", "archive_command": command}
    async with machine.running():
        await machine.promote(1)
        files = machine.fill_wal(3)
        await machine.wait(lambda own: ARCHIVE_ERROR in own.details)
    machine.crash()
    # A replica has the same files, but they are marked as archived.
    (machine.base / "main.hamgr-timeline").unlink()
    for marker in machine.data.glob("pg_wal/archive_status/*.ready"):
        marker.rename(marker.with_suffix(".done"))
    machine.directory("archive")
    async with machine.running():
        await machine.promote(2)
        await machine.wait(lambda _: {*files, "00000002.history"} <= {*os.listdir(archive)})


@pytest.mark.parametrize("is_same_image", [False, True])
@in_event_loop
async def test_new_database_leaves_s3_alone_until_it_is_restored(
    machine: BackedUp, is_same_image: bool
) -> None:
    image = machine.base / "image"
    await (await asyncio.create_subprocess_exec("cp", "-a", machine.data, image)).wait()
    with s3.s3_server(machine.base / "s3", "localhost", "127.0.0.1") as ca_file:
        machine.secrets |= {"s3_key_file": s3.KEY, "s3_secret_file": s3.SECRET}
        machine.backup |= dict.fromkeys(machine.secrets, "/key") | {
            "repository": f"s3://{s3.BUCKET}/crm",
            "s3_endpoint": f"localhost:{s3.PORT}",
            "ca_file": str(ca_file),
        }
        (machine.data / "postgresql.auto.conf").write_text("work_mem = '7MB'\n")
        async with machine.backed_up():
            await machine.result(TaskKind.LIST, target=machine.insert(1))
        machine.crash()
        for path in (*machine.base.glob("main*"), machine.state_file.parent):
            path.rename(path.with_name(f"lost-{path.name}"))
        if is_same_image:
            image.rename(machine.data)
        async with machine.running():
            await machine.promote(1)
            await machine.wait(lambda own: BACKUP_ERROR in own.details)
            assert BACKUP_NEEDED not in machine.own.details
            assert await machine.restore(None)
            assert await machine.restore(None, is_old_site_down=True) == ""
            assert machine.query("SHOW work_mem") == ["7MB"]
            assert machine.rows() == [1]
            await machine.take_needed_backup()
            assert await machine.job("drill")


@in_event_loop
async def test_archive_in_a_protected_bucket_is_listed_and_expires(machine: BackedUp) -> None:
    with s3.s3_server(machine.base / "s3", "localhost", "127.0.0.1") as ca_file:
        s3.protect("127.0.0.1", (), "locked")
        machine.secrets |= {"s3_key_file": s3.NODES_KEY, "s3_secret_file": s3.NODES_SECRET}
        machine.backup |= {key: f"/{key}" for key in machine.secrets} | {
            "repository": "s3://locked/crm",
            "s3_endpoint": f"localhost:{s3.PORT}",
            "ca_file": str(ca_file),
        }
        async with machine.backed_up():
            assert (await machine.result(TaskKind.LIST, target=machine.insert(1))).periods
            [config] = machine.base.rglob("pgbackrest.conf")
            repository = ServerFiles.load(config.parent).repository()
            stanza = await repository.read_stanza()
            assert stanza and not await repository.incomplete_backups(stanza.backup)
            assert await repository.archived_at(stanza, "00000002.history")
            first = stanza.backup[0].archive.start or ""
            with machine.archiving_blocked():
                assert first in await repository.list_archive(stanza, recurse=True)
                await repository.remove_archived(stanza, first[:16])
                assert first not in await repository.list_archive(stanza, recurse=True)


@in_event_loop
async def test_expiry_frees_a_full_repository(
    machine: BackedUp, monkeypatch: pytest.MonkeyPatch
) -> None:
    machine.backup["retention"] = DAY
    await run("mount", "-t", "tmpfs", "-o", "size=32m,uid=postgres", "tmpfs", machine.repository)
    try:
        async with machine.backed_up():
            [oldest] = machine.repository.glob("backup/*/*F")
            assert await machine.job("backup", "full")
            await run("sh", "-c", '! cat /dev/zero >"$0"', machine.repository / "ballast")
            machine.advance_clock_of_jobs(2, monkeypatch)
            assert await machine.job("backup")
            assert not oldest.exists()
    finally:
        await run("umount", "--lazy", machine.repository)


@in_event_loop
async def test_deleted_archive_info_is_put_back(machine: BackedUp) -> None:
    async with machine.backed_up():
        target, _ = machine.insert(1), machine.insert(2)
        files = list(machine.repository.glob("archive/*/archive.info*"))
        await run("rm", *files)
        await machine.wait(lambda _: all(map(Path.exists, files)))
        await machine.wait_recoverable()
        assert await machine.restore(target) == ""
        assert machine.rows() == [1]


@in_event_loop
async def test_new_site_knows_when_a_tablespace_was_created(machine: BackedUp) -> None:
    async with machine.backed_up():
        machine.query(f"CREATE TABLESPACE s LOCATION '{machine.directory('space')}'")
        after = machine.insert(1)
        await machine.take_needed_backup()
    machine.crash()
    (machine.base / "main.hamgr-archive").unlink()
    async with machine.running():
        await machine.act("probe")
        periods = (await machine.result(TaskKind.LIST)).periods
        assert periods and not any(each.start <= after <= each.end for each in periods)


@in_event_loop
async def test_recovery_preloads_the_libraries_that_are_installed(machine: BackedUp) -> None:
    name, place = "shared_preload_libraries", machine.base / "copy"
    machine.parameters[name] = "pg_stat_statements"
    async with machine.backed_up():
        machine.query(f"ALTER SYSTEM SET {name} = removed, pg_prewarm")
        assert await machine.job("backup")
        assert (await machine.act("stop")).ok
        shutil.rmtree(machine.data)
        await machine.result(TaskKind.COPY, directory=str(place), port=5433)
        loaded = machine.program("postgres", "-C", name, "-D", place)
        assert loaded.split(",") == ["pg_stat_statements", "pg_prewarm"]


@in_event_loop
async def test_copy_has_room_for_as_many_locks_as_the_database(machine: BackedUp) -> None:
    """A rehearsed migration can lock every table and index in one transaction."""
    place = machine.base / "copy"
    machine.parameters |= {"max_connections": 150, "max_locks_per_transaction": 256}
    locking = "SELECT count(pg_advisory_xact_lock(n)) FROM generate_series(1, 40000) AS n"
    async with machine.backed_up():
        machine.query(locking)
        await machine.result(TaskKind.COPY, directory=str(place), port=5433)
        machine.program("pg_ctl", "start", "-D", place, "-l", place / "log")
        try:
            assert machine.query(locking, port=5433) == ["40000"]
        finally:
            machine.program("pg_ctl", "stop", "-D", place)


@in_event_loop
async def test_replica_reports_that_it_cannot_use_the_repository(machine: BackedUp) -> None:
    async def expect_warning(is_expected: bool) -> None:
        assert (await machine.act("monitor")).ok
        await machine.wait(lambda own: (ARCHIVE_ERROR in own.details) is is_expected)

    async with machine.backed_up():
        assert (await machine.act("demote", 1)).ok
        for key in ("wrong", "right"):
            machine.secrets["encryption_key_file"] = key
            await expect_warning(key == "wrong")
        [archive] = machine.repository.glob("archive/*")
        for mode in (0o550, 0o750):
            archive.chmod(mode)
            await expect_warning(mode == 0o550)
        machine.repository.rename(machine.base / "unmounted")
        machine.directory("repository")
        await expect_warning(True)
        await machine.promote(2)
        await machine.wait(lambda own: "replica" not in own.details.get(ARCHIVE_ERROR, ""))


@in_event_loop
async def test_repeated_request_does_not_begin_a_new_repository(
    machine: BackedUp, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HAMGR_TRIGGER", "request")
    async with machine.backed_up():
        assert await machine.job("backup", REPEATED)
        machine.repository.rename(machine.base / "unmounted")
        machine.directory("repository")
        assert not await machine.job("backup", REPEATED)
        assert not list(machine.repository.glob("backup/*"))


@in_event_loop
async def test_survivor_shares_no_timeline_with_the_former_nodes(machine: BackedUp) -> None:
    current = "SELECT left(pg_walfile_name(pg_current_wal_lsn()), 8)"
    in_base = partial(subprocess.run, shell=True, cwd=machine.base, check=True)
    async with machine.backed_up():
        machine.insert(1)
        machine.crash()
    in_base("mkdir survivor; cp -a main* state survivor")
    async with machine.running():  # The survivor misses this failover.
        await machine.promote(2)
        machine.insert(2)
        last = machine.fill_wal(8)[-1]
        await machine.wait(lambda _: any(machine.repository.rglob(f"{last}-*.zst")))
        former = machine.sql(current)
        machine.crash()
    in_base("rm -r main* state; cp -a survivor/* .")
    # An interrupted attempt to skip timelines must not prevent the start.
    (machine.data / f"pg_wal/{former}.history").touch()
    machine.backup["site"] = 1
    async with machine.running():
        await machine.promote(3)
        machine.insert(30)
        own = machine.sql(current)
        assert own > former
        last = machine.fill_wal(2)[-1]
        await machine.wait(lambda _: any(machine.repository.rglob(f"{last}-*.zst")))
        machine.crash()
    # That node is lost too, and another one with the same data is recovered.
    in_base("rm -r main* state; mv survivor/* .")
    machine.backup["site"] = 2
    async with machine.running():
        await machine.promote(3)
        machine.insert(3)
        assert machine.sql(current) > own
        own = machine.sql(current)
        await machine.wait(lambda member: member.timeline == int(own, 16))
        machine.crash()
    async with machine.running():
        await machine.promote(4)
        assert int(machine.sql(current), 16) == int(own, 16) + 1
        await machine.wait_recoverable()
        target = machine.insert(4)
        machine.insert(5)
        assert not await machine.restore(target)
        assert machine.rows() == [1, 3, 4]


@in_event_loop
async def test_survivor_with_a_used_timeline_archives_nothing(machine: BackedUp) -> None:
    current = "SELECT left(pg_walfile_name(pg_current_wal_lsn()), 8)"
    in_base = partial(subprocess.run, shell=True, cwd=machine.base, check=True)
    async with machine.backed_up():
        machine.insert(1)
        machine.crash()
    in_base("mkdir survivor; cp -a main* state survivor")
    machine.backup["site"] = 1
    async with machine.running():
        await machine.promote(2)
        machine.insert(2)
        used = machine.sql(current)
        await machine.wait_recoverable()
        machine.crash()
    in_base("rm -r main* state; mv survivor/* .")
    machine.backup["site"] = 2
    before = set(machine.repository.rglob("*"))
    unmounted = machine.repository.rename(machine.base / "unmounted")
    async with machine.running():
        await machine.promote(2)
        assert machine.sql(current) == used
        machine.insert(3)
        last = machine.fill_wal(12)[-1]
        unmounted.rename(machine.repository)
        await machine.wait(
            lambda own: (
                "timeline" in own.details.get(BACKUP_ERROR, "")
                or set(machine.repository.rglob("*")) != before
            )
        )
        assert set(machine.repository.rglob("*")) == before
        # Either of these would let an application's files take the repository over.
        await machine.wait(
            lambda own: not any(map(own.details.get, (RECOVERABLE_UNTIL, BACKUP_NEEDED)))
        )
        assert await machine.restore(None), "the operator must confirm another cluster's data"
        assert not await machine.restore(None, is_old_site_down=True)
        assert machine.rows() == [1, 2]
        await machine.take_needed_backup()
        assert not any(machine.repository.rglob(f"{last}-*"))
