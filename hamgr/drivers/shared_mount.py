"""The `shared-mount` driver, which makes a group's later services depend on a network file system.

Only child processes touch the file system, because a call can hang and resist SIGKILL. See
docs/reference/drivers/shared-mount.md.
"""

import asyncio
import math
import os
import pwd
import time
from abc import abstractmethod
from collections import defaultdict
from collections.abc import Coroutine, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any, TypeVar

from msgspec import Meta, Struct

from hamgr.adapters.process.client import CommandResult
from hamgr.adapters.process.worker import Worker, WorkerError
from hamgr.drivers.base import ActionResult, AsyncDriver, DriverContext
from hamgr.drivers.mount_worker import HANDLER, MountResult, WriteProbe
from hamgr.drivers.protocols import ChangeTest
from hamgr.drivers.settings import Diagnosis, Monitor, Offer, Rehearsed, ServiceConfig, ServiceKey
from hamgr.drivers.systemd.diagnostics import rehearse_unit
from hamgr.model.effects import RunService
from hamgr.model.types import SECOND, Duration, ObservedState, ServiceAction
from hamgr.options.constraints import POSITIVE, Pattern
from hamgr.options.values import Command, TimeSpan
from hamgr.ports import ServiceDetails

RETRY_S = 2.5
"""The time between attempts to mount. By default, systemd refuses a sixth start within 10 s."""
COMMAND_TIMEOUT_S = 20.0
HUNG_S = 30.0
"""A write that takes longer shows a lost file system. A busy disk or a failover needs less."""
HANG_MAX_S = 86400.0
"""The time after which a hung write is repeated."""
_PLAIN_PATH = Pattern(r"(/\w[\w.@+-]*)+", "a plain absolute path, without spaces or a final /")
_USER = Pattern(r"[A-Za-z_][\w.@-]*", "the name of a user")


class MountSettings(Struct, frozen=True, kw_only=True):
    """The keys of all drivers that mount a file system."""

    path: str
    user: Annotated[str, Meta(examples=['"www-data"']), _USER]
    """The application's system user, which needs the same numeric ID on all nodes. As that user,
    hamgr writes the file `.hamgr-NODE` in `path`."""


class SharedMountSettings(MountSettings, frozen=True, kw_only=True):
    """Keys of a service with `driver = "shared-mount"`."""

    path: Annotated[str, Meta(examples=['"/srv/files"']), _PLAIN_PATH]
    """The mount point, without symbolic links. Each node needs a mount unit or a line in
    `/etc/fstab` for it. Cannot be changed for an existing service."""
    copies_command: Command | None = None
    """Command that exits with status 0 if every copy of the files is online and current. Otherwise
    the status shows its output."""
    copies_interval: Annotated[TimeSpan, POSITIVE] = TimeSpan(15 * SECOND)
    """Time between two runs of `copies_command`."""


MountT = TypeVar("MountT", bound=MountSettings)
Service = ServiceConfig[SharedMountSettings]


@dataclass
class _State:
    test: asyncio.Task[MountResult] | None = None
    """The latest write. No other begins while it hangs, so processes do not accumulate."""
    test_began: float = 0.0
    copies: asyncio.Task[None] | None = None
    copies_due: float = 0.0
    copies_error: str = "the copies have not been checked yet"


