"""The benchmark scenarios: the fault, its duration, the lab topology and the number of runs."""

import time
from collections.abc import Callable, Mapping
from typing import NamedTuple

from msgspec import Struct

from hamgr.model.types import SECOND, Instant
from tests.bench.settings import (
    DEFAULT,
    DEFAULT_TOKEN,
    HALF,
    HAMGR,
    KEEPALIVED,
    LONG,
    PACEMAKER,
    PACEMAKER_TUNED,
    SECOND_RING,
    SHORT,
    SHORTEST,
    TUNED,
    TUNED_TOKEN,
    Setting,
    Topology,
)
from tests.bench.system import Hamgr, SystemUnderTest
from tests.lab.probe import Probe
from tests.lab.spec import VIP, LabError
from tests.lab.vip_history import AddressWatch

_SERVED_WITHIN_S = 20.0
_LOSS_PERCENT = 20
_EARLY_S = 1.0


class RunContext(NamedTuple):
    """The system under test, the probing client, the address watcher and the current VIP holder."""

    system: SystemUnderTest
    client: Probe
    watcher: AddressWatch
    holder: str


class Injection(NamedTuple):
    """The time of a fault injection, and the time of the power loss of each crashed node."""

    at: Instant
    dead: Mapping[str, Instant] = {}


class Scenario(Struct, frozen=True, kw_only=True):
    """A fault and the conditions under which it is measured."""

    name: str
    description: str
    fault: Callable[[RunContext], Injection]
    prepare: Callable[[SystemUnderTest], None] = lambda system: None
    hold_s: float = 0.5
    """Minimum duration of the fault. Six heartbeat intervals are added to allow for detection.

    Pacemaker's detection time varies by seconds, so there the duration counts from the takeover.
    """
    until_served: bool = False
    """Whether the fault lasts until the client receives replies again."""
    after_s: float = 0.3
    """How long the observation continues after the system has recovered."""
    topology: Topology = Topology()
    batch: int = 1
    """Scenarios with the same batch number and topology share a lab."""
    counted: bool = False
    """Whether heartbeats are counted during the fault."""
    runs: Mapping[tuple[str, int], int]
    """Default number of runs for each (system, interval)."""

    def hold(self, setting: Setting) -> float:
        """Return the duration of the fault in seconds."""
        return self.hold_s + (0 if setting.is_pacemaker else 6 * setting.interval / SECOND)


def _runs(
    *,
    hamgr: tuple[int, int],
    keepalived: tuple[int, int, int] = (0, 0, 0),
    tuned: int = 0,
    second_ring: int = 0,
    pacemaker: int = 0,
) -> dict[tuple[str, int], int]:
    """Build `Scenario.runs` from run counts at 100 ms, 20 ms and (for Keepalived) 1 s."""
    counts = [
        *((HAMGR, each) for each in zip((DEFAULT, SHORT), hamgr, strict=True)),
        *((KEEPALIVED, each) for each in zip((DEFAULT, SHORT, LONG), keepalived, strict=True)),
        (TUNED, (DEFAULT, tuned)),
        (SECOND_RING, (DEFAULT, second_ring)),
        (PACEMAKER, (DEFAULT_TOKEN, pacemaker)),
        (PACEMAKER_TUNED, (TUNED_TOKEN, pacemaker)),
    ]
    return {(system, interval): count for system, (interval, count) in counts if count}


# Faults


def _lab_fault(name: str) -> Callable[[RunContext], Injection]:
    """Return a fault that calls the named `Lab` method for the VIP holder."""

    def fault(context: RunContext) -> Injection:
        return Injection(getattr(context.system.lab, name)(context.holder))

    return fault


def _system_fault(name: str) -> Callable[[RunContext], Injection]:
    """Return a fault that calls the named method of the system under test for the VIP holder."""

    def fault(context: RunContext) -> Injection:
        return Injection(getattr(context.system, name)(context.holder))

    return fault


def _crash(context: RunContext) -> Injection:
    at = context.system.lab.crash(context.holder)
    return Injection(at, {context.holder: at})


