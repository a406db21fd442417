"""A restore writes only what differs, with the real GlusterFS and restic."""

import os
import shutil
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import Mock, patch

import pytest

from hamgr.app.node import file_comparison, repository, staged_files
from hamgr.app.node.backup import CREATE
from hamgr.app.node.repository import AppRepository
from hamgr.app.node.staged_files import FilesDoNotFit, StagedFiles
from hamgr.app.tasks import FileSelection
from hamgr.drivers.replicated_directory import bulk
from tests.integration.files.joined import as_joined
from tests.integration.files.loopback import PATH, LoopbackNode, running_volume
from tests.integration.files.transfers import SERVE, running
from tests.integration.install.disks import Disk
from tests.support.file_backups import USER, SavedApplication
from tests.support.file_trees import DAMAGE, FILL, LATE, change, state

pytestmark = pytest.mark.timeout(600)


class RestoredVolume:
    def __init__(self, nodes: list[LoopbackNode], storage: Path) -> None:
        self.nodes = nodes
        self.saved = SavedApplication(Path(PATH), storage)
        self.uploads = nodes[0].mount / "uploads"
        self.brick = nodes[0].brick
        self.target: float | None = None
        self.snapshot = ""
        change(nodes[0].mount, "mkdir uploads sessions; touch sessions/one")
        change(self.uploads, f"{FILL} chown -hR {USER.pw_name}: ..")
        with self.on(0):
            self.saved.back_up(CREATE)
        self.wanted = state(self.brick / "uploads")
        self.inodes = self.unchanged_inodes()

    @contextmanager
    def on(self, index: int) -> Iterator[StagedFiles]:
        node = self.nodes[index]
        files = FileSelection(
            label="1", target=self.target, accepts_version=True, snapshot=self.snapshot
        )
        with (
            as_joined(node),
            patch.object(repository, "CACHE", node.home / "cache"),
            patch.object(staged_files, "COPIES", node.home / "copies"),
            patch.object(AppRepository, "open", lambda *_: self.saved.repository()),
        ):
            yield StagedFiles(Mock(), self.saved.app, files)
        assert not any(node.home.glob("copies/*"))

    def unchanged_inodes(self) -> list[int]:
        return [path.stat().st_ino for path in sorted(self.brick.glob("uploads/**/same"))]

    def assert_restored(self) -> None:
        for node in self.nodes[:3]:
            assert state(node.brick / "uploads") == self.wanted
            assert os.listdir(node.brick / "sessions") == (["one"] if self.snapshot else [])
        assert (self.brick / ".hamgr-restore-1/old/uploads/damaged").read_text() == "DAMAGED\n"


