"""Test failovers with real agents, ZooKeeper and VIPs, as a client sees them.

Each test starts with a settled cluster and heals all faults afterwards. A VIP may be on two nodes
only if both the agent and the deadman are frozen, and then only for its kernel lifetime. That is 2
s, plus up to 1.25 s until the kernel checks it.
"""

import json
import signal
import time
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from hamgr.agent.recorder import TAIL_ENTRIES
from hamgr.model.reasons import Code
from hamgr.model.types import MILLISECOND, NEVER, SECOND, Instant
from tests.integration.lab.harness import (
    EVICTED,
    RELEASED,
    TIMING,
    WAIT_S,
    Harness,
    assert_took_over,
    assert_uninterrupted,
    other_node,
    run_operation,
    running_lab,
    settled_harness,
)
from tests.integration.lab.leftovers import leftovers
from tests.integration.lab.services import wait
from tests.lab.lab import Lab
from tests.lab.node import AGENT
from tests.lab.spec import GROUP, VIP, VIP6

pytestmark = pytest.mark.nightly


KERNEL_LIFETIME = 2 * SECOND + 1250 * MILLISECOND
FOREVER = 2**32 - 1
"""The infinite address lifetime (INFINITY_LIFE_TIME in rtnetlink(7))."""
LONGER_THAN_FAILURE_TIMEOUT_S = 1.2 * TIMING.failure_timeout / SECOND
LONGER_THAN_LEASE_TTL_S = 5.5 * TIMING.failure_timeout / SECOND
LOSS_PERCENT = 20
"""Loss per ring and direction. It drops some messages but is unlikely to cause a suspicion."""


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    with running_lab("fail", interval=TIMING.interval) as lab:
        yield lab


def evidence_time(harness: Harness, node: str, since: Instant) -> Instant:
    """Return when the new holder first learned of a suspicion or release of the old holder."""
    entries = harness.logged(since, Code.SUSPECTED, Code.PEER_SUSPECTS, Code.STARTING)
    return min(item.at for item in entries if item.node == node)


def collected_while_taking_over(harness: Harness, node: str, since: Instant) -> bool:
    """Return whether a garbage collection ran between that evidence and the last VIP's addition."""
    address = max(tenure.begin for tenure in harness.tenures(node))
    status = harness.lab.nodes[node].status()
    assert status is not None and status["process"]["collections"], (
        "the agent collects once at startup"
    )
    evidence_at = evidence_time(harness, node, since)
    return any(
        began < address and ended > evidence_at for began, ended in status["process"]["collections"]
    )


def test_lab_reads_recorder_entries_that_have_left_the_agents_memory(harness: Harness) -> None:
    holder, since = harness.client.served_by, time.monotonic_ns()
    switch_over(harness, holder)
    harness.wait_moved_from(holder)
    node = harness.lab.nodes[holder]
    early = node.recorder(since)
    later, filling_s = early[-1]["at"], 180  # An idle agent records few events.
    wait(lambda: len(node.recorder(later)) > TAIL_ENTRIES, within_s=filling_s)
    assert node.recorder(since)[: len(early)] == early

    harness.lab.stop_agent(holder)
    restarted = time.monotonic_ns()
    harness.lab.heal()
    wait(lambda: len(node.recorder(restarted)) > TAIL_ENTRIES, within_s=filling_s)
    assert node.recorder(since)[0]["at"] > restarted


def test_no_garbage_collection_during_takeover(harness: Harness) -> None:
    for _ in range(2):
        for trigger in (crash, switch_over):
            holder, since = harness.client.served_by, time.monotonic_ns()
            trigger(harness, holder)
            target = harness.wait_moved_from(holder)
            assert not collected_while_taking_over(harness, target, since), trigger.__name__
            harness.lab.heal()


def crash(harness: Harness, holder: str) -> None:
    harness.lab.crash(holder)


def switch_over(harness: Harness, holder: str) -> None:
    run_operation(harness, holder, "switchover", GROUP)