def _crash_early(context: RunContext) -> Injection:
    """Restart all agents and crash the holder one second after it first replies."""
    nodes = context.system.lab.nodes
    for name in nodes:
        context.system.stop(name)
    context.client.wait_silent(_SERVED_WITHIN_S)
    for node in nodes.values():
        node.start_agent()
    holder = context.client.wait_served(_SERVED_WITHIN_S)
    time.sleep(_EARLY_S)
    return _crash(context._replace(holder=holder))


def _crash_twice(context: RunContext) -> Injection:
    """Crash the holder, then crash the next holder as soon as it replies."""
    first = _crash(context)
    holder = context.client.wait_served(_SERVED_WITHIN_S, other_than=[context.holder])
    second = _crash(context._replace(holder=holder))
    if second.at - first.at > 2 * SECOND:
        raise LabError("the second crash came more than 2 s after the first")
    return Injection(first.at, {**first.dead, **second.dead})


def _loss(context: RunContext) -> Injection:
    return Injection(context.system.lab.lose(_LOSS_PERCENT, heartbeats=True))


# Preconditions


def _move_vip(system: SystemUnderTest, node: str) -> None:
    """Move the VIP to `node` and wait until the cluster has settled."""
    assert isinstance(system, Hamgr), "only hamgr supports a switchover to a given node"
    with system.lab.watch() as watcher:
        owners = watcher.owners(VIP)
        if owners != [node]:
            system.move(node, "--to", node)
            watcher.wait_owners(VIP, [node], _SERVED_WITHIN_S)
    system.wait_ready()


def _move_to_zookeeper_leader(system: SystemUnderTest) -> None:
    _move_vip(system, system.lab.zookeeper_leader())


def _move_off_zookeeper_leader(system: SystemUnderTest) -> None:
    """Move the VIP off the ZooKeeper leader, so that the crash causes no ZooKeeper election."""
    leader = system.lab.zookeeper_leader()
    _move_vip(system, next(node for node in system.lab.spec.group_nodes if node != leader))


def _move_off_zookeeper_servers(system: SystemUnderTest) -> None:
    """Move the VIP to a node without a ZooKeeper server, so that ZooKeeper keeps its quorum."""
    _move_vip(system, system.lab.spec.node_names[-1])


def _zookeeper_down(system: SystemUnderTest) -> None:
    system.lab.zookeeper_down()
    system.lab.wait_status(
        lambda snapshot: not snapshot["zookeeper"], "still report ZooKeeper as available"
    )


_FIVE = Topology(nodes=5)
_TWO_RINGS = Topology(rings=2)
_WITNESS = Topology(witnesses=1)
_TWO_VOTERS = Topology(non_members=1)

