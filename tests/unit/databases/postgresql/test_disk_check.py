"""The disk test covers every volume of a PostgreSQL database (rule R12)."""

import errno
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import patch

import pytest

from hamgr.databases.postgresql.volumes import CHECK_FILE, check_files
from hamgr.databases.runtime.disk_check import DiskCheck

pytestmark = pytest.mark.quick


def test_new_tablespace_on_a_failing_volume_is_reported(tmp_path: Path) -> None:
    for name in ("pg_wal", "global", "pg_tblspc"):
        (tmp_path / name).mkdir()
    check = DiskCheck(lambda: check_files(tmp_path))
    assert not check.run()
    with TemporaryDirectory(dir="/dev/shm") as volume:
        (tmp_path / "pg_tblspc/16384").symlink_to(volume)
        assert not check.run()
        file = Path(volume, CHECK_FILE)
        file.unlink()
        file.mkdir()  # Even root cannot write to it.
        assert "16384" in check.run()


def test_failing_read_is_reported(tmp_path: Path) -> None:
    with patch("os.pread", side_effect=OSError(errno.EIO, "Input/output error")):
        assert str(tmp_path) in DiskCheck(lambda: [tmp_path / CHECK_FILE]).run()
