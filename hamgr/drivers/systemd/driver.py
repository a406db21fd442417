"""Starts and stops systemd units, and reports state changes that hamgr did not cause."""

import asyncio
import logging
import re
from collections.abc import Awaitable, Callable, Hashable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

from msgspec import Meta, Struct

from hamgr.adapters.process import cgroup, marks
from hamgr.adapters.process.cgroup import AGENT_UNIT
from hamgr.deadman import MARKS
from hamgr.drivers.base import ActionResult, AsyncDriver, DriverContext
from hamgr.drivers.installation import POLL_INTERVAL_S, InstallationWatch
from hamgr.drivers.protocols import ChangeTest
from hamgr.drivers.settings import Diagnosis, Offer, Rehearsed, ServiceConfig, ServiceKey
from hamgr.drivers.systemd import states
from hamgr.drivers.systemd.diagnostics import (
    ACCEPT_ERROR,
    ACCEPT_REMEDY,
    ESCAPE_REMEDY,
    diagnose_escapes,
    diagnose_unit,
    escape_error,
    query_unit,
    rehearse_unit,
)
from hamgr.drivers.systemd.dropin import DIRECTORY, FILE, TRIGGERED_FILE, DropIns
from hamgr.drivers.systemd.errors import CallFailedError, ConnectionLostError
from hamgr.drivers.systemd.unit_tracker import WatchedUnit
from hamgr.model.effects import RunService
from hamgr.model.events import ServiceChanged
from hamgr.model.types import GroupName, ObservedState
from hamgr.options.issues import Issues

if TYPE_CHECKING:
    from hamgr.drivers.systemd.manager import SystemdClient, UnitStatus

log = logging.getLogger(__name__)

RETRY_DELAY_S = 0.05
"""Delay before an action is retried after the D-Bus connection broke."""
WATCH_TIMEOUT_S = 10.0
"""How long a reconfiguration waits for subscriptions to new units."""
JOB_MODE = "replace"
"""A new job replaces conflicting ones (org.freedesktop.systemd1(5), StartUnit)."""
UNIT_INTERFACE = "org.freedesktop.systemd1.Unit"
SOCKET_INTERFACE = "org.freedesktop.systemd1.Socket"
_TRIGGERING = (".timer", ".path", ".socket")
_UNIT_DIRECTORIES = ("/etc/systemd/system", "/usr/local/lib/systemd/system", "/lib/systemd/system")
_CHANGING_ACTIONS = ("start", "stop")
_UNIT_NAME = re.compile(r"[\w.@:\\-]+\.(service|socket|timer|target|path|mount)")

_Handler = Callable[[RunService, WatchedUnit], Awaitable[ActionResult]]


class SystemdSettings(Struct, frozen=True, kw_only=True):
    """Keys of a service with `driver = "systemd"`."""

    unit: Annotated[str, Meta(examples=['"nginx.service"'])]
    """Full name of the unit, including its suffix. Cannot be changed for an existing service."""


SystemdService = ServiceConfig[SystemdSettings]