SCENARIOS = (
    Scenario(
        name="node_crash",
        description="the holder loses its links and processes at the same time",
        fault=_crash,
        runs=_runs(hamgr=(10, 10), keepalived=(10, 10, 10), tuned=10, pacemaker=5),
    ),
    Scenario(
        name="node_crash_zk_leader",
        description="node_crash of a holder that also runs the ZooKeeper leader",
        fault=_crash,
        prepare=_move_to_zookeeper_leader,
        runs=_runs(hamgr=(10, 2)),
    ),
    Scenario(
        name="node_crash_zk_down",
        description="node_crash while all ZooKeeper servers are down",
        fault=_crash,
        prepare=_zookeeper_down,
        runs=_runs(hamgr=(10, 2)),
    ),
    Scenario(
        name="planned_switchover",
        description="an operator moves the address",
        fault=_system_fault("switch_over"),
        runs=_runs(hamgr=(10, 10), keepalived=(10, 10, 3), tuned=10, pacemaker=5),
    ),
    Scenario(
        name="graceful_stop",
        description="the daemon on the holder shuts down cleanly",
        fault=_system_fault("stop"),
        runs=_runs(hamgr=(5, 3), keepalived=(5, 3, 2), tuned=2),
    ),
    Scenario(
        name="isolate",
        description="the holder is partitioned on all rings but keeps its carrier",
        batch=2,
        fault=_lab_fault("isolate"),
        hold_s=3.0,
        after_s=6.5,
        runs=_runs(hamgr=(3, 2), keepalived=(3, 2, 1)),
    ),
    Scenario(
        name="deaf_active",
        description="all packets to the holder are dropped",
        batch=2,
        fault=_lab_fault("drop_inbound"),
        hold_s=3.0,
        after_s=2.0,
        runs=_runs(hamgr=(3, 1), keepalived=(3, 1, 1)),
    ),
    Scenario(
        name="mute_active",
        description="all packets from the holder are dropped",
        batch=2,
        fault=_lab_fault("drop_outbound"),
        hold_s=3.0,
        after_s=2.0,
        runs=_runs(hamgr=(3, 1), keepalived=(3, 1, 1)),
    ),
    Scenario(
        name="process_freeze",
        description="the main process on the holder receives SIGSTOP",
        batch=2,
        fault=_system_fault("freeze"),
        hold_s=3.0,
        after_s=1.0,
        runs=_runs(hamgr=(3, 1), keepalived=(3, 1, 1)),
    ),
    Scenario(
        name="process_kill",
        description="the main process on the holder receives SIGKILL",
        batch=2,
        fault=_system_fault("kill"),
        hold_s=3.0,
        after_s=1.0,
        runs=_runs(hamgr=(3, 1), keepalived=(3, 1, 1)),
    ),
    Scenario(
        name="all_freeze",
        description="all processes of the system on the holder are frozen",
        batch=2,
        fault=_system_fault("freeze_all"),
        hold_s=4.5,
        after_s=1.0,
        runs=_runs(hamgr=(3, 1), keepalived=(3, 1, 1)),
    ),
    Scenario(
        name="vip_link_cut",
        description="two rings, the VIP's interface loses carrier",
        batch=3,
        fault=_lab_fault("cut"),
        hold_s=1.0,
        topology=_TWO_RINGS,
        runs=_runs(hamgr=(5, 2), keepalived=(3, 2, 1), second_ring=2),
    ),
    Scenario(
        name="five_nodes",
        description="node_crash with five nodes",
        batch=4,
        fault=_crash,
        topology=_FIVE,
        runs=_runs(hamgr=(5, 0)),
    ),
    Scenario(
        name="crash_twice",
        description="with five nodes, the next holder also crashes as soon as it replies",
        batch=4,
        fault=_crash_twice,
        prepare=_move_off_zookeeper_servers,
        until_served=True,
        topology=_FIVE,
        runs=_runs(hamgr=(3, 0)),
    ),
    Scenario(
        name="witness",
        description="node_crash with two nodes and a witness",
        batch=4,
        fault=_crash,
        topology=_WITNESS,
        runs=_runs(hamgr=(5, 0)),
    ),
    Scenario(
        name="two_voters",
        description="node_crash with two voters; the ZooKeeper leader survives",
        batch=4,
        fault=_crash,
        prepare=_move_off_zookeeper_leader,
        until_served=True,
        topology=_TWO_VOTERS,
        runs=_runs(hamgr=(5, 0)),
    ),
    Scenario(
        name="crash_early",
        description="crash 1 s after the whole cluster was started",
        batch=5,
        fault=_crash_early,
        until_served=True,
        runs=_runs(hamgr=(3, 0)),
    ),
    Scenario(
        name="loss20",
        description="20 % of the heartbeats between nodes are lost, for 60 s",
        batch=6,
        fault=_loss,
        hold_s=60.0,
        after_s=1.0,
        counted=True,
        runs=_runs(hamgr=(10, 1), keepalived=(2, 1, 0)),
    ),
    Scenario(
        name="tuned_crash",
        description="node_crash against Keepalived tuned for speed, with more runs",
        batch=7,
        fault=_crash,
        hold_s=0.2,
        until_served=True,
        runs={(system, ns): 30 for system in (HAMGR, TUNED) for ns in (DEFAULT, SHORTEST)}
        | {(HAMGR, HALF): 30},
    ),
)
"""Ordered by batch number."""
