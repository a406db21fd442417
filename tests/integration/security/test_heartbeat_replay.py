"""Authentic heartbeats that are out of date, and a timing change soon after a start."""

import socket
import time
from collections.abc import Iterator

import pytest
from msgspec.structs import replace

from hamgr.config.keys import read_keys
from hamgr.model.codec import HeartbeatCodec
from hamgr.model.heartbeat import Heartbeat
from hamgr.model.types import SECOND
from tests.integration.field.support import INTERVAL, active_nodes, field_lab, wait_until
from tests.lab import config_text, netns
from tests.lab.lab import Lab
from tests.lab.spec import address

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(280)]
PORT = 7410
_ETH_P_IP, _IP_AND_UDP_HEADERS = 0x0800, 28


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    with field_lab("replay", rings=1) as lab:
        yield lab


def codec(lab: Lab) -> HeartbeatCodec:
    return HeartbeatCodec(lab.spec.name, read_keys(str(lab.directory / config_text.KEY)))


def capture(lab: Lab, sender: str, receiver: str) -> Heartbeat:
    """Return the next heartbeat from `sender` that arrives on the receiver's interface."""
    wire, space = codec(lab), lab.nodes[receiver].namespace
    protocol = socket.htons(_ETH_P_IP)
    with netns.open_socket(space, socket.AF_PACKET, socket.SOCK_DGRAM, protocol) as sniffer:
        sniffer.settimeout(30)
        while True:
            heartbeat = wire.decode(sniffer.recv(2000)[_IP_AND_UDP_HEADERS:], receiver)
            if isinstance(heartbeat, Heartbeat) and heartbeat.sender == sender:
                return heartbeat


def send(lab: Lab, receiver: str, heartbeat: Heartbeat) -> None:
    space = lab.nodes[heartbeat.sender].namespace
    with netns.open_socket(space, socket.AF_INET, socket.SOCK_DGRAM) as sender:
        sender.sendto(codec(lab).encode(heartbeat, receiver), (address(receiver, 1), PORT))


def peer(lab: Lab, observer: str, node: str) -> dict:
    peers = lab.nodes[observer].status()["snapshot"]["peers"]
    return next(entry for entry in peers if entry["node"] == node)


def test_heartbeat_of_a_former_cluster_causes_no_takeover(lab: Lab):
    (holder,) = active_nodes(lab, "app")
    successor = lab.nodes[holder].status()["snapshot"]["plan"]["groups"]["app"]["successor"]["node"]
    current = capture(lab, holder, successor)
    send(lab, successor, replace(current, cluster="former", incarnation=9, groups=()))
    wait_until(lambda: peer(lab, successor, holder)["foreign"], "the heartbeat is counted")
    assert peer(lab, successor, holder)["incarnation"] == current.incarnation
    assert active_nodes(lab, "app") == [holder]


def test_restarted_agent_ignores_replayed_heartbeats_of_a_dead_holder(lab: Lab):
    (holder,) = active_nodes(lab, "app")
    observer = next(name for name in lab.spec.members if name != holder)
    recorded = capture(lab, holder, observer)
    lab.kill_agent(holder)
    lab.kill_agent(observer)
    wait_until(lambda: lab.nodes[observer].agent_pid() is None, "the agent has exited")
    lab.start_agent(observer)
    wait_until(lambda: lab.nodes[observer].status()["snapshot"], "the engine runs")

    def has_arrived() -> bool:
        send(lab, observer, recorded)
        return bool(lab.nodes[observer].status()["counters"]["heartbeats"].get("repeated"))

    wait_until(has_arrived, "the replay has arrived")
    assert peer(lab, observer, holder)["last_seen_ago"] is None
    lab.heal()


def test_raising_the_failure_timeout_soon_after_a_start_ends_no_lease():
    with field_lab("timing", rings=1, agents=False) as lab:
        path = lab.directory / config_text.FILE
        text = path.read_text()
        if "[zookeeper]\n" not in text:
            text += "\n[zookeeper]\n"
        path.write_text(text.replace("[zookeeper]\n", '[zookeeper]\nlease_ttl = "200s"\n'))
        for name in lab.spec.members:
            lab.start_agent(name)
        lab.wait_status(lambda snapshot: snapshot["lease"] == "online", "are not online", 60)

        def online_records() -> dict | None:
            # wait_status skips an agent that is still starting, and n1 reads the records later.
            records = lab.nodes["n1"].status()["snapshot"]["members"]
            online = {name for name, record in records.items() if record["state"] == "online"}
            return records if online == set(lab.spec.members) else None

        before = wait_until(online_records, "n1 has read that all members are online")

        longer = '[heartbeat]\nfailure_timeout = "40s"\n'
        path.write_text(path.read_text().replace("[heartbeat]\n", longer))
        result = lab.hamgr("n1", "config", "apply", "--yes", "--no-rollback")
        assert result.returncode == 0, result.stdout + result.stderr
        time.sleep(10 * INTERVAL / SECOND)  # Leases without acks would have expired by now.
        assert lab.nodes["n1"].status()["snapshot"]["members"] == before
