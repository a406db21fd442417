"""Helpers that drive the fence adapter as the agent does.

async with asked(Device(name="ipmi", agent="fence_ipmilan", plugs={"n1": ""})) as devices:
    assert (await devices.ask("off")).ok
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

from hamgr.adapters.fence import Device, Devices
from hamgr.model.effects import RunDevice
from hamgr.model.events import DeviceAnswered, Event
from hamgr.model.types import SECOND, DeviceAction
from tests.support.netns import EVENT_TIMEOUT_S
from tests.support.processes import running

LONG = 60 * SECOND


@dataclass(frozen=True)
class FixedSecret:
    """A secret with a fixed value."""

    text: str

    def __call__(self) -> str:
        return self.text


class Asked:
    """The fence adapter, with all events that it has posted."""

    def __init__(self, *devices: Device) -> None:
        self.devices = Devices(devices, self._posted)
        self.answers: list[DeviceAnswered] = []
        self._changed = asyncio.Event()
        self._runs = 0

    def start(
        self,
        action: str = "off",
        node: str = "n1",
        device: str = "d",
        timeout: int = LONG,
        delay: int = 0,
        delay_max: int = 0,
    ) -> int:
        """Start an action and return its run number."""
        self._runs += 1
        self.devices.run(
            RunDevice(
                run=self._runs,
                device=device,
                node=node,
                action=DeviceAction(action),
                timeout=timeout,
                delay=delay,
                delay_max=delay_max,
            )
        )
        return self._runs

    async def answer(self, run: int) -> DeviceAnswered:
        """Wait for the single answer to a run."""
        async with asyncio.timeout(EVENT_TIMEOUT_S):
            while not (found := [item for item in self.answers if item.run == run]):
                self._changed.clear()
                await self._changed.wait()
        assert len(found) == 1
        return found[0]

    async def ask(
        self, action: str = "off", node: str = "n1", device: str = "d", within: int = LONG
    ) -> DeviceAnswered:
        """Run an action and return its answer."""
        return await self.answer(self.start(action, node, device, within))

    def _posted(self, event: Event) -> None:
        assert isinstance(event, DeviceAnswered)
        self.answers.append(event)
        self._changed.set()


@asynccontextmanager
async def asked(*devices: Device) -> AsyncIterator[Asked]:
    """Start the adapter with these devices, and close it afterwards."""
    with_devices = Asked(*devices)
    try:
        await with_devices.devices.start()
        yield with_devices
    finally:
        await with_devices.devices.close()


def run_scenario(then: Callable[[Asked], Awaitable[None]], *devices: Device) -> None:
    """Run the coroutine function `then` against an adapter with these devices."""

    async def run_actions() -> None:
        async with asked(*devices) as with_devices:
            await then(with_devices)

    asyncio.run(run_actions())


def once(device: Device, action: str = "off", timeout: int = LONG) -> DeviceAnswered:
    """Run one action on a new adapter and return its answer."""

    async def run_actions() -> DeviceAnswered:
        async with asked(device) as with_device:
            return await with_device.ask(action, within=timeout)

    return asyncio.run(run_actions())


def scripted(script: str, **changes: object) -> Device:
    """Return a device that runs a shell script, with the action in $HAMGR_FENCE_ACTION."""
    return Device(
        **{
            "name": "d",
            "command": ("/bin/sh", "-c", script),  # type: ignore[arg-type]
            "plugs": {"n1": "3", "n2": "4"},
            **changes,
        }
    )


async def written(path: Path) -> str:
    """Wait until a device has written a whole line to a file."""
    async with asyncio.timeout(EVENT_TIMEOUT_S):
        while True:
            if (text := _content(path)).endswith("\n"):
                return text
            await asyncio.sleep(0.01)


async def dies(pid: int) -> None:
    """Wait until a process has exited."""
    async with asyncio.timeout(EVENT_TIMEOUT_S):
        while True:
            if not running(pid):
                return
            await asyncio.sleep(0.01)


def _content(path: Path) -> str:
    return path.read_text() if path.exists() else ""
