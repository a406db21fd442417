"""The copy of a directory that is in use."""

import os
import pwd
import shutil
import stat
from pathlib import Path
from unittest.mock import MagicMock

import pytest

from hamgr.app.node import old_installation
from hamgr.app.node.manifest import ManifestEntry
from hamgr.app.node.mirror import Mirror
from hamgr.app.secrets import AppError
from hamgr.config.apps.profile import ProfileDirectory

pytestmark = pytest.mark.quick


def contents(root: Path) -> dict[str, object]:
    return {
        str(path.relative_to(root)): path.is_dir() or (path.read_text(), path.stat().st_mtime_ns)
        for path in root.rglob("*")
    }


@pytest.fixture
def old(tmp_path: Path) -> Path:
    (source := tmp_path / "old").joinpath("a/b").mkdir(parents=True)
    for name in ("a/b/deep", "kept", "changed", "deleted"):
        (source / name).write_text(name)
        os.utime(source / name, (1000, 1000))
    return source


def mirror(old: Path, token: str = "own") -> Mirror:
    return Mirror(old, old.with_name("new"), pwd.getpwuid(os.getuid()), token)


@pytest.mark.parametrize("is_repeated", [False, True])
def test_further_pass_copies_only_the_changes(old: Path, is_repeated: bool) -> None:
    (first := mirror(old)).update()
    new = old.with_name("new")
    os.link(new / "kept", old.with_name("witness"))
    (old / "changed").write_text("CHANGED")
    (old / "deleted").unlink()
    shutil.rmtree(old / "a")
    (old / "a").write_text("a file now")
    (mirror(old) if is_repeated else first).update(is_final=True)
    assert contents(new) == contents(old)
    assert (new / "kept").samefile(old.with_name("witness"))


def test_change_within_one_tick_of_the_clock_is_copied(old: Path) -> None:
    (file := old / "session").write_text("one")
    status = file.stat()
    (copy := mirror(old)).update()
    file.write_text("two")
    os.utime(file, ns=(status.st_atime_ns, status.st_mtime_ns))
    copy.update(is_final=True)
    assert old.with_name("new").joinpath("session").read_text() == "two"


def test_files_of_another_origin_are_never_deleted(old: Path) -> None:
    mirror(old, "other").update()
    before = contents(old)
    (old / "deleted").unlink()
    for _ in range(2):
        with pytest.raises(AppError):
            mirror(old).update()
    assert contents(old.with_name("new")) == before


def test_links_stay_inside_or_are_refused(old: Path) -> None:
    (old / "a/inside").symlink_to(old / "kept")
    mirror(old).update()
    assert os.readlink(old.with_name("new") / "a/inside") == "../kept"
    (old / "uploads").symlink_to(old.parent / "another-disk")
    with pytest.raises(AppError):
        mirror(old).update()


@pytest.mark.parametrize("is_missing", [False, True])
def test_lost_source_deletes_nothing(old: Path, is_missing: bool) -> None:
    (copy := mirror(old)).update()
    before = contents(old)
    shutil.rmtree(old)
    if not is_missing:
        old.mkdir()
    with pytest.raises((AppError, OSError)):
        copy.update(is_final=True)
    assert contents(old.with_name("new")) == before


def test_link_of_the_application_gets_it_no_files_of_root(
    old: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (link := old.with_name("uploads")).symlink_to(old)
    os.lchown(link, os.getuid() or 1, -1)
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setattr(os, "seteuid", lambda _: None)
    with pytest.raises(OSError, match="link"):
        mirror(link).update()
    assert not any(old.with_name("new").iterdir())
    app = MagicMock(declared_directories={"uploads": ProfileDirectory()}, render=str)
    with pytest.raises(OSError, match="link"):
        list(old_installation._directories(app, {"uploads": str(link)}))


@pytest.mark.parametrize("target", [".", "a", ".."])
def test_copy_never_overlaps_the_original(old: Path, target: str) -> None:
    before = contents(old)
    with pytest.raises(AppError):
        Mirror(old, old / target, pwd.getpwuid(os.getuid()), "own").update()
    assert contents(old) == before


def test_further_pass_copies_a_change_of_a_files_permissions(old: Path) -> None:
    (first := mirror(old)).update()
    (old / "kept").chmod(0o600)
    first.update(is_final=True)
    assert (old.with_name("new") / "kept").stat().st_mode & 0o777 == 0o600


def test_special_file_in_the_place_of_a_scanned_one_is_not_opened(old: Path) -> None:
    entry = ManifestEntry.of("kept", (old / "kept").stat())
    (old / "kept").unlink()
    # A socket stands for a device, because an attempt to open it fails with another error.
    os.mknod(old / "kept", stat.S_IFSOCK)
    with pytest.raises(FileNotFoundError), entry.opened(old):
        pass