class MountDriver(AsyncDriver[MountT]):
    """Mounts a file system through systemd, and keeps testing it. A stop leaves it mounted."""

    accepts_secrets = False
    default_monitor = Monitor(timeout=TimeSpan(20 * SECOND), fall=2)

    @classmethod
    def stop_time(cls, settings: MountT) -> Duration:
        """Return 0, because all nodes may have the mount."""
        return 0

    @classmethod
    def missing_prerequisites(
        cls, services: Sequence[ServiceConfig[MountT]]
    ) -> Iterator[Diagnosis]:
        """Report a missing user."""
        for service in services:
            user = service.settings.user
            try:
                pwd.getpwnam(user)
            except KeyError:
                remedy = "create it with the same numeric ID on each node"
                yield Diagnosis(service.key, "user", f"user {user} does not exist", remedy)

    def __init__(self, context: DriverContext) -> None:
        super().__init__(context)
        self._states: dict[ServiceKey, _State] = {}
        self._mount_locks: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._writers: dict[tuple[ServiceKey, str], Worker] = {}
        """The worker of each service, by the service and its user."""
        self._closing: set[asyncio.Task[None]] = set()
        self._background: set[asyncio.Task[Any]] = set()

    def configure(self, services: Sequence[ServiceConfig[MountT]]) -> None:
        """Replace the services."""
        super().configure(services)
        self._states = {key: self._states.get(key, _State()) for key in self.services}
        for key in self.services.keys() - self.details.keys():
            self.report_details(key, ServiceDetails(warning="the mount has not been tested yet"))

    async def close(self) -> None:
        """Abandon the running tests."""
        for task in self._background:
            task.cancel()
        await asyncio.gather(*self._closing, *(worker.close() for worker in self._writers.values()))
        await super().close()

    async def execute(self, service: ServiceConfig[MountT], effect: RunService) -> ActionResult:
        """Perform an action."""
        marker = self._marker(service)
        if effect.action is ServiceAction.STOP:
            marker.unlink(missing_ok=True)
            test = self._states[service.key].test
            if test is None or test.done():
                self._end_writers(service.key)
            return ActionResult(ok=True, state=ObservedState.STOPPED)
        if effect.action is ServiceAction.PROBE:
            is_started = marker.exists() and await is_mounted(service.settings.path)
            return ActionResult(
                ok=True, state=ObservedState.STARTED if is_started else ObservedState.STOPPED
            )
        if effect.action is ServiceAction.START:
            if refusal := await self._start(service):
                return ActionResult(ok=False, state=ObservedState.STOPPED, reason=refusal)
            marker.parent.mkdir(exist_ok=True)
            marker.touch()
        else:
            # A hung or full file system affects all nodes, so a restart would stop them all.
            result = await self._examine(service, effect.timeout / SECOND / 2)
            if result is not None and result.needs_mount:
                return ActionResult(ok=False, state=ObservedState.FAILED, reason=result.error)
        return ActionResult(ok=True, state=ObservedState.STARTED)

    def describe_timeout(self, effect: RunService) -> str:
        """Return why the file system cannot be used."""
        return self.details.get((effect.group, effect.service), ServiceDetails()).problem

    @abstractmethod
    async def _refusal(self, service: ServiceConfig[MountT]) -> str:
        """Return why the file system must not be mounted, or ""."""

    @abstractmethod
    async def _mount(self, service: ServiceConfig[MountT]) -> None:
        """Try once to mount the file system."""

    @abstractmethod
    def _copies_warning(self, service: ServiceConfig[MountT], *, is_usable: bool) -> str:
        """Return why a copy of the files is missing or unverified, or ""."""

    def _marker(self, service: ServiceConfig[MountT]) -> Path:
        """Return the file that exists while a service is started."""
        return self.context.run_dir / "@".join(service.key)

    async def _start(self, service: ServiceConfig[MountT]) -> str:
        """Wait until the file system answers. Return why it must not be used, or ""."""
        path = service.settings.path
        if refusal := await self._refusal(service):
            return refusal
        self._states[service.key] = _State(test=self._states[service.key].test)
        mount_at = 0.0
        while True:
            # Another group can have the same path. An outdated result would unmount it under that
            # group's application.
            async with self._mount_locks[path]:
                result = await self._examine(service, RETRY_S)
                if result is not None and not result.needs_mount:
                    return ""
                if result is not None and time.monotonic() >= mount_at:
                    mount_at = time.monotonic() + RETRY_S
                    if result.is_mounted:
                        # A restart would also restart the units that require the mount.
                        await self._run("/bin/systemctl", "stop", path)
                    await self._mount(service)
                    continue
            await asyncio.sleep(mount_at - time.monotonic())

    async def _examine(self, service: ServiceConfig[MountT], within_s: float) -> MountResult | None:
        """Test the file system, and report its details. Return None if it hangs."""
        settings = service.settings
        state = self._states[service.key]
        if state.test is None or state.test.done():
            state.test = self._spawn(self._test(service))
            state.test_began = time.monotonic()
        test = state.test
        await asyncio.wait([test], timeout=within_s)
        result = test.result() if test.done() else None
        if result is None:
            is_lost = time.monotonic() - state.test_began > HUNG_S
        else:
            is_lost = result.needs_mount or not result.is_readable
        hung = f"a write to {settings.path} hangs; check the file servers and their disks"
        details = ServiceDetails(
            problem=hung if result is None else result.error,
            warning=self._copies_warning(service, is_usable=not (result and result.needs_mount)),
            fails_requests=result is None or bool(result.error),
            # Without its files, an application may lose uploads, or offer its installer.
            forbids_requests=is_lost,
            disk_shortage=result.shortage if result else None,
        )
        self.report_details(service.key, details)
        return result

    async def _test(self, service: ServiceConfig[MountT]) -> MountResult:
        path = service.settings.path
        user = service.settings.user
        if not await is_mounted(path):
            error = f"{path} is not mounted; see `systemctl status {path}`"
            return MountResult(error, needs_mount=True, is_mounted=False)
        key = service.key, user
        if key not in self._writers:
            self._writers[key] = Worker(self.context.runner, "/".join(service.key), HANDLER)
        probe = WriteProbe(path=path, name=f".hamgr-{self.context.node}", user=user)
        try:
            result = await self._writers[key].call(
                probe, MountResult, HANG_MAX_S, fail_fast=True, repeatable=True
            )
        except WorkerError as error:
            result = MountResult(f"cannot test {path} as user {user}: {error}")
        if result.error or not self._marker(service).exists():
            self._end_writers(service.key)
        return result

    def _end_writers(self, service: ServiceKey) -> None:
        """End a service's worker. It would keep the user's former groups, and block `usermod`."""
        for key in [key for key in self._writers if key[0] == service]:
            closing = asyncio.create_task(self._writers.pop(key).close())
            self._closing.add(closing)
            closing.add_done_callback(self._closing.discard)

    def _spawn(self, work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        task = asyncio.create_task(work)
        self._background.add(task)
        task.add_done_callback(self._background.discard)
        return task

    async def _run(self, *argv: str, timeout_s: float = COMMAND_TIMEOUT_S) -> CommandResult:
        finished: asyncio.Future[CommandResult] = asyncio.get_running_loop().create_future()
        runner = self.context.runner
        done = finished.set_result
        is_patient = timeout_s < math.inf
        number = runner.start(
            argv, {}, timeout_s, done, kill_children=True, is_patient=is_patient, repeatable=True
        )
        try:
            return await asyncio.shield(finished)
        finally:
            runner.cancel(number)


class SharedMountDriver(MountDriver[SharedMountSettings], ChangeTest[SharedMountSettings]):
    """Uses a file system for which the administrator has defined the mount."""

    settings_type = SharedMountSettings
    immutable_keys = ("path",)

    @classmethod
    def rehearse(cls, service: ServiceConfig[SharedMountSettings], directory: Path) -> Rehearsed:
        """Check that systemd could mount the file system again. The monitor tests the writes."""
        return rehearse_unit(service.key, "path", service.settings.path)

    @classmethod
    def offer(cls, settings: SharedMountSettings) -> Offer:
        """Return whether the copies are checked."""
        return Offer(mount_point=settings.path, has_copies=bool(settings.copies_command))

    @classmethod
    def missing_prerequisites(cls, services: Sequence[Service]) -> Iterator[Diagnosis]:
        """Report a missing user or program."""
        yield from super().missing_prerequisites(services)
        for service in services:
            command = service.settings.copies_command
            if command and not os.access(command[0], os.X_OK):
                error = f"{command[0]} is missing or not executable"
                yield Diagnosis(service.key, "copies_command", error, "install it on each node")

    async def _refusal(self, service: Service) -> str:
        path = service.settings.path
        shown = await self._run("/bin/systemctl", "show", "--property=What", "--value", path)
        if not shown.ok:
            return f"systemd does not describe {path}: {shown.reason}"
        if shown.output.startswith("/dev/"):
            return (
                f"{path} is on a block device, which this driver would never unmount; use the "
                "driver systemd with its mount unit"
            )
        return ""

    async def _mount(self, service: Service) -> None:
        await self._run("/bin/systemctl", "start", service.settings.path)

    def _copies_warning(self, service: Service, *, is_usable: bool) -> str:
        settings = service.settings
        state = self._states[service.key]
        is_due = is_usable and time.monotonic() >= state.copies_due
        if is_due and (state.copies is None or state.copies.done()):
            state.copies = self._spawn(self._check_copies(settings, state))
        return state.copies_error if settings.copies_command else ""

    async def _check_copies(self, settings: SharedMountSettings, state: _State) -> None:
        if not settings.copies_command:
            return
        result = await self._run(*settings.copies_command)
        if not (result.ok or result.abort_reason or state.copies_error):
            await asyncio.sleep(RETRY_S)  # A file that is being written can appear outdated.
            result = await self._run(*settings.copies_command)
        error = f"a copy of {settings.path} is missing or unverified: {result.reason}"
        state.copies_error = "" if result.ok else error
        state.copies_due = time.monotonic() + settings.copies_interval / SECOND


async def is_mounted(path: str) -> bool:
    """Return whether a mount point has a file system other than an automounter (proc(5))."""
    table = await asyncio.to_thread(Path("/proc/thread-self/mountinfo").read_bytes)
    lines = os.fsdecode(table).split("\n")
    return any(line.split(" ")[4:5] == [path] and " - autofs " not in line for line in lines)
