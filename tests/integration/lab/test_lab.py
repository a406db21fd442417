"""Test the lab itself: its network, fault injection, client and cleanup."""

import json
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from tests.integration.lab.leftovers import lab_processes, leftovers
from tests.lab import cleanup, network, responder, vip_history
from tests.lab.cgroup import Cgroup
from tests.lab.lab import Lab
from tests.lab.netns import open_socket
from tests.lab.node import EXEC, Node
from tests.lab.programs import module_command
from tests.lab.report import report
from tests.lab.spec import CLIENT, VIP, LabError, LabSpec, OwnerProcess, address, directory
from tests.support.netns import interrupts

pytestmark = pytest.mark.nightly


PROBE_S = 5.0
HEARTBEAT_PORT = 7410
"""The default heartbeat port, which every lab uses."""


def lab_name(purpose: str) -> str:
    return f"t{purpose}{os.getpid()}"


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    name = lab_name("net")
    with Lab.running(LabSpec(name=name, agents=False)) as lab:
        yield lab
    assert leftovers(name) == {}


@pytest.fixture(autouse=True)
def heal_afterwards(request: pytest.FixtureRequest) -> Iterator[None]:
    yield
    if "lab" in request.fixturenames:
        request.getfixturevalue("lab").heal()


def ledger_size(lab: Lab, name: str) -> int:
    return len(responder.entries(lab.nodes[name].directory / "ledger"))


def measure_writes(lab: Lab, source: str, target: str, seconds: float = 0.3) -> tuple[float, int]:
    """Write on ring 1. Return the acknowledged fraction and the number that the target received."""
    before = ledger_size(lab, target)
    with lab.probe(address(target, 1), host=source) as client:
        for _ in client.follow(seconds):
            pass
        record = client.finish()
    return len(record.writes) / record.sent, ledger_size(lab, target) - before


def prime_arp(lab: Lab, *pairs: tuple[str, str]) -> None:
    """Fill the ARP caches of these pairs, because a lost ARP request is retried only after 1 s."""
    for source, target in pairs:
        with lab.probe(address(target, 1), host=source) as client:
            client.wait_served(PROBE_S)


def wait(condition: Callable[[], bool], within_s: float = 20.0) -> None:
    end = time.monotonic() + within_s
    while not condition():
        assert time.monotonic() < end, "timed out"
        time.sleep(0.001)


def carrier(lab: Lab, node: str, ring: int) -> bool:
    links = json.loads(lab.output(node, ["ip", "-json", "link", "show", f"ring{ring}"]))
    return "LOWER_UP" in links[0]["flags"]


def test_nodes_and_client_reach_each_other(lab: Lab) -> None:
    pairs = (("client", "n1"), ("n1", "n2"), ("n3", "n1"))
    prime_arp(lab, *pairs)
    for source, target in pairs:
        fraction, _ = measure_writes(lab, source, target)
        assert fraction > 0.9
    assert lab.exec("n1", ["true"]) == 0 and lab.exec("n1", ["false"]) == 1


