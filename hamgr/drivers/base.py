"""The interface between hamgr and a service driver.

A driver is a subclass of `Driver`, usually of `AsyncDriver`. Its class attributes and class methods
describe its configuration, and are also used by the CLI. The agent creates one instance per driver,
which handles all services that use it. `protocols` has the optional parts of the interface, and
`context` has what the supervisor provides to a driver.

Instance methods run in the agent's event loop and must never block: a stall of a few hundred
milliseconds costs the node its lease. Run blocking work, including database client libraries, in a
child process with `DriverContext.runner`, and import such libraries only in that process.
"""

import asyncio
import logging
from abc import ABC, abstractmethod
from collections.abc import Hashable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, ClassVar, Generic

from msgspec import Struct

from hamgr.adapters.process import cgroup
from hamgr.adapters.process.capabilities import Capability
from hamgr.adapters.process.client import cgroup_name
from hamgr.drivers.context import (
    AGENT_STOPPING,
    CANCELLED,
    ActionResult,
    DriverContext,
    Reporter,
)
from hamgr.drivers.settings import (
    ACTIONS,
    Diagnosis,
    JobConfig,
    Monitor,
    Offer,
    ServiceConfig,
    ServiceKey,
    SettingsT,
)
from hamgr.model.effects import RunService
from hamgr.model.events import ServiceProgressed
from hamgr.model.types import SECOND, Duration, GroupName, ObservedState
from hamgr.options.issues import Issues

__all__ = [
    "ActionResult",
    "AsyncDriver",
    "Driver",
    "DriverClass",
    "DriverContext",
    "internal_error",
]

log = logging.getLogger(__name__)


