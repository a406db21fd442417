"""The buffer leaves the disk usable for the application's files."""

import shutil
from types import SimpleNamespace

import pytest

from hamgr.drivers.balancer import body_buffer

pytestmark = pytest.mark.quick


@pytest.mark.parametrize("gibibytes", [8, 40, 2000])
def test_transfers_end_before_a_copy_of_the_files_refuses_writes(gibibytes, monkeypatch):
    disk = SimpleNamespace(total=gibibytes << 30, free=gibibytes << 29)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: disk)
    assert not body_buffer.storage_problem()
    assert body_buffer.reserve_bytes() > disk.total / 10
    disk.free = body_buffer.reserve_bytes() + 1
    assert body_buffer.storage_problem()
