"""Requests for the contents of files before they are read."""

import os
from pathlib import Path

import pytest

from hamgr.read_ahead import FILES_AHEAD, read_ahead, request_content

pytestmark = pytest.mark.quick


@pytest.mark.parametrize("count", [0, 1, FILES_AHEAD, 3 * FILES_AHEAD + 1])
def test_each_item_is_requested_a_bounded_number_of_items_earlier(count: int) -> None:
    requested: list[int] = []
    yielded = []
    for number in read_ahead(range(count), requested.append):
        assert len(requested) == min(count, number + 1 + FILES_AHEAD)
        yielded.append(number)
    assert yielded == requested == [*range(count)]


def test_only_a_regular_file_is_requested(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    requested = []
    monkeypatch.setattr(os, "posix_fadvise", lambda file, *_: requested.append(os.fstat(file)))
    (tmp_path / "file").touch()
    (tmp_path / "link").symlink_to("file")
    (tmp_path / "directory").mkdir()
    os.mkfifo(tmp_path / "pipe")
    for name in ("file", "link", "directory", "pipe", "missing"):
        request_content(tmp_path / name)
    assert [each.st_ino for each in requested] == [(tmp_path / "file").stat().st_ino]
