"""Tests the durable file writer."""

import errno
import os
import tracemalloc
from pathlib import Path

import pytest

from hamgr.files import RESERVE, make_directory, remove_tree, reserve_space, sync_tree, write_file

pytestmark = pytest.mark.quick


@pytest.fixture
def synced(monkeypatch):
    """What each fsync has made durable, in order: a file's content, or a directory's entries."""

    def record(descriptor):
        path = Path(f"/proc/self/fd/{descriptor}")
        found.append(sorted(os.listdir(path)) if path.is_dir() else path.read_bytes())

    found = []
    monkeypatch.setattr(os, "fsync", record)
    return found


@pytest.mark.parametrize("replace", [True, False])
def test_content_is_synced_before_its_name(tmp_path, synced, replace):
    write_file(tmp_path / "file", b"new", replace=replace)
    assert synced == [b"new", ["file"]]


def test_volatile_file_and_existing_directory_are_not_synced(tmp_path, synced):
    make_directory(tmp_path)
    write_file(tmp_path / "file", b"new", durable=False)
    assert (synced, (tmp_path / "file").read_bytes()) == ([], b"new")


def test_new_parents_are_synced_and_modes_ignore_the_umask(tmp_path, synced):
    before = os.umask(0o077)
    try:
        make_directory(tmp_path / "a/b", 0o750)
        write_file(tmp_path / "a/b/c", b"", 0o644)
    finally:
        os.umask(before)
    assert ["a"] in synced and ["b"] in synced
    modes = [(tmp_path / name).stat().st_mode & 0o777 for name in ("a", "a/b", "a/b/c")]
    assert modes == [0o755, 0o750, 0o644]


@pytest.mark.parametrize("call", ["fsync", "replace"])
def test_failure_leaves_only_the_old_file_and_names_it(tmp_path, monkeypatch, call):
    def fail(*arguments, **options):
        raise OSError(errno.EIO, "failed")

    write_file(file := tmp_path / "file", b"old")
    monkeypatch.setattr(os, call, fail)
    with pytest.raises(OSError, match="failed") as raised:
        write_file(file, b"new")
    assert raised.value.filename == str(file)
    assert (list(tmp_path.iterdir()), file.read_bytes()) == ([file], b"old")


def test_link_in_place_of_the_file_is_not_followed(tmp_path):
    (file := tmp_path / "file").symlink_to("victim")
    with pytest.raises(FileExistsError):
        write_file(file, b"new", replace=False)
    write_file(file, b"new")
    assert (list(tmp_path.iterdir()), file.read_bytes()) == ([file], b"new")


def test_root_follows_no_directory_link_of_another_user(tmp_path, monkeypatch):
    (tmp_path / "target").mkdir()
    (link := tmp_path / "link").symlink_to("target")
    write_file(link / "own", b"")
    os.lchown(link, os.getuid() or 1, -1)
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    for create in (make_directory, lambda path: write_file(path, b"")):
        with pytest.raises(OSError, match="link"):
            create(link / "foreign")
    (outer := tmp_path / "outer").symlink_to(link)
    with pytest.raises(OSError, match="link"):
        write_file(outer / "foreign", b"")
    assert os.listdir(link) == ["own"]


def test_tree_is_synced_without_following_links(tmp_path, synced):
    (tmp_path / "a").mkdir()
    (tmp_path / "a/b").write_bytes(b"content")
    (tmp_path / "loop").symlink_to(".")
    sync_tree(tmp_path)
    assert synced == [b"content", ["b"], ["a", "loop"]]


def test_full_file_system_takes_space_from_the_reserve(tmp_path, monkeypatch):
    def replace_if_released(*arguments, **options):
        if reserve.stat().st_size == size:
            raise OSError(errno.ENOSPC, "full")
        replace(*arguments, **options)

    reserve, size, replace = tmp_path / RESERVE, 1 << 20, os.replace
    reserve_space(tmp_path, size)
    (tmp_path / "below").mkdir()
    monkeypatch.setattr(os, "replace", replace_if_released)
    write_file(tmp_path / "below/file", b"new", durable=False)
    assert (tmp_path / "below/file").read_bytes() == b"new"
    assert reserve.stat().st_size == size


def test_tree_is_removed_without_following_links(tmp_path):
    for name in ("tree/below", "other"):
        (tmp_path / name).mkdir(parents=True)
        (tmp_path / name / "file").touch()
    for name in ("link", "tree/link"):
        (tmp_path / name).symlink_to(tmp_path / "other")
    with pytest.raises(OSError):
        remove_tree(tmp_path / "link")
    remove_tree(tmp_path / "tree")
    remove_tree(tmp_path / "tree", ignore_errors=True)
    assert sorted(os.listdir(tmp_path)) == ["link", "other"]
    assert os.listdir(tmp_path / "other") == ["file"]


@pytest.mark.parametrize("function", [sync_tree, remove_tree])
def test_large_directory_is_not_held_in_memory(tmp_path, monkeypatch, function):
    monkeypatch.setattr(os, "fsync", lambda _: None)
    for number in range(500):
        (tmp_path / f"{number:0200}").touch()
    tracemalloc.start()
    function(tmp_path)
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak < 50_000
