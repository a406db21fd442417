"""The prediction of a full disk."""

import os
import threading

import pytest

from hamgr.agent import disk_forecast
from hamgr.agent.disk_forecast import add_sample, filling_disks, free_bytes

pytestmark = pytest.mark.quick


@pytest.mark.parametrize(
    ("free", "is_filling"),
    [
        pytest.param(lambda hour: 240 + 160 - hour, True, id="full within a week"),
        pytest.param(lambda hour: 240 + 180 - hour, False, id="full later"),
        pytest.param(lambda hour: min(100, 268 - hour), True, id="new growth"),
        pytest.param(lambda hour: 1000 if hour < 200 else 100, False, id="one import"),
        pytest.param(lambda hour: 1000 if hour % 24 < 20 else 1, False, id="daily scratch copy"),
        pytest.param(lambda hour: min(30, 262 - hour), True, id="full by tomorrow"),
    ],
)
def test_only_lasting_growth_is_reported_despite_reboots(tmp_path, free, is_filling):
    for hour in range(140, 240):
        (run_dir := tmp_path / str(hour)).mkdir()
        if hour == 238:
            add_sample(tmp_path, run_dir, {})  # The file system is not mounted yet.
        add_sample(tmp_path, run_dir, {"/": free(hour)})
    assert ("/" in filling_disks(run_dir)) == is_filling


@pytest.mark.ci
def test_a_hung_mount_hides_no_other_network_storage(monkeypatch):
    usage = os.statvfs("/")
    released = threading.Event()

    def statvfs(path):
        if path == "/hung":
            released.wait()
        return usage

    monkeypatch.setattr(os, "statvfs", statvfs)
    monkeypatch.setattr(disk_forecast, "_ANSWER_S", 2)
    found = free_bytes("a:/ /hung nfs4 rw\nb:/ /mnt/backups nfs4 rw\nnone /run tmpfs rw\n")
    released.set()
    assert [*found] == ["/mnt/backups"]
