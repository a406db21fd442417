"""Lost or late ZooKeeper responses never leave local state and member record inconsistent.

Each test injects faults into the first writes of a scenario, and then checks that the cluster
converges (rules 5 to 7).
"""

from collections.abc import Callable
from enum import Enum
from functools import cache, partial

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from hamgr.engine.engine import Engine
from hamgr.engine.inspect import snapshot
from hamgr.model.effects import AddAddresses, Effect, RemoveAddresses, Write
from hamgr.model.events import WriteAnswered
from hamgr.model.records import PLAN, MemberRecord, Plan, member_path
from hamgr.model.spec import ClusterSpec
from hamgr.model.types import MILLISECOND, SECOND, Outcome
from tests.unit.engine.cluster import NODES, SPEC, Cluster, copied

pytestmark = pytest.mark.ci


LATE = 300 * MILLISECOND
FIRST_WRITES = 6


class WriteFault(Enum):
    """A fault that affects one ZooKeeper write."""

    NONE = "applied and confirmed"
    LOST = "not applied, outcome unknown"
    RESPONSE_LOST = "applied, outcome unknown"
    LATE = "applied, confirmed late"
    DELAYED = "outcome unknown, applied later"
    BROKEN = "applied, then the connection drops before the response"


class UnreliableCluster(Cluster):
    """A cluster that applies a list of faults to its next writes."""

    def __init__(self, spec: ClusterSpec, faults: list[WriteFault]) -> None:
        super().__init__(spec)
        self.faults = faults
        self.holding: set[str] = set()

    def _write(self, node: str, engine: Engine, effect: Write) -> None:
        fault = self.faults.pop(0) if self.faults and node not in self.offline else WriteFault.NONE
        if fault is WriteFault.NONE or not all(self._holds(op) for op in effect.ops):
            super()._write(node, engine, effect)
            return
        if fault is WriteFault.LOST:
            self._unknown(node, engine, effect)
        elif fault is WriteFault.DELAYED:
            self._unknown(node, engine, effect)
            self.after(LATE, partial(self._apply_if_versions_match, effect))
        else:
            if fault is WriteFault.BROKEN:
                self.offline.add(node)  # The node must not be notified of its own write.
            versions = tuple(self._apply(op) for op in effect.ops)
            if fault is WriteFault.RESPONSE_LOST:
                self._unknown(node, engine, effect)
            elif fault is WriteFault.LATE:
                late: Callable[[], None] = partial(
                    self._answer, node, engine, effect, Outcome.DONE, versions
                )
                self.after(LATE, late)
            else:
                self._break(node, engine, effect)

    def _unknown(self, node: str, engine: Engine, effect: Write) -> None:
        self._answer(node, engine, effect, Outcome.UNKNOWN)
        for op in effect.ops:
            self.after(2 * MILLISECOND, partial(self._reread, node, op.path))

    def _reread(self, node: str, path: str) -> None:
        if node not in self.offline:
            self.deliver(node, self._read(path))

    def _apply_if_versions_match(self, effect: Write) -> None:
        if all(self._holds(op) for op in effect.ops):
            for op in effect.ops:
                self._apply(op)

    def _break(self, node: str, engine: Engine, effect: Write) -> None:
        self.disconnect(node)
        self._deliver_to(engine, node, WriteAnswered(write=effect.write, outcome=Outcome.UNKNOWN))
        self.after(LATE, partial(self.connect, node))

    def _carry_out(self, node: str, engine: Engine, effect: Effect) -> None:
        if isinstance(effect, AddAddresses):
            assert not self.holding - {node}, f"{node} adds a VIP that {self.holding} still has"
            self.holding.add(node)
        elif isinstance(effect, RemoveAddresses):
            self.holding.discard(node)
        super()._carry_out(node, engine, effect)


def initial_start(faults: list[WriteFault]) -> UnreliableCluster:
    """All nodes start with empty ZooKeeper data."""
    cluster = UnreliableCluster(SPEC, faults)
    for node in NODES:
        cluster.boot(node)
    return cluster


def holder_partitioned(faults: list[WriteFault]) -> UnreliableCluster:
    """The holder is partitioned for 600 ms."""
    cluster = settled()
    cluster.cuts |= {("n2", "n1"), ("n3", "n1"), ("n1", "n2"), ("n1", "n3")}
    cluster.faults = faults
    cluster.advance(600 * MILLISECOND)
    cluster.cuts.clear()
    return cluster


def holder_restarted(faults: list[WriteFault]) -> UnreliableCluster:
    """The holder shuts down cleanly and starts again."""
    cluster = settled()
    cluster.faults = faults
    cluster.stop("n1")
    cluster.advance(3 * SECOND)
    cluster.boot("n1")
    return cluster


def generation_bumped(faults: list[WriteFault]) -> UnreliableCluster:
    """A voter suspects the holder after a brief outage, so the leader bumps its generation."""
    cluster = copied(suspected())
    cluster.faults = faults
    return cluster


@cache
def suspected() -> UnreliableCluster:
    cluster = settled()
    cluster.stop("n1")
    cluster.advance(2 * SECOND)
    cluster.boot("n1")
    cluster.advance(4 * SECOND)
    cluster.cuts.add(("n2", "n1"))
    cluster.advance(400 * MILLISECOND)
    cluster.cuts.clear()
    return cluster


SCENARIOS = (initial_start, holder_partitioned, holder_restarted, generation_bumped)


def settled() -> UnreliableCluster:
    cluster = initial_start([])
    cluster.advance(3 * SECOND)
    return cluster


def assert_converges(cluster: UnreliableCluster) -> None:
    """Check that local states, member records and plan agree, and that the holder is active."""
    cluster.advance(3 * SECOND)
    cluster.faults.clear()
    cluster.advance(7 * SECOND)
    for node, engine in cluster.engines.items():
        own = snapshot(engine, cluster.now)
        record = cluster.tree[member_path(node)][0]
        assert isinstance(record, MemberRecord)
        assert (own.lease, own.incarnation, own.generation) == (
            record.state.value,
            record.incarnation,
            record.generation,
        )
        assert own.lease == "online"
    plan = cluster.tree[PLAN][0]
    assert isinstance(plan, Plan)
    group = plan.groups["crm"]
    assert group.holder is not None and group.successor is not None and not group.revoked
    local = snapshot(cluster.engines[group.holder.node], cluster.now).groups[0]
    assert (local.phase, local.epoch) == ("active", group.holder.epoch)


@pytest.mark.parametrize("fault", [fault for fault in WriteFault if fault is not WriteFault.NONE])
@pytest.mark.parametrize("scenario", SCENARIOS)
def test_cluster_converges_after_one_faulty_write(
    scenario: Callable[[list[WriteFault]], UnreliableCluster], fault: WriteFault
) -> None:
    for before in range(FIRST_WRITES):
        assert_converges(scenario([WriteFault.NONE] * before + [fault]))


@pytest.mark.parametrize("scenario", SCENARIOS)
@settings(max_examples=10, deadline=None)
@given(faults=st.lists(st.sampled_from(WriteFault), min_size=2, max_size=20))
def test_cluster_converges_after_many_faulty_writes(
    scenario: Callable[[list[WriteFault]], UnreliableCluster], faults: list[WriteFault]
) -> None:
    assert_converges(scenario(faults))
