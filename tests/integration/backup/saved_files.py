"""An application's directory with a real restic repository, and an adjustable clock."""

import os
import shutil
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from hamgr.adapters.restic import Restic
from hamgr.app.node import repository
from hamgr.model.retention import DAY_S
from tests.support.file_backups import USER, SavedApplication


@pytest.fixture
def own(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[SavedApplication]:
    monkeypatch.setattr(repository, "CACHE", tmp_path / "cache")
    saved = SavedApplication(tmp_path / "mount", tmp_path / "storage")
    saved.mount.mkdir()
    saved.storage.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "tmpfs", saved.mount], check=True)
    try:
        saved.uploads.mkdir()
        yield saved
    finally:
        subprocess.run(["umount", "--quiet", saved.mount], check=False)


def contents(directory: Path) -> dict[str, str]:
    files = (path for path in directory.rglob("*") if path.is_file() and not path.is_symlink())
    return {str(path.relative_to(directory)): path.read_text() for path in files}


def restored(own: SavedApplication, at: float | None) -> dict[str, str]:
    source, target = own.repository(), own.mount / "restored"
    source.restore(source.point(at), target)
    assert {path.lstat().st_uid for path in (target, *target.rglob("*"))} == {USER.pw_uid}
    assert os.listdir(target) == ["uploads"]
    found = contents(target / "uploads")
    shutil.rmtree(target)
    return found


def write(own: SavedApplication, **files: str) -> None:
    for name, text in files.items():
        (own.uploads / name).write_text(text)


@contextmanager
def clock_ahead(days: int) -> Iterator[None]:
    """libfaketime has no effect on a Go program, so restic is told the time."""
    true_time = time.time
    command = Restic.command

    def dated(restic: Restic, name: str, *arguments: object) -> list[str]:
        option = time.strftime("--time=%F %T", time.gmtime(time.time()))
        return command(restic, name, *([option] if name == "backup" else []), *arguments)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(time, "time", lambda: true_time() + days * DAY_S)
        patch.setattr(Restic, "command", dated)
        yield
