"""The uploads of `hamgr app adopt --try` reach the old installation."""

import os
import resource
from types import SimpleNamespace

import pytest

from hamgr.app.node import preview
from hamgr.model.errors import HamgrError

pytestmark = [pytest.mark.quick, pytest.mark.skipif(os.geteuid() != 0, reason="setpriv needs root")]


def test_upload_is_complete_after_an_interrupted_copy(tmp_path):
    old = tmp_path / "old"
    shared = tmp_path / "uploads"
    (shared / "2027").mkdir(parents=True)
    (shared / "2027/new file").write_bytes(bytes(3_000_000))
    (shared / "existing").write_text("outdated")
    old.mkdir()
    (old / "existing").write_text("current")
    (tmp_path / "home.tried").write_text("0")
    app = SimpleNamespace(
        home=tmp_path / "home",
        files=tmp_path,
        user="root",
        adoption=SimpleNamespace(directories={"uploads": str(old)}),
        profile=SimpleNamespace(directory={"uploads": SimpleNamespace(backup=True)}),
    )
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (2_000_000, limits[1]))
    try:
        with pytest.raises(HamgrError):
            preview.keep_files(app)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    preview.keep_files(app)
    assert (old / "2027/new file").stat().st_size == 3_000_000
    assert (old / "existing").read_text() == "current"
    assert {each.name for each in old.iterdir()} == {"2027", "existing"}
