"""Temporary files leave the replicated directories on their disk room to work."""

from unittest.mock import Mock

import pytest

from hamgr.app.node import staged_files
from hamgr.drivers.replicated_directory import volume

pytestmark = pytest.mark.quick

GIB = 1 << 30


def test_shared_disk_keeps_its_reserve_and_a_drill_raises_no_alert(tmp_path, monkeypatch):
    disk = Mock(total=1000 * GIB, used=500 * GIB, free=450 * GIB)
    monkeypatch.setattr("shutil.disk_usage", lambda _: disk)
    monkeypatch.setattr(volume, "DATA", tmp_path / "bricks")
    staged_files._require_room(tmp_path, 401 * GIB)
    volume.DATA.mkdir()
    with pytest.raises(staged_files.FilesDoNotFit):
        staged_files._require_room(tmp_path, 401 * GIB)
    staged_files._require_room(tmp_path, 370 * GIB)
    repository = Mock(size=lambda _: (1, 301 * GIB))
    with pytest.raises(staged_files.FilesDoNotFit):
        staged_files.restore_files(repository, Mock(), tmp_path / "drill")