@pytest.fixture
def volume(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[RestoredVolume]:
    # Without these margins, the test's new files are treated like the old ones of a real site.
    monkeypatch.setattr(file_comparison, "RECENT_S", 0)
    monkeypatch.setattr(file_comparison, "CLOCK_ERROR_S", 0)
    with running_volume(count=4) as nodes:
        yield RestoredVolume(nodes, tmp_path)


@pytest.mark.parametrize(
    "replacing",
    [pytest.param(0, marks=pytest.mark.affected), pytest.param(1, marks=pytest.mark.nightly)],
)
def test_differences_are_replaced_and_returned(volume: RestoredVolume, replacing: int) -> None:
    change(volume.uploads, DAMAGE)
    with volume.on(0) as files:
        files.stage()
    change(volume.uploads, LATE)
    before = state(volume.brick / "uploads")
    for index in (replacing, 2):
        with volume.on(index) as files:
            files.replace("7")
        volume.assert_restored()
    assert volume.unchanged_inodes() == volume.inodes
    for index in (3, 0):
        with volume.on(index) as files:
            files.put_back()
        assert state(volume.brick / "uploads") == before
    assert os.listdir(volume.brick / "sessions") == ["one"]


@pytest.mark.nightly
def test_undo_is_repeated_on_a_node_that_has_cached_the_former_names(
    volume: RestoredVolume,
) -> None:
    """The kernel keeps a name for a second after another node has renamed its entry."""
    with volume.on(0) as files:
        files.stage()
        files.replace("7")
    replaced = volume.nodes[0].mount / ".hamgr-restore-1/old"
    rename = os.rename

    def rename_after_a_lookup(*names: str | bytes, **directories: int) -> None:
        (replaced / "sessions").exists()
        rename(*names, **directories)

    with volume.on(3) as files, patch.object(os, "rename", rename_after_a_lookup):
        files.put_back()
    with volume.on(0) as files:
        files.put_back()
    assert os.listdir(volume.brick / "sessions") == ["one"]


@pytest.mark.nightly
def test_restore_reports_a_file_that_differs_without_a_modification(
    volume: RestoredVolume, capsys: pytest.CaptureFixture[str]
) -> None:
    change(volume.uploads, DAMAGE)
    with volume.on(1) as files:
        files.stage()
    with volume.on(1) as files:
        assert "`hamgr app logs`" in files.replace("7")
    assert "uploads/damaged" in capsys.readouterr().err


@pytest.mark.nightly
def test_comparison_survives_a_power_cut(volume: RestoredVolume, tmp_path: Path) -> None:
    """The lists have another disk than the copy, so writing the plan does not flush them."""
    disk = Disk(tmp_path / "system")
    try:
        disk.create(32)
        shutil.rmtree(volume.nodes[0].home / "cache", ignore_errors=True)
        (volume.nodes[0].home / "cache").symlink_to(disk.path)
        change(volume.uploads, DAMAGE)
        with volume.on(0) as files:
            files.stage()
        disk.cut_power()
        disk.restart()
        with volume.on(0) as files:
            files.replace("7")
    finally:
        disk.remove()
    assert (volume.brick / "uploads").exists()
    volume.assert_restored()


@pytest.mark.nightly
@pytest.mark.parametrize("table", ["{}", '{ path = "/a", code = true }'], ids=["data", "code"])
def test_late_change_returns_to_a_time_between_two_backups(
    volume: RestoredVolume, table: str
) -> None:
    volume.saved.profile = volume.saved.profile.replace("uploads = {}", f"uploads = {table}")
    change(volume.uploads, "echo newer >later")
    volume.wanted = state(volume.brick / "uploads")
    volume.target = time.time()
    time.sleep(1)  # A snapshot's time is compared in whole seconds.
    with volume.on(0) as files:
        volume.saved.back_up()
        change(volume.uploads, DAMAGE)
        files.stage()
    change(volume.uploads, LATE)
    # Users wait during this step, so it must not list a snapshot.
    with volume.on(0) as files, patch.object(AppRepository, "entries", side_effect=AssertionError):
        files.replace("7")
    volume.assert_restored()


@pytest.mark.nightly
@pytest.mark.parametrize("index", [0, 1, 3])
def test_way_back_from_an_upgrade_reads_no_unchanged_file(
    volume: RestoredVolume, index: int
) -> None:
    with volume.on(0):
        volume.snapshot = volume.saved.job().save_directories()
    change(volume.uploads, DAMAGE + LATE)
    spy = patch.object(AppRepository, "restore", autospec=True, side_effect=AppRepository.restore)
    with volume.on(index) as files, spy as restore:
        files.stage()
        files.replace("7")
    volume.assert_restored()
    assert volume.unchanged_inodes() == volume.inodes
    [call] = restore.call_args_list
    assert {"uploads", "uploads/same", "uploads/later"} & {*call.args[-1]} == {"uploads/later"}


@pytest.mark.nightly
def test_full_disk_changes_nothing_and_node_without_a_copy_restores(volume: RestoredVolume) -> None:
    change(volume.uploads, DAMAGE)
    before = state(volume.brick / "uploads")
    no_room = patch.object(staged_files, "copy_reserve", return_value=1 << 60)
    with volume.on(0) as files, no_room, pytest.raises(FilesDoNotFit):
        files.replace("7")
    assert state(volume.brick / "uploads") == before
    with volume.on(3) as files:
        files.stage()
    with volume.on(1) as files:
        files.replace("7")
    volume.assert_restored()


@pytest.mark.nightly
def test_lost_site_gets_its_files_in_bulk(
    volume: RestoredVolume, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(type(volume.saved.app), "has_replicated_files", True)
    monkeypatch.setattr(bulk, "FILES_MIN", 1)
    monkeypatch.delattr(staged_files, "copy_entry")
    change(volume.nodes[0].mount, "rm -r uploads")
    with running(SERVE, *volume.nodes[:3]), volume.on(0) as files:
        files.replace("7")
    for top in (*(node.brick for node in volume.nodes[:3]), volume.nodes[3].mount):
        assert state(top / "uploads") == volume.wanted