@pytest.mark.ci("Fast failover")
def test_successor_takes_over_after_crash(harness: Harness) -> None:
    holder, successor = harness.client.served_by, harness.plan["successor"]["node"]
    with harness.lab.probe(VIP6) as second_client:
        second_client.wait_served(WAIT_S, by=[holder])
        since = time.monotonic_ns()
        harness.lab.crash(holder)
        assert harness.wait_moved_from(holder) == successor
        second_client.wait_served(WAIT_S, by=[successor])
        assert_took_over(harness, successor, holder, since, EVICTED)
        for record in (harness.finish(), second_client.finish()):
            assert record.nodes == [holder, successor]
            assert record.outage().ms < harness.max_failover_ms
    [group] = json.loads(harness.lab.hamgr(successor, "status", "--json").stdout)["groups"]
    assert f"{holder} was evicted" in group["reason"], "a crashed node cannot hand over"
    assert harness.shared() == 0


@pytest.mark.ci("One holder at a time")
@pytest.mark.parametrize(
    "fault, reason",
    [
        (Lab.kill_agent, EVICTED),
        (Lab.freeze, EVICTED),
        (Lab.isolate, EVICTED),
        (Lab.drop_outbound, EVICTED),
        (Lab.drop_inbound, RELEASED),
        (Lab.cut, RELEASED),
    ],
    ids=lambda value: getattr(value, "__name__", ""),
)
def test_failing_holder_removes_vips_before_takeover(
    harness: Harness, fault: Callable[[Lab, str], int], reason: str
) -> None:
    holder, since = harness.client.served_by, time.monotonic_ns()
    fault(harness.lab, holder)
    target = harness.wait_moved_from(holder)
    assert_took_over(harness, target, holder, since, reason)
    harness.lab.heal()
    assert harness.plan["holder"]["node"] == target
    assert harness.shared() == 0
    record = harness.finish()
    assert record.nodes == [holder, target]
    assert record.outage().ms < harness.max_failover_ms


@pytest.mark.ci("One holder at a time")
def test_agent_removes_vips_at_lease_expiry_without_the_deadman(harness: Harness) -> None:
    """Otherwise the deadman would hide an agent that keeps its VIPs."""
    holder = harness.client.served_by
    node = harness.lab.nodes[holder]
    deadman = node.deadman_pid()
    node.cgroup.signal(deadman, signal.SIGSTOP)
    try:
        harness.lab.isolate(holder)
        harness.wait_moved_from(holder)
    finally:
        node.cgroup.signal(deadman, signal.SIGCONT)
    assert harness.shared() == 0


@pytest.mark.ci
def test_agent_shutdown_hands_over_without_outage(harness: Harness) -> None:
    holder, successor, since = (
        harness.client.served_by,
        harness.plan["successor"]["node"],
        time.monotonic_ns(),
    )
    harness.lab.stop_agent(holder)
    assert harness.wait_moved_from(holder) == successor
    assert_took_over(harness, successor, holder, since, RELEASED)
    assert harness.shared() == 0
    record = harness.finish()
    assert record.nodes == [holder, successor]
    assert record.outage().ms < harness.max_jitter_ms


@pytest.mark.ci("One holder at a time")
def test_kernel_removes_vips_when_agent_and_deadman_are_frozen(harness: Harness) -> None:
    holder, since = harness.client.served_by, time.monotonic_ns()
    harness.lab.freeze_all(holder)
    target = harness.wait_moved_from(holder)
    assert_took_over(harness, target, holder, since, EVICTED)
    assert harness.shared() <= KERNEL_LIFETIME
    before = harness.shared()
    harness.lab.thaw(holder)
    harness.lab.wait_settled()
    assert harness.shared() == before, "the thawed agent added its VIPs again"
    record = harness.finish()
    assert record.nodes == [holder, target]
    assert record.outage().ms < harness.max_failover_ms


def test_killed_deadman_is_replaced_without_failover(
    harness: Harness,
) -> None:
    holder = harness.client.served_by
    node = harness.lab.nodes[holder]
    first = node.deadman_pid()
    harness.lab.kill_deadman(holder)
    node.wait(
        lambda: node.deadman_pid() not in (None, first),
        WAIT_S,
        "has not restarted the deadman",
        AGENT,
    )
    harness.lab.wait_settled()
    assert_uninterrupted(harness, holder)
    with harness.lab.probe() as client:
        client.wait_served(WAIT_S, by=[holder])
        harness.lab.kill_agent(holder)
        harness._replace(client=client).wait_moved_from(holder)
    assert harness.shared() == 0


