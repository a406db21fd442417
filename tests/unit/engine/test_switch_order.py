"""In which order the engine arms, lowers and disarms the dead-man's switch (rules 4, 14)."""

from hamgr.engine.engine import Engine
from hamgr.model.effects import ArmDeadman, DisarmDeadman, Effect, SetDeadline
from hamgr.model.records import Request
from hamgr.model.types import SECOND, Instant
from tests.unit.engine.cluster import NODES, SPEC, Cluster, active, settled


class Watched(Cluster):
    """A cluster that notes when the switch of n1 would act: armed, with a deadline that is past."""

    def __init__(self) -> None:
        super().__init__(SPEC)
        self.acts: list[int] = []
        self._guards = False
        self._deadline: Instant = 0

    def boot(self, node: str) -> None:
        if node == "n1":  # a new agent has a switch of its own
            self._guards, self._deadline = False, 0
        super().boot(node)

    def _carry_out(self, node: str, engine: Engine, effect: Effect) -> None:
        if node == "n1" and isinstance(effect, ArmDeadman | DisarmDeadman | SetDeadline):
            if isinstance(effect, SetDeadline):
                self._deadline = effect.deadline
            else:
                self._guards = isinstance(effect, ArmDeadman)
            if self._guards and self._deadline <= self.now:
                self.acts.append(self.now)
        super()._carry_out(node, engine, effect)


def test_an_orderly_stop_gives_the_switch_nothing_to_do() -> None:
    cluster = settled(Watched())
    cluster.stop("n1")
    cluster.advance(5 * SECOND)
    assert "n1" not in cluster.engines
    assert cluster.acts == []


def test_a_lapse_is_told_to_the_switch_before_anything_is_withdrawn() -> None:
    cluster = settled(Watched())
    cluster.cuts |= {(one, other) for one in NODES for other in NODES if "n1" in (one, other)}
    cluster.advance(SECOND)
    assert len(cluster.acts) == 1


def test_what_maintenance_left_in_place_outlives_an_agent_that_starts_as_it_ends() -> None:
    """The new switch knows of no lease yet, and the claim that brings one arms it, too."""
    cluster = settled(Watched())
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
    assert cluster.acts == []
