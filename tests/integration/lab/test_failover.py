"""Real agents, real ZooKeeper, real addresses: each failure, and what the client notices of it.

Every test begins with a settled cluster and ends with everything healed. The address may be on
two nodes only where agent and switch are frozen both, and then no longer than its lifetime in the
kernel: 2 s, which the kernel checks once a second (1.25 s more at worst).
"""

import json
import os
import time
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from hamgr.lab.lab import Lab
from hamgr.lab.node import AGENT
from hamgr.lab.spec import GROUP, VIP, VIP6
from hamgr.model.reasons import Code
from hamgr.model.types import MILLISECOND, NEVER, SECOND, Instant
from tests.integration.lab.harness import (
    EVICTED,
    MAX_FAILOVER_MS,
    MAX_JITTER_MS,
    RELEASED,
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

pytestmark = [pytest.mark.lab, pytest.mark.skipif(os.geteuid() != 0, reason="needs root")]

KERNEL_LIFETIME = 2 * SECOND + 1250 * MILLISECOND
FOREVER = 2**32 - 1
"""A lifetime that never ends (rtnetlink(7), INFINITY_LIFE_TIME)."""
LONGER_THAN_DETECTION_S = 0.5
LONGER_THAN_A_CLAIM_S = 2.5
LOSS_PERCENT = 20
"""Of each ring, each way: enough to lose words, too little for an accusation to be likely."""


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    with running_lab("fail") as whole:
        yield whole


def evidence(harness: Harness, node: str, since: Instant) -> Instant:
    """Return when a node that has taken over first heard why it may: accusation or `done`."""
    told = harness.logged(since, Code.SUSPECTED, Code.PEER_SUSPECTS, Code.STARTING)
    return min(one.at for one in told if one.node == node)


def collected_while_taking_over(harness: Harness, node: str, since: Instant) -> bool:
    """Tell whether a node collected garbage between evidence and its last address."""
    address = max(tenure.begin for tenure in harness.tenures(node))
    status = harness.lab.nodes[node].status()
    assert status is not None and status["process"]["collections"], "the start ends with one"
    heard = evidence(harness, node, since)
    return any(
        began < address and ended > heard for began, ended in status["process"]["collections"]
    )


def test_no_garbage_is_collected_between_evidence_and_address(harness: Harness) -> None:
    for _ in range(2):
        for way in (crash, switch_over):
            owner, since = harness.client.served_by, time.monotonic_ns()
            way(harness, owner)
            target = harness.wait_moved_from(owner)
            assert not collected_while_taking_over(harness, target, since), way.__name__
            harness.lab.heal()


def crash(harness: Harness, owner: str) -> None:
    harness.lab.crash(owner)


def switch_over(harness: Harness, owner: str) -> None:
    run_operation(harness, owner, "switchover", GROUP)


def test_after_a_crash_the_heir_serves(harness: Harness) -> None:
    owner, successor = harness.client.served_by, harness.plan["successor"]["node"]
    with harness.lab.probe(VIP6) as second_client:
        second_client.wait_served(WAIT_S, by=[owner])
        since = time.monotonic_ns()
        harness.lab.crash(owner)
        assert harness.wait_moved_from(owner) == successor
        second_client.wait_served(WAIT_S, by=[successor])
        assert_took_over(harness, successor, owner, since, EVICTED)
        for seen in (harness.finish(), second_client.finish()):
            assert seen.nodes == [owner, successor]
            assert seen.outage().ms < MAX_FAILOVER_MS
    [group] = json.loads(harness.lab.hamgr(successor, "status", "--json").stdout)["groups"]
    assert f"{owner} was evicted" in group["reason"], (
        "power was cut, so nobody can have handed over"
    )
    assert harness.shared() == 0


@pytest.mark.parametrize(
    "fault, reason",
    [
        (Lab.kill_agent, EVICTED),
        (Lab.freeze, EVICTED),
        (Lab.isolate, EVICTED),
        (Lab.mute, EVICTED),
        (Lab.deafen, RELEASED),
        (Lab.cut, RELEASED),
    ],
    ids=lambda value: getattr(value, "__name__", ""),
)
def test_an_owner_that_cannot_go_on_lets_go_before_another_takes_over(
    harness: Harness, fault: Callable[[Lab, str], int], reason: str
) -> None:
    owner, since = harness.client.served_by, time.monotonic_ns()
    fault(harness.lab, owner)
    target = harness.wait_moved_from(owner)
    assert_took_over(harness, target, owner, since, reason)
    harness.lab.heal()
    assert harness.plan["holder"]["node"] == target
    assert harness.shared() == 0
    seen = harness.finish()
    assert seen.nodes == [owner, target]
    assert seen.outage().ms < MAX_FAILOVER_MS


def test_an_orderly_stop_hands_over_and_the_client_hardly_notices(harness: Harness) -> None:
    owner, successor, since = (
        harness.client.served_by,
        harness.plan["successor"]["node"],
        time.monotonic_ns(),
    )
    harness.lab.stop_agent(owner)
    assert harness.wait_moved_from(owner) == successor
    assert_took_over(harness, successor, owner, since, RELEASED)
    assert harness.shared() == 0
    seen = harness.finish()
    assert seen.nodes == [owner, successor]
    assert seen.outage().ms < MAX_JITTER_MS


def test_agent_and_switch_frozen_the_kernel_lets_go(harness: Harness) -> None:
    owner, since = harness.client.served_by, time.monotonic_ns()
    harness.lab.freeze_all(owner)
    target = harness.wait_moved_from(owner)
    assert_took_over(harness, target, owner, since, EVICTED)
    assert 0 < harness.shared() <= KERNEL_LIFETIME
    before = harness.shared()
    harness.lab.thaw(owner)
    harness.lab.wait_settled()
    assert harness.shared() == before, "whoever wakes finds its address gone, and leaves it so"
    seen = harness.finish()
    assert seen.nodes == [owner, target]
    assert seen.outage().ms < MAX_FAILOVER_MS


def test_a_switch_that_died_is_replaced_by_one_that_does_its_work_and_nothing_moves(
    harness: Harness,
) -> None:
    owner = harness.client.served_by
    node = harness.lab.nodes[owner]
    first = node.switch_pid()
    harness.lab.kill_switch(owner)
    node.wait(lambda: node.switch_pid() not in (None, first), WAIT_S, "has no new switch", AGENT)
    harness.lab.wait_settled()
    assert_uninterrupted(harness, owner)
    with harness.lab.probe() as client:
        client.wait_served(WAIT_S, by=[owner])
        harness.lab.kill_agent(owner)
        harness._replace(client=client).wait_moved_from(owner)
    assert harness.shared() == 0


@pytest.fixture
def patient() -> Iterator[Harness]:
    """A cluster with a long lease.

    Where one voter has accused the holder, a short stall of the only other one ends the lease.
    """
    with running_lab("slow", interval=300 * MILLISECOND) as lab, settled_harness(lab) as found:
        yield found


def test_one_accuser_is_not_enough(patient: Harness) -> None:
    owner, successor = patient.client.served_by, patient.plan["successor"]["node"]
    patient.lab.block(owner, successor, one_way=True)

    def accused() -> bool:
        status = patient.lab.nodes[successor].status()
        return status is not None and any(
            peer["node"] == owner and peer["accused"] for peer in status["snapshot"]["peers"]
        )

    patient.lab.nodes[successor].wait(accused, WAIT_S, "does not accuse", AGENT)
    patient.lab.heal()
    assert_uninterrupted(patient, owner)


def test_zookeeper_down_moves_nothing_and_the_heir_takes_over_without_it(harness: Harness) -> None:
    owner, successor, since = (
        harness.client.served_by,
        harness.plan["successor"]["node"],
        time.monotonic_ns(),
    )
    harness.lab.zookeeper_down()
    harness.lab.wait_status(lambda snapshot: not snapshot["zookeeper"], "do not miss ZooKeeper")
    harness.keep_writing(LONGER_THAN_A_CLAIM_S)
    assert [one.end for one in harness.tenures()] == [NEVER] * 2
    crashed = harness.lab.crash(owner)
    assert harness.wait_moved_from(owner) == successor
    assert_took_over(harness, successor, owner, since, EVICTED)
    assert harness.shared() == 0
    harness.lab.heal()
    seen = harness.finish()
    assert seen.nodes == [owner, successor]
    assert [gap for gap in seen.gaps() if gap.ms > MAX_JITTER_MS and gap.end < crashed] == []
    assert seen.outage(crashed).ms < MAX_FAILOVER_MS


def test_the_owner_crashes_with_zookeepers_leader(harness: Harness) -> None:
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
    assert harness.finish().outage(since).ms < MAX_FAILOVER_MS


def test_a_switchover_goes_where_it_is_told_or_to_the_heir(harness: Harness) -> None:
    owner, successor, since = (
        harness.client.served_by,
        harness.plan["successor"]["node"],
        time.monotonic_ns(),
    )
    third = other_node(harness, owner, successor)
    run_operation(harness, third, "switchover", GROUP, "--to", third)
    assert harness.wait_moved_from(owner) == third
    assert_took_over(harness, third, owner, since, RELEASED)
    harness.lab.wait_settled()
    successor, again = harness.plan["successor"]["node"], time.monotonic_ns()
    run_operation(harness, owner, "switchover", GROUP)
    assert harness.wait_moved_from(third) == successor
    assert_took_over(harness, successor, third, again, RELEASED)
    assert harness.shared() == 0
    seen = harness.finish()
    assert seen.nodes == [owner, third, successor]
    assert seen.outage().ms < MAX_JITTER_MS


def test_a_node_on_standby_gives_everything_away_until_it_resumes(harness: Harness) -> None:
    owner, successor, since = (
        harness.client.served_by,
        harness.plan["successor"]["node"],
        time.monotonic_ns(),
    )
    third = other_node(harness, owner, successor)
    run_operation(harness, owner, "standby", owner)
    assert harness.wait_moved_from(owner) == successor
    assert_took_over(harness, successor, owner, since, RELEASED)
    harness.lab.wait_status(
        lambda snapshot: heir_in(snapshot) == third, f"do not name {third} heir"
    )
    refused = harness.lab.hamgr(successor, "switchover", GROUP, "--to", owner, "--yes")
    assert refused.returncode == 1 and "standby" in refused.stdout + refused.stderr
    run_operation(harness, successor, "resume", owner)
    harness.lab.wait_settled()
    assert harness.client.served_by == successor, "nothing moves back by itself"
    run_operation(harness, successor, "switchover", GROUP, "--to", owner)
    assert harness.wait_moved_from(successor) == owner
    assert harness.shared() == 0
    seen = harness.finish()
    assert seen.nodes == [owner, successor, owner]
    assert seen.outage().ms < MAX_JITTER_MS


def heir_in(snapshot: dict[str, Any]) -> str:
    """Return the heir by an agent's plan; empty: none."""
    return str((snapshot["plan"]["groups"][GROUP]["successor"] or {}).get("node", ""))


@pytest.mark.long  # ZooKeeper's connections stall for as long as the kernel backs off
def test_standby_and_resume_while_frames_are_lost(harness: Harness) -> None:
    owner = harness.client.served_by
    harness.lab.lose(LOSS_PERCENT)
    run_operation(harness, owner, "standby", owner)
    target = harness.client.wait_served(WAIT_S, other_than=[owner])
    assert all(tenure.end < NEVER for tenure in harness.tenures(owner))
    harness.lab.wait_status(
        lambda snapshot: heir_in(snapshot) not in ("", owner),
        "name no heir beside the node on standby",
    )
    drained = harness.tenures(owner)
    run_operation(harness, target, "resume", owner)
    assert harness.tenures(owner) == drained, "a node on standby gets nothing, whatever is lost"
    harness.lab.heal()
    harness.lab.wait_status(
        lambda snapshot: not snapshot["plan"]["standby"], "do not forget the standby"
    )
    assert harness.shared() == 0


@pytest.mark.long  # ZooKeeper's connections stall for as long as the kernel backs off
def test_an_orderly_stop_hands_over_while_frames_are_lost(harness: Harness) -> None:
    owner, since = harness.client.served_by, time.monotonic_ns()
    harness.lab.lose(LOSS_PERCENT)
    harness.lab.stop_agent(owner)
    assert all(tenure.end < NEVER for tenure in harness.tenures(owner))
    assert_took_over(harness, harness.wait_moved_from(owner), owner, since, RELEASED)
    harness.lab.wait_status(
        lambda snapshot: snapshot["members"][owner]["state"] == "left",
        f"do not read that {owner} has left",
    )
    assert harness.shared() == 0


def lifetimes(harness: Harness, node: str) -> list[int]:
    """Return for how many seconds more the kernel keeps each VIP that it has."""
    links = json.loads(harness.lab.output(node, ["ip", "-json", "address", "show"]))
    return [
        info["valid_life_time"]
        for link in links
        for info in link["addr_info"]
        if info["local"] in (VIP, VIP6)
    ]


@pytest.mark.parametrize("end", [Lab.stop_agent, Lab.kill_agent], ids=lambda end: end.__name__)
def test_in_maintenance_the_agent_is_restarted_and_the_client_notices_nothing(
    harness: Harness, end: Callable[[Lab, str], int]
) -> None:
    owner = harness.client.served_by
    assert all(seconds < FOREVER for seconds in lifetimes(harness, owner))
    run_operation(harness, owner, "maintenance", "on")
    try:
        assert lifetimes(harness, owner) == [FOREVER] * 2
        end(harness.lab, owner)
        harness.lab.stop_agent(other_node(harness, owner))
        harness.keep_writing(LONGER_THAN_DETECTION_S)
    finally:
        for name in harness.lab.nodes:
            harness.lab.start_agent(name)
        harness.lab.wait_status(lambda snapshot: snapshot["zookeeper"], "do not reach ZooKeeper")
        run_operation(harness, owner, "maintenance", "off")
    harness.lab.wait_settled()
    assert len(lifetimes(harness, owner)) == 2 and FOREVER not in lifetimes(harness, owner)
    assert harness.shared() == 0
    assert_uninterrupted(harness, owner)


def test_a_second_whole_lab_fails_over_and_the_first_feels_nothing(harness: Harness) -> None:
    first = harness.client.served_by
    with running_lab("next") as lab, settled_harness(lab) as beside:
        owner, successor = beside.client.served_by, beside.plan["successor"]["node"]
        beside.lab.crash(owner)
        assert beside.wait_moved_from(owner) == successor
        assert_uninterrupted(harness, first)
        with harness.lab.probe() as client:
            client.wait_served(WAIT_S, by=[first])
            harness.lab.crash(first)
            client.wait_served(WAIT_S, other_than=[first])
        assert beside.finish().nodes == [owner, successor]
        assert beside.shared() == 0
    assert leftovers(harness.lab.spec.name)["namespaces"] != []
