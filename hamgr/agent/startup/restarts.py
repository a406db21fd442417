"""Reports this node's outdated processes, and does its part in restarting them (rule 35.9)."""

import asyncio
import fcntl
import glob
import logging
import os
import struct
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from msgspec import MsgspecError, Struct, json
from msgspec.structs import replace

from hamgr.adapters.process import cgroup, outdated
from hamgr.adapters.process.client import STARTING_ACTIONS
from hamgr.adapters.process.modules import run_module
from hamgr.adapters.process.outdated import PACKAGE_STATUS, Query, SearchResult, Watched
from hamgr.agent.tasks import spawn
from hamgr.config.schema import Config, Service
from hamgr.config.validate import CLEANUP_TIME
from hamgr.drivers.supervisor.manager import DriverManager
from hamgr.drivers.units.definition import SLICE, Profile, Unit, unit_name
from hamgr.files import exclude_from_reserve
from hamgr.model.records import Request
from hamgr.model.restarts import (
    AGENT,
    NOTICE_S,
    WEB,
    ZOOKEEPER,
    ZOOKEEPER_TIMING,
    Change,
    RestartFacts,
    restart_order,
)
from hamgr.model.types import GroupName, NodeName
from hamgr.options.constraints import AT_AGENT_START, changed_keys
from hamgr.options.schedule import is_in_window

UNIT = "hamgr-outdated.service"
TRIGGER = "hamgr.admin.operations.automatic_restart"
QUIET_S = 20.0
"""The package manager must have rested this long, because it may run several times in a row."""
INTERVAL_S = 300.0
"""The time between two examinations, which finds what was replaced without dpkg."""
RETRY_S = 10.0
RETRY_MAX_S = 120.0
_TIMEOUT_S = 90.0
_FLOCK = struct.Struct("hhqqi")
_INVOCATIONS = Path("/run/systemd/units")
"""Has a link to the INVOCATION_ID of each running unit."""

log = logging.getLogger(__name__)


class PendingRestarts:
    """Examines the processes when packages change, and now and then."""

    def __init__(
        self, node: NodeName, run_dir: Path, config: Callable[[], Config], drivers: DriverManager
    ) -> None:
        self._node = node
        self._run_dir = run_dir
        self._drivers = drivers
        self._config = config
        self._first_config = config()
        own = Path(cgroup.mount_point() or "/", cgroup.current())
        self._slice = own.parent
        self.facts = None
        """None if the agent does not run as a unit, so that nothing can be examined."""
        if own.parts[-2:] == (SLICE, AGENT):
            self.facts = RestartFacts(error="the agent has just started")
        self.operation: Callable[[], Request | None] = lambda: None
        """Returns the operation in progress."""
        self._report = SearchResult({}, "", has_unconfigured_packages=False)
        self._packages: tuple[int, bool] | None = None
        self._examined: object = None
        self._examine_at = self._quiet_at = self._trigger_at = 0.0
        self._pause_s = RETRY_S
        self._trigger: asyncio.Task[None] | None = None
        self._executed: set[tuple[str, int]] = set()

    async def run(self, has_started: Callable[[], bool]) -> None:
        """Keep `facts` current until cancelled. Nothing is examined before the agent's cleanup."""
        while not has_started():  # noqa: ASYNC110 - there is no event
            await asyncio.sleep(0.5)
        while self.facts is not None:
            try:
                self.facts = await self._update()
                await self._act(self.facts)
            except (OSError, MsgspecError) as error:
                self.facts = replace(self.facts, error=str(error) or repr(error))
                await asyncio.sleep(RETRY_S)
            await asyncio.sleep(1 if self.facts.outdated and self.operation() else NOTICE_S)

    async def _update(self) -> RestartFacts:
        config = self._config()
        packages = await asyncio.to_thread(_package_state)
        is_locked = packages[1]
        now = time.monotonic()
        if is_locked or self._packages not in (None, packages):
            self._quiet_at = now + QUIET_S
        self._packages = packages
        state = (packages, id(config))
        reported = (self._report.outdated, self._report.escaped)
        has_ended = not all(_exists(each.pid) for kind in reported for each in kind.values())
        if has_ended or state != self._examined or now >= self._examine_at:
            self._report = await self._examine(config)
            self._examined = state
            self._examine_at = now + (QUIET_S if is_locked else INTERVAL_S)
        found = self._report.outdated
        return RestartFacts(
            outdated=found,
            escaped=self._report.escaped,
            is_installing=self._report.has_unconfigured_packages
            or now < self._quiet_at
            or any(abs(time.time() - each.since) < QUIET_S for each in found.values()),
            is_allowed=is_in_window(config.upgrades.restart, time.time()),
        )

    async def _examine(self, config: Config) -> SearchResult:
        # The agent has preloaded dbus-fast, and its cleanup must start without it.
        from hamgr.drivers.units import jobs

        file = self._run_dir / "outdated" / "exchange.json"
        group = self._slice / UNIT
        file.parent.mkdir(0o700, exist_ok=True)
        exclude_from_reserve(file.parent)
        file.write_bytes(json.encode(Query(await self._watched(config), self._report.system)))
        unit = Unit(
            name=UNIT,
            kind="search for replaced files",
            profile=Profile(port=0),
            cgroup=str(group),
            run_dir=str(file.parent),
        )
        await jobs.start(unit, (sys.executable, "-Im", outdated.__name__, str(file)))
        deadline = time.monotonic() + _TIMEOUT_S
        while cgroup.is_populated(group) and time.monotonic() < deadline:  # noqa: ASYNC110
            await asyncio.sleep(0.1)
        try:
            report = json.decode(file.read_bytes(), type=SearchResult)
        except MsgspecError:
            raise OSError(f"the search has failed; see `journalctl -u {UNIT}`") from None
        return replace(report, system=self._report.system or report.system)

    async def _watched(self, config: Config) -> dict[str, Watched]:
        units = self._slice
        first = self._first_config
        changed: list[str] = []
        for table in config.__struct_fields__:
            old = getattr(first, table)
            new = getattr(config, table)
            if isinstance(new, Struct) and new != old:
                changed += [f"{table}.{key}" for key in changed_keys(old, new, AT_AGENT_START)]
        watched = {
            AGENT: Watched(
                cgroups=(f"{units}/{AGENT}", f"{units}/*/hamgr-deadman@*"),
                changed_setting=", ".join(changed),
            ),
            # systemd copies these credentials when the unit starts.
            WEB: Watched(cgroups=(f"{units}/{WEB}",), start_files=("/etc/hamgr/web/*",)),
            ZOOKEEPER: Watched(
                cgroups=(f"{units}/{ZOOKEEPER}",),
                start_files=("/etc/hamgr/tls/node.pem", ZOOKEEPER_TIMING),
            ),
        }
        for name, group in config.group.items():
            for service in group.service if self._node in group.nodes else ():
                await asyncio.sleep(0)  # A thousand services would delay the heartbeats.
                offer = service.driver_class.offer(service.settings)
                paths = self._drivers.service_control_groups(name, service.name)
                paths.append(units / unit_name((name, service.name)))
                unit, marks = _confinement(config, name, service)
                watched[f"{name}/{service.name}"] = Watched(
                    cgroups=tuple(f"{glob.escape(str(path))}/**" for path in {*paths}),
                    start_files=tuple(
                        glob.escape(each) + ("*" if each.endswith("/") else "")
                        for each in offer.start_files
                    ),
                    version_file=service.version_file,
                    is_database=offer.is_database,
                    unit=unit,
                    marks=marks,
                )
        return watched

    async def _act(self, facts: RestartFacts) -> None:
        request = self.operation()
        now = time.monotonic()
        is_due = any(each.cause is Change.REPLACED for each in facts.outdated.values())
        if request is not None:
            await self._execute_orders(request, facts)
        if request is not None or facts.is_installing or not (is_due and facts.is_allowed):
            self._trigger_at = now
            self._pause_s = RETRY_S
        elif now >= self._trigger_at and self._trigger is None:
            self._trigger = spawn(self._propose())

    async def _propose(self) -> None:
        """Have the restart begin if the cluster permits it. Judging that would stall the agent."""
        result = await run_module(TRIGGER, str(self._run_dir), timeout_s=_TIMEOUT_S)
        if not result.ok:
            log.warning("cannot begin the automatic restart: %s", result.reason)
        self._trigger = None
        self._trigger_at = time.monotonic() + self._pause_s
        self._pause_s = min(2 * self._pause_s, RETRY_MAX_S)

    async def _execute_orders(self, request: Request, facts: RestartFacts) -> None:
        from hamgr.drivers.units import jobs

        assert request.operation is not None
        if request.operation.cancelled_by:
            return
        for name, found in facts.outdated.items():
            order = request.operation.checkpoint.results.get(restart_order(self._node, name), "")
            unit, _, pid = order.partition(" ")
            # The ID keeps a restarted agent from executing the order again.
            current = os.getpid() if unit == AGENT else found.pid
            is_valid = unit in (AGENT, WEB, ZOOKEEPER) and pid == str(current)
            if is_valid and (request.id, found.pid) not in self._executed:
                log.info("restarting %s, because %s has changed", unit, found.file)
                self._executed.add((request.id, found.pid))
                await jobs.restart(unit)


