"""A client for the parts of systemd's D-Bus API that the driver uses.

Source: org.freedesktop.systemd1(5).
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import Any, NamedTuple

from dbus_fast import Message, Variant

from hamgr.drivers.systemd.bus import MANAGER, MANAGER_PATH, PROPERTIES, SYSTEMD, Bus
from hamgr.drivers.systemd.diagnostics import COMMAND_PROPERTIES
from hamgr.drivers.systemd.errors import CallFailedError, ConnectionLostError

UNIT = "org.freedesktop.systemd1.Unit"
NO_SUCH_UNIT = "org.freedesktop.systemd1.NoSuchUnit"
SERVICE = "org.freedesktop.systemd1.Service"


class UnitStatus(NamedTuple):
    """One entry of the reply to ListUnitsByNames."""

    name: str
    """The unit's primary name, even if it was queried by an alias."""
    description: str
    load: str
    """LoadState: loaded, not-found, masked, bad-setting, error, …"""
    active: str
    """ActiveState."""
    sub: str
    """SubState."""
    following: str
    path: str
    """The unit's D-Bus object path."""
    job: int
    """ID of the queued or running job, or 0."""
    job_type: str
    """The type of the job, such as start or stop, or ""."""
    job_path: str

    @property
    def summary(self) -> str:
        """The state in the style of systemctl, such as "active (running)"."""
        state = f"{self.active} ({self.sub})"
        return state if self.load == "loaded" else f"{self.load}, {state}"

    @property
    def is_idle(self) -> bool:
        """Whether the unit is inactive or failed, and has no job."""
        return self.active in ("inactive", "failed") and not self.job

    @property
    def is_stopping(self) -> bool:
        """Whether the unit has a stop or restart job."""
        return self.job_type in ("stop", "restart")


class SystemdClient:
    """Queries units and runs jobs. All coroutines raise CallFailedError and ConnectionLostError."""

    def __init__(
        self,
        address: str,
        *,
        on_properties: Callable[[str, Mapping[str, Any]], None],
        on_connect: Callable[[], Awaitable[None]],
    ) -> None:
        """`on_properties` receives the object path and changed properties of a subscribed unit.

        `on_connect` runs on each new connection, which has no subscriptions yet.
        """
        self.bus = Bus(address, self._on_signal, self._set_up, self._on_lost)
        self._on_properties = on_properties
        self._on_connect = on_connect
        self._waiting = 0
        self._jobs: dict[str, asyncio.Future[str]] = {}

    async def status(self, unit: str) -> UnitStatus:
        """Return the status of a unit. systemd loads the unit if necessary."""
        [entries] = await self.bus.call("ListUnitsByNames", "as", [unit])
        if not entries:
            raise CallFailedError(f"{unit} is not a valid unit name")
        return UnitStatus(*entries[0])

    async def properties(self, status: UnitStatus) -> dict[str, Any]:
        """Return the properties that `WatchedUnit` needs, querying those missing from `status`."""
        wanted = {"InvocationID": UNIT}
        if status.name.endswith(".service"):
            wanted |= dict.fromkeys(
                ("Result", "ExecMainCode", "ExecMainStatus", "NRestarts", "Slice"), SERVICE
            )
            wanted |= dict.fromkeys(COMMAND_PROPERTIES, SERVICE)
        return {
            "Id": status.name,
            "ActiveState": status.active,
            "SubState": status.sub,
            "Job": (status.job, ""),
            **{
                name: await self.get(status.path, interface, name)
                for name, interface in wanted.items()
            },
        }

    async def get(self, path: str, interface: str, name: str) -> Any:
        """Return the value of one property."""
        [variant] = await self.bus.call(
            "Get", "ss", interface, name, path=path, interface=PROPERTIES
        )
        return variant.value

    async def subscribe(self, status: UnitStatus, on: bool = True) -> None:
        """Subscribe to the property changes and job results of a unit, or unsubscribe."""
        await self.bus.match(
            f"sender='{SYSTEMD}',path='{status.path}',interface='{PROPERTIES}',"
            "member='PropertiesChanged'",
            on,
        )
        await self.subscribe_jobs(status.name, on)

    async def subscribe_jobs(self, unit: str, on: bool = True) -> None:
        """Subscribe to the job results of a unit, which need not exist, or unsubscribe."""
        await self.bus.match(f"sender='{SYSTEMD}',member='JobRemoved',arg2='{unit}'", on)

    async def run_job(
        self,
        method: str,
        unit: str,
        queued: Callable[[int], None],
        mode: str,
        properties: Mapping[str, Variant] | None = None,
    ) -> str:
        """Call a method like StartUnit, wait for the job, and return its result, such as "done".

        `queued` receives the job ID. If the caller is cancelled, a start job is cancelled too, so
        that the unit does not start unnoticed. A stop job continues. `properties` are for
        StartTransientUnit.
        """
        signature = "ssa(sv)a(sa(sv))" if properties else "ss"
        rest = [list(properties.items()), []] if properties else []
        with self._collecting_results():
            call = asyncio.ensure_future(self.bus.call(method, signature, unit, mode, *rest))
            try:
                [path] = await asyncio.shield(call)
                queued(_job_id(path))
                return await self._jobs.setdefault(path, asyncio.get_running_loop().create_future())
            except asyncio.CancelledError:
                call.add_done_callback(partial(self._cancel_start_job, method))
                raise

    async def processes(self, unit: str) -> list[str]:
        """Return the processes in a unit's control group, each as "PID PROGRAM".

        The arguments are left out, because they can contain a secret.
        """
        try:
            [entries] = await self.bus.call("GetUnitProcesses", "s", unit)
        except CallFailedError as error:
            if error.name == NO_SUCH_UNIT:  # systemd unloads only units without processes
                return []
            raise
        return [f"{pid} {command.partition(' ')[0]}" for _, pid, command in entries]

    async def shutting_down(self) -> bool:
        """Return whether the machine is shutting down."""
        return bool(await self.get(MANAGER_PATH, MANAGER, "SystemState") == "stopping")

    async def reload(self) -> None:
        """Make systemd reload its unit files, and wait until it has finished."""
        await self.bus.call("Reload")

    def _cancel_start_job(self, method: str, call: "asyncio.Future[list[Any]]") -> None:
        if not call.cancelled() and call.exception() is None and method == "StartUnit":
            self.bus.send("CancelJob", "u", _job_id(call.result()[0]))

    @contextmanager
    def _collecting_results(self) -> Iterator[None]:
        """Collect all job results in this context: JobRemoved can arrive before the job's path."""
        self._waiting += 1
        try:
            yield
        finally:
            self._waiting -= 1
            if not self._waiting:
                self._jobs.clear()

    async def _set_up(self) -> None:
        await self.bus.call("Subscribe")
        await self._on_connect()

    def _on_lost(self, reason: ConnectionLostError) -> None:
        jobs, self._jobs = self._jobs, {}
        for job in jobs.values():
            if not job.done():
                job.set_exception(reason)

    def _on_signal(self, signal: Message) -> None:
        if signal.member == "JobRemoved" and self._waiting:
            _, path, _, result = signal.body
            job = self._jobs.setdefault(path, asyncio.get_running_loop().create_future())
            if not job.done():
                job.set_result(result)
        elif signal.member == "PropertiesChanged" and signal.path:
            self._on_properties(
                signal.path, {name: variant.value for name, variant in signal.body[1].items()}
            )


def _job_id(path: str) -> int:
    """Return the job ID, which is the last component of a job's object path."""
    return int(path.rpartition("/")[2])
