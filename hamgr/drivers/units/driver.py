"""The base class of the drivers whose servers run as units."""

import json
import logging
from contextlib import suppress
from functools import cached_property
from importlib import import_module
from pathlib import Path

from hamgr.adapters.process import cgroup
from hamgr.adapters.process.cgroup import BOOTED
from hamgr.adapters.process.worker import Worker, WorkerError, WorkerTimeoutError
from hamgr.control import text_hash
from hamgr.drivers.base import ActionResult, AsyncDriver, DriverContext
from hamgr.drivers.protocols import (
    ChangeTest,
)
from hamgr.drivers.settings import ServiceConfig, ServiceKey, SettingsT
from hamgr.drivers.units import processes
from hamgr.drivers.units.definition import SLICE, Profile, Unit, unit_name
from hamgr.model.effects import RunService
from hamgr.model.types import SECOND, GroupName, ObservedState

log = logging.getLogger(__name__)

FORCED_STOP_S = 4.0
"""The end of a stop's timeout that is reserved for a stop without the worker."""
MONITOR_SHARE = 0.95
"""The worker's share of a monitor's timeout. The engine still counts its end as a timeout."""


class UnitDriver(AsyncDriver[SettingsT], ChangeTest[SettingsT]):
    """Locates the units of its services, and stops a server whose worker does not."""

    @classmethod
    def profile(cls, settings: SettingsT) -> Profile | None:
        """Return how the server runs, or None if hamgr runs no server for these settings."""
        return None

    @classmethod
    def start_settings(cls, settings: SettingsT) -> list[object]:
        """Return the values that only a start of the server applies. JSON must encode them."""
        profile = cls.profile(settings)
        return [profile.limits] if profile is not None else []

    @classmethod
    def test_user(cls, settings: SettingsT) -> str:
        """Return the server's user, whose private files the agent cannot read."""
        profile = cls.profile(settings)
        return profile.user if profile is not None and profile.user != "root" else ""

    @classmethod
    def preload(cls) -> None:
        """Import dbus-fast."""
        import_module("hamgr.drivers.units.jobs")

    def __init__(self, context: DriverContext) -> None:
        super().__init__(context)
        self._mount = cgroup.mount_point()
        self._units: dict[ServiceKey, tuple[SettingsT, Unit | None]] = {}
        """The last result of `unit`, which each monitor and each status needs, with its input."""

    def unit(self, service: ServiceConfig[SettingsT]) -> Unit | None:
        """Return the unit of a service, or None if it has no `profile`."""
        settings, unit = self._units.get(service.key, (None, None))
        if settings is not service.settings:
            unit = self._define_unit(service)
            self._units[service.key] = service.settings, unit
        return unit

    def _define_unit(self, service: ServiceConfig[SettingsT]) -> Unit | None:
        if (profile := self.profile(service.settings)) is None:
            return None
        name = unit_name(service.key)
        mount = self._mount
        return Unit(
            name=name,
            profile=profile,
            cgroup=f"{mount}/{self._slice}/{name}" if mount and self._slice else "",
            run_dir=str(self.context.run_dir),
            settings_hash=text_hash(
                json.dumps(self.start_settings(service.settings), sort_keys=True)
            ),
        )

    def has_old_settings(self, service: ServiceConfig[SettingsT]) -> bool:
        """Return whether the server runs, and was started with other `start_settings`."""
        with suppress(OSError):
            if (unit := self.unit(service)) and unit.hash_file.read_text() != unit.settings_hash:
                return bool(processes.members(unit.cgroup))
        return False

    def observed_state(self, service: ServiceKey) -> ObservedState:
        """Return whether the unit has a process."""
        unit = self.unit(self.services[service])
        if unit is None or not unit.cgroup:
            return ObservedState.UNKNOWN
        return ObservedState.STARTED if processes.members(unit.cgroup) else ObservedState.STOPPED

    def control_groups(self, group: GroupName) -> list[str]:
        """Return the units' control groups, and that of the group's commands."""
        keys = (key for key in self.services if key[0] == group and self._slice)
        return [
            *(f"{self._slice}/{unit_name(key)}" for key in keys),
            *super().control_groups(group),
        ]

    def service_control_groups(self, group: GroupName, service: str) -> list[str]:
        """Return the control group of one unit."""
        name = unit_name((group, service))
        return [path for path in self.control_groups(group) if path.endswith(name)]

    def monitor_without_worker(
        self, service: ServiceConfig[SettingsT], worker: Worker, error: WorkerError
    ) -> ActionResult:
        """Return the result of a monitor for which the worker has given none (rule 12.23)."""
        is_server_silent = isinstance(error, WorkerTimeoutError) and worker.is_responsive
        if is_server_silent or worker.keeps_hanging:
            return ActionResult(ok=False, reason=str(error))
        if (unit := self.unit(service)) and not processes.members(unit.cgroup):
            return ActionResult(
                ok=False, state=ObservedState.STOPPED, reason=f"no server runs, and {error}"
            )
        return ActionResult(ok=True)

    async def force_stop(
        self, unit: Unit, effect: RunService, cause: str, *, awaits_exit: bool = True
    ) -> ActionResult:
        """Stop a server without its worker, systemd, a socket or a disk."""
        log.warning("stopping %s without its worker: %s", unit.name, cause)
        try:
            await processes.force_stop(unit, _reserve_s(effect) / 2, awaits_exit=awaits_exit)
        except OSError as error:
            return ActionResult(ok=False, reason=f"{cause}; {error}")
        return ActionResult(ok=True)

    @cached_property
    def _slice(self) -> str:
        """The parent of the units' control groups, relative to the mount; "" without systemd."""
        try:
            return str(Path(cgroup.systemd_root(BOOTED.parent), SLICE))
        except OSError:
            return ""


def worker_stop_time_s(effect: RunService) -> float:
    """Return how long the worker gets for a stop or a demotion before `force_stop` takes over."""
    return effect.timeout / SECOND - _reserve_s(effect)


def _reserve_s(effect: RunService) -> float:
    return min(FORCED_STOP_S, effect.timeout / SECOND / 4)
