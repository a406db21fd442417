"""A test harness that runs the systemd driver against a booted container."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path

from hamgr.model.effects import RunService
from hamgr.model.events import Event, ServiceAnswered, ServiceChanged, ServiceScored
from hamgr.model.types import MILLISECOND, SECOND, Duration, ObservedState, ServiceAction
from tests.integration.systemd.systemd_node import SystemdNode
from tests.support.drivers import systemd_driver
from tests.support.netns import eventually

LONG = 60 * SECOND
SHORT = 300 * MILLISECOND
HANGS = (
    "/bin/sh -c 'until test -e /run/go-%n; do sleep 0.02; done; systemd-notify --ready; "
    "exec sleep 1000'"
)
STUBBORN = "/bin/sh -c 'trap \"\" TERM; touch /run/up-%n; while :; do sleep 0.1; done'"

FILES: dict[str, str] = {
    "simple": "ExecStart=/bin/sleep 1000",
    "many@": "ExecStart=/bin/sleep 1000",
    "always": "ExecStart=/bin/sleep 1000\nRestart=always\nRestartSec=10ms",
    "once": "Type=oneshot\nRemainAfterExit=yes\nExecStart=/bin/true",
    "slow": f"Type=notify\nNotifyAccess=all\nExecStart={HANGS}",
    "hangs": f"Type=notify\nNotifyAccess=all\nExecStart={HANGS}",
    "behind": "ExecStart=/bin/sleep 1000\n[Unit]\nAfter=hangs.service",
    "stubborn": f"ExecStart={STUBBORN}\nTimeoutStopSec=300ms",
    "dawdles": "ExecStart=/bin/sh -c 'trap \"until test -e /run/end-%n; do sleep 0.02; done; "
    "exit 0\" TERM; touch /run/up-%n; while :; do sleep 0.1; done'",
    "leaves": "ExecStart=/bin/sh -c 'sleep 1001 & touch /run/up-%n; exec sleep 1000'\n"
    "KillMode=process",
    "fails": "ExecStart=/bin/sh -c 'until test -e /run/end-%n; do sleep 0.02; done; exit 3'",
    "ends": "ExecStart=/bin/sh -c 'until test -e /run/end-%n; do sleep 0.02; done'",
    "lingers": "ExecStart=/bin/sleep 1000\nExecStopPost=/bin/sh -c 'until test -e /run/end-%n; do "
    "sleep 0.02; done'",
    # Units that fail to start
    "exits": "Type=oneshot\nExecStart=/bin/sh -c 'exit 7'",
    "crashes": "Type=oneshot\nLimitCORE=0\nExecStart=/bin/sh -c 'kill -SEGV $$$$'",
    "late": "Type=notify\nTimeoutStartSec=200ms\nExecStart=/bin/sleep 1000",
    "silent": "Type=notify\nExecStart=/bin/true",
    "nowhere": "Type=exec\nExecStart=/nonexistent/program",
    "nobody": "Type=exec\nUser=nonexistent-user\nExecStart=/bin/sleep 1000",
    "before": "ExecStartPre=/bin/false\nExecStart=/bin/sleep 1000",
    "after": "ExecStartPost=/bin/false\nExecStart=/bin/sleep 1000",
    "often": "Type=oneshot\nExecStart=/bin/false\n[Unit]\nStartLimitBurst=1",
    "needs": "ExecStart=/bin/sleep 1000\n[Unit]\nRequires=exits.service\nAfter=exits.service",
    "asserts": "ExecStart=/bin/sleep 1000\n[Unit]\nAssertPathExists=/nonexistent",
    "conditional": "ExecStart=/bin/sleep 1000\n[Unit]\nConditionPathExists=/nonexistent",
    "over": "Type=oneshot\nExecStart=/bin/true",
    "manual": "ExecStart=/bin/sleep 1000\n[Unit]\nRefuseManualStart=yes",
    "wrong": "ExecStart=",
    # A fake agent, whose stop lasts until the test ends it
    "hamgr": "ExecStart=/bin/sleep 1000\nTimeoutStopSec=20\n"
    "ExecStop=/bin/sh -c 'until test -e /run/end-%n; do sleep 0.02; done'",
}


def install(node: SystemdNode, files: Mapping[str, str] = FILES) -> None:
    """Install service units on a node. `files` maps names to their [Service] sections."""
    directory = node.root / "etc/systemd/system"
    for name, text in files.items():
        (directory / f"{name}.service").write_text(f"[Service]\n{text}\n")


class Driver:
    """The driver with one service per unit, named after it, in the group "g"."""

    def __init__(self, node: SystemdNode, *units: str) -> None:
        self.node = node
        self.answers: asyncio.Queue[ServiceAnswered] = asyncio.Queue()
        self.changes: asyncio.Queue[ServiceChanged] = asyncio.Queue()
        self.units = systemd_driver(
            named(*units),
            self._post,
            address=f"unix:path={node.inside}/run/dbus/system_bus_socket",
            directory=node.inside / "run/systemd/system",
        )
        self._runs = 0

    def begin(self, action: str, unit: str, within: Duration = LONG, active: bool = True) -> int:
        self._runs += 1
        self.units.run(
            RunService(
                run=self._runs,
                group="g",
                service=unit,
                action=ServiceAction(action),
                epoch=42,
                timeout=within,
                active=active,
            )
        )
        return self._runs

    async def answer(self) -> ServiceAnswered:
        return await asyncio.wait_for(self.answers.get(), 30)

    async def run(
        self, action: str, unit: str, within: Duration = LONG, active: bool = True
    ) -> ServiceAnswered:
        run = self.begin(action, unit, within, active)
        answered = await self.answer()
        assert (answered.run, answered.group, answered.service, answered.action) == (
            run,
            "g",
            unit,
            action,
        )
        return answered

    async def run_concurrently(
        self, action: str, unit: str, within: Duration = LONG
    ) -> ServiceAnswered:
        """Run an action that finishes while an earlier one is still in progress."""
        run = self.begin(action, unit, within)
        answered = await self.answer()
        assert answered.run == run
        return answered

    async def change(self) -> ServiceChanged:
        return await asyncio.wait_for(self.changes.get(), 30)

    async def ctl(self, *argv: str) -> str:
        """Run systemctl in the node without blocking the event loop."""
        return await asyncio.to_thread(self.node.do, "systemctl", *argv)

    async def show(self, name: str, unit: str) -> str:
        return await self.ctl("show", "--value", f"--property={name}", f"{unit}.service")

    def touch(self, name: str) -> None:
        (self.node.inside / "run" / name).touch()

    async def appears(self, name: str) -> None:
        """Wait until a unit has created a file in /run."""
        async with asyncio.timeout(30):
            while True:
                if (self.node.inside / "run" / name).exists():
                    return
                await asyncio.sleep(0.01)

    def _post(self, event: Event) -> None:
        if isinstance(event, ServiceAnswered):
            self.answers.put_nowait(event)
        elif not isinstance(event, ServiceScored):
            assert isinstance(event, ServiceChanged)
            self.changes.put_nowait(event)


def named(*units: str) -> dict[tuple[str, str], str]:
    return {("g", unit): f"{unit}.service" for unit in units}


@asynccontextmanager
async def driver(node: SystemdNode, *units: str) -> AsyncIterator[Driver]:
    made = Driver(node, *units)
    try:
        await made.units.start()
        yield made
    finally:
        await made.units.close()


def driven(node: SystemdNode, scenario: Callable[[Driver], Awaitable[None]], *units: str) -> None:
    """Run a scenario, and check that it has consumed all events of the driver."""

    async def main() -> None:
        async with driver(node, *units) as made:
            await scenario(made)
            assert made.answers.empty()
            assert made.changes.empty()

    asyncio.run(main())


def drop_in(node: SystemdNode, unit: str) -> Path:
    return node.inside / f"run/systemd/system/{unit}.service.d/50-hamgr.conf"


async def started(harness: Driver, unit: str) -> None:
    assert (await harness.run("start", unit)).ok


async def stopped(harness: Driver, unit: str) -> None:
    assert (await harness.run("stop", unit)).ok


async def kill(harness: Driver, unit: str) -> None:
    await harness.ctl("kill", "--kill-whom=main", "--signal=KILL", f"{unit}.service")


def changed(unit: str, found: ObservedState, reason: str) -> ServiceChanged:
    return ServiceChanged(group="g", service=unit, found=found, reason=reason)


async def main_pid(harness: Driver, unit: str) -> str:
    return await harness.show("MainPID", unit)


@contextmanager
def booted(directory: Path) -> Iterator[SystemdNode]:
    """Boot a node that has all units of FILES."""
    with SystemdNode(directory) as made:
        made.lay_out()
        install(made)
        made.boot()
        yield made


AS_NOBODY = "setpriv --reuid=65534 --regid=65534 --clear-groups"


def detach(program: str) -> list[str]:
    """Return a command that starts a daemon like `sudo su`, without the caller's environment."""
    return ["/bin/su", "-", "-c", f'su - nobody -s /bin/sh -c "setsid --fork {program}"']


class Sessions:
    """Finds the daemons of a node."""

    def __init__(self, node: SystemdNode) -> None:
        self._node = node

    def daemons(self, number: int) -> list[str]:
        """Return the process IDs."""
        return self._node.do("pgrep", "-f", f"^sleep {number}$", check=False).split()

    def wait_for(self, number: int) -> str:
        """Wait for a daemon, and return its control group, which must be that of a session."""
        eventually(lambda: self.daemons(number), within_s=60)
        group = self._node.do("grep", "^0::", f"/proc/{self.daemons(number)[0]}/cgroup")
        assert "/session-" in group
        return group

    def mark(self, number: int) -> str:
        """Return the timer slack of a daemon."""
        return self._node.do("cat", f"/proc/{self.daemons(number)[0]}/timerslack_ns")

    def log_in(self, script: str) -> None:
        """Run a script as root in a session that no service has opened."""
        self._node.do("systemd-run", "--wait", "--quiet", "su", "-", "-c", script)
