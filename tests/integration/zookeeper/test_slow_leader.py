"""A follower waits for an elected leader that opens its port late, as a busy one does."""

import socket
import time
from contextlib import ExitStack
from pathlib import Path

import pytest

from hamgr.admin.provision.zookeeper import timing_settings
from hamgr.model.types import SECOND
from hamgr.waiting import wait_until
from tests.support.zookeeper import PEER_PORT, START_S, Server

pytestmark = pytest.mark.nightly

ADDRESSES = [f"127.86.251.{n}" for n in (1, 2, 3)]
LATE_PORT = 2889


def test_follower_still_connects_after_two_seconds(tmp_path: Path):
    lines = timing_settings(32 * SECOND)
    follower, leader = (Server(n, tmp_path, ADDRESSES, 500, lines=lines) for n in (0, 1))
    file = tmp_path / "0/zoo.cfg"
    real, late = (f"{leader.address}:{port}" for port in (PEER_PORT, LATE_PORT))
    file.write_text(file.read_text().replace(real, late))
    with ExitStack() as stack:
        for server in (follower, leader):
            server.start()
            stack.callback(server.kill)
        assert wait_until(lambda: "tries=0" in (tmp_path / "0/log").read_text(), START_S)
        time.sleep(2)
        port = stack.enter_context(socket.create_server((leader.address, LATE_PORT)))
        port.settimeout(20)  # The next election would follow after initLimit, which is 80 s.
        port.accept()[0].close()
