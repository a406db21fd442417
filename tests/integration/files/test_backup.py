"""Backups of a replicated directory, with the real GlusterFS and restic."""

import os
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch

import pytest

from hamgr.app.node import backup, change_detection, hard_links, repository
from hamgr.app.node.backup import CREATE
from hamgr.app.node.backup_output import BackupOutput, BackupSummary
from hamgr.app.secrets import AppError
from hamgr.config.apps.application import Application
from hamgr.drivers.replicated_directory import check, check_state, local_copy
from tests.integration.files.joined import as_joined
from tests.integration.files.loopback import PATH, LoopbackNode, running_volume, shell
from tests.integration.install.nodes import wait_for
from tests.soak.background import repeating
from tests.support.file_backups import SavedApplication
from tests.support.file_trees import change
from tests.support.limitations import expect, known_limitation

pytestmark = pytest.mark.timeout(600)


class SavedVolume:
    def __init__(self, nodes: list[LoopbackNode], storage: Path) -> None:
        self.nodes = nodes
        self.saved = SavedApplication(Path(PATH), storage)
        self.uploads = nodes[0].mount / "uploads"
        self.uploads.mkdir()

    def back_up(self, node: LoopbackNode, *arguments: str) -> int:
        """Return how many files are new or changed."""
        with as_joined(node), patch.object(repository, "CACHE", node.home / "cache"):
            result = self.saved.back_up(*arguments)[-1]
        return [int(word) for word in result.split() if word.isdigit()][-1]

    def latest(self) -> tuple[str, dict[str, str]]:
        """Return the source and the files of the last snapshot."""
        source = self.saved.repository()
        last = source.part(repository.FILES)[-1]
        target = Path(tempfile.mkdtemp(dir=self.saved.storage))
        source.restic.run("restore", "--no-lock", f"--target={target}", last.id)
        hard_links.separate(source.restic, last.id, target)
        assert os.listdir(target) == ["uploads"]
        assert not any(os.listxattr(path) for path in target.rglob("*"))
        files = [path for path in target.rglob("*") if path.is_file()]
        assert all(path.stat().st_nlink == 1 for path in files)
        return last.value("source"), {path.name: path.read_text() for path in files}


