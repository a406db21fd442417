"""Execution of fence actions. Implements the FenceDevices port.

The command runner process starts each program in its own process group and kills the whole group
afterwards. A leftover process could otherwise power a node off again after it has been restarted.
Each device executes one action at a time, in request order. Different devices work concurrently.
"""

import asyncio
import logging
import random
from collections import deque
from collections.abc import Iterable, Mapping
from functools import partial
from typing import NamedTuple

from hamgr.adapters.fence.device import Device
from hamgr.adapters.fence.output import summarize
from hamgr.adapters.fence.secrets import Secrets
from hamgr.adapters.process.client import CommandResult, CommandRunner
from hamgr.model.effects import RunDevice
from hamgr.model.events import DeviceAnswered
from hamgr.model.types import SECOND, DeviceAction, DeviceName, Power
from hamgr.ports import Post

log = logging.getLogger(__name__)

OFF = 2
"""The exit status of the `status` action if the node is powered off."""
ABORTED = "aborted before it started"
CANCELLED = "cancelled before it started"


class _Request(NamedTuple):
    """A requested action, with the device settings at the time of the request."""

    effect: RunDevice
    device: Device


class Devices:
    """Runs the actions of all configured fence devices."""

    def __init__(self, devices: Iterable[Device], post: Post) -> None:
        """Store the settings. `start` reads the secrets and starts the command runner."""
        self._devices = {device.name: device for device in devices}
        self._post = post
        self._runs = CommandRunner()
        self._secrets = Secrets()
        self._delayed: dict[int, tuple[RunDevice, asyncio.TimerHandle]] = {}
        self._waiting: dict[DeviceName, deque[_Request]] = {}
        """The queue of actions for each device that is currently busy."""
        self._command_ids: dict[int, int] = {}
        """The command runner's id for each running action, by RunDevice.run."""
        self._abort_count = 0

    def configure(self, devices: Iterable[Device]) -> None:
        """Use these settings for future actions. Actions already requested are unaffected.

        Call `start` again afterwards, to read new secrets and to start the runner if necessary.
        """
        self._devices = {device.name: device for device in devices}

    async def start(self) -> None:
        """Start the command runner and read the secrets, if any device is configured.

        Raises OSError if the runner cannot start. An unreadable secret is only logged, and is read
        again when it is needed.
        """
        if self._devices:
            await self._runs.open()
            for error in await asyncio.to_thread(self.read_secrets):
                log.error("%s", error)

    def read_secrets(self) -> tuple[str, ...]:
        """Read all secrets again and return one message per failure. This call can block."""
        return self._secrets.read(tuple(self._devices.values()))

    def run(self, effect: RunDevice) -> None:
        """Run an action after its delay. Exactly one DeviceAnswered event is posted for it."""
        loop = asyncio.get_running_loop()
        device = self._devices.get(effect.device)
        if device is None or effect.node not in device.plugs:
            reason = (
                "no such fence device is configured on this node"
                if device is None
                else f"fence device {effect.device} is not configured for {effect.node}"
            )
            loop.call_soon(partial(self._answer, effect, ok=False, reason=reason))
            return
        delay = effect.delay + random.randint(0, effect.delay_max)
        if not delay:
            self._queue(_Request(effect, device))
            return
        timer = loop.call_later(delay / SECOND, self._delay_elapsed, _Request(effect, device))
        self._delayed[effect.run] = effect, timer

    def cancel(self, run: int) -> None:
        """Cancel an action that is delayed or queued. An action that has started continues."""
        _, timer = self._delayed.pop(run, (None, None))
        queued = [
            (queue, request)
            for queue in self._waiting.values()
            for request in queue
            if request.effect.run == run
        ]
        if timer is not None:
            timer.cancel()
        for queue, request in queued:
            queue.remove(request)
        if timer is not None or queued:
            answer = DeviceAnswered(run=run, ok=False, reason=CANCELLED, cancelled=True)
            asyncio.get_running_loop().call_soon(self._post, answer)

    def abort_all(self) -> None:
        """Kill running actions and drop queued ones. Each is reported as failed."""
        self._abort_count += 1
        delayed, self._delayed = self._delayed, {}
        dropped = []
        for effect, timer in delayed.values():
            timer.cancel()
            dropped.append(effect)
        for queue in self._waiting.values():
            dropped += (request.effect for request in queue)
            queue.clear()
        for effect in dropped:
            self._answer(effect, ok=False, reason=ABORTED)
        for number in tuple(self._command_ids.values()):
            self._runs.cancel(number)

    async def close(self) -> None:
        """Abort all actions and stop the command runner."""
        self.abort_all()
        await self._runs.close()

    def _delay_elapsed(self, request: _Request) -> None:
        del self._delayed[request.effect.run]
        self._queue(request)

    def _queue(self, request: _Request) -> None:
        if (queue := self._waiting.get(request.device.name)) is not None:
            queue.append(request)
            return
        self._waiting[request.device.name] = deque()
        self._begin(request)

    def _next(self, device: DeviceName) -> None:
        if self._waiting[device]:
            self._begin(self._waiting[device].popleft())
        else:
            del self._waiting[device]

    def _begin(self, request: _Request) -> None:
        """Start an action, first reading the device's secrets if they are not cached."""
        secrets = self._secrets.of(request.device)
        if secrets is not None:
            self._execute(request, secrets)
            return
        reading = asyncio.get_running_loop().run_in_executor(None, self.read_secrets)
        abort_count = self._abort_count
        # The read may hang with its disk. The action then fails, so that the next level is tried.
        timer = asyncio.get_running_loop().call_later(
            request.effect.timeout / SECOND, reading.cancel
        )
        reading.add_done_callback(lambda _: timer.cancel())
        reading.add_done_callback(lambda _: self._secrets_read(request, abort_count))

    def _secrets_read(self, request: _Request, abort_count: int) -> None:
        secrets = self._secrets.of(request.device)
        if abort_count != self._abort_count:
            self._ended(request, (), CommandResult(None, ABORTED))
        elif secrets is None:
            errors = "; ".join(self._secrets.errors.get(request.device.name, ()))
            self._ended(request, (), CommandResult(None, errors or "its secrets could not be read"))
        else:
            self._execute(request, secrets)

    def _execute(self, request: _Request, secrets: Mapping[str, str]) -> None:
        effect, device = request
        self._command_ids[effect.run] = self._runs.start(
            device.argv,
            device.environment(effect),
            effect.timeout / SECOND,
            partial(self._ended, request, tuple(secrets.values())),
            stdin=device.to_read(effect, secrets),
            kill_children=True,
        )

    def _ended(self, request: _Request, secrets: tuple[str, ...], ended: CommandResult) -> None:
        effect, device = request
        self._command_ids.pop(effect.run, None)
        power = Power.UNKNOWN
        ok = ended.ok
        if effect.action == DeviceAction.STATUS:
            power = _power(ended)
            ok = power is not Power.UNKNOWN
        self._answer(effect, ok, summarize(ended, secrets, well=ok), power)
        self._next(device.name)

    def _answer(
        self, effect: RunDevice, ok: bool, reason: str, power: Power = Power.UNKNOWN
    ) -> None:
        self._post(DeviceAnswered(run=effect.run, ok=ok, power=power, reason=reason))


def _power(ended: CommandResult) -> Power:
    if ended.ok:
        return Power.ON
    return Power.OFF if ended.code == OFF and not ended.abort_reason else Power.UNKNOWN
