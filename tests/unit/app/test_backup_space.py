"""The plan of an adoption says if the disk has no room for the backups of MariaDB."""

import shutil
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from hamgr.app.databases import mariadb_inventory
from hamgr.app.databases.mariadb import LocalMariadb
from hamgr.app.inventory import lacking_consent
from hamgr.databases.mariadb.directory import DataDirectory, Usage
from hamgr.databases.mariadb.settings import MariadbSettings

pytestmark = pytest.mark.quick

GIB = 1 << 30


@pytest.mark.parametrize(
    ("backup", "free_gib", "warns"),
    [
        ({"repository": "/mnt"}, 90, True),
        ({"repository": "/mnt"}, 400, False),
        ({"repository": "/mnt", "drill_directory": "/not/created/yet"}, 90, False),
        ({}, 90, False),
    ],
)
def test_backups_that_would_not_fit_need_consent(backup, free_gib, warns, tmp_path, monkeypatch):
    def disk_usage(path):
        assert path.exists()
        free = (free_gib if path == tmp_path else 400) * GIB
        return SimpleNamespace(total=500 * GIB, used=500 * GIB - free, free=free)

    monkeypatch.setattr(shutil, "disk_usage", disk_usage)
    monkeypatch.setattr(DataDirectory, "usage", lambda _: Usage(100 * GIB, 0))
    monkeypatch.setattr(mariadb_inventory, "inventory", lambda *_: (None, []))
    settings = MariadbSettings(data_directory=str(tmp_path))
    _, items = LocalMariadb(Mock(database_backup=backup), settings).inventory(Mock())
    assert bool(lacking_consent(items, ())) == warns
