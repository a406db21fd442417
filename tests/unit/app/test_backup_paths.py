"""Which directories can be a repository, and which restored files the drill compares."""

from pathlib import Path
from unittest.mock import MagicMock

import pytest

from hamgr.app.node import drill
from hamgr.app.node.drill import sample_files
from hamgr.app.node.repository import require_mounted
from hamgr.app.secrets import AppError

pytestmark = pytest.mark.quick


def test_a_directory_of_the_root_file_system_is_no_repository():
    require_mounted("/proc/sys")
    with pytest.raises(AppError):
        require_mounted("/etc")


def test_the_drill_does_not_follow_links(tmp_path):
    (tmp_path / "file").touch()
    (tmp_path / "link").symlink_to("/etc/passwd")
    assert sample_files(tmp_path) == [Path("file")]


def test_drill_requires_the_file_of_a_row_even_if_production_lacks_it(tmp_path, monkeypatch):
    monkeypatch.setattr(drill, "query_as_owner", lambda *_, **__: "contract.pdf")
    copy = MagicMock(files=tmp_path)
    copy.app.files = str(tmp_path / "production")
    with pytest.raises(AppError):
        drill._find_named_file(copy, "uploads")
    (tmp_path / "uploads").mkdir()
    (tmp_path / "uploads/contract.pdf").touch()
    drill._find_named_file(copy, "uploads")
