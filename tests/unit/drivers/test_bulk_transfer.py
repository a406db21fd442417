"""A transfer cannot direct root's writes, and lasts for as long as its hosts make progress."""

import itertools
import os
import stat
from unittest.mock import patch

import pytest

from hamgr.drivers.replicated_directory import brick_format, transfer
from hamgr.drivers.replicated_directory.brick_format import BrickEntry, StagedTree, with_new_ids
from hamgr.drivers.replicated_directory.transfer import Transfer, TransferAnswer, TransferPhase

pytestmark = [pytest.mark.quick, pytest.mark.skipif(os.geteuid() != 0, reason="needs root")]


@pytest.fixture(autouse=True)
def on_any_file_system(monkeypatch):
    monkeypatch.setattr(brick_format, "set_synchronous", lambda *_, **__: None)
    monkeypatch.setattr(brick_format, "sync_file_system", lambda _: None)
    monkeypatch.setattr(os, "setxattr", lambda *_, **__: None)
    monkeypatch.setattr(os, "getxattr", lambda *_: b"{}")


def entry(name, kind=stat.S_IFREG, link=b""):
    return BrickEntry(depth=0, name=name, mode=kind, owner=(0, 0), modified=(0, 0), link=link)


@pytest.mark.parametrize(
    "forged", [entry(b"../outside"), entry(b"link", stat.S_IFLNK, b"../outside")]
)
def test_nothing_is_written_outside_the_tree(tmp_path, forged):
    with pytest.raises(PermissionError):
        StagedTree(tmp_path, brick_format.ROOT_ID).write(with_new_ids([forged, b"content"]))
    assert not (tmp_path / "outside").exists()


def test_transfer_that_a_user_has_obtained_is_refused(tmp_path):
    Transfer(tmp_path)
    os.chown(tmp_path, 1, 1)
    with pytest.raises(PermissionError):
        Transfer(tmp_path)


def test_wait_ends_only_when_the_hosts_make_no_progress(tmp_path, monkeypatch):
    monkeypatch.setattr(transfer, "SILENCE_S", 0)
    working = [{"n1": TransferAnswer(TransferPhase.STAGED, steps=each)} for each in range(9)]
    done = itertools.repeat({"n1": TransferAnswer(TransferPhase.DONE)})
    with patch.object(Transfer, "answers", side_effect=itertools.chain(working, done)):
        Transfer(tmp_path).await_phase(TransferPhase.DONE, 1)
    with patch.object(Transfer, "answers", return_value=working[0]), pytest.raises(TimeoutError):
        Transfer(tmp_path).await_phase(TransferPhase.DONE, 1)


def test_large_tree_is_flushed_in_parts(tmp_path):
    with patch.object(brick_format, "sync_file_system") as flush:
        items = [entry(b"file"), *[bytes(1 << 20)] * 300]
        StagedTree(tmp_path, brick_format.ROOT_ID).write(with_new_ids(items))
    assert 2 < flush.call_count < 10
