"""The backups of an application's directories, with the real restic and without a cluster."""

import os
import shutil
import subprocess
import time
from contextlib import redirect_stdout, suppress
from io import StringIO
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from msgspec import structs

from hamgr.app.node import backup, progress, repository, repository_check
from hamgr.app.node.backup import CREATE
from hamgr.app.node.file_changes import EntryChange
from hamgr.app.node.restore_directory import PlanHeader, RestoreDirectory
from hamgr.app.secrets import AppError
from hamgr.config.apps.application import ALLOW_EMPTY
from hamgr.model.database.backups import BACKUP_ERROR, FILES_INTERVAL_S, RECOVERABLE_UNTIL
from hamgr.model.operation import StepProgress
from hamgr.model.retention import ACCEPT_DELETION, DAY_S
from tests.integration.backup import saved_files
from tests.integration.backup.saved_files import clock_ahead, contents, restored, write
from tests.support.file_backups import USER, SavedApplication, reports_shrinkage
from tests.support.limitations import expect, known_limitation

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(600)]
own = saved_files.own


def test_a_restore_has_each_file_as_it_was_between_two_backups(own: SavedApplication) -> None:
    (own.mount / "sessions").mkdir()
    (own.mount / "sessions/one").touch()
    write(own, early="old", late="old", deleted="gone")
    own.back_up(CREATE)
    write(own, early="new", **{"odd [*] \udcff": "added"})
    at, expected = time.time(), contents(own.uploads)
    time.sleep(0.05)
    write(own, late="new")
    (own.uploads / "deleted").unlink()
    own.version = "2.0"
    own.back_up()
    assert restored(own, at) == expected
    assert [own.repository().version(each) for each in (at, None)] == ["1.0", "2.0"]
    with pytest.raises(AppError):
        own.repository().point(at - 3600)


@known_limitation("L497")
def test_a_restore_keeps_links(own: SavedApplication, tmp_path: Path) -> None:
    write(own, **{"file\udcff": "content"})
    (own.uploads / "symbolic").symlink_to("file\udcff")
    (own.uploads / "hard").hardlink_to(own.uploads / "file\udcff")
    own.back_up(CREATE)
    source = own.repository()
    source.restore(source.point(None), tmp_path / "restored")
    uploads = tmp_path / "restored/uploads"
    assert (uploads / "hard").read_text() == "content"
    expect(os.readlink(uploads / "symbolic") == "file\udcff", "the link has its target")
    expect((uploads / "hard").samefile(uploads / "file\udcff"), "the names share one file")


def test_backups_continue_when_the_only_plugin_is_uninstalled(own: SavedApplication) -> None:
    own.profile = own.profile.replace("uploads = {}", 'uploads = { path = "/a", code = true }')
    write(own, plugin="installed")
    own.back_up(CREATE)
    (own.uploads / "plugin").unlink()
    own.back_up()
    assert restored(own, time.time()) == contents(own.uploads)


def test_a_restore_has_no_code_from_after_its_time(own: SavedApplication) -> None:
    def moment() -> tuple[float, Any]:
        at = time.time()
        time.sleep(1)
        return at, contents(own.uploads)

    def is_warned(at: float) -> bool:
        source = own.repository()
        return bool(source.with_code_sources(source.point(at)).code_warning)

    own.profile = own.profile.replace("uploads = {}", 'uploads = { path = "/a", code = true }')
    write(own, kept="old", removed="old")
    own.back_up(CREATE)
    write(own, plugin="installed")
    (own.uploads / "removed").unlink()
    installed, expected = moment()
    own.back_up()
    at, _ = moment()
    write(own, kept="planted", shell="planted")
    for name in ("kept", "shell"):
        os.utime(own.uploads / name, (at - 0.1, at - 0.1))
    own.back_up()
    assert restored(own, at) == expected and is_warned(at)
    assert restored(own, installed) == expected and not is_warned(installed)


@pytest.mark.parametrize("has_future_ctime", [False, True])
def test_code_that_was_planted_during_a_scan_is_never_restored(
    own: SavedApplication, monkeypatch: pytest.MonkeyPatch, has_future_ctime: bool
) -> None:
    own.profile = own.profile.replace("uploads = {}", 'uploads = { path = "/a", code = true }')
    write(own, plugin="installed")
    # With a clock that has been set back, the plugin seems newer than any of the backups.
    with clock_ahead(-1 if has_future_ctime else 0):
        own.back_up(CREATE)
        planting = f"sleep 2; touch -d yesterday {own.uploads}/shell; {backup._WITHOUT_LINKS}"
        monkeypatch.setattr(backup, "_WITHOUT_LINKS", planting)
        own.back_up()
    source = own.repository()
    *earlier, slow = source.part("files")
    at = slow.began + 1
    assert restored(own, at) == {"plugin": "installed"}
    source.restic.run("forget", *(each.id for each in earlier))
    with pytest.raises(AppError):
        restored(own, at)
    assert "shell" in restored(own, None)
    # The rollback of an upgrade names its snapshot, so no clock can prevent it.
    source.restore(repository.RestorePoint.of_snapshot(slow), own.mount / "rollback")
    assert contents(own.mount / "rollback/uploads") == contents(own.uploads)


