"""The frame builder does not depend on the machine's interfaces."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.nightly


BUILDER = (sys.executable, "-m", "hamgr.adapters.net.scapy_frames")
SETUP = r"""
ip link add $'caf\xe9' up type bridge
ip address add 192.0.2.1/24 dev $'caf\xe9'
ip address add 2001:db8::1/64 dev $'caf\xe9'
exec "$@"
"""


def test_interface_name_that_is_not_utf8_has_no_effect() -> None:
    isolated = ("unshare", "--net", "bash", "-ec", SETUP, "bash")
    assert subprocess.check_output([*isolated, *BUILDER]) == subprocess.check_output(BUILDER)
