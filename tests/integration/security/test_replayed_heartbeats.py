"""Captured heartbeats have no effect later, and a change of timing costs no lease."""

import socket

from hamgr.lab import netns
from hamgr.lab.lab import Lab
from hamgr.lab.spec import GROUP, address
from hamgr.model.codec import MAGIC
from tests.integration.field.support import WAIT_S
from tests.integration.security.intruder import (
    agent_status,
    apply,
    holder,
    intruding,
    set_up_again,
    succeed,
    undisturbed,
)

PORT = 7410


def capture(lab: Lab, sender: str, receiver: str) -> bytes:
    """Return the next heartbeat datagram from one node to another."""
    namespace = lab.nodes[receiver].namespace
    with netns.open_socket(namespace, socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_UDP) as raw:
        raw.settimeout(WAIT_S)
        while True:
            packet, (source, _) = raw.recvfrom(2000)
            datagram = packet[4 * (packet[0] & 15) + 8 :]
            if source == address(sender, 1) and datagram.startswith(MAGIC):
                return datagram


def test_heartbeat_of_a_former_cluster_causes_no_takeover(lab: Lab) -> None:
    lab.wait_settled()
    lab.stop_agent("n1")
    lab.start_agent("n1")
    lab.wait_settled()
    captured = {node: capture(lab, "n1", node) for node in ("n2", "n3")}
    with intruding(lab) as intruder:
        set_up_again(lab, intruder)
    if holder(lab) != "n1":
        succeed(lab, "n1", "switchover", GROUP, "--to", "n1", "--yes")
        lab.wait_settled()
    with undisturbed(lab):
        namespace = lab.nodes["n1"].namespace
        with netns.open_socket(namespace, socket.AF_INET, socket.SOCK_DGRAM) as sock:
            sock.bind((address("n1", 1), 0))
            for node, datagram in captured.items():
                sock.sendto(datagram, (address(node, 1), PORT))
        for _ in range(10):  # A takeover would begin before these heartbeats have arrived.
            capture(lab, "n1", "n2")


def test_raising_the_failure_timeout_soon_after_a_start_ends_no_lease(lab: Lab) -> None:
    """`lease_ttl` limits the timeout, and can be changed only by setting up a new cluster."""
    file = lab.nodes["n1"].configuration
    original = file.read_text()
    file.write_text(f'{original}\n[zookeeper]\nlease_ttl = "300s"\n')
    try:
        with intruding(lab) as intruder:
            set_up_again(lab, intruder)
        with undisturbed(lab):
            generations = [agent_status(lab, node)["snapshot"]["generation"] for node in lab.nodes]
            result = apply(
                lab,
                lambda text: text.replace(
                    "[heartbeat]\n", '[heartbeat]\nfailure_timeout = "60s"\n'
                ),
            )
            assert result.returncode == 0, result.stdout + result.stderr
            for _ in range(10):  # This outlasts a lease.
                capture(lab, "n1", "n2")
            assert generations == [
                agent_status(lab, node)["snapshot"]["generation"] for node in lab.nodes
            ]
    finally:
        file.write_text(original)
        with intruding(lab) as intruder:
            set_up_again(lab, intruder)