def test_a_restore_ends_the_period_of_the_files_that_it_replaces(own: SavedApplication) -> None:
    own.back_up(CREATE)
    time.sleep(1)
    write(own, unsaved="text")
    at = time.time()
    time.sleep(1)
    (old := own.mount / f"{repository.RESTORE_PREFIX}1/old").mkdir(parents=True)
    own.uploads.rename(old / "uploads")
    own.uploads.mkdir()
    own.back_up()
    own.back_up()
    source = own.repository()
    assert len(source.periods()) == 2 and source.point(at).warning


def test_a_damaged_file_fails_the_restore(own: SavedApplication) -> None:
    write(own, file=os.urandom(100_000).hex())
    own.back_up(CREATE)
    pack = max(own.storage.glob("*/data/*/*"), key=lambda each: each.stat().st_size)
    pack.write_bytes(bytes(100) + pack.read_bytes()[100:])
    with pytest.raises(OSError, match="damaged data"):
        restored(own, None)


@pytest.mark.affected("Backups")
@pytest.mark.parametrize("is_truncated", [False, True])
def test_lost_pack_is_reported_until_it_is_put_back(
    own: SavedApplication, monkeypatch: pytest.MonkeyPatch, is_truncated: bool
) -> None:
    monkeypatch.setattr(repository_check, "PAUSE_S", 0)
    write(own, file=os.urandom(100_000).hex())
    own.back_up(CREATE)
    restic = own.repository().restic
    pack = max(own.storage.glob("*/data/*/*"), key=lambda each: each.stat().st_size)
    # An interrupted backup leaves such a pack, which is harmless.
    copy = Path(shutil.copy(pack, pack.with_name(pack.name[:2].ljust(64, "0"))))
    pack.unlink()
    if is_truncated:
        pack.write_bytes(copy.read_bytes()[:100])
    with pytest.raises(AppError):
        repository_check.require_complete(restic)
    shutil.copy(copy, pack)
    repository_check.require_complete(restic)


def test_a_restore_does_not_write_through_a_link(own: SavedApplication, tmp_path: Path) -> None:
    (outside := tmp_path / "outside").mkdir()
    (own.uploads / "name").symlink_to(outside)
    own.back_up(CREATE)
    (own.uploads / "name").unlink()
    (own.uploads / "name").mkdir()
    (own.uploads / "name/file").write_text("text")
    at = time.time()
    own.back_up()
    restored(own, at)
    assert os.listdir(outside) == [] and outside.stat().st_uid == 0