def _confinement(
    config: Config, name: GroupName, service: Service
) -> tuple[str, tuple[frozenset[str], ...]]:
    """Return `Watched.unit` and `marks`, if a successor relies on the kill of a service."""
    group = config.group[name]
    stop_within = config.stop_within(name)
    if group.mode == "clone" or group.fencing == "required" or not stop_within:
        return "", ()
    if service.driver == "systemd":
        with suppress(OSError):  # The unit does not run.
            invocation = os.readlink(_INVOCATIONS / f"invocation:{service.settings.unit}")
            return service.settings.unit, (frozenset([f"INVOCATION_ID={invocation}"]),)
        return service.settings.unit, ()  # A daemon that has left it survives its stop.
    # With more time, the cleanup after a frozen agent runs the service's own stop action.
    if service.driver in ("hook", "ocf") and stop_within < CLEANUP_TIME:
        own = frozenset([f"HAMGR_GROUP={name}", f"HAMGR_SERVICE={service.name}"])
        return AGENT, tuple(own | {f"HAMGR_ACTION={action}"} for action in STARTING_ACTIONS)
    return "", ()


def _package_state() -> tuple[int, bool]:
    """Return a value that each run of dpkg changes, and whether apt or dpkg runs. This blocks."""
    changed = 0
    is_locked = False
    with suppress(FileNotFoundError):
        changed = PACKAGE_STATUS.stat().st_ctime_ns
        for name in ("lock", "lock-frontend"):
            # Taking the lock, however briefly, could make the package manager fail.
            with PACKAGE_STATUS.with_name(name).open("rb") as file:
                lock = fcntl.fcntl(file, fcntl.F_GETLK, _FLOCK.pack(fcntl.F_WRLCK, 0, 0, 0, 0))
            is_locked |= _FLOCK.unpack(lock)[0] != fcntl.F_UNLCK
    return changed, is_locked


def _exists(pid: int) -> bool:
    with suppress(ProcessLookupError):
        os.kill(pid, 0)
        return True
    return False
