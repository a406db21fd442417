"""Test `hamgr status` with address conflicts, unguarded VIPs and wrong keys."""

import json
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from tests.integration.lab.harness import running_lab
from tests.integration.lab.services import wait
from tests.lab.config_text import KEY
from tests.lab.lab import Lab
from tests.lab.network import interface
from tests.lab.spec import CLIENT, VIP, VIP6

pytestmark = pytest.mark.nightly


RING = interface(1)
"""The interface that carries the VIPs."""
WITHOUT_RINGS = """
import json, msgspec
from pathlib import Path
from hamgr.client import agent
from hamgr.client.addresses import probe_vips
status = msgspec.structs.replace(agent.status(Path({run_dir!r})), rings={{}})
print(json.dumps({{address: "".join(reply.node for reply in probe.replies)
                  for address, probe in probe_vips(status).items()}}))
"""


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    with running_lab("stat") as lab:
        yield lab


@pytest.fixture
def holder(lab: Lab) -> str:
    """The node that has the VIP once the cluster has settled."""
    assert lab.hamgr("n1", "status", "--wait", "60").returncode == 0
    return next(name for name in lab.nodes if has_address(lab, name, VIP))


def has_address(lab: Lab, host: str, address: str) -> bool:
    return f" {address}/" in lab.output(host, ["ip", "-oneline", "address", "show"])


def mac(lab: Lab, host: str) -> str:
    links: list[dict[str, Any]] = json.loads(
        lab.output(host, ["ip", "-json", "link", "show", "dev", RING])
    )
    return str(links[0]["address"])


def status(lab: Lab, node: str) -> tuple[int, dict[str, Any]]:
    result = lab.hamgr(node, "status", "--json")
    return result.returncode, json.loads(result.stdout)


def texts(report: dict[str, Any]) -> list[str]:
    return [problem["text"] for problem in report["problems"]]


def conflict(report: dict[str, Any], address: str, *hosts: str) -> bool:
    """Return whether the status reports an address conflict that names all of `hosts`."""
    return any(
        problem["code"] == "vip_conflict"
        and all(name in problem["text"] for name in (address, *hosts))
        for problem in report["problems"]
    )


def codes(report: dict[str, Any]) -> list[str]:
    return [problem["code"] for problem in report["problems"]]


@contextmanager
def foreign_host(lab: Lab, *addresses: str) -> Iterator[str]:
    """Add the addresses to the client host temporarily, and yield its MAC address."""
    for address in addresses:
        family = ["-6"] if ":" in address else ["-4"]
        lab.output(
            CLIENT,
            [
                "ip",
                *family,
                "address",
                "add",
                address,
                "dev",
                RING,
                *(["nodad"] if ":" in address else []),
            ],
        )
    try:
        yield mac(lab, CLIENT)
    finally:
        for address in addresses:
            lab.output(CLIENT, ["ip", "address", "del", address, "dev", RING])


def test_every_node_identifies_holder_by_mac(lab: Lab, holder: str) -> None:
    for node in lab.nodes:
        code, report = status(lab, node)
        assert (code, report["problems"]) == (0, [])
        probes = [vip["probe"] for vip in report["groups"][0]["vips"]]
        wanted = [] if node == holder else [{"mac": mac(lab, holder), "node": holder}]
        assert [probe["replies"] for probe in probes] == [wanted, wanted]


def test_holder_is_identified_on_network_that_is_not_a_ring(lab: Lab, holder: str) -> None:
    """The holder's agent reports its MAC address, and updates it when the address changes."""
    node = node_other_than(lab, holder)
    code = WITHOUT_RINGS.format(run_dir=str(lab.nodes[node].run_dir))

    def responders() -> set[str]:
        return set(json.loads(lab.output(node, [sys.executable, "-c", code])).values())

    assert responders() == {holder}
    before = mac(lab, holder)
    lab.output(holder, ["ip", "link", "set", RING, "address", "02:77:00:00:99:99"])
    try:
        wait(lambda: responders() == {holder})
    finally:
        lab.output(holder, ["ip", "link", "set", RING, "address", before])


def test_address_conflict_is_a_failure(lab: Lab, holder: str) -> None:
    with foreign_host(lab, f"{VIP}/32", f"{VIP6}/128") as unknown:
        wait(lambda: codes(status(lab, holder)[1]).count("vip_conflict") == 2)
        code, report = status(lab, node_other_than(lab, holder))
        assert (code, report["health"]) == (2, "failed")
        for address in (f"{VIP}/24", f"{VIP6}/64"):
            assert conflict(report, address, holder, unknown)
        code, report = status(lab, holder)
        assert code == 2
        assert conflict(report, f"{VIP}/24", holder, unknown)


def test_unknown_host_is_not_mistaken_for_holder(lab: Lab, holder: str) -> None:
    """Drop all ARP packets from the holder, both kernel replies and the agent's announcements."""
    lab.output(
        holder,
        [
            "nft",
            "add table netdev dumb; add chain netdev dumb out { type filter hook "
            f"egress device {RING} priority 0; }}; "
            "add rule netdev dumb out ether type arp drop",
        ],
    )
    try:
        with foreign_host(lab, f"{VIP}/32") as unknown:
            wait(lambda: "vip_unknown_host" in codes(status(lab, node_other_than(lab, holder))[1]))
            code, report = status(lab, node_other_than(lab, holder))
    finally:
        lab.output(holder, ["nft", "delete table netdev dumb"])
    assert code != 0
    assert "vip_unknown_host" in codes(report) and any(unknown in text for text in texts(report))


def test_vip_on_node_without_agent_is_a_failure(lab: Lab, holder: str) -> None:
    node = node_other_than(lab, holder)
    lab.kill_agent(node)
    try:
        code, report = status(lab, node)
        rows = report["groups"][0]["vips"]
        replies = [(row["present"], row["probe"]["replies"][0]["node"]) for row in rows]
        assert replies == [(False, holder)] * 2
        lab.output(node, ["ip", "address", "add", f"{VIP}/32", "dev", RING])
        code, report = status(lab, node)
        assert (code, report["source"]) == (2, "zookeeper")
        assert "vip_unguarded" in codes(report)
        assert conflict(report, f"{VIP}/24", node, holder)
        lab.zookeeper_down()
        code, report = status(lab, node)
        assert (code, report["source"]) == (2, "nothing")
        assert "vip_unguarded" in codes(report)
    finally:
        lab.zookeeper_up()
        lab.start_agent(node)
    lab.wait_settled()
    assert not has_address(lab, node, VIP)


def test_other_nodes_report_wrong_key(lab: Lab, holder: str) -> None:
    node = node_other_than(lab, holder)
    file = lab.directory / KEY
    original = file.read_text()
    lab.stop_agent(node)
    file.write_text("77" * 32 + "\n")
    try:
        lab.start_agent(node)
        expected = f"signed with a key that {holder} does not have"
        wait(
            lambda: any(
                f"from {node} " in text and expected in text
                for text in texts(status(lab, holder)[1])
            )
        )
        _, report = status(lab, holder)
        assert report["counters"]["heartbeats"]["dropped.key"] > 0
    finally:
        lab.stop_agent(node)
        file.write_text(original)
        lab.start_agent(node)


def node_other_than(lab: Lab, holder: str) -> str:
    return next(name for name in lab.nodes if name != holder)