@pytest.fixture
def volume(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[SavedVolume]:
    monkeypatch.setattr(repository, "CACHE", tmp_path / "cache")
    monkeypatch.setattr(backup, "CATCH_UP_S", 0)
    with running_volume() as nodes:
        yield SavedVolume(nodes, tmp_path)


@contextmanager
def recorded_scans() -> Iterator[list[int]]:
    """Yield a list that gets the number of files that each scan has read.

    hamgr must list neither the directory nor a snapshot.
    """
    scans = []
    summary_of = BackupOutput.summary

    def recorded(output: BackupOutput) -> BackupSummary:
        summary = summary_of(output)
        scans.append(summary.total_files_processed - summary.files_unmodified)
        return summary

    with (
        patch.object(BackupOutput, "summary", recorded),
        patch.object(repository.AppRepository, "changes", side_effect=AssertionError),
        patch.object(repository.AppRepository, "entries", side_effect=AssertionError),
        patch.object(change_detection, "walk_subdirectory", side_effect=AssertionError),
    ):
        yield scans


def miss_a_write(volume: SavedVolume) -> None:
    n3 = volume.nodes[2]
    n3.kill("brick")
    (volume.uploads / "file").write_text("second")
    n3.start("brick")


@pytest.mark.affected
def test_copy_that_has_missed_a_write_is_not_saved(volume: SavedVolume) -> None:
    n3 = volume.nodes[2]
    (volume.uploads / "file").write_text("first")
    (volume.uploads / "cache").mkdir()
    (volume.uploads / "cache/page").touch()
    with patch.object(Application, "shared_caches", ["uploads/cache"]):
        volume.back_up(n3, CREATE)
        miss_a_write(volume)
        with patch.object(local_copy, "_obstacle", return_value=""):  # The planted defect.
            volume.back_up(n3)
        assert volume.latest() == ("n3", {"file": "first"})
        volume.back_up(n3)
        assert volume.latest() == ("", {"file": "second"})


def repair(node: LoopbackNode) -> check_state.ComparisonState:
    """Do what the agent does when a backup has found differences."""
    assert check_state.load(node.directory).is_due(time.time())
    with node.entered() as described:
        check.check(described)
    state = check_state.load(node.directory)
    assert not state.is_due(time.time())
    return state


@pytest.mark.parametrize(
    "damage",
    [
        pytest.param("echo WRONG >$(ls tree/a*); rm tree/lost", marks=pytest.mark.affected),
        pytest.param("printf WRONG >$(ls tree/a*)", marks=pytest.mark.nightly),
        pytest.param("printf x | dd of=large bs=1 seek=999999", marks=pytest.mark.nightly),
        pytest.param("rm tree/lost", marks=pytest.mark.nightly),
        pytest.param("rm -r tree", marks=pytest.mark.nightly),
    ],
    ids=["both", "garbled-name", "last-block", "lost-file", "lost-tree"],
)
def test_copy_that_its_disk_has_damaged_is_repaired_and_not_saved(
    volume: SavedVolume, damage: str
) -> None:
    n1 = volume.nodes[0]
    expected = {"a\udcff": "right", "lost": "kept", "large": "a" * 1_000_000}
    (volume.uploads / "tree").mkdir()
    for name, text in expected.items():
        (volume.uploads / ("" if name == "large" else "tree") / name).write_text(text)
    for node in volume.nodes:
        node.start("heal")
    volume.back_up(n1, CREATE)
    assert not check_state.load(n1.directory).is_due(time.time())

    change(n1.brick / "uploads", damage)
    with pytest.raises(local_copy.OutdatedCopy):
        volume.back_up(n1)
    assert volume.latest() == ("n1", expected)

    assert not repair(n1).differing
    wait_for(lambda: not any(node.backlog() for node in volume.nodes), "the healing")
    (volume.uploads / "new").write_text("new")
    volume.back_up(n1)
    assert volume.latest() == ("n1", expected | {"new": "new"})


@pytest.mark.nightly
def test_first_backup_is_compared_again_after_an_interruption(volume: SavedVolume) -> None:
    n1 = volume.nodes[0]
    (volume.uploads / "file").write_text("right")
    wait_for(lambda: not any(os.getxattr(n1.brick / "uploads/file", "trusted.afr.dirty")), "idle")
    (n1.brick / "uploads/file").write_text("wrong")
    interrupted = patch.object(local_copy.CurrentFiles, "verify", side_effect=KeyboardInterrupt)
    with interrupted, pytest.raises(KeyboardInterrupt):
        volume.back_up(n1, CREATE)
    with pytest.raises(local_copy.OutdatedCopy):
        volume.back_up(n1)


@pytest.mark.nightly
def test_first_backup_is_compared_and_only_its_own_copy_can_prevent_it(volume: SavedVolume) -> None:
    n1, n2, _ = volume.nodes
    (volume.uploads / "file").write_text("right")
    wait_for(lambda: not any(os.getxattr(n1.brick / "uploads/file", "trusted.afr.dirty")), "idle")
    (n1.brick / "uploads/file").write_text("wrong")
    with pytest.raises(local_copy.OutdatedCopy):
        volume.back_up(n1, CREATE)
    assert not volume.saved.repository().part(repository.FILES)
    volume.back_up(n2)
    assert volume.latest() == ("n2", {"file": "right"})


@pytest.mark.nightly
def test_loss_of_a_file_that_only_another_copy_has_saved_is_noticed(volume: SavedVolume) -> None:
    n1, n2, _ = volume.nodes
    (volume.uploads / "old").write_text("old")
    volume.back_up(n1, CREATE)
    (volume.uploads / "new").write_text("new")
    volume.back_up(n2)
    (n1.brick / "uploads/new").unlink()
    with pytest.raises(local_copy.OutdatedCopy):
        volume.back_up(n1)
    assert volume.latest() == ("n2", {"old": "old", "new": "new"})


@pytest.mark.nightly
def test_changing_files_and_an_absent_node_do_not_prevent_backups(volume: SavedVolume) -> None:
    n1, n2, n3 = volume.nodes
    uploads = n3.mount / "uploads"

    def work() -> None:
        (uploads / "rewritten").write_text(os.urandom(150_000).hex())
        (uploads / "lock").touch()
        (uploads / "new").write_text(os.urandom(100).hex())
        (uploads / "new").rename(uploads / "replaced")
        (uploads / "lock").unlink()

    with repeating(work, 0):
        for _ in range(5):
            volume.back_up(n1, CREATE)
    n2.kill("brick")
    (uploads / "last").write_text("last")
    volume.back_up(n1)
    assert volume.latest()[0] == "n1"
    assert not check_state.load(n1.directory).is_due(time.time())


@pytest.mark.nightly
@known_limitation("L495")
def test_difference_between_two_servers_is_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The witness has no contents, but it knows the names."""
    monkeypatch.setattr(repository, "CACHE", tmp_path / "cache")
    with running_volume(("brick", "heal", "mount"), arbiter="n3") as nodes:
        n1 = nodes[0]
        volume = SavedVolume(nodes, tmp_path)
        for name in ("emptied", "lost"):
            (volume.uploads / name).write_text("right")
        volume.back_up(n1, CREATE)
        (n1.brick / "uploads/lost").unlink()
        with pytest.raises(local_copy.OutdatedCopy):
            volume.back_up(n1)
        assert not repair(n1).differing
        wait_for(lambda: not any(node.backlog() for node in nodes), "the healing")

        (n1.brick / "uploads/emptied").write_text("")
        volume.back_up(n1)
        assert repair(n1).differing == (b"uploads/emptied",)
        expect(volume.latest()[1]["emptied"] == "right", "the backup has the intact content")


@pytest.mark.nightly
def test_snapshot_is_removed_if_its_copy_misses_a_write_meanwhile(volume: SavedVolume) -> None:
    def outdated_at_once(mount: str, within_s: float) -> local_copy.CurrentFiles:
        source = local_copy.current_files(mount, within_s)
        miss_a_write(volume)
        return source

    with (
        patch.object(backup, "current_files", outdated_at_once),
        pytest.raises(local_copy.OutdatedCopy),
    ):
        volume.back_up(volume.nodes[2], CREATE)
    assert not volume.saved.repository().part(repository.FILES)


@pytest.mark.nightly
def test_moved_job_reads_only_changes_and_misses_none(
    volume: SavedVolume, monkeypatch: pytest.MonkeyPatch
) -> None:
    def write(name: str, text: str) -> None:
        (volume.uploads / name).write_text(text)
        os.utime(volume.uploads / name, (1e9, 1e9))

    monkeypatch.setattr(change_detection, "CLOCK_ERROR_S", 0)
    n1, n2, _ = volume.nodes
    odd = "odd [*]\\ ,$x \udcff"
    write("kept", "old")
    write("changed", "old")
    os.link(volume.uploads / "kept", volume.uploads / odd)
    volume.back_up(n1, CREATE)
    write("changed", "new")
    volume.back_up(n2)
    assert volume.latest()[1]["changed"] == "old", "the files have been read again"
    assert volume.back_up(n2) == 1
    assert volume.latest() == ("n2", {"kept": "old", odd: "old", "changed": "new"})
    assert volume.back_up(n1) == 1


@pytest.mark.nightly
def test_backups_after_a_fill_keep_the_change_times(volume: SavedVolume) -> None:
    """A returning copy stays stopped until each file with a new change time has been marked."""
    n1, n2, _ = volume.nodes

    def write_all(text: str) -> None:
        for name in "abc":
            (volume.uploads / name).write_text(text)
            os.utime(volume.uploads / name, (1e9, 1e9))

    def change_times() -> set[int]:
        return {path.stat().st_ctime_ns for path in (n2.brick / "uploads").iterdir()}

    write_all("old")
    volume.back_up(n1, CREATE)
    write_all("new")
    volume.back_up(n2)
    before = change_times()
    volume.back_up(n2)
    assert volume.latest() == ("n2", dict.fromkeys("abc", "new"))
    assert change_times() == before


@pytest.mark.nightly
@pytest.mark.parametrize("earlier_backups", [0, 1])
def test_backup_for_which_users_wait_scans_once_and_reads_only_changes(
    volume: SavedVolume, earlier_backups: int
) -> None:
    """All files are new, as after a bulk fill, and the job has just moved to n2."""
    n1, n2, _ = volume.nodes
    for name in "abc":
        (volume.uploads / name).write_text("old")
    volume.back_up(n1, CREATE)
    for _ in range(earlier_backups):
        volume.back_up(n2)

    def save(*, users_wait: bool) -> None:
        with as_joined(n2), patch.object(repository, "CACHE", n2.home / "cache"):
            volume.saved.job().save_directories(users_wait=users_wait)

    with recorded_scans() as scans, pytest.raises(AppError):
        save(users_wait=True)
    assert scans == []
    save(users_wait=False)
    (volume.uploads / "a").write_text("new")
    with recorded_scans() as scans:
        save(users_wait=True)
    assert scans == [1]
    assert volume.latest() == ("n2", {"a": "new", "b": "old", "c": "old"})


@pytest.mark.affected
def test_unverified_snapshot_never_counts_and_a_dump_links_nothing(volume: SavedVolume) -> None:
    n1 = volume.nodes[0]
    (volume.uploads / "file").write_text("torn")
    crash = patch.object(local_copy.CurrentFiles, "verify", side_effect=SystemExit)
    with crash, pytest.raises(SystemExit):
        volume.back_up(n1, CREATE)
    stored = volume.saved.repository()
    [unverified] = [each for each in stored.snapshots if each.value("source")]
    assert not stored.part(repository.FILES)

    (volume.uploads / "file").write_text("whole")
    os.link(volume.uploads / "file", volume.uploads / "same-inode")
    volume.back_up(n1)
    stored = volume.saved.repository()
    assert unverified not in stored.part(repository.FILES)
    assert stored.unused_after(()) == {unverified.id}
    last = stored.part(repository.FILES)[-1]
    verification = stored.part(repository.VERIFIED)[-1]
    assert stored.unused_after({last.id}) == {unverified.id, last.id, verification.id}

    target = Path(tempfile.mkdtemp(dir=volume.saved.storage))
    with (target / "archive").open("wb") as archive:
        stored.restic.run("dump", last.id, "/", stdout=archive)
    shell(f"cd {target}; tar -x < archive")
    found = [(each.read_text(), each.stat().st_nlink) for each in target.glob("uploads/*")]
    assert found == [("whole", 1)] * 2
