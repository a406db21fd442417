"""The replacement of the directories keeps the old files, wherever it is interrupted."""

import os
import pwd
from pathlib import Path
from types import SimpleNamespace

import pytest

from hamgr.admin.apps.restore import StagedFiles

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
            StagedFiles(app, "1").replace()
        except StopIteration:
            for name in names:  # `hamgr app run` creates the missing directories.
                (tmp_path / name).mkdir(exist_ok=True)
    StagedFiles(app, "1").replace()
    StagedFiles(app, "2").discard()
    for name in names:
        assert os.listdir(tmp_path / name) == ["restored"]
        assert os.listdir(staged / "old" / name) == ["present"]