def test_crash_freezes_processes_before_unplugging_links(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise a holder could notice the first link going down and hand over on the second."""
    events, unplug = lab.nodes["n2"].cgroup.path / "cgroup.events", network.unplug
    observed: list[str] = []

    def recording_unplug(spec: LabSpec, host: str) -> None:
        observed.append(events.read_text())
        unplug(spec, host)

    monkeypatch.setattr(network, "unplug", recording_unplug)
    lab.crash("n2")
    assert len(observed) == 1 and "frozen 1" in observed[0]
    lab.heal()


def test_exec_leaves_sigint_to_the_command(lab: Lab) -> None:
    program = (
        "import os, sys; from tests.lab.lab import Lab; "
        f"sys.exit(Lab.find({lab.spec.name!r}).exec('n1', ['sh', '-c', "
        "'trap \"exit 7\" INT; echo up; while :; do sleep 0.1; done']))"
    )
    with interrupts():
        process = subprocess.Popen(
            [sys.executable, "-c", program],
            stdout=subprocess.PIPE,
            text=True,
            start_new_session=True,
        )
    with process:
        assert process.stdout is not None and process.stdout.readline() == "up\n"
        os.killpg(process.pid, signal.SIGINT)
        assert process.wait(20) == 7


def test_exec_keeps_exit_status_when_sigint_races_with_exit(lab: Lab) -> None:
    before = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {min(before)})  # On one core, the command exits before exec resumes.
    try:
        with interrupts():
            result = {lab.exec("n1", ["sh", "-c", "kill -INT $PPID; exit 7"]) for _ in range(50)}
    finally:
        os.sched_setaffinity(0, before)
    assert result == {7}


def test_crash_removes_links_processes_and_addresses_but_keeps_disk(
    lab: Lab,
) -> None:
    lab.output("n2", ["ip", "address", "add", f"{VIP}/24", "dev", "ring1"])
    node = lab.nodes["n2"]
    disk = node.state_dir / "kept"
    disk.write_text("x")
    with lab.watch() as watcher, lab.probe(address("n2", 1)) as client:
        client.wait_served(PROBE_S)
        watcher.wait_owners(VIP, ["n2"], PROBE_S)
        lab.crash("n2")
        watcher.wait_owners(VIP, [], PROBE_S)
        client.wait_silent(PROBE_S)
        assert not node.cgroup.populated
        assert {result.name: result.power for result in report(lab).nodes} == {
            "n1": True,
            "n2": False,
            "n3": True,
        }
        lab.boot("n2")
        client.wait_served(PROBE_S)
        assert watcher.owners(VIP) == [], "addresses do not survive a reboot"
    assert disk.exists()


def test_cut_drops_carrier_on_one_ring_only(lab: Lab) -> None:
    lab.cut("n1")
    wait(lambda: not carrier(lab, "n1", 1))
    assert carrier(lab, "n1", 2)
    assert measure_writes(lab, "client", "n1")[0] == 0
    with lab.probe(address("n1", 2), host="n2") as client:
        client.wait_served(PROBE_S)
    lab.heal()
    wait(lambda: carrier(lab, "n1", 1))
    prime_arp(lab, ("client", "n1"))


def test_isolated_node_keeps_carrier_but_is_unreachable(lab: Lab) -> None:
    lab.isolate("n1")
    assert carrier(lab, "n1", 1)
    assert measure_writes(lab, "client", "n1") == (0, 0)
    with lab.probe(address("n1", 2), host="n2") as client:
        client.wait_silent(PROBE_S)
        assert client.finish().writes == []


def test_deaf_drops_inbound_and_mute_drops_outbound_traffic(lab: Lab) -> None:
    prime_arp(lab, ("client", "n1"), ("client", "n2"))
    lab.drop_inbound("n1")
    lab.drop_outbound("n2")
    assert measure_writes(lab, "client", "n1") == (0, 0)
    fraction, observed = measure_writes(lab, "client", "n2")
    assert fraction == 0 and observed > 0


def test_block_affects_only_the_given_pair_and_direction(lab: Lab) -> None:
    prime_arp(lab, ("n2", "n1"), ("n3", "n1"), ("n3", "n2"))
    lab.block("n1", "n2", one_way=True)
    fraction, observed = measure_writes(lab, "n2", "n1")
    assert fraction == 0 and observed > 0, "n1 receives from n2, but its replies are dropped"
    assert measure_writes(lab, "n3", "n1")[0] > 0.9
    lab.block("n1", "n3")
    assert measure_writes(lab, "n3", "n1") == (0, 0)
    assert measure_writes(lab, "n3", "n2")[0] > 0.9


def test_loss_affects_nodes_but_not_client(lab: Lab) -> None:
    prime_arp(lab, ("n2", "n1"), ("client", "n1"))
    lab.lose(50)
    fraction, _ = measure_writes(lab, "n2", "n1", seconds=1.0)
    assert 0.05 < fraction < 0.6, "about a quarter of the round trips should succeed"
    assert measure_writes(lab, "client", "n1")[0] > 0.9


def count_delivered(lab: Lab, port: int, sent: int = 200) -> int:
    """Send datagrams from n1 to n2 and return how many arrive."""
    spaces = {name: lab.nodes[name].namespace for name in ("n1", "n2")}
    with (
        open_socket(spaces["n2"], socket.AF_INET, socket.SOCK_DGRAM) as receiver,
        open_socket(spaces["n1"], socket.AF_INET, socket.SOCK_DGRAM) as sender,
    ):
        receiver.bind((address("n2", 1), port))
        receiver.settimeout(0.2)
        arrived = 0
        for _ in range(sent):
            sender.sendto(b"x", (address("n2", 1), port))
        with suppress(TimeoutError):
            while receiver.recv(1):
                arrived += 1
    return arrived


def test_heartbeat_loss_affects_only_heartbeat_port(lab: Lab) -> None:
    prime_arp(lab, ("n1", "n2"))
    lab.lose(50, heartbeats=True)
    assert 50 < count_delivered(lab, HEARTBEAT_PORT) < 150
    assert count_delivered(lab, HEARTBEAT_PORT + 1) == 200
    lab.lose(0, heartbeats=True)
    assert count_delivered(lab, HEARTBEAT_PORT) == 200


def test_zookeeper_elects_new_leader_after_leader_is_killed(lab: Lab) -> None:
    wait(lambda: lab.zookeeper_leader() != "")
    leader = lab.zookeeper_leader()
    lab.zookeeper_down(leader)
    wait(lambda: lab.zookeeper_leader() not in ("", leader))
    lab.zookeeper_down()
    assert lab.zookeeper_leader() == ""
    lab.zookeeper_up()
    wait(lambda: lab.zookeeper_leader() != "")


def test_watcher_detects_address_on_two_nodes(lab: Lab) -> None:
    add, remove = (["ip", "address", verb, f"{VIP}/24", "dev", "ring1"] for verb in ("add", "del"))
    with lab.watch() as watcher:
        lab.output("n1", add)
        watcher.wait_owners(VIP, ["n1"], PROBE_S)
        lab.output("n2", add)
        watcher.wait_owners(VIP, ["n1", "n2"], PROBE_S)
        lab.output("n1", remove)
        watcher.wait_owners(VIP, ["n2"], PROBE_S)
        lab.output("n2", remove)
        watcher.wait_owners(VIP, [], PROBE_S)
        first, second = watcher.tenures(VIP)
    assert vip_history.max_owners([first, second]) == 2
    assert (
        vip_history.overlap_duration([first, second], time.monotonic_ns())
        == first.end - second.earliest
        > 0
    )


def test_probe_records_serving_nodes_and_outage(lab: Lab) -> None:
    lab.output("n1", ["ip", "address", "add", f"{VIP}/24", "dev", "ring1"])
    with lab.probe() as client:
        assert client.wait_served(PROBE_S) == "n1"
        at = lab.crash("n1")
        client.wait_silent(PROBE_S)
        lab.output("n2", ["ip", "address", "add", f"{VIP}/24", "dev", "ring1"])
        lab.output("client", ["ip", "neighbour", "flush", "to", VIP])
        assert client.wait_served(PROBE_S, other_than=["n1"]) == "n2"
        record = client.finish()
    lab.output("n2", ["ip", "address", "del", f"{VIP}/24", "dev", "ring1"])
    gap = record.outage(since=at)
    assert (gap.before, gap.after) == ("n1", "n2") and gap.ms >= 20
    assert record.nodes == ["n1", "n2"]
    assert len(record.writes) < record.sent
    stored = {
        number
        for node in lab.nodes.values()
        for number, _ in responder.entries(node.directory / "ledger")
    }
    assert {write.number for write in record.writes} <= stored


def test_concurrent_labs_are_independent(lab: Lab) -> None:
    name = lab_name("second")
    with Lab.running(LabSpec(name=name, zookeeper=False, agents=False)) as other:
        prime_arp(lab, ("client", "n2"))
        prime_arp(other, ("client", "n1"))
        lab.isolate("n1")
        assert measure_writes(other, "client", "n1")[0] > 0.9
        other.crash("n2", "n3")
        assert measure_writes(lab, "client", "n2")[0] > 0.9
        with pytest.raises(LabError, match="already exists"):
            Lab.up(LabSpec(name=name, zookeeper=False, agents=False))
    assert leftovers(name) == {}
    assert leftovers(lab.spec.name)["namespaces"] != []


STAGES: dict[str, Callable[[str], bool]] = {
    "state file written": lambda name: (directory(name) / "lab.json").exists(),
    "creating namespaces": lambda name: bool(leftovers(name).get("namespaces")),
    "network ready": lambda name: (directory(name) / "hamgr.toml").exists(),
    "ZooKeeper is starting": lambda name: Cgroup.for_lab(name).below("n1", "zookeeper").populated,
    "the agents are starting": lambda name: is_running(name, "n1", Node.agent_pid),
    "deadmen running": lambda name: is_running(name, "n3", Node.deadman_pid),
}


def is_running(name: str, host: str, process: Callable[[Node], int | None]) -> bool:
    return process(Node(LabSpec(name=name), host)) is not None


def start(*args: str) -> subprocess.Popen[bytes]:
    return subprocess.Popen([*module_command("tests.lab"), *args], stdout=subprocess.DEVNULL)


@contextmanager
def killed(process: subprocess.Popen[bytes], name: str) -> Iterator[list[OwnerProcess]]:
    """Kill a command and yield its lab's surviving processes, which other labs cannot clean up."""
    with cleanup.registry():
        process.kill()
        process.wait()
        yield lab_processes(name)


@pytest.mark.parametrize("moment", STAGES, ids=str)
def test_lab_down_cleans_up_after_killed_lab_up(moment: str) -> None:
    name = lab_name("killed")
    process = start("up", "--name", name)
    try:
        wait(lambda: STAGES[moment](name))
        with killed(process, name) as survivors:
            assert leftovers(name), "the command was killed before it created anything"
        result = subprocess.run(
            [*module_command("tests.lab"), "down", "--name", name],
            check=False,
            capture_output=True,
        )
        assert result.returncode == 0, result.stderr
        assert leftovers(name) == {}
        assert [process for process in survivors if process.alive] == []
    finally:
        process.kill()
        process.wait()
        with cleanup.registry():
            cleanup.remove(name)


def test_next_lab_cleans_up_after_killed_demo() -> None:
    """The demo has every kind of process: agents, deadmen, ZooKeeper, a client and a watcher."""
    process, following = start("demo"), lab_name("next")
    name = f"demo{process.pid}"
    try:
        wait(lambda: Cgroup.for_lab(name).below(CLIENT, EXEC).populated)
        with killed(process, name) as survivors:
            parts = {
                kind: sum(kind in arg for process in survivors for arg in command_line(process))
                for kind in ("agent", "deadman", "QuorumPeerMain", "responder")
            }
    finally:
        process.kill()
        process.wait()
    assert set(parts.values()) == {3}, parts
    with Lab.running(LabSpec(name=following, zookeeper=False, agents=False)):
        assert leftovers(name) == {}
        assert [process for process in survivors if process.alive] == []
        assert leftovers(following)["namespaces"] != []
    assert leftovers(following) == {}


def command_line(process: OwnerProcess) -> list[str]:
    return Path(f"/proc/{process.pid}/cmdline").read_text(errors="replace").split("\0")


def test_detached_lab_survives_its_command_and_cleanup(tmp_path: Path) -> None:
    name = lab_name("kept")
    try:
        assert start("up", "--no-agents", "--name", name).wait(60) == 0
        with cleanup.registry():
            assert name not in cleanup.remove_abandoned()
        result = subprocess.run(
            [*module_command("tests.lab"), "status", "--json", "--name", name],
            check=True,
            capture_output=True,
        ).stdout
        assert [node["power"] for node in json.loads(result)["nodes"]] == [True] * 3
    finally:
        with cleanup.registry():
            cleanup.remove(name)
    assert leftovers(name) == {}
