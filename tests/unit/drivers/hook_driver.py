"""Runs the hook driver with real processes, and observes them."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from hamgr.drivers.hook import HookDriver, HookService, HookSettings
from hamgr.drivers.settings import Monitor, ServiceConfig
from hamgr.model.effects import RunService
from hamgr.model.events import Event, ServiceAnswered, ServiceScored
from hamgr.model.types import SECOND, ServiceAction
from hamgr.options.values import Command
from tests.support.drivers import driver_context
from tests.support.processes import running

LONG = 60 * SECOND


def hook_service(name: str, monitor: Monitor | None = None, **commands: Command) -> HookService:
    return ServiceConfig(
        group="g", name=name, driver="hook", settings=HookSettings(**commands), monitor=monitor
    )


class Driver:
    """A hook driver that runs one script, as `promote` of "app" and as monitor of "db"."""

    def __init__(self, script: str | tuple[str, ...], home: Path | None = None) -> None:
        argv = ("/bin/sh", "-c", script) if isinstance(script, str) else script
        self.events: asyncio.Queue[Event] = asyncio.Queue()
        self.command = Command(argv)
        self.hooks = HookDriver(driver_context(self.events.put_nowait, cgroup_parent=home))
        self.hooks.configure(
            [
                hook_service("app", promote=self.command),
                hook_service("db", Monitor(command=self.command)),
            ]
        )
        self._runs = 0

    def start(self, action: str = "promote", timeout: int = LONG, service: str = "app") -> int:
        self._runs += 1
        self.hooks.run(
            RunService(
                run=self._runs,
                group="g",
                service=service,
                action=ServiceAction(action),
                epoch=42,
                timeout=timeout,
                origin="n2",
                target="n1",
                reason="switchover",
                planned=True,
            )
        )
        return self._runs

    async def answer(self) -> ServiceAnswered:
        event = await asyncio.wait_for(self.events.get(), 30)
        while isinstance(event, ServiceScored) and event.reason:  # The command is not installed.
            event = await asyncio.wait_for(self.events.get(), 30)
        assert isinstance(event, ServiceAnswered)
        return event

    async def run(self, action: str = "promote", within: int = LONG) -> ServiceAnswered:
        self.start(action, within)
        return await self.answer()


@asynccontextmanager
async def driver(script: str | tuple[str, ...], home: Path | None = None) -> AsyncIterator[Driver]:
    harness = Driver(script, home)
    try:
        await harness.hooks.start()
        yield harness
    finally:
        await harness.hooks.close()


def once(script: str | tuple[str, ...], timeout: int = LONG) -> ServiceAnswered:
    """Run a script as the promote command and return the result."""

    async def main() -> ServiceAnswered:
        async with driver(script) as harness:
            return await harness.run(within=timeout)

    return asyncio.run(main())


def content(path: Path) -> str:
    """Return a file's content, or "" until it ends with a newline."""
    text = path.read_text() if path.exists() else ""
    return text if text.endswith("\n") else ""


async def written(path: Path) -> str:
    """Wait until a hook has written a file, and return its content."""
    # Rely on the test's timeout, which allows for the wait for a CPU. Beside CI's clusters, a new
    # interpreter can need more than 30 seconds to start a hook.
    while True:
        if text := content(path):
            return text
        await asyncio.sleep(0.01)


async def dies(pid: int) -> None:
    """Wait until a process is dead."""
    async with asyncio.timeout(30):
        while True:
            if not running(pid):
                return
            await asyncio.sleep(0.01)


STUBBORN = """
trap '' TERM
(trap '' TERM; echo "$(exec sh -c 'echo $PPID')" >{0}/grandchild; sleep 1000) &
echo $$ >{0}/child
wait
sleep 1000
"""