class SystemdDriver(AsyncDriver[SystemdSettings], ChangeTest[SystemdSettings]):
    """Manages one unit per service. systemd signals failures, so no monitor is needed."""

    settings_type = SystemdSettings
    accepts_secrets = False  # A unit loads its own credentials.
    immutable_keys = ("unit",)

    @classmethod
    def validate(cls, services: Sequence[SystemdService], issues: Issues) -> None:
        """Report invalid unit names, and units that two services use on the same node."""
        users: dict[str, list[SystemdService]] = {}
        for service in services:
            unit = service.settings.unit
            path = (*service.path, "unit")
            if not _UNIT_NAME.fullmatch(unit):
                issues.error(
                    path,
                    f'"{unit}" is not a valid unit name; write it in full, such as "nginx.service"',
                )
                continue
            for other in users.setdefault(unit, []):
                if not set(other.nodes).isdisjoint(service.nodes):
                    issues.error(
                        path,
                        f"{unit} is already used by service {other.name} of group {other.group}, "
                        "and stopping either service would stop both; use the unit only once",
                    )
                    break
            users[unit].append(service)

    @classmethod
    def identity(cls, settings: SystemdSettings) -> Hashable | None:
        """Identify a service by its unit."""
        return settings.unit

    @classmethod
    def offer(cls, settings: SystemdSettings) -> Offer:
        """Return where the unit's file and drop-ins, and those of its template, can be."""
        names = dict.fromkeys((settings.unit, re.sub(r"@.*\.", "@.", settings.unit)))
        files = (f"{directory}/{name}" for directory in _UNIT_DIRECTORIES for name in names)
        return Offer(start_files=tuple(each for file in files for each in (file, f"{file}.d/")))

    @classmethod
    def survives_kill(cls, settings: SystemdSettings) -> bool:
        """A unit that triggers another one has no process of its own."""
        return settings.unit.endswith(_TRIGGERING)

    @classmethod
    def missing_prerequisites(cls, services: Sequence[SystemdService]) -> Iterator[Diagnosis]:
        """Yield the units that hamgr cannot manage. Silence of systemctl proves nothing."""
        for service in services:
            if (unit := query_unit(service.settings.unit)).load_state not in ("", "loaded"):
                yield from diagnose_unit(service.key, unit)
            if not service.clone:
                yield from diagnose_escapes(service.key, service.settings.unit)

    @classmethod
    def diagnose(cls, services: Sequence[SystemdService]) -> Iterator[Diagnosis]:
        """Check that each unit exists and that systemd does not start it by itself."""
        for service in services:
            yield from diagnose_unit(service.key, query_unit(service.settings.unit))
            if not service.clone:
                yield from diagnose_escapes(service.key, service.settings.unit)

    @classmethod
    def rehearse(cls, service: SystemdService, directory: Path) -> Rehearsed:
        """Look for the unit's file, programs and user."""
        return rehearse_unit(service.key, "unit", service.settings.unit)

    @classmethod
    def is_monitored_in_maintenance(cls, service: ServiceConfig[SystemdSettings]) -> bool:
        """Return False, because systemd signals each change."""
        return False

    def __init__(
        self, context: DriverContext, *, address: str = "", directory: Path = DIRECTORY
    ) -> None:
        """`address` is a D-Bus address ("" for the system bus). Drop-ins go into `directory`."""
        super().__init__(context)
        self._address = address
        self._units: dict[str, WatchedUnit] = {}
        self._marks = str(directory.parent.parent / Path(MARKS).relative_to("/run"))
        self._dropins = DropIns(directory, FILE, self._marks)
        self._triggered_dropins = DropIns(directory, TRIGGERED_FILE, self._marks)
        self._cgroup_mount = cgroup.mount_point()
        self._dropins_removed = False
        self._installation = InstallationWatch(self._installation_error, self.report_score)
        self._client: SystemdClient | None = None
        self._releases: set[asyncio.Task[None]] = set()
        self._watch_lock = asyncio.Lock()
        self._removal_lock = asyncio.Lock()
        self._runtime_dir = directory.parent
        self._cgroup_root: str | None = None
        """The control group that contains all units, or None if it is unknown."""
        self._cgroup_error = ""
        self._handlers: dict[str, _Handler] = {
            "start": self._start,
            "stop": self._stop,
            "monitor": self._monitor,
            "probe": self._probe,
        }

    def configure(self, services: Sequence[SystemdService]) -> None:
        """Replace the services, and release the units that are no longer used."""
        super().configure(services)
        self._installation.retain(self.services)
        names = [service.settings.unit for service in services]
        removed = [unit for name, unit in self._units.items() if name not in names]
        self._units = {name: self._units.get(name) or WatchedUnit(name) for name in names}
        if removed:
            task = asyncio.get_running_loop().create_task(self._release(removed))
            self._releases.add(task)
            task.add_done_callback(self._releases.discard)

    def control_groups(self, group: GroupName) -> list[str]:
        """Return the control groups of a group's units, as far as they are known."""
        if self._cgroup_root is None:
            return []
        paths = (
            path
            for service in self.services.values()
            if service.group == group
            for own in [self._units[service.settings.unit]]
            for unit in (own, *own.triggered)
            for path in unit.control_groups
        )
        return [f"{self._cgroup_root}/{path}".lstrip("/") for path in paths]

    def service_control_groups(self, group: GroupName, service: str) -> list[str]:
        """Return the control group of one unit, if it is known."""
        own = self._units[self.services[group, service].settings.unit].control_groups
        if self._cgroup_root is None:
            return []
        return [f"{self._cgroup_root}/{path}".lstrip("/") for path in own[:1]]

    @classmethod
    def preload(cls) -> None:
        """Import dbus-fast."""
        import_module("hamgr.drivers.systemd.manager")

    def kill_obstacle(self) -> str | None:
        """Return the reason why the control groups of the units are unknown, or None."""
        for service in self.services.values():
            own = self._units[service.settings.unit]
            if not service.clone and own.starts_instances:
                return f"{own.name} {ACCEPT_ERROR}; {ACCEPT_REMEDY}"
            for unit in () if service.clone else (own, *own.triggered):
                if error := escape_error(unit.name, unit.commands):
                    return f"{error}; {ESCAPE_REMEDY}"
        return self._cgroup_error or None

    async def start(self) -> None:
        """Connect to systemd, install the drop-ins and subscribe to all units.

        If systemd is unreachable, log a warning and keep retrying in the background.
        """
        if not self.services:
            return
        if self._client is None:
            # Imported here so that commands do not load dbus-fast.
            from hamgr.drivers.systemd.manager import SystemdClient

            self._client = SystemdClient(
                self._address, on_properties=self._on_properties, on_connect=self._on_connect
            )
            await self._client.bus.start()
            return
        try:
            async with asyncio.timeout(WATCH_TIMEOUT_S):
                await self._watch_new_units()
        except (ConnectionLostError, CallFailedError, TimeoutError):
            # Reconnecting logs the reason and subscribes to all units again.
            self._client.bus.reconnect("subscribing to the new units failed")

    async def close(self) -> None:
        """Abort all actions and disconnect. Units that still run keep their drop-ins."""
        self._installation.retain(())
        await super().close()
        await asyncio.gather(*self._releases, return_exceptions=True)
        for unit in self._units.values():
            if unit.known and unit.state is ObservedState.STOPPED:
                self._remove_own_dropins(unit)
        if self._client is not None:
            await self._client.bus.close()

    # ---- Actions

    async def execute(self, service: SystemdService, effect: RunService) -> ActionResult:
        """Perform an action. A cancelled start loses its job, but a cancelled stop continues."""
        handler = self._handlers.get(effect.action)
        if self._client is None:
            return ActionResult(ok=False, reason="the systemd driver has not been started")
        if handler is None:
            return ActionResult(
                ok=False, reason=f"the systemd driver does not support the action {effect.action}"
            )
        unit = self._units[service.settings.unit]
        try:
            with self._changing(unit) if effect.action in _CHANGING_ACTIONS else nullcontext():
                return await self._with_retries(handler, effect, unit)
        except CallFailedError as error:
            return ActionResult(ok=False, reason=str(error))

    def describe_timeout(self, effect: RunService) -> str:
        """Return the connection error if there is one, otherwise the state of the unit."""
        if self._systemd.bus.error:
            return self._systemd.bus.error
        service = self.services.get((effect.group, effect.service))
        if service is not None and effect.action in _CHANGING_ACTIONS:
            return self._units[service.settings.unit].description
        return "systemd does not answer"

    async def _with_retries(
        self, handler: _Handler, effect: RunService, unit: WatchedUnit
    ) -> ActionResult:
        """Repeat an action after a lost connection. systemd merges the new job with the old one."""
        while True:
            await self._systemd.bus.wait_connected()
            try:
                return await handler(effect, unit)
            except ConnectionLostError:
                await asyncio.sleep(RETRY_DELAY_S)

    async def _start(self, effect: RunService, unit: WatchedUnit) -> ActionResult:
        status = await self._refresh(unit)
        if status.load != "loaded":
            return ActionResult(
                ok=False, state=ObservedState.ABSENT, reason=f"{unit.name} is {status.load}"
            )
        await self._running_triggered(unit)
        triggered = [each.name for each in unit.triggered if each.name.endswith(".service")]
        await self._install_dropins(triggered, self._triggered_dropins)
        previous_invocation = unit.invocation
        result = await self._systemd.run_job("StartUnit", unit.name, unit.record_own_job, JOB_MODE)
        status = await self._refresh(unit)
        state = states.service_state(status.active)
        if state is ObservedState.STARTED:
            return ActionResult(ok=True, state=state)
        attempted = unit.invocation != previous_invocation
        return ActionResult(
            ok=False, state=state, reason=_start_failure(status, unit, result, attempted)
        )

    async def _stop(self, effect: RunService, unit: WatchedUnit) -> ActionResult:
        status = await self._refresh(unit)
        if status.load == "loaded" or not status.is_idle:
            mode = await self._prepare_stop()
            await self._systemd.run_job("StopUnit", unit.name, unit.record_own_job, mode)
        processes = await self._systemd.processes(unit.name)
        status = await self._refresh(unit)
        if not status.is_idle:
            job = f", with a {status.job_type} job" if status.job else ""
            reason = f"the unit is still {status.summary}{job}"
            return ActionResult(ok=False, state=states.service_state(status.active), reason=reason)
        if processes:
            return ActionResult(
                ok=False, state=ObservedState.FAILED, reason=_describe_leftovers(status, processes)
            )
        for name in await self._running_triggered(unit):
            await self._systemd.subscribe_jobs(name)
            mode = await self._prepare_stop()
            await self._systemd.run_job("StopUnit", name, lambda job: None, mode)
            await self._systemd.subscribe_jobs(name, on=False)
        if running := await self._running_triggered(unit):
            return ActionResult(
                ok=False, state=ObservedState.FAILED, reason=f"{running[0]} is still running"
            )
        await marks.kill(self._marked_paths(unit), self._marks)
        return ActionResult(ok=True, state=ObservedState.STOPPED)

    async def _monitor(self, effect: RunService, unit: WatchedUnit) -> ActionResult:
        status = await self._refresh(unit)
        state = states.service_state(status.active)
        if state is ObservedState.STARTED:
            return ActionResult(ok=True, state=state)
        return ActionResult(not effect.active, state, _join(status.summary, unit.failure))

    async def _probe(self, effect: RunService, unit: WatchedUnit) -> ActionResult:
        processes = await self._systemd.processes(unit.name)
        status = await self._refresh(unit)
        if (key := (effect.group, effect.service)) in self.services:
            self._installation.add(key, is_found=status.load == "loaded")
        if processes and status.is_idle:
            return ActionResult(
                ok=True, state=ObservedState.FAILED, reason=_describe_leftovers(status, processes)
            )
        if status.is_idle and (running := await self._running_triggered(unit)):
            return ActionResult(
                ok=True, state=ObservedState.FAILED, reason=f"{running[0]} is still running"
            )
        if status.is_idle and (found := await marks.find(self._marked_paths(unit), self._marks)):
            reason = f"the unit has left process {found[0]} running in a login session"
            return ActionResult(ok=True, state=ObservedState.FAILED, reason=reason)
        state = states.service_state(status.active)
        return ActionResult(
            ok=True, state=state, reason="" if state is ObservedState.STARTED else status.summary
        )

    # ---- Unit state

    def observed_state(self, service: ServiceKey) -> ObservedState:
        """Return the state that systemd has last signalled."""
        unit = self._units[self.services[service].settings.unit]
        return unit.state if unit.known else ObservedState.UNKNOWN

    def _marked_paths(self, unit: WatchedUnit) -> list[str]:
        """Name the marks of a unit. Its slice does not matter, and is unknown without its file."""
        root = Path(self._cgroup_mount or "/", self._cgroup_root or "")
        return [str(root / each.name) for each in (unit, *unit.triggered)]

    async def _installation_error(self, key: ServiceKey) -> str | None:
        """Return why systemd cannot start a unit that is not running, or None."""
        name = self.services[key].settings.unit
        while True:
            await self._systemd.bus.wait_connected()
            try:
                status = await self._systemd.status(name)
            except (ConnectionLostError, CallFailedError):
                await asyncio.sleep(POLL_INTERVAL_S)
                continue
            is_missing = status.load != "loaded" and status.is_idle
            return f"{name} is {status.load}" if is_missing else None

    async def _refresh(self, unit: WatchedUnit) -> "UnitStatus":
        """Query a unit's status. Repeat the query if a signal arrived during it."""
        while True:
            signals = unit.signals
            status = await self._systemd.status(unit.name)
            if status.path != unit.path:  # after a reload, an alias may name another unit
                await self._watch(unit)
            elif signals == unit.signals:
                unit.update(
                    {
                        "ActiveState": status.active,
                        "SubState": status.sub,
                        "Job": (status.job, status.job_path),
                    }
                )
                return status

    async def _running_triggered(self, unit: WatchedUnit) -> list[str]:
        """Update `unit.triggered`, and return those units that are active or have processes."""
        if not unit.name.endswith(_TRIGGERING):
            return []
        if unit.name.endswith(".socket"):
            unit.starts_instances = await self._systemd.get(unit.path, SOCKET_INTERFACE, "Accept")
        # A timer whose file has been removed no longer names the unit that it has started.
        names = await self._systemd.get(unit.path, UNIT_INTERFACE, "Triggers")
        triggered = []
        running = []
        for name in names or [each.name for each in unit.triggered]:
            if name not in self._units:
                status = await self._systemd.status(name)
                triggered.append(WatchedUnit(name))
                triggered[-1].update(await self._systemd.properties(status))
                if not status.is_idle or await self._systemd.processes(name):
                    running.append(name)
        unit.triggered = triggered
        return running

    async def _watch(self, unit: WatchedUnit) -> None:
        """Subscribe to the signals of a unit, then read its current properties."""
        status = await self._systemd.status(unit.name)
        await self._systemd.subscribe(status)
        unit.path = status.path
        await self._running_triggered(unit)
        while True:
            signals = unit.signals
            properties = await self._systemd.properties(await self._systemd.status(unit.name))
            if signals == unit.signals:
                break
        unit.update(properties)
        if not unit.known:
            unit.mark_reported()
        self._report_change(unit)

    def _on_properties(self, path: str, properties: Mapping[str, Any]) -> None:
        for unit in self._units.values():
            if unit.path == path:
                unit.signals += 1
                unit.update(properties)
                if "ActiveState" in properties:  # the second signal of a pair completes the update
                    self._report_change(unit)

    def _report_change(self, unit: WatchedUnit) -> None:
        change = unit.pop_change()
        if change is None:
            return
        for service in self.services.values():
            if service.settings.unit == unit.name:
                self.context.post(
                    ServiceChanged(
                        group=service.group,
                        service=service.name,
                        found=change.state,
                        reason=change.reason,
                    )
                )

    @contextmanager
    def _changing(self, unit: WatchedUnit) -> Iterator[None]:
        """Suppress change events during a start or stop, whose result reports the final state."""
        unit.own_actions += 1
        try:
            yield
        finally:
            unit.own_actions -= 1
            if unit.known:
                unit.mark_reported()

    # ---- Connection and drop-ins

    @property
    def _systemd(self) -> "SystemdClient":
        assert self._client is not None
        return self._client

    async def _on_connect(self) -> None:
        for unit in self._units.values():
            unit.path = ""
            unit.missed_signals = True
        try:
            self._cgroup_root = cgroup.systemd_root(self._runtime_dir)
            self._cgroup_error = ""
        except OSError as error:
            self._cgroup_root = None
            self._cgroup_error = f"cannot locate the control groups of systemd units: {error}"
            log.warning(
                "%s; a unit that does not stop within stop_within will not be killed",
                self._cgroup_error,
            )
        await self._watch_new_units()

    async def _watch_new_units(self) -> None:
        """Install drop-ins for, and subscribe to, the units that are not watched yet.

        Raises CallFailedError and ConnectionLostError.
        """
        async with self._watch_lock:
            new = [unit for unit in self._units.values() if not unit.path]
            if new and not (await self._systemd.status(AGENT_UNIT)).is_stopping:
                self._dropins_removed = False
                await self._install_dropins([unit.name for unit in new], self._dropins)
            for unit in new:
                try:
                    await self._watch(unit)
                except CallFailedError as error:
                    log.warning("cannot watch unit %s: %s", unit.name, error)

    async def _install_dropins(self, units: list[str], dropins: DropIns) -> None:
        """Write drop-ins, and reload systemd if it has loaded a unit without their text.

        NeedDaemonReload cannot be used, because systemd 252 overlooks a new drop-in directory.
        """
        installed = [unit for unit in units if dropins.install(unit)]
        loaded = [await self._dropin_loaded(unit, dropins.file) for unit in installed]
        if False in loaded or dropins.has_changed:
            try:
                await self._systemd.reload()
                dropins.has_changed = False
            except CallFailedError as error:
                log.warning("systemd refused to reload, so hamgr's drop-ins are unused: %s", error)

    async def _dropin_loaded(self, unit: str, file: str = FILE) -> bool | None:
        """Return whether systemd has loaded a unit's drop-in, or None if there is no such unit."""
        try:
            status = await self._systemd.status(unit)
        except CallFailedError:  # logged by _watch_new_units
            return None
        if status.load != "loaded":
            return None
        paths = await self._systemd.get(status.path, UNIT_INTERFACE, "DropInPaths")
        return any(path.endswith(f"/{unit}.d/{file}") for path in paths)

    async def _prepare_stop(self) -> str:
        """Ensure that a stop job will not wait for the agent's unit, and return its job mode.

        See `dropin` for the deadlock that this avoids.
        """
        if not (await self._systemd.status(AGENT_UNIT)).is_stopping:
            return JOB_MODE
        if await self._systemd.shutting_down():
            return "ignore-dependencies"
        await self._remove_dropins()
        return JOB_MODE

    async def _remove_dropins(self) -> None:
        async with self._removal_lock:
            if not self._dropins_removed:
                for name in self._units:
                    self._dropins.remove(name)
                if any([await self._dropin_loaded(name) for name in self._units]):
                    await self._systemd.reload()
                self._dropins_removed = True

    def _remove_own_dropins(self, unit: WatchedUnit) -> bool:
        """Remove the files of a unit and of those that it triggers. Return whether it had one."""
        for each in unit.triggered:
            self._triggered_dropins.remove(each.name)
        return self._dropins.remove(unit.name)

    async def _release(self, units: list[WatchedUnit]) -> None:
        """Remove the drop-ins and subscriptions of units that are no longer configured."""
        removed = [unit.name for unit in units if self._remove_own_dropins(unit)]
        if self._client is None:
            return
        try:
            for unit in units:
                if unit.path:
                    await self._systemd.subscribe(await self._systemd.status(unit.name), on=False)
            if any([await self._dropin_loaded(name) for name in removed]):
                await self._systemd.reload()
        except (ConnectionLostError, CallFailedError) as error:
            log.warning(
                "hamgr's drop-in for %s stays in effect until `systemctl daemon-reload`: %s",
                ", ".join(removed),
                error,
            )


def _start_failure(status: "UnitStatus", unit: WatchedUnit, result: str, attempted: bool) -> str:
    """Return why a unit is not active after a start job that ended with `result`."""
    if result == "failed" and not attempted:
        # In systemd 252, the unit's Result may still belong to the previous start.
        return "systemd refused to start the unit: start rate limit reached (StartLimitBurst=)"
    if result == "failed":
        return _join(states.describe_job_result(result), unit.failure)
    if result != "done":
        return states.describe_job_result(result)
    if status.active != "inactive":
        return _join(f"the unit is {status.summary}", unit.failure)
    if not unit.condition_met:
        return "a condition of the unit is not met (Condition…=)"
    return "the unit exited right after starting; a oneshot unit needs RemainAfterExit=yes"


def _describe_leftovers(status: "UnitStatus", processes: list[str]) -> str:
    more = f" and {len(processes) - 1} more" if len(processes) > 1 else ""
    return (
        f"the unit is {status.summary}, but its control group still contains process "
        f"{processes[0]}{more} (check KillMode= and SendSIGKILL=)"
    )


def _join(*parts: str) -> str:
    return ": ".join(filter(None, parts))
