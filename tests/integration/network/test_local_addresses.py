"""Detection of the configured node addresses that exist on this machine."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.unit.config.files import changed

pytestmark = pytest.mark.nightly


PRINT_LOCAL_ADDRESSES = """
import sys
from hamgr.config.load import load, local_node_addresses
print(*local_node_addresses(load(sys.argv[1])))
"""


def test_only_local_addresses_are_found_despite_nonlocal_bind(tmp_path: Path) -> None:
    """With ip_nonlocal_bind, bind() succeeds for every address."""
    file = tmp_path / "hamgr.toml"
    file.write_text(
        changed(*((f'"10.1.0.{host}"]', f'"2001:db8::{host}"]') for host in (11, 12, 13)))
    )
    script = """
        ip link add ring type veth peer name far && ip link set far up &&
        ip link set ring up && ip link set lo up &&
        ip addr add 10.0.0.12/24 dev ring && ip addr add 2001:db8::12/64 dev ring nodad &&
        sysctl -qw net.ipv4.ip_nonlocal_bind=1 net.ipv6.ip_nonlocal_bind=1 && exec "$@"
    """
    command = [sys.executable, "-c", PRINT_LOCAL_ADDRESSES, str(file)]
    result = subprocess.run(
        ["unshare", "--net", "sh", "-c", script, "sh", *command],
        capture_output=True,
        text=True,
        check=True,
    )
    assert result.stdout.split() == ["10.0.0.12", "2001:db8::12"]
