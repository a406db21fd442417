"""A stub engine, for testing the simulated hosts without the real engine."""

from typing import Any

from hamgr.model.effects import AddAddresses, ArmDeadman, Effect, RunService, SetDeadline
from hamgr.model.events import Event
from hamgr.model.types import NEVER, SECOND, Instant, ProbeMode, ServiceAction
from tests.simulator.scenario import Scenario
from tests.simulator.world import World


class StubEngine:
    """Records the events that it receives and returns the effects that the test has queued."""

    def __init__(self, spec: Any, node: str, incarnation: int, now: Instant, **kept: Any) -> None:
        self.spec, self.node, self.incarnation, self.kept = spec, node, incarnation, kept
        self.events: list[tuple[Instant, Event]] = []
        self.queue: list[Effect] = []
        self.next_deadline: Instant = NEVER

    def handle(self, event: Event, now: Instant) -> list[Effect]:
        self.events.append((now, event))
        effects, self.queue = self.queue, []
        return effects

    def deadline(self) -> Instant:
        return self.next_deadline

    def received(self, kind: type) -> list[Any]:
        return [event for _, event in self.events if isinstance(event, kind)]


def world_of_stubs(**scenario: Any) -> World:
    """Return a world with stub engines and no invariant checks, one second after its start."""
    world = World(Scenario(seed=1, **scenario), make_engine=StubEngine)
    world.checker.on_start = lambda *_: None  # type: ignore[method-assign]
    world.checker.on_group_change = lambda *_: None  # type: ignore[method-assign]
    world.checker.on_host_change = lambda *_: None  # type: ignore[method-assign]
    for host in world.hosts.values():
        host.start_agent()
    world.scheduler.run_until(SECOND)
    return world


def emit(world: World, node: str, *effects: Effect) -> None:
    """Make a node's stub engine emit these effects now."""
    from hamgr.model.events import Tick

    agent = world.hosts[node].agent
    assert agent is not None
    agent.engine.queue = list(effects)
    agent.post(Tick())


def make_active(world: World, node: str, lease: int = SECOND) -> None:
    """Add the VIPs of g1 on a node and arm its deadman with a lease of the given length."""
    until = world.hosts[node].clock.now() + lease
    emit(
        world,
        node,
        SetDeadline(deadline=until, serial=1, confirm=True),
        ArmDeadman(group="g1"),
        AddAddresses(group="g1", epoch=1, probe=ProbeMode.NONE),
    )
    world.scheduler.run_until(world.now + SECOND // 100)
    assert world.hosts[node].kernel.has("g1")


def promote(run: int = 1) -> RunService:
    """Return the effect that promotes the service of g1."""
    return RunService(
        run=run, group="g1", service="db", action=ServiceAction.PROMOTE, epoch=1, timeout=SECOND
    )
