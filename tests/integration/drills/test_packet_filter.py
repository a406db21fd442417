"""The packet filter of a drill ends without any process, and the probes measure it."""

import socket
import subprocess
import sys
import time
from ipaddress import ip_address

import pytest

from hamgr.adapters.drill import packet_filter
from hamgr.admin.drill.traffic import TrafficTarget, sending
from tests.integration.install.nodes import wait_for

pytestmark = pytest.mark.affected


def check_outage(address, port):
    """Run in a new network namespace."""
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    host, endpoint = ip_address(address), TrafficTarget(address, port)
    peers, servers = ([], [(host, port)]) if port else ([host], [])
    family = socket.AF_INET6 if host.version == 6 else socket.AF_INET
    with (
        socket.create_server((address, port), family=family, backlog=4096),
        sending(endpoint, endpoint.probe_rate, 60) as probe,
    ):
        wait_for(lambda: probe.last_reply, "a reply")
        began = time.monotonic_ns()
        script = packet_filter.drop_script(peers, servers, 2)
        subprocess.run(["nft", "--file", "-"], input=script, text=True, check=True)
        injected = time.monotonic_ns()
        wait_for(lambda: probe.last_reply > injected, "the end of the fault")
        assert probe.outage_s(began, time.monotonic_ns()) > 1.9
    for _ in range(2):
        subprocess.run(["nft", "--file", "-"], input=packet_filter.REMOVE, text=True, check=True)
    assert subprocess.check_output(["nft", "list", "ruleset"]) == b""


@pytest.mark.parametrize(("address", "port"), [("127.0.0.1", 0), ("::1", 0), ("127.0.0.1", 2181)])
def test_kernel_ends_the_fault(address, port):
    code = f"from {__spec__.name} import check_outage; check_outage({address!r}, {port})"
    subprocess.run(["unshare", "--net", sys.executable, "-c", code], check=True)
