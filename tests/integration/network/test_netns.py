"""Cleanup of the network namespaces that tests create."""

import subprocess
import sys

import pytest

from tests.lab.netns import existing
from tests.lab.spec import OwnerProcess
from tests.support.netns import EVENT_TIMEOUT_S, Segment, eventually

pytestmark = pytest.mark.nightly


RUN = """
from tests.support.netns import Segment
with Segment("a") as lan:
    sleeper = lan.start("a", "sleep", "1000")
    print(lan.namespace("a"), sleeper.pid, flush=True)
    input()
"""


def test_next_run_removes_only_the_namespaces_of_killed_runs() -> None:
    def run() -> subprocess.Popen[str]:
        return subprocess.Popen(
            [sys.executable, "-c", RUN], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )

    with Segment("a") as alive, run() as killed, run() as later:
        assert killed.stdout is not None and later.stdout is not None
        name, pid = killed.stdout.readline().split()
        sleeper = OwnerProcess.of(int(pid))
        later.stdout.readline()
        killed.kill()
        killed.wait()
        later.communicate("\n", EVENT_TIMEOUT_S)
        prefix = name.removesuffix("a")
        assert existing(prefix) == [f"{prefix}a", f"{prefix}switch"] and sleeper.alive
        with run() as fresh:
            fresh.communicate("\n", EVENT_TIMEOUT_S)
        assert existing(prefix) == []
        eventually(lambda: not sleeper.alive)
        assert alive.has("a", alive.address("a"))