class Driver(Reporter, ABC, Generic[SettingsT]):
    """Base class of all service drivers. Subclasses must implement `run` and `cancel`."""

    settings_type: ClassVar[type[Struct]]
    """Struct whose fields are the driver's keys in the service table."""
    immutable_keys: ClassVar[tuple[str, ...]] = ()
    """Settings that `hamgr config apply` refuses to change for an existing service."""
    discovered_keys: ClassVar[tuple[str, ...]] = ()
    """Those of `immutable_keys` that may be added or removed, because each node finds a value for
    them. `test_settings` must refuse a change of the value in effect."""
    default_monitor: ClassVar[Monitor | None] = None
    """Monitor for services that configure none. With None, they are not polled."""
    supports_promotion: ClassVar[bool] = False
    """Whether services may set `promotable = true`."""
    accepts_monitor_command: ClassVar[bool] = False
    """Whether services may set `monitor.command`."""
    accepts_secrets: ClassVar[bool] = True
    """Whether services may set `secrets`."""
    has_status: ClassVar[bool] = True
    """Whether `probe` reliably distinguishes a stopped service from a running one. If it does not,
    hamgr stops the service as a precaution whenever its state is unknown."""

    # ---- Configuration and diagnostics

    @classmethod
    def actions(cls, settings: SettingsT, promotable: bool) -> tuple[str, ...]:
        """Return the subset of ACTIONS that a service supports."""
        return ACTIONS if promotable else ("start", "stop")

    @classmethod
    def validate(cls, services: Sequence[ServiceConfig[SettingsT]], issues: Issues) -> None:
        """Report configuration errors in the services that use this driver.

        Keys and types have been checked already. Report an error with
        `issues.error((*service.path, key), message)`. The result must not depend on the machine.
        """

    @classmethod
    def identity(cls, settings: SettingsT) -> Hashable | None:
        """Return a value that identifies the managed resource, or None if there is none.

        `hamgr config apply` uses it to refuse moving a resource to another service in one step,
        which would stop and start the same resource concurrently.
        """
        return None

    @classmethod
    def prepare_timeout(cls, settings: SettingsT) -> Duration:
        """Return the limit of the action `prepare`, or 0 if the driver has none (rule 33).

        `prepare` runs before a planned handover to `RunService.target`, while the group serves and
        has its VIPs. A failure refuses the move; give the cause within 55 characters. `unprepare`
        follows if the group stays up here. Both can overlap any other action, and the agent can
        die between them, so whatever holds back clients must also end by a deadline of its own.
        """
        return 0

    @classmethod
    def stop_time(cls, settings: SettingsT) -> Duration | None:
        """Return how long a successor must wait for this service to stop (rule 14.6).

        None means its demote and stop timeouts. Return 0 only if `promote` itself keeps the former
        primary from completing any write. The value applies if the group has no `stop_within`.
        """
        return None

    @classmethod
    def survives_kill(cls, settings: SettingsT) -> bool:
        """Return whether the service can have or start processes after the deadman's kill.

        Only its `stop` action then ends it, which a frozen agent delays (rule 14.7).
        """
        return False

    @classmethod
    def is_monitored_in_maintenance(cls, service: ServiceConfig[SettingsT]) -> bool:
        """Return whether `monitor` also runs in maintenance, where its result is only reported.

        Return False if that action can change the service, and implement `observed_state`.
        """
        return True

    @classmethod
    def offer(cls, settings: SettingsT) -> Offer:
        """Return what a service provides to clients, so that hamgr can verify it."""
        return Offer()

    @classmethod
    def jobs(cls, service: ServiceConfig[SettingsT]) -> Iterable[JobConfig]:
        """Return the jobs that a valid service implies. Begin their names with the service's."""
        return ()

    @classmethod
    def missing_prerequisites(
        cls, services: Sequence[ServiceConfig[SettingsT]]
    ) -> Iterable[Diagnosis]:
        """Return the problems that prevent these services from working on this machine.

        A new problem makes the node reject a configuration. May block and raise OSError.
        """
        return ()

    @classmethod
    def diagnose(cls, services: Sequence[ServiceConfig[SettingsT]]) -> Iterable[Diagnosis]:
        """Return the errors and warnings for `hamgr doctor`. May block and raise OSError."""
        return cls.missing_prerequisites(services)

    @classmethod
    def capabilities(cls, settings: SettingsT) -> frozenset[Capability]:
        """Return the capabilities that a service's commands need in addition to the agent's own.

        A node that lacks one rejects the configuration, and names the capability.
        """
        return frozenset()

    # ---- Inside the agent

    def __init__(self, context: DriverContext) -> None:
        super().__init__(context)
        self.services: dict[ServiceKey, ServiceConfig[SettingsT]] = {}

    def configure(self, services: Sequence[ServiceConfig[SettingsT]]) -> None:
        """Replace the driver's services. The change applies from the next action."""
        self.services = {service.key: service for service in services}
        self._retain_reports(self.services)

    @classmethod  # noqa: B027 - most drivers import nothing late
    def preload(cls) -> None:
        """Import the modules that only the agent needs. An import in `start` delays heartbeats."""

    async def start(self) -> None:
        """Prepare to run actions. Called again after services were added. Raises OSError.

        The default starts the command runner now, so that a failover does not wait for it.
        """
        if self.services:
            await self.context.runner.open()

    @abstractmethod
    def run(self, effect: RunService) -> None:
        """Begin an action. Call `finish` exactly once for it, but not before returning."""

    @abstractmethod
    def cancel(self, run: int) -> None:
        """Abort the action with this `RunService.run` number, if it is still in progress."""

    def control_groups(self, group: GroupName) -> list[str]:
        """Return the control groups that contain the processes of a group's services.

        Paths are relative to the cgroup2 mount point. hamgr kills these control groups if the
        services do not stop within `stop_within`.
        """
        if any(service.group == group for service in self.services.values()):
            return [f"{cgroup.current()}/{cgroup_name(group)}".lstrip("/")]
        return []

    def service_control_groups(self, group: GroupName, service: str) -> list[str]:
        """Return those of `control_groups` that contain one service, for `hamgr drill`."""
        return self.control_groups(group)

    def observed_state(self, service: ServiceKey) -> ObservedState:
        """Return the state of a local service as far as it is known without an action.

        The status and the role endpoints use it in maintenance. It must not block.
        """
        return ObservedState.UNKNOWN

    def has_old_settings(self, service: ServiceConfig[SettingsT]) -> bool:
        """Return whether a running service needs a restart to apply its settings."""
        return False

    def worker_problems(self) -> Mapping[ServiceKey, str]:
        """Return a warning for each service whose worker process keeps failing."""
        return {}

    def kill_obstacle(self) -> str | None:
        """Return why `control_groups` is incomplete, or None. `hamgr status` shows it."""
        return None

    async def close(self) -> None:
        """Abort all actions in progress and release resources. Services keep running."""
        await self.context.runner.close()


