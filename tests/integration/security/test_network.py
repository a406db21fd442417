"""Attacks on the heartbeat port and the log, and a write whose outcome is unknown."""

import socket
import subprocess
import sys

import pytest

from hamgr.adapters.net.source_filter import accept_only, kernel_drops
from tests.integration.field.support import WAIT_S, wait_until
from tests.integration.lab.confirmation_prompt import ConfirmationPrompt
from tests.integration.security.intruder import agent_status, apply, holder, undisturbed
from tests.lab import netns
from tests.lab.control import send_request
from tests.lab.lab import Lab
from tests.lab.node import AGENT, ZOOKEEPER
from tests.lab.spec import CLIENT, GROUP, address, address6, namespace

PORT = 7410
NOBODY = 65534
SQUATTER = f"""
import os, socket, sys
os.setuid({NOBODY})
sock = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
sock.bind(("", {PORT}))
print(flush=True)
sys.stdin.read()
"""

pytestmark = [pytest.mark.nightly, pytest.mark.usefixtures("intruder")]


def udp_socket(lab: Lab, host: str, family: int = socket.AF_INET) -> socket.socket:
    return netns.open_socket(namespace(lab.spec.name, host), family, socket.SOCK_DGRAM)


def udp_counter(lab: Lab, node: str, name: str) -> int:
    lines = lab.output(node, ["cat", "/proc/net/snmp"]).splitlines()
    names, values = (line.split() for line in lines if line.startswith("Udp:"))
    return int(values[names.index(name)])


def test_flood_from_another_host_does_not_reach_the_receive_buffer(lab: Lab) -> None:
    count = 20_000
    with undisturbed(lab) as active, udp_socket(lab, CLIENT) as sock:
        overflows = udp_counter(lab, active, "RcvbufErrors")
        errors = udp_counter(lab, active, "InErrors")
        for _ in range(count):
            sock.sendto(bytes(1000), (address(active, 1), PORT))
        assert udp_counter(lab, active, "RcvbufErrors") == overflows
        assert udp_counter(lab, active, "InErrors") > errors + count // 2
        assert agent_status(lab, active)["counters"]["dropped_last_minute"]["source"] > count // 2


def test_source_filter_compares_whole_ipv6_addresses(lab: Lab) -> None:
    with udp_socket(lab, "n1", socket.AF_INET6) as receiver:
        accept_only(receiver, [address6("n3", 1), address("n2", 1), address6("n2", 1)])
        receiver.bind((address6("n1", 1), 0))
        receiver.settimeout(WAIT_S)
        for host in (CLIENT, "n2", "n3"):
            with udp_socket(lab, host, socket.AF_INET6) as sender:
                sender.bind((address6(host, 1), 0))
                sender.sendto(host.encode(), receiver.getsockname())
        assert {receiver.recv(9), receiver.recv(9)} == {b"n2", b"n3"}
        wait_until(lambda: kernel_drops(receiver) == 1, "the client's datagram is dropped")


def test_process_that_occupies_the_heartbeat_port_is_named(lab: Lab) -> None:
    node = next(node for node in lab.nodes if node != holder(lab))
    lab.stop_agent(node)
    with netns.entered(lab.nodes[node].namespace):
        squatter = subprocess.Popen(
            [sys.executable, "-c", SQUATTER], stdin=subprocess.PIPE, stdout=subprocess.PIPE
        )
    with squatter:
        assert squatter.stdout is not None and squatter.stdout.readline()
        lab.nodes[node].start_agent()
        reason = wait_until(lambda: agent_status(lab, node)["process"]["reason"], "a start error")
        assert f"process {squatter.pid} " in reason and str(NOBODY) in reason


def test_control_characters_in_a_request_do_not_reach_the_log(lab: Lab) -> None:
    """The request is authentic, but its text could come from a careless script."""
    request = {"id": "escape", "kind": "switchover", "group": GROUP, "by": "x\x1b[2J\nFORGED LINE"}
    before = holder(lab)
    send_request(lab.nodes[before].run_dir, {"do": "request", "request": request, "within_s": 30})

    def logs() -> str:
        return "".join(node.log(AGENT).read_text() for node in lab.nodes.values())

    wait_until(lambda: "FORGED LINE" in logs(), "the request is logged")
    assert "\x1b" not in logs() and "\nFORGED" not in logs()


def test_apply_that_zookeeper_does_not_confirm_has_exit_status_3(lab: Lab) -> None:
    """An agent that has already noticed the outage rightly refuses, and the test then repeats."""
    file = lab.directory / "unconfirmed.toml"
    servers = [node.cgroup.below(ZOOKEEPER) for node in lab.nodes.values()]
    text = lab.nodes["n1"].configuration.read_text()
    file.write_text(text.replace('interval = "5s"', 'interval = "8s"'))

    def exit_status() -> int:
        lab.wait_settled(2 * WAIT_S)
        with ConfirmationPrompt(lab, "n1", str(file)) as (process, answer):
            try:
                for server in servers:
                    server.freeze(True)
                answer(b"y\n")
                process.communicate()
            finally:
                for server in servers:
                    server.freeze(False)
        return int(process.returncode)

    assert next(status for _ in range(5) if (status := exit_status()) != 1) == 3
    wait_until(lambda: apply(lab).returncode == 0, "the configuration is restored")
