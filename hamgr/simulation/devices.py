"""Fence devices: each cuts one machine off, says so, and may fail, hang or lie."""

import random
from collections.abc import Callable
from typing import TYPE_CHECKING

from hamgr.model.effects import RunDevice
from hamgr.model.events import DeviceAnswered
from hamgr.model.types import MILLISECOND, SECOND, Duration, Power

if TYPE_CHECKING:
    from hamgr.simulation.agent import Agent
    from hamgr.simulation.host import Host

Answer = Callable[[DeviceAnswered], None]

LATE: Duration = 1500 * MILLISECOND
"""So much later than it says a device that lies cuts its machine off, at most."""


class FenceDevice:
    """The device of one machine. Shares are of what it is asked."""

    def __init__(self, host: "Host", rng: random.Random) -> None:
        self.fails = 0.2
        self.hangs = 0.0
        """No answer, and nothing done."""
        self.lies = 0.0
        """It says that the machine is off, and cuts it off later."""
        self.denies = 0.0
        """It says that it failed, though the machine is off."""
        self._host = host
        self._rng = rng
        self._delayed: dict[tuple[object, int], Answer] = {}
        """By the agent that asked, and its number."""

    def run(self, agent: "Agent", effect: RunDevice, answer: Answer) -> None:
        """Do what is asked after its delay, and answer once: at its timeout at the latest."""
        self._delayed[agent, effect.run] = answer
        delay = effect.delay + int(self._rng.random() * effect.delay_max)
        self._host.world.scheduler.after(delay, self._begin, agent, effect)

    def cancel(self, agent: "Agent", run: int) -> None:
        """Call off what has not begun."""
        answer = self._delayed.pop((agent, run), None)
        if answer is not None:
            answer(DeviceAnswered(run=run, ok=False, cancelled=True))

    def _begin(self, agent: "Agent", effect: RunDevice) -> None:
        answer = self._delayed.pop((agent, effect.run), None)
        if answer is None or not agent.alive:
            return
        if effect.action == "off":
            agent.host.world.watch.conduct.cutting_off(agent.host, effect.node)
        scheduler = self._host.world.scheduler
        if effect.action == "off" and self._rng.random() < self.hangs:
            scheduler.after(
                effect.timeout,
                answer,
                DeviceAnswered(run=effect.run, ok=False, reason="no answer in time"),
            )
            return
        slowness = 2 if effect.action == "off" else 0.2
        takes = int((0.1 + slowness * self._rng.random()) * SECOND)
        scheduler.after(takes, self._act, effect, answer)

    def _act(self, effect: RunDevice, answer: Answer) -> None:
        reason, power = "", Power.UNKNOWN
        if effect.action == "off":
            reason = self._cut()
        elif self._rng.random() < self.fails / 4:
            reason = "device timed out"
        elif effect.action == "on":
            self._host.boot()
        else:
            power = Power.ON if self._host.powered and not self._host.condemned else Power.OFF
        answer(DeviceAnswered(run=effect.run, ok=not reason, reason=reason, power=power))

    def _cut(self) -> str:
        """Cut the machine off; return what it says against that, or nothing."""
        host = self._host
        if self._rng.random() < self.fails:
            return "device timed out"
        if self._rng.random() < self.lies and host.powered:
            host.condemned = True
            host.world.scheduler.after(int(self._rng.random() * LATE), self._at_last)
            return ""
        host.world.cut_power(host.name)
        return "exit status 1" if self._rng.random() < self.denies else ""

    def _at_last(self) -> None:
        if self._host.condemned:
            self._host.world.cut_power(self._host.name)