def test_thinning_and_expiry_keep_every_time_restorable(
    own: SavedApplication, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(backup, "HOUR_S", 10**10)
    states = []
    for step in range(7):
        write(own, **{f"file{step}": str(step)})
        if step == 4:
            (own.uploads / "file3").unlink()
        states.append((time.time(), contents(own.uploads)))
        own.back_up(*[CREATE] * (not step))
    periods = own.repository().periods()
    monkeypatch.setattr(backup, "REDUNDANT_MAX", 0)
    own.job().remove_obsolete(time.time())
    thinned = own.repository()
    assert len(thinned.part("files")) == 5 and thinned.periods() == periods
    for at, expected in states[2:6:1]:
        assert restored(own, at).items() >= expected.items()
    own.retention = "1d"
    own.job().remove_obsolete(time.time() + 2 * DAY_S, is_urgent=True)
    assert len(own.repository().part("files")) == 2
    assert restored(own, None).items() >= states[-1][1].items()
    assert own.repository().configuration().version == "1.0"


def test_a_missing_directory_or_repository_is_not_taken_for_the_truth(
    own: SavedApplication,
) -> None:
    write(own, file="text")
    with pytest.raises(AppError, match="mount it"):
        own.back_up()
    own.back_up(CREATE)
    (own.uploads / "file").unlink()
    with pytest.raises(AppError, match="empty"):
        own.back_up()
    own.back_up(ALLOW_EMPTY)
    subprocess.run(["umount", own.mount], check=True)
    own.uploads.mkdir()
    write(own, stray="text")
    with pytest.raises(AppError, match="not mounted"):
        own.back_up(ALLOW_EMPTY)
    assert len(own.repository().part("files")) == 3


def test_a_pause_of_the_job_ends_the_period(own: SavedApplication) -> None:
    own.back_up(CREATE)
    at = time.time() + 5
    with clock_ahead(1):
        own.back_up()
    source = own.repository()
    assert source.point(at).warning
    assert not any(each.start <= at <= each.end for each in source.periods())


def test_a_slow_scan_lengthens_the_interval_and_keeps_the_period(own: SavedApplication) -> None:
    own.back_up(CREATE)
    own.interval = "10s"
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(backup, "_WITHOUT_LINKS", f"sleep 11; {backup._WITHOUT_LINKS}")
        at = time.time() + 5
        assert any(FILES_INTERVAL_S in line for line in own.back_up())
    own.back_up()
    source = own.repository()
    (period,) = source.periods()
    assert period.start <= at <= period.end
    assert len(source.part("files")) == 4
    assert source.point(at).warning


def test_a_backup_that_cannot_read_a_file_leaves_no_snapshot(
    own: SavedApplication, monkeypatch: pytest.MonkeyPatch
) -> None:
    write(own, readable="text", unreadable="text")
    (own.uploads / "unreadable").chmod(0)
    limited = "exec setpriv --bounding-set -dac_override,-dac_read_search"
    monkeypatch.setattr(backup, "_WITHOUT_LINKS", backup._WITHOUT_LINKS.replace("exec", limited))
    with pytest.raises(AppError, match="cannot be read"):
        own.back_up(CREATE)
    assert own.repository().periods() == []


def test_a_file_that_is_newer_than_the_scan_fails_only_the_next_backup(
    own: SavedApplication, monkeypatch: pytest.MonkeyPatch
) -> None:
    write(own, readable="text")
    own.back_up(CREATE)
    limited = "exec setpriv --bounding-set -dac_override,-dac_read_search"
    script = backup._WITHOUT_LINKS.replace("exec", limited)
    creation = f"sleep 0.1; install -m 0 /dev/null {own.uploads}/unreadable"
    monkeypatch.setattr(backup, "_WITHOUT_LINKS", f"{creation}; {script}")
    own.back_up()
    monkeypatch.setattr(backup, "_WITHOUT_LINKS", script)
    with pytest.raises(AppError, match="cannot be read"):
        own.back_up()


def test_takeover_begins_a_new_recoverable_period(own: SavedApplication) -> None:
    own.back_up(CREATE)
    own.back_up()
    assert len(own.repository().periods()) == 1
    own.site = int(time.time())
    own.back_up()
    assert len(own.repository().periods()) == 2


def test_only_the_latest_site_of_the_installation_writes(own: SavedApplication) -> None:
    own.back_up(CREATE)
    own.site = int(time.time())
    own.back_up()
    before, own.site = sorted(own.storage.rglob("*")), 0
    with pytest.raises(AppError, match="another site"):
        own.back_up(CREATE)
    own.site, own.secrets = 2**32, structs.replace(own.secrets, seed="00")
    with pytest.raises(AppError, match="another installation"):
        own.back_up(CREATE)
    assert sorted(own.storage.rglob("*")) == before


def upload_many(own: SavedApplication) -> list[Path]:
    (own.uploads / "2026").mkdir()
    write(own, **{f"2026/{number}": "text" for number in range(100)})
    return list((own.uploads / "2026").iterdir())


@pytest.mark.affected("Backups")
def test_deleted_files_suspend_the_expiry_until_they_are_accepted(own: SavedApplication) -> None:
    own.retention = "1d"
    files = upload_many(own)
    assert not reports_shrinkage(own.back_up(CREATE))
    complete = own.repository().part("files")[0]
    for file in files[5:]:
        file.unlink()
    assert reports_shrinkage(own.back_up())
    shutil.rmtree(repository.CACHE)  # The job moves to another node.
    with clock_ahead(1):
        with redirect_stdout(StringIO()) as output:
            own.job().save_directories()
        assert reports_shrinkage(output.getvalue().splitlines())
    with clock_ahead(2):
        assert reports_shrinkage(own.back_up(ALLOW_EMPTY))
        assert complete in own.repository().snapshots
        assert not reports_shrinkage(own.back_up(ACCEPT_DELETION))
        assert complete not in own.repository().snapshots
        assert not reports_shrinkage(own.back_up())


def test_truncated_files_are_lost_until_they_are_put_back(own: SavedApplication) -> None:
    files = upload_many(own)
    own.back_up(CREATE)
    for changed, text, is_lost in (
        (files[:30], "", False),
        (files[:60], "", True),
        (files, "x", False),
    ):
        for file in changed:
            file.write_text(text)
        assert reports_shrinkage(own.back_up()) == is_lost


def test_small_directory_is_counted_without_the_large_one(own: SavedApplication) -> None:
    own.profile = own.profile.replace("uploads = {}", "uploads = {}, uploads2 = {}")
    large = own.mount / "uploads2"
    large.mkdir()
    for number in range(2000):
        (large / str(number)).write_text("text")
    small = upload_many(own)
    own.back_up(CREATE)
    for file in (*small[:60], large / "0"):
        file.unlink()
    assert reports_shrinkage(own.back_up())
    assert own.repository().counts()[-1].counts == {"uploads": 40, "uploads2": 2000}
    for number in range(1, 50):  # The changes of both runs add up to more than 5%.
        (large / str(number)).unlink()
    own.back_up()
    assert own.repository().counts()[-1].counts == {"uploads": 40, "uploads2": 1950}


def test_a_restore_may_return_to_fewer_files(own: SavedApplication) -> None:
    upload_many(own)
    own.back_up(CREATE)
    (old := own.mount / f"{repository.RESTORE_PREFIX}1/old").mkdir(parents=True)
    own.uploads.rename(old / "uploads")
    own.uploads.mkdir()
    write(own, early="text")
    assert not reports_shrinkage(own.back_up())
    shutil.rmtree(old.parent)
    assert not reports_shrinkage(own.back_up())


@pytest.mark.parametrize("days", [pytest.param(30, marks=pytest.mark.affected("Backups")), -30])
def test_wrong_clock_keeps_the_history_and_the_latest_files(
    own: SavedApplication, days: int
) -> None:
    write(own, file="first")
    own.back_up(CREATE)
    at = time.time()
    own.back_up()
    history = own.repository().snapshots
    write(own, file="second")
    own.version = "2.0"
    with clock_ahead(days):
        own.back_up()
    assert restored(own, None) == {"file": "second"}
    write(own, file="third")
    own.version = "3.0"
    assert any(RECOVERABLE_UNTIL in line for line in own.back_up())
    source = own.repository()
    assert {*history} <= {*source.snapshots}
    assert source.configuration().version == "3.0"
    assert source.point(time.time()).base == source.point(None).base
    assert restored(own, None) == {"file": "third"}
    assert restored(own, at) == {"file": "first"}


def test_returned_restore_is_in_no_backup_and_excuses_no_loss(
    own: SavedApplication, monkeypatch: pytest.MonkeyPatch
) -> None:
    upload_many(own)
    own.back_up(CREATE)
    before = own.repository().snapshots
    staged = own.mount / f"{repository.RESTORE_PREFIX}1"
    directory = RestoreDirectory(staged, USER)
    with directory.opened(b"new", creates=True):
        (staged / "new/uploads/restored").mkdir(parents=True)
    changes = [EntryChange(b"uploads", is_staged=True)]
    directory.prepare(changes)
    directory.write_plan(PlanHeader(), changes)
    monkeypatch.setattr(backup, "running_operation", lambda _: Mock(id="7"))
    directory.apply("7")
    own.back_up()
    assert own.repository().snapshots == before
    directory.undo()
    shutil.rmtree(staged / "new")
    shutil.rmtree(own.uploads)
    own.uploads.mkdir()
    write(own, last="text")
    assert reports_shrinkage(own.back_up())


def test_backup_and_restore_work_while_they_are_measured(
    own: SavedApplication, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(progress, "INTERVAL_S", 0.01)
    own.back_up(CREATE)
    write(own, file="text")
    seen = list[StepProgress | None]()
    backup.AppBackupRun(own.app, own.secrets, seen.append).save_directories()
    source = own.repository()
    source.restore(source.point(None), own.mount / "copy", seen.append, 4)
    assert contents(own.mount / "copy/uploads") == {"file": "text"}
    assert any(seen) and seen[-1] is None


def test_late_backup_of_a_former_node_is_not_the_latest(
    own: SavedApplication, monkeypatch: pytest.MonkeyPatch
) -> None:
    require_owner = repository.AppRepository.require_owner

    def take_over(*arguments: Any) -> None:
        require_owner(*arguments)
        monkeypatch.setattr(repository.AppRepository, "require_owner", require_owner)
        write(own, file="survivor")
        SavedApplication(own.mount, own.storage, site=int(time.time())).back_up()
        write(own, file="former node")

    monkeypatch.setattr(repository.AppRepository, "require_owner", take_over)
    with suppress(AppError):
        own.back_up(CREATE)
    assert restored(own, None) == {"file": "survivor"}


def test_survivor_whose_database_is_refused_leaves_the_files_to_the_other_site(
    own: SavedApplication, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("hamgr.app.node.takeover.ARCHIVE_S", 0)
    write(own, file="other site")
    own.back_up(CREATE)
    write(own, file="survivor")
    survivor = SavedApplication(own.mount, own.storage, site=2, archive={BACKUP_ERROR: "refused"})
    with pytest.raises(AppError, match="refused"):
        survivor.back_up()
    assert restored(own, None) == {"file": "other site"}
    own.repository().require_owner(own.app, own.secrets)
