"""Follows a driver's progress through the driver manager and the agent's loop to the engine."""

import asyncio
import time
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec import Struct

from hamgr.adapters.attributes.persistence import AttributeFile
from hamgr.adapters.attributes.replication import SharedAttributes
from hamgr.agent.disk import DiskWorker
from hamgr.agent.dispatch import Dispatcher
from hamgr.agent.loop import EngineLoop
from hamgr.drivers.base import ActionResult, AsyncDriver
from hamgr.drivers.checks.settings import Check, CheckSample, ChecksConfig
from hamgr.drivers.settings import DriversConfig, ServiceConfig
from hamgr.drivers.supervisor.manager import PROGRESS_INTERVAL_S, DriverManager
from hamgr.engine.deadlines import GRACE
from hamgr.model.effects import CancelService, Effect, RunService
from hamgr.model.events import Event, ServiceProgressed
from hamgr.model.spec import ClusterSpec, GroupSpec, NodeSpec, ServiceSpec
from hamgr.model.types import SECOND, Duration, Instant, ObservedState, ServiceAction
from tests.unit.engine.cluster import Cluster

pytestmark = pytest.mark.ci

TIMEOUT = 2 * SECOND
WORK = 4 * (TIMEOUT + GRACE)
STEP = SECOND // 10
SERVICE = ServiceSpec(
    name="db",
    actions=(ServiceAction.START, ServiceAction.PROMOTE, ServiceAction.DEMOTE, ServiceAction.STOP),
    promotable=True,
    has_status=True,
    monitor_interval=0,
    start_timeout=TIMEOUT,
    promote_timeout=TIMEOUT,
)
SPEC = ClusterSpec(
    name="t",
    nodes=(NodeSpec(name="n1"),),
    groups=(GroupSpec(name="crm", nodes=("n1",), services=(SERVICE,)),),
)
CHECKS = ChecksConfig(checks={"up": Check(tcp="127.0.0.1:1", rise=1)})


class Work(Struct):
    """The action that takes WORK, and for how long it reports progress."""

    action: str
    reports_for: Duration = WORK
    ignores_cancellation: bool = False
    in_background: bool = False
    """The action returns at once, and the service passes its check when the work is done."""


class SlowDriver(AsyncDriver[Work]):
    async def execute(self, service: ServiceConfig[Work], effect: RunService) -> ActionResult:
        if service.settings.in_background and effect.action == service.settings.action:
            self._background = asyncio.create_task(self._work(service, effect))
        else:
            await self._work(service, effect)
        return ActionResult(True, ObservedState.STOPPED)

    async def _work(self, service: ServiceConfig[Work], effect: RunService) -> None:
        work, began = service.settings, time.monotonic()
        while effect.action == work.action and (done := (time.monotonic() - began) * SECOND) < WORK:
            if done <= work.reports_for:
                self.report_progress(service.key)
            try:
                await asyncio.sleep(0.01)
            except asyncio.CancelledError:
                if not work.ignores_cancellation:
                    raise


class Node(Cluster):
    """A cluster of one node, whose events and service actions pass through the agent's classes."""

    def __init__(self, work: Work, directory: Path) -> None:
        super().__init__(SPEC)
        self.events: list[Event] = []
        self.actions: list[str] = []
        self.cancelled_at: list[Instant] = []
        self.loop = EngineLoop(
            perform=self._perform,
            record=lambda now, event, effects: self.events.append(event),
            failed=lambda error: pytest.fail(repr(error)),
            call_at=self._call_at,
            clock=lambda: self.now,
        )
        service = ServiceConfig(
            group="crm",
            name="db",
            driver="slow",
            settings=work,
            nodes=("n1",),
            ready_checks=("up",) * work.in_background,
            timeouts={"promote": TIMEOUT},
        )
        config = DriversConfig(cluster="t", services=(service,), node_attributes={}, checks=CHECKS)
        attributes = SharedAttributes("n1", {}, "boot", AttributeFile(directory))
        manager = DriverManager("n1", config, self.loop.post, attributes, directory, directory)
        manager.checks.start()
        ports: Any = SimpleNamespace(services=manager)
        self._dispatcher = Dispatcher(ports, DiskWorker(), self.loop.post, ended=lambda _: None)

    def deliver(self, node: str, event: Event) -> None:
        if self.loop.engine is None:
            self.loop.begin(self.engines[node])
        self.loop.post(event)

    def _call_at(self, at: Instant, callback: Callable[[], None]) -> Any:
        pending = [callback]
        self.after(at - self.now, lambda: pending[0]() if pending else None)
        return SimpleNamespace(cancel=pending.clear)

    def _perform(self, effect: Effect) -> None:
        if isinstance(effect, RunService):
            self.actions.append(effect.action)
        elif isinstance(effect, CancelService):
            self.cancelled_at.append(self.now)
        else:
            self._carry_out("n1", self.engines["n1"], effect)
            return
        self._dispatcher.perform(effect)


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[[Work], Node]:
    """Return a function that boots a node, and runs it in virtual time for longer than WORK."""
    monkeypatch.setattr("hamgr.drivers.registry.resolve", lambda name: SlowDriver)
    monkeypatch.setattr("hamgr.adapters.process.cgroup.mount_point", lambda: None)

    async def sample(*_: object) -> CheckSample:
        return CheckSample("recovering" if time.monotonic() * SECOND < WORK else "", 0.001)

    sampler = SimpleNamespace(prepare=lambda checks: None, sample=sample)
    monkeypatch.setattr("hamgr.drivers.checks.manager.CheckSampler", lambda node, runner: sampler)

    async def scenario(work: Work) -> Node:
        node = Node(work, tmp_path)
        with monkeypatch.context() as patch:
            patch.setattr(time, "monotonic", lambda: node.now / SECOND)
            node.boot("n1")
            while node.now < WORK + 5 * SECOND:
                node.advance(STEP)
                for _ in range(5):
                    await asyncio.sleep(0)
        node.loop.end()
        work.ignores_cancellation = False
        return node

    return lambda work: asyncio.run(scenario(work))


@pytest.mark.parametrize(
    "work", [Work("start"), Work("promote"), Work("promote", in_background=True)]
)
def test_action_lasts_as_long_as_its_progress(run: Callable[[Work], Node], work: Work) -> None:
    node = run(work)
    assert node.actions == ["probe", "start", "promote"]
    assert not node.cancelled_at and node.engines["n1"].controller.groups["crm"].local.is_up
    reports = sum(isinstance(event, ServiceProgressed) for event in node.events)
    assert reports <= WORK / SECOND / PROGRESS_INTERVAL_S + 1


def test_driver_ends_an_action_whose_progress_has_ended(run: Callable[[Work], Node]) -> None:
    node = run(Work("promote", reports_for=WORK // 2))
    assert node.actions[:4] == ["probe", "start", "promote", "demote"]
    assert not node.cancelled_at


def test_engine_ends_the_wait_for_a_driver_that_hangs(run: Callable[[Work], Node]) -> None:
    node = run(Work("promote", reports_for=WORK // 2, ignores_cancellation=True))
    assert node.cancelled_at[0] == pytest.approx(WORK // 2 + TIMEOUT + GRACE, abs=2 * SECOND)
