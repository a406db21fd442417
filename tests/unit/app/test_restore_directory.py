"""The changes of a restore keep the old files, wherever they are interrupted."""

import os
import pwd
import sqlite3
from contextlib import closing, suppress
from unittest.mock import patch

import pytest

from hamgr.app.node.file_changes import EntryChange, copy_entry, opened_below
from hamgr.app.node.file_comparison import FileComparison
from hamgr.app.node.repository import covering_paths
from hamgr.app.node.restore_directory import PlanHeader, RestoreDirectory
from hamgr.app.secrets import AppError
from tests.support.file_trees import DAMAGE, FILL, change, state

pytestmark = [pytest.mark.quick, pytest.mark.skipif(os.geteuid() != 0, reason="needs root")]
USER = pwd.getpwuid(os.geteuid())


@pytest.fixture(autouse=True)
def without_flushes(monkeypatch):
    monkeypatch.setattr(os, "fsync", lambda _: None)


def staged(root, fill=FILL, damage=DAMAGE):
    (root / "wanted/uploads").mkdir(parents=True)
    change(root / "wanted/uploads", fill)
    change(root, f"cp -a wanted/uploads .; cd uploads; {damage}")
    with closing(sqlite3.connect("")) as lists:
        comparison = FileComparison(
            lists=lists,
            present=root,
            is_local=True,
            directories=(),
            ignored=(),
            owner=0,
            on_damage=lambda path: None,
        )
        comparison.doubt(b"uploads")
        comparison.compare(root / "wanted", lambda: None)
        changes = [*comparison.changes()]
    directory = RestoreDirectory(root / "restore", USER)
    with directory.opened(b"new", creates=True) as new:
        for each in changes:
            if isinstance(each, EntryChange) and each.is_staged:
                source = root / "wanted" / os.fsdecode(each.path)
                copy_entry(source, new, each.staged_name, USER, lambda: None)
    directory.prepare(changes)
    directory.write_plan(PlanHeader(), changes)
    return directory


def finishes(action, renames):
    """Interrupt an action after it has made a number of renames."""
    real = os.rename
    done = []

    def rename(*names, **directories):
        done.append(real(*names, **directories))
        if len(done) == renames:
            raise InterruptedError

    with patch("os.rename", rename), suppress(InterruptedError):
        action()
        return True
    return False


def test_changes_continue_after_each_rename(tmp_path):
    directory = staged(tmp_path)
    before = state(tmp_path / "uploads")
    while not finishes(lambda: directory.apply("7"), 1):
        assert os.listdir(directory.new)  # The backup job sees an unfinished restore.
    directory.apply("7")
    assert not os.listdir(directory.new)
    directory.discard()
    after = state(tmp_path / "uploads")
    assert after == state(tmp_path / "wanted/uploads")
    kept = state(directory.old / "uploads")
    lost = {name for name in before if before[name] not in (after.get(name), kept.get(name))}
    assert lost == {"mode"} and "same" not in kept


def test_changes_are_undone_from_each_rename(tmp_path):
    for renames in range(1, 100):
        root = tmp_path / str(renames)
        directory = staged(root)
        before = state(root / "uploads")
        directory.undo()
        is_last = finishes(lambda own=directory: own.apply("7"), renames)
        assert any(finishes(directory.undo, 1) for _ in range(100))
        assert state(root / "uploads") == before and not directory.old.exists()
        if is_last:
            break
    assert 20 < renames < 99


def test_interrupted_undo_can_be_reversed(tmp_path):
    directory = staged(tmp_path)
    directory.apply("7")
    for renames in range(1, 20):
        assert not finishes(directory.undo, renames)
        directory.apply("7")
        assert state(tmp_path / "uploads") == state(tmp_path / "wanted/uploads")


@pytest.mark.parametrize("damage", ["rm *", "rm -r ../uploads", "truncate -s 1 $(seq 40)"])
def test_directory_in_which_most_files_differ_is_replaced_at_once(tmp_path, damage):
    directory = staged(tmp_path, "touch $(seq 50)", damage)
    assert not finishes(lambda: directory.apply("7"), 2)
    (tmp_path / "uploads").mkdir(exist_ok=True)  # `hamgr app run` creates a missing directory.
    assert finishes(lambda: directory.apply("7"), 2)
    assert state(tmp_path / "uploads") == state(tmp_path / "wanted/uploads")


@pytest.mark.parametrize("path", ["uploads/late", "restore", "restore/new", "restore/prepared"])
def test_no_link_is_followed(tmp_path, path):
    directory = staged(tmp_path)
    outside = (tmp_path / path).rename(tmp_path / "outside")
    (tmp_path / path).symlink_to(outside)
    before = state(outside)
    with pytest.raises(NotADirectoryError):
        directory.apply("7")
    directory.discard()
    assert state(outside) == before


def test_plan_of_another_user_is_refused(tmp_path):
    directory = staged(tmp_path)
    os.chown(tmp_path / "restore/plan", 1, 1)
    with pytest.raises(AppError):
        directory.header()
    directory.discard()
    assert not (tmp_path / "restore").exists()


def test_many_paths_are_covered_by_their_directories():
    paths = ["a/single", *(f"a/{number % 2}/{number}" for number in range(6000))]
    assert covering_paths(paths[:4000]) == sorted(paths[:4000])
    assert covering_paths(f"a/{number:0250}" for number in range(4900)) == ["a"]
    assert covering_paths(paths) == ["a/0", "a/1", "a/single"]


def test_user_who_renames_staged_entries_gets_no_link_of_roots(tmp_path):
    user = pwd.getpwnam("nobody")
    (tmp_path / "saved").symlink_to("/etc")
    os.chown(tmp_path, user.pw_uid, user.pw_gid)

    def symlink(text, name, *, dir_fd, real=os.symlink):
        real(text, name, dir_fd=dir_fd)
        os.rename(name, "taken", src_dir_fd=dir_fd, dst_dir_fd=dir_fd)

    with opened_below(tmp_path) as top, patch("os.symlink", symlink), suppress(FileNotFoundError):
        copy_entry(tmp_path / "saved", top, "staged", user, lambda: None)
    assert (tmp_path / "taken").lstat().st_uid == user.pw_uid


def test_user_who_renames_staged_entries_gets_no_directory_of_roots(tmp_path):
    user = pwd.getpwnam("nobody")
    (tmp_path / "transfer").mkdir(0o700)
    os.chown(tmp_path, user.pw_uid, user.pw_gid)

    def mkdir(name, mode, *, dir_fd, real=os.mkdir):
        real(name, mode, dir_fd=dir_fd)
        os.rename("transfer", name, src_dir_fd=dir_fd, dst_dir_fd=dir_fd)

    with patch("os.mkdir", mkdir), opened_below(tmp_path, b"restore", user) as opened:
        assert os.fstat(opened).st_uid == 0


def test_half_applied_restore_stays_unfinished_when_it_is_discarded(tmp_path):
    directory = staged(tmp_path)
    assert not finishes(lambda: directory.apply("7"), 3)
    directory.discard()
    assert len(os.listdir(directory.new)) == 1
