"""The order of arming, disarming and setting the deadline of the deadman (rules 4 and 14)."""

import pytest

from hamgr.engine.engine import Engine
from hamgr.model.effects import ArmDeadman, DisarmDeadman, Effect, SetDeadline
from hamgr.model.records import Request
from hamgr.model.types import SECOND, Instant
from tests.unit.engine.cluster import NODES, SPEC, Cluster, active, settled

pytestmark = pytest.mark.quick


class DeadmanCluster(Cluster):
    """Records the times at which n1's deadman would fire: armed, with a deadline in the past."""

    def __init__(self) -> None:
        super().__init__(SPEC)
        self.firings: list[Instant] = []
        self._armed = False
        self._deadline: Instant = 0

    def boot(self, node: str) -> None:
        if node == "n1":  # Each agent starts its own deadman.
            self._armed, self._deadline = False, 0
        super().boot(node)

    def _carry_out(self, node: str, engine: Engine, effect: Effect) -> None:
        if node == "n1" and isinstance(effect, ArmDeadman | DisarmDeadman | SetDeadline):
            if isinstance(effect, SetDeadline):
                self._deadline = effect.deadline
            else:
                self._armed = isinstance(effect, ArmDeadman)
            if self._armed and self._deadline <= self.now:
                self.firings.append(self.now)
        super()._carry_out(node, engine, effect)


def test_clean_shutdown_does_not_fire_deadman() -> None:
    cluster = settled(DeadmanCluster())
    cluster.stop("n1")
    cluster.advance(5 * SECOND)
    assert "n1" not in cluster.engines
    assert cluster.firings == []


def test_lease_expiry_fires_deadman_before_it_is_disarmed() -> None:
    cluster = settled(DeadmanCluster())
    cluster.cuts |= {
        (source, target) for source in NODES for target in NODES if "n1" in (source, target)
    }
    cluster.advance(SECOND)
    assert len(cluster.firings) == 1


def test_agent_starting_as_maintenance_ends_does_not_fire_deadman() -> None:
    """The new deadman has no deadline yet, and must get one before it is armed."""
    cluster = settled(DeadmanCluster())
    cluster.submit(Request(id="r1", kind="maintenance-on"))
    cluster.advance(SECOND)
    cluster.stop("n1")
    cluster.advance(SECOND)
    cluster.submit(Request(id="r2", kind="maintenance-off"))
    cluster.advance(SECOND)
    assert "n1" not in cluster.engines
    cluster.boot("n1")
    cluster.advance(3 * SECOND)
    assert active(cluster) == ["n1"]
    assert cluster.firings == []