def test_suspicion_by_one_voter_causes_no_failover(harness: Harness) -> None:
    holder, successor = harness.client.served_by, harness.plan["successor"]["node"]
    harness.lab.block(holder, successor, one_way=True)

    def is_suspected() -> bool:
        status = harness.lab.nodes[successor].status()
        return status is not None and any(
            peer["node"] == holder and peer["suspected"] for peer in status["snapshot"]["peers"]
        )

    harness.lab.nodes[successor].wait(is_suspected, WAIT_S, "does not suspect the holder", AGENT)
    harness.lab.heal()
    assert_uninterrupted(harness, holder)


@pytest.mark.ci("Fast failover")
def test_successor_takes_over_while_zookeeper_is_down(harness: Harness) -> None:
    holder, successor, since = (
        harness.client.served_by,
        harness.plan["successor"]["node"],
        time.monotonic_ns(),
    )
    harness.lab.zookeeper_down()
    harness.lab.wait_status(
        lambda snapshot: not snapshot["zookeeper"], "still report a ZooKeeper connection"
    )
    harness.keep_writing(LONGER_THAN_LEASE_TTL_S)
    assert [tenure.end for tenure in harness.tenures()] == [NEVER] * 2
    crashed = harness.lab.crash(holder)
    assert harness.wait_moved_from(holder) == successor
    assert_took_over(harness, successor, holder, since, EVICTED)
    assert harness.shared() == 0
    harness.lab.heal()
    record = harness.finish()
    assert record.nodes == [holder, successor]
    assert [
        gap for gap in record.gaps() if gap.ms > harness.max_jitter_ms and gap.end < crashed
    ] == []
    assert record.outage(crashed).ms < harness.max_failover_ms


@pytest.mark.affected
def test_failover_when_holder_is_zookeeper_leader(harness: Harness) -> None:
    leader = harness.lab.zookeeper_leader()
    if harness.client.served_by != leader:
        run_operation(harness, leader, "switchover", GROUP, "--to", leader)
        harness.client.wait_served(WAIT_S, by=[leader])
        harness.lab.wait_settled()
    successor, since = harness.plan["successor"]["node"], time.monotonic_ns()
    harness.lab.crash(leader)
    assert harness.wait_moved_from(leader) == successor
    assert_took_over(harness, successor, leader, since, EVICTED)
    assert harness.shared() == 0
    assert harness.finish().outage(since).ms < harness.max_failover_ms


@pytest.mark.ci
def test_switchover_moves_to_target_or_successor(harness: Harness) -> None:
    holder, successor, since = (
        harness.client.served_by,
        harness.plan["successor"]["node"],
        time.monotonic_ns(),
    )
    third = other_node(harness, holder, successor)
    run_operation(harness, third, "switchover", GROUP, "--to", third)
    assert harness.wait_moved_from(holder) == third
    assert_took_over(harness, third, holder, since, RELEASED)
    harness.lab.wait_settled()
    successor, again = harness.plan["successor"]["node"], time.monotonic_ns()
    run_operation(harness, holder, "switchover", GROUP)
    assert harness.wait_moved_from(third) == successor
    assert_took_over(harness, successor, third, again, RELEASED)
    assert harness.shared() == 0
    record = harness.finish()
    assert record.nodes == [holder, third, successor]
    assert record.outage().ms < harness.max_jitter_ms


def test_standby_drains_node_until_resume(harness: Harness) -> None:
    holder, successor, since = (
        harness.client.served_by,
        harness.plan["successor"]["node"],
        time.monotonic_ns(),
    )
    third = other_node(harness, holder, successor)
    run_operation(harness, holder, "standby", holder)
    assert harness.wait_moved_from(holder) == successor
    assert_took_over(harness, successor, holder, since, RELEASED)
    harness.lab.wait_status(
        lambda snapshot: successor_in(snapshot) == third, f"do not name {third} as successor"
    )
    refused = harness.lab.hamgr(successor, "switchover", GROUP, "--to", holder, "--yes")
    assert refused.returncode == 1 and "standby" in refused.stdout + refused.stderr
    run_operation(harness, successor, "resume", holder)
    harness.lab.wait_settled()
    assert harness.client.served_by == successor, "the group must not fail back"
    run_operation(harness, successor, "switchover", GROUP, "--to", holder)
    assert harness.wait_moved_from(successor) == holder
    assert harness.shared() == 0
    record = harness.finish()
    assert record.nodes == [holder, successor, holder]
    assert record.outage().ms < harness.max_jitter_ms


