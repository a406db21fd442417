"""The replacement of the directories keeps the old files, wherever it is interrupted."""

import os
import pwd
import tempfile
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace

import pytest

from hamgr.app.node.staged_files import StagedFiles

pytestmark = pytest.mark.quick


@pytest.mark.parametrize("renames", range(5))
def test_replacement_can_be_repeated(tmp_path, monkeypatch, renames):
    names, user = ("uploads", "sessions"), pwd.getpwuid(os.geteuid()).pw_name
    app = SimpleNamespace(user=user, files=str(tmp_path), profile=SimpleNamespace(directory=names))
    staged, rename, count = tmp_path / ".hamgr-restore-1", Path.rename, iter(range(renames))
    for name in names:
        (tmp_path / name / "present").mkdir(parents=True)
        (staged / "new" / name / "restored").mkdir(parents=True)
    (staged / "note").touch()
    with monkeypatch.context() as patch:
        patch.setattr(Path, "rename", lambda *paths: (next(count), rename(*paths)))
        try:
            StagedFiles(app, "1").replace("7")
        except StopIteration:
            for name in names:  # `hamgr app run` creates the missing directories.
                (tmp_path / name).mkdir(exist_ok=True)
    StagedFiles(app, "1").replace("7")
    StagedFiles(app, "2").discard()
    for name in names:
        assert os.listdir(tmp_path / name) == ["restored"]
        assert os.listdir(staged / "old" / name) == ["present"]


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_unfinished_files_of_root_are_discarded_without_following_a_link(tmp_path):
    user = pwd.getpwnam("nobody")
    with tempfile.TemporaryDirectory() as name:  # That user cannot reach `tmp_path`.
        staged, link = Path(name, ".hamgr-restore-1"), Path(name, ".hamgr-restore-2")
        files = StagedFiles(SimpleNamespace(user=user.pw_name, files=name), "1")
        (staged / "new/part").mkdir(parents=True)
        (staged / "new").chmod(0o700)
        for path in (name, staged):
            os.chown(path, user.pw_uid, user.pw_gid)
        files.discard()
        assert os.listdir(name) == []
        (tmp_path / "new").mkdir()
        (other := Path(name, "other")).mkdir()
        (other / "new").mkdir()
        link.symlink_to(other)
        staged.mkdir()
        (staged / "new").symlink_to(tmp_path)
        os.lchown(link, user.pw_uid, user.pw_gid)
        for _ in range(2):
            with suppress(OSError):
                files.discard()
            link.unlink(missing_ok=True)
        assert (other / "new").exists() and (tmp_path / "new").exists()


def test_note_that_the_application_has_changed_stays_on_one_line(tmp_path):
    user = pwd.getpwuid(os.geteuid()).pw_name
    app = SimpleNamespace(user=user, files=str(tmp_path), profile=SimpleNamespace(directory=["a"]))
    (tmp_path / ".hamgr-restore-1/new").mkdir(parents=True)
    (tmp_path / ".hamgr-restore-1/note").write_bytes(b"\xff\nhamgr-value forged=1\n")
    assert len(StagedFiles(app, "1").replace("7").splitlines()) == 1


@pytest.mark.parametrize("replacing", range(5))
@pytest.mark.parametrize("returning", range(6))
@pytest.mark.parametrize("wanted", ["present", "restored"])
def test_interrupted_return_can_be_finished_or_reversed(
    tmp_path, monkeypatch, replacing, returning, wanted
):
    names, user = ("uploads", "missing"), pwd.getpwuid(os.geteuid()).pw_name
    app = SimpleNamespace(user=user, files=str(tmp_path), profile=SimpleNamespace(directory=names))
    staged, rename, files = tmp_path / ".hamgr-restore-1", Path.rename, StagedFiles(app, "1")
    files.put_back()
    (tmp_path / "uploads/present").mkdir(parents=True)
    for name in names:
        (staged / "new" / name / "restored").mkdir(parents=True)
    (staged / "note").touch()

    def interrupt(action, renames):
        count = iter(range(renames))
        with monkeypatch.context() as patch, suppress(StopIteration):
            patch.setattr(Path, "rename", lambda *paths: (next(count), rename(*paths)))
            action()

    interrupt(lambda: files.replace("7"), replacing)
    interrupt(files.put_back, returning)
    (tmp_path / "uploads").mkdir(exist_ok=True)
    for _ in range(2):
        files.put_back() if wanted == "present" else files.replace("7")
    files.discard()
    assert os.listdir(tmp_path / "uploads") == [wanted]
    for path in (tmp_path / "missing/restored", staged / "old", staged / "old/uploads/present"):
        assert path.exists() == (wanted == "restored")
