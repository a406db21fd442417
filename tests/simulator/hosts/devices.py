"""Simulated fence devices, which can fail, hang or report a wrong result."""

import random
from collections.abc import Callable
from typing import Protocol

from hamgr.model.effects import RunDevice
from hamgr.model.events import DeviceAnswered
from hamgr.model.types import MILLISECOND, SECOND, DeviceAction, Duration, NodeName, Power
from tests.simulator.hosts.clock import Scheduler

Answer = Callable[[DeviceAnswered], None]

LATE: Duration = 1500 * MILLISECOND
"""The maximum time between a false report of success and the actual power-off."""


class FenceTarget(Protocol):
    """The host whose power a device controls."""

    powered: bool
    power_off_pending: bool

    def boot(self) -> None:
        """Power the host on."""

    def fence(self) -> None:
        """Power the host off."""


class FenceCaller(Protocol):
    """The agent that runs a device."""

    alive: bool

    def fence_started(self, target: NodeName) -> None:
        """Record that the fencing delay has passed and the device is starting to power off
        `target`.
        """


class FenceDevice:
    """The simulated fence device of one host. The public attributes are fault probabilities."""

    def __init__(self, scheduler: Scheduler, host: FenceTarget, rng: random.Random) -> None:
        self.fails = 0.2
        self.hangs = 0.0
        """The device neither acts nor replies."""
        self.false_success = 0.0
        """The device reports success before the host is off."""
        self.false_failure = 0.0
        """The device powers the host off but reports failure."""
        self._scheduler = scheduler
        self._host = host
        self._rng = rng
        self._delayed: dict[tuple[object, int], Answer] = {}
        """Operations that are waiting for their delay, by (agent, run number)."""

    def run(self, agent: FenceCaller, effect: RunDevice, answer: Answer) -> None:
        """Execute an operation after its delay. Call `answer` once, within the timeout."""
        self._delayed[agent, effect.run] = answer
        delay = effect.delay + int(self._rng.random() * effect.delay_max)
        self._scheduler.after(delay, self._begin, agent, effect)

    def cancel(self, agent: FenceCaller, run: int) -> None:
        """Cancel an operation that is still waiting for its delay."""
        answer = self._delayed.pop((agent, run), None)
        if answer is not None:
            answer(DeviceAnswered(run=run, ok=False, cancelled=True))

    def _begin(self, agent: FenceCaller, effect: RunDevice) -> None:
        answer = self._delayed.pop((agent, effect.run), None)
        if answer is None or not agent.alive:
            return
        if effect.action == DeviceAction.OFF:
            agent.fence_started(effect.node)
        scheduler = self._scheduler
        if effect.action == DeviceAction.OFF and self._rng.random() < self.hangs:
            scheduler.after(
                effect.timeout,
                answer,
                DeviceAnswered(run=effect.run, ok=False, reason="timed out"),
            )
            return
        slowness = 2 if effect.action == DeviceAction.OFF else 0.2
        takes = int((0.1 + slowness * self._rng.random()) * SECOND)
        scheduler.after(takes, self._act, effect, answer)

    def _act(self, effect: RunDevice, answer: Answer) -> None:
        reason, power = "", Power.UNKNOWN
        if effect.action == DeviceAction.OFF:
            reason = self._cut()
        elif self._rng.random() < self.fails / 4:
            reason = "device timed out"
        elif effect.action == DeviceAction.ON:
            self._host.boot()
        else:
            power = (
                Power.ON if self._host.powered and not self._host.power_off_pending else Power.OFF
            )
        answer(DeviceAnswered(run=effect.run, ok=not reason, reason=reason, power=power))

    def _cut(self) -> str:
        """Try to power the host off. Return the reported error, or "" for reported success."""
        host = self._host
        if self._rng.random() < self.fails:
            return "device timed out"
        if self._rng.random() < self.false_success and host.powered:
            host.power_off_pending = True
            self._scheduler.after(int(self._rng.random() * LATE), self._late_power_off)
            return ""
        host.fence()
        return "exit status 1" if self._rng.random() < self.false_failure else ""

    def _late_power_off(self) -> None:
        if self._host.power_off_pending:
            self._host.fence()