def successor_in(snapshot: dict[str, Any]) -> str:
    """Return the successor in an agent's plan, or an empty string."""
    return str((snapshot["plan"]["groups"][GROUP]["successor"] or {}).get("node", ""))


def test_standby_and_resume_under_packet_loss(harness: Harness) -> None:
    holder = harness.client.served_by
    harness.lab.lose(LOSS_PERCENT)
    run_operation(harness, holder, "standby", holder)
    target = harness.client.wait_served(WAIT_S, other_than=[holder])
    assert all(tenure.end < NEVER for tenure in harness.tenures(holder))
    harness.lab.wait_status(
        lambda snapshot: successor_in(snapshot) not in ("", holder),
        "name no successor other than the standby node",
    )
    drained = harness.tenures(holder)
    run_operation(harness, target, "resume", holder)
    assert harness.tenures(holder) == drained, "the standby node received a VIP"
    harness.lab.heal()
    harness.lab.wait_status(
        lambda snapshot: not snapshot["plan"]["standby"], "still list a standby node"
    )
    assert harness.shared() == 0


def test_agent_shutdown_hands_over_under_packet_loss(harness: Harness) -> None:
    holder, since = harness.client.served_by, time.monotonic_ns()
    harness.lab.lose(LOSS_PERCENT)
    harness.lab.stop_agent(holder)
    assert all(tenure.end < NEVER for tenure in harness.tenures(holder))
    assert_took_over(harness, harness.wait_moved_from(holder), holder, since, RELEASED)
    harness.lab.wait_status(
        lambda snapshot: snapshot["members"][holder]["state"] == "left",
        f"do not read that {holder} has left",
    )
    assert harness.shared() == 0


def lifetimes(harness: Harness, node: str) -> list[int]:
    """Return the remaining kernel lifetime of each VIP on the node, in seconds."""
    links = json.loads(harness.lab.output(node, ["ip", "-json", "address", "show"]))
    return [
        info["valid_life_time"]
        for link in links
        for info in link["addr_info"]
        if info["local"] in (VIP, VIP6)
    ]


@pytest.mark.affected
@pytest.mark.parametrize("end", [Lab.stop_agent, Lab.kill_agent], ids=lambda end: end.__name__)
def test_agent_restart_in_maintenance_causes_no_outage(
    harness: Harness, end: Callable[[Lab, str], int]
) -> None:
    holder = harness.client.served_by
    assert all(seconds < FOREVER for seconds in lifetimes(harness, holder))
    run_operation(harness, holder, "maintenance", "on")
    try:
        assert lifetimes(harness, holder) == [FOREVER] * 2
        end(harness.lab, holder)
        harness.lab.stop_agent(other_node(harness, holder))
        harness.keep_writing(LONGER_THAN_FAILURE_TIMEOUT_S)
    finally:
        for name in harness.lab.nodes:
            harness.lab.start_agent(name)
        harness.lab.wait_status(lambda snapshot: snapshot["zookeeper"], "do not reach ZooKeeper")
        run_operation(harness, holder, "maintenance", "off")
    harness.lab.wait_settled()
    assert len(lifetimes(harness, holder)) == 2 and FOREVER not in lifetimes(harness, holder)
    assert harness.shared() == 0
    assert_uninterrupted(harness, holder)


def test_failover_in_second_lab_does_not_affect_first(harness: Harness) -> None:
    first = harness.client.served_by
    with running_lab("next") as lab, settled_harness(lab) as second:
        holder, successor = second.client.served_by, second.plan["successor"]["node"]
        second.lab.crash(holder)
        assert second.wait_moved_from(holder) == successor
        assert_uninterrupted(harness, first)
        with harness.lab.probe() as client:
            client.wait_served(WAIT_S, by=[first])
            harness.lab.crash(first)
            client.wait_served(WAIT_S, other_than=[first])
        assert second.finish().nodes == [holder, successor]
        assert second.shared() == 0
    assert leftovers(harness.lab.spec.name)["namespaces"] != []
