"""Peers probe the VIPs on a network without heartbeats, and a group moves once if they fail."""

import json
import time
from contextlib import contextmanager

import pytest

from hamgr.adapters.net.timers import INITIAL_INTERVALS_S, PERIODIC_INTERVAL_S
from tests.integration.field.support import active_nodes, cluster_status, field_lab, wait_until
from tests.lab.spec import CLIENT

pytestmark = pytest.mark.nightly


VIP = "10.88.0.100"
VIP6 = "fd88::100"
MOVE_AFTER_S = 5
GROUPS = f"""
[group.app]
nodes = ["n1", "n2", "n3"]
vips = ["{VIP}/24", "{VIP6}/64"]
"""


@pytest.fixture(scope="module")
def shared():
    with field_lab("reach") as lab:
        for number, host in enumerate((*lab.nodes, CLIENT), 1):
            script = (
                "sysctl -qw net.ipv4.conf.all.arp_ignore=1;"
                # Keep the VIP out of the kernel's own ARP requests, which would also announce it.
                "sysctl -qw net.ipv4.conf.all.arp_announce=2;"
                "ip link add lan link ring1 up type macvlan mode bridge;"
                f"ip address add 10.88.0.{number}/24 dev lan;"
                f"ip address add fd88::{number}/64 dev lan nodad"
            )
            lab.output(host, ["sh", "-ec", script])
        lab.wait_settled()
        file = lab.nodes["n1"].configuration
        head = file.read_text().partition("[group.")[0]
        file.write_text(f'{head}{GROUPS}[probes]\nmove_after = "{MOVE_AFTER_S}s"\n')
        applied = lab.hamgr(
            "n1", "config", "apply", "--yes", "--overwrite", "--allow-removal", "--no-rollback"
        )
        assert applied.returncode == 0, applied.stdout + applied.stderr
        yield lab


@pytest.fixture
def lab(shared):
    result = shared.hamgr("n1", "status", "--verbose", "--wait", "60")
    assert result.returncode == 0, result.stdout + result.stderr
    return shared


@contextmanager
def dropped(lab, nodes, match=""):
    chain = f"chain c {{ type filter hook ingress device lan priority 0; {match} drop; }}"
    for node in nodes:
        lab.output(node, ["nft", f"table netdev fault {{ {chain}; }}"])
    try:
        yield
    except AssertionError as error:
        error.add_note(lab.hamgr("n1", "status", "--verbose").stdout)
        raise
    finally:
        for node in nodes:
            lab.output(node, ["nft", "delete table netdev fault"])


def codes(lab, node):
    return {problem["code"] for problem in cluster_status(lab, node)["problems"]}


def wait_moved(lab, old):
    return wait_until(lambda: [n for n in active_nodes(lab, "app") if n not in old], "the move")


def test_group_leaves_a_holder_that_is_partitioned(lab):
    old = active_nodes(lab, "app")
    with dropped(lab, old):
        [new] = wait_moved(lab, old)
        lab.output(CLIENT, ["ping", "-c1", "-w10", VIP])
        wait_until(lambda: codes(lab, new) == {"path_failing", "node_ineligible"}, "the report")


def test_group_does_not_move_to_a_node_that_is_partitioned(lab):
    [holder] = active_nodes(lab, "app")
    other = next(node for node in lab.nodes if node != holder)
    with dropped(lab, [other]):
        wait_until(lambda: "node_ineligible" in codes(lab, holder), "the report")
        assert lab.hamgr(holder, "switchover", "app", "--to", other, "--yes").returncode
        assert active_nodes(lab, "app") == [holder]
    wait_until(lambda: not codes(lab, holder), "a healthy cluster")
    assert not lab.hamgr(holder, "switchover", "app", "--to", other, "--yes").returncode


def test_group_stays_if_one_move_does_not_help(lab):
    old = active_nodes(lab, "app")
    with dropped(lab, lab.nodes, f"ip daddr {VIP}"):
        new = wait_moved(lab, old)
        until = time.monotonic() + 4 * MOVE_AFTER_S
        while time.monotonic() < until:
            assert active_nodes(lab, "app") == new
            time.sleep(0.5)
        assert all("vip_unreachable" in codes(lab, node) for node in lab.nodes)


@pytest.mark.parametrize(
    ("vip", "sender"),
    [
        pytest.param(VIP, "arp saddr ip", marks=pytest.mark.affected),
        (VIP6, "ip6 saddr"),
    ],
)
def test_client_learns_of_a_move_whose_announcements_were_lost(lab, vip, sender):
    """A router that keeps the former holder's MAC address would cut the users off."""

    def learned():
        [entry] = json.loads(lab.output(CLIENT, ["ip", "-j", "neighbor", "show", vip]))
        return entry["lladdr"]

    def mac(node):
        [link] = json.loads(lab.output(node, ["ip", "-j", "link", "show", "lan"]))
        return link["address"]

    [old] = active_nodes(lab, "app")
    lab.output(CLIENT, f"ip neighbor replace {vip} dev lan lladdr {mac(old)} nud stale".split())
    with dropped(lab, [*lab.nodes, CLIENT], f"{sender} {vip}"):
        [new] = wait_moved(lab, [old])
        time.sleep(sum(INITIAL_INTERVALS_S) + 1)
        wait_until(lambda: "vip_unreachable" in codes(lab, new), "the report")
        assert learned() == mac(old)
    wait_until(lambda: learned() == mac(new), "the announcement", PERIODIC_INTERVAL_S / 2)
