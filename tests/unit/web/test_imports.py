"""The modules that the web process loads. It runs on every node."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.quick

UNNEEDED = {"hamgr.engine.engine", "kazoo", "pyroute2", "cryptography", "pygal", "apprise"}


def test_web_process_starts_without_the_engine_and_optional_libraries():
    program = "import sys, hamgr.cli.web, hamgr.web.server; print(*sys.modules)"
    loaded = subprocess.check_output([sys.executable, "-c", program], text=True).split()
    assert not UNNEEDED & set(loaded)