class AsyncDriver(Driver[SettingsT]):
    """A driver that implements its actions in one coroutine, `execute`.

    This class enforces timeouts, handles cancellation, and turns exceptions into failed actions.
    """

    def __init__(self, context: DriverContext) -> None:
        super().__init__(context)
        self._tasks: dict[int, asyncio.Task[ActionResult]] = {}
        self._abort_reasons: dict[int, str] = {}
        self._timeouts: dict[int, tuple[RunService, asyncio.Timeout]] = {}

    @abstractmethod
    async def execute(self, service: ServiceConfig[SettingsT], effect: RunService) -> ActionResult:
        """Perform `effect.action`: probe, monitor, or one of the service's `actions`."""

    def describe_timeout(self, effect: RunService) -> str:
        """Return details to append to the reason of an action that timed out, if there are any."""
        return ""

    def state_after_timeout(self, effect: RunService) -> ObservedState:
        """Return the `ActionResult.state` of an action that timed out."""
        return ObservedState.UNKNOWN

    def report_progress(self, service: ServiceKey, *, is_stop: bool = False) -> None:
        """Begin the timeout of the service's start, promotion or stop again."""
        super().report_progress(service, is_stop=is_stop)
        event = ServiceProgressed(group=service[0], service=service[1], is_stop=is_stop)
        for effect, timeout in self._timeouts.values():
            is_meant = (effect.group, effect.service) == service and event.prolongs(effect.action)
            if is_meant and not timeout.expired():
                timeout.reschedule(asyncio.get_running_loop().time() + effect.timeout / SECOND)

    def run(self, effect: RunService) -> None:
        """Run `execute` in a task and report its result."""
        task = asyncio.get_running_loop().create_task(self._execute_with_timeout(effect))
        self._tasks[effect.run] = task
        task.add_done_callback(partial(self._on_done, effect))

    def cancel(self, run: int) -> None:
        """Cancel the task of an action. The action is reported as failed."""
        self._abort(run, CANCELLED)

    async def close(self) -> None:
        """Cancel all actions, wait until they have ended, and stop the command runner."""
        for run in self._tasks:
            self._abort(run, AGENT_STOPPING)
        await asyncio.gather(super().close(), *self._tasks.values(), return_exceptions=True)

    async def _execute_with_timeout(self, effect: RunService) -> ActionResult:
        service = self.services.get((effect.group, effect.service))
        if service is None:
            return ActionResult(ok=False, reason="the service is not configured")
        seconds = effect.timeout / SECOND
        try:
            async with asyncio.timeout(seconds) as timeout:
                self._timeouts[effect.run] = effect, timeout
                return await self.execute(service, effect)
        except TimeoutError:
            parts = (f"no answer in {seconds:g} s", self.describe_timeout(effect))
            reason = ": ".join(filter(None, parts))
            return ActionResult(ok=False, state=self.state_after_timeout(effect), reason=reason)
        finally:
            self._timeouts.pop(effect.run, None)

    def _abort(self, run: int, reason: str) -> None:
        if run in self._tasks:
            self._abort_reasons[run] = reason
            self._timeouts.pop(run, None)  # Progress must not prolong an action that ignores this.
            self._tasks[run].cancel()

    def _on_done(self, effect: RunService, task: "asyncio.Task[ActionResult]") -> None:
        del self._tasks[effect.run]
        abort_reason = self._abort_reasons.pop(effect.run, CANCELLED)
        if task.cancelled():
            self.finish(effect, ActionResult(ok=False, reason=abort_reason))
        elif error := task.exception():
            self.finish(effect, internal_error(effect, error))
        else:
            self.finish(effect, task.result())


DriverClass = type[Driver[Any]]


def internal_error(effect: RunService, error: BaseException) -> ActionResult:
    """Log an unexpected exception of a driver, and return the result of the failed action."""
    log.error(
        "internal driver error during %s of service %s in group %s",
        effect.action,
        effect.service,
        effect.group,
        exc_info=error,
    )
    return ActionResult(ok=False, reason=f"internal driver error: {error!r}")
