"""The interface between hamgr and a service driver.

A driver is a subclass of `Driver`, usually of `AsyncDriver`. Its class attributes and class methods
describe its configuration, and are also used by the CLI. The agent creates one instance per driver,
which handles all services that use it.

Instance methods run in the agent's event loop and must never block: a stall of a few hundred
milliseconds costs the node its lease. Run blocking work, including database client libraries, in a
child process with `DriverContext.runner`, and import such libraries only in that process.
"""

import asyncio
import logging
from abc import ABC, abstractmethod
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, ClassVar, Generic, NamedTuple, Protocol

from msgspec import Struct

from hamgr.adapters.attributes.store import Attributes
from hamgr.adapters.process import cgroup
from hamgr.adapters.process.capabilities import Capability
from hamgr.adapters.process.client import (
    STARTING_ACTIONS,
    CommandResult,
    CommandRunner,
    cgroup_name,
)
from hamgr.drivers.secrets import ServiceSecrets
from hamgr.drivers.settings import (
    ACTIONS,
    BackendUse,
    Diagnosis,
    JobConfig,
    Monitor,
    Offer,
    QuiescedGroup,
    QuiesceUse,
    ServiceConfig,
    ServiceKey,
    SettingsT,
)
from hamgr.model.database.summary import Summary
from hamgr.model.effects import NotifyReplicas, RunService
from hamgr.model.events import ServiceAnswered, ServiceProgressed, ServiceScored
from hamgr.model.jobs import JobStatus
from hamgr.model.topology import ClusterTopology
from hamgr.model.types import SECOND, Duration, GroupName, NodeName, ObservedState, ServiceAction
from hamgr.options.issues import Issues
from hamgr.ports import Post, ServiceDetails

log = logging.getLogger(__name__)

CANCELLED = "cancelled"
AGENT_STOPPING = "the agent is stopping"
"""Reasons reported for an action that `Driver.cancel` or `Driver.close` aborted."""

_ROLES = {"promote": "active", "demote": "passive", "stop": "passive"}


class ActionResult(NamedTuple):
    """The outcome of one action."""

    ok: bool
    """For `probe`: whether the state could be determined. Otherwise: whether it succeeded."""
    state: ObservedState = ObservedState.UNKNOWN
    """The state in which the action found or left the service. A failed promotion that reports
    STARTED has left a working replica, which is demoted but not restarted."""
    reason: str = ""
    """Explanation for logs and `hamgr status`."""


class LocalJobs(Protocol):
    """The part of the job scheduler that `DriverContext` uses."""

    def start_job(self, group: GroupName, name: str, arguments: Sequence[str] = ()) -> str:
        """Queue a run on this node. Return the refusal, or ""."""

    def status(self, group: GroupName, name: str) -> JobStatus | None:
        """Return one job, or None if it is not configured."""


@dataclass(frozen=True, kw_only=True)
class DriverContext:
    """The facilities of the agent that a driver instance may use."""

    cluster: str
    node: NodeName
    post: Post
    """Sends an event to the engine, for example `ServiceChanged` when a service has crashed."""
    attributes: Attributes
    """Node and cluster attributes, replicated to all nodes."""
    topology: Callable[[], ClusterTopology]
    """Returns the current nodes and the locations of primaries and replicas."""
    runner: CommandRunner
    """Runs commands outside the agent's process. Each driver has its own."""
    secrets: ServiceSecrets
    """The values of the services' `secrets`. They are masked in the output of `runner`."""
    state_dir: Path
    """Persistent directory reserved for this driver. The driver creates it if needed. Its disk may
    fail or hang, so never use it in the event loop's thread, and never make a stop depend on it."""
    run_dir: Path
    """Directory in memory reserved for this driver, which is kept until the machine reboots. The
    driver creates it if needed. It may be mounted noexec."""

    cluster_keys: Callable[[], tuple[bytes, ...]] = tuple
    """Returns the cluster keys, the signing key first. Derive keys of your own from them."""
    summary: Callable[[ServiceKey], Summary | None] = lambda service: None
    """Returns the state of a replicated database of any driver, or None if it is unknown."""
    scheduler: Callable[[], LocalJobs | None] = lambda: None
    server_started: Callable[[ServiceKey], None] = lambda service: None
    """Reports that a server was started with the current `deferred_settings` of SERVER_START."""

    def start_job(self, group: GroupName, name: str, arguments: Sequence[str] = ()) -> str:
        """Queue a run of a job, whose group must be up on this node. Return the refusal, or ""."""
        jobs = self.scheduler()
        return AGENT_STOPPING if jobs is None else jobs.start_job(group, name, arguments)

    def job(self, group: GroupName, name: str) -> JobStatus | None:
        """Return the latest runs of a job on all nodes, or None if it is not configured."""
        jobs = self.scheduler()
        return None if jobs is None else jobs.status(group, name)

    def environment(self, effect: RunService) -> dict[str, str]:
        """Return the HAMGR_* variables that describe an action to a command."""
        return action_environment(self.cluster, self.node, effect)

    async def run_command(
        self, effect: RunService, argv: Sequence[str], *, stdin: str = ""
    ) -> CommandResult:
        """Run a command as part of an action, with the action's timeout and environment.

        Commands of `start` and `promote` run in the group's control group, so that hamgr can kill
        their descendants if the service does not stop in time. If the calling task is cancelled,
        the command is killed before CancelledError is raised.
        """
        finished: asyncio.Future[CommandResult] = asyncio.get_running_loop().create_future()
        number = self.runner.start(
            argv,
            self.environment(effect),
            effect.timeout / SECOND,
            finished.set_result,
            stdin=stdin,
            group=effect.group if effect.action in STARTING_ACTIONS else "",
        )
        try:
            return await asyncio.shield(finished)
        except asyncio.CancelledError:
            self.runner.cancel(number)
            await asyncio.shield(finished)
            raise


class Driver(ABC, Generic[SettingsT]):
    """Base class of all service drivers. Subclasses must implement `run` and `cancel`."""

    settings_type: ClassVar[type[Struct]]
    """Struct whose fields are the driver's keys in the service table."""
    immutable_keys: ClassVar[tuple[str, ...]] = ()
    """Settings that `hamgr config apply` refuses to change for an existing service."""
    change_notice: ClassVar[str] = (
        "the new settings apply from the next action; the service is not restarted"
    )
    """The sentence by which `hamgr config diff` says when changed settings take effect."""
    default_monitor: ClassVar[Monitor | None] = None
    """Monitor for services that configure none. With None, they are not polled."""
    supports_promotion: ClassVar[bool] = False
    """Whether services may set `promotable = true`."""
    self_electing: ClassVar[bool] = False
    """Whether a service elects its primary itself, so that its group follows (rule 30).
    The driver passes `primary_term` to `report_score` whenever it changes. `promote` only confirms
    the role, unless `RunService.switchover` is set, and `demote` leaves the server as it is."""
    elects_on_request: ClassVar[bool] = False
    """Whether a self-electing service gets a primary only through a switchover (rule 30.10)."""
    suspendable: ClassVar[bool] = False
    """Whether `demote` honors `RunService.suspend`, which needs a `stop_time` of 0 (rule 32)."""
    reports_lag: ClassVar[bool] = False
    """Whether the driver reports the lag in bytes in its `summary`."""
    accepts_monitor_command: ClassVar[bool] = False
    """Whether services may set `monitor.command`."""
    accepts_secrets: ClassVar[bool] = True
    """Whether services may set `secrets`."""
    defers_secrets: ClassVar[bool] = True
    """Whether changed `secrets` are first used together with the `deferred_settings`."""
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
        """Return whether the service can start processes after the deadman has killed them.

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
    def secret_files(cls, settings: SettingsT) -> Mapping[str, str]:
        """Return the driver's own keys that name a file with a secret. Root tests them."""
        return {}

    @classmethod
    def jobs(cls, service: ServiceConfig[SettingsT]) -> Iterable[JobConfig]:
        """Return the jobs that a valid service implies. Begin their names with the service's."""
        return ()

    @classmethod
    def backend_use(cls, settings: SettingsT) -> BackendUse | None:
        """Return the group to which a load balancer sends traffic, or None.

        An orderly stop in that group then waits for the balancer (see `hamgr.drivers.draining`).
        """
        return None

    @classmethod
    def quiesce_use(cls, settings: SettingsT) -> QuiesceUse | None:
        """Return for which planned moves hamgr calls `quiesce`, or None (rule 33.7)."""
        return None

    @classmethod
    def describe_change(cls, old: SettingsT, new: SettingsT) -> Iterable[str]:
        """Return sentences for `hamgr config diff` on when changed settings take effect."""
        if old != new:
            yield cls.change_notice

    @classmethod
    def missing_prerequisites(
        cls, services: Sequence[ServiceConfig[SettingsT]]
    ) -> Iterable[Diagnosis]:
        """Return the problems that prevent these services from working on this machine.

        A new problem makes the node reject a configuration. May block and raise OSError.
        """
        return ()

    @classmethod
    def test_settings(
        cls, service: ServiceConfig[SettingsT], old: SettingsT | None, directory: Path
    ) -> Iterable[Diagnosis]:
        """Return the errors that the service's own programs find in new settings (rule 36.1).

        This runs in a process of its own if no prerequisite is missing, and must not affect a
        running service. `old` is None if the service is new on this node. Root may create
        `directory`, which is in memory and is removed afterwards. May block and raise OSError.
        """
        return ()

    @classmethod
    def test_adoption(
        cls, service: ServiceConfig[SettingsT], node: NodeName, secrets: Mapping[str, str]
    ) -> Iterable[Diagnosis]:
        """Compare a server that already runs with the one that a new service would start.

        This runs like `test_settings`. An error refuses the revision, and the messages of the
        other results appear in its preview. `secrets` has the values that could be read.
        """
        return ()

    @classmethod
    def deferred_settings(cls, settings: SettingsT) -> Mapping[str, object]:
        """Return the settings that only a later action can verify, by action or SERVER_START.

        Status reports a changed value until it has been used (rule 36.7). None needs no proof.
        """
        return {}

    @classmethod
    def test_user(cls, settings: SettingsT) -> str:
        """Return the user as whom a node tests new settings, or "" for the agent's privileges."""
        return ""

    @classmethod
    def detection_time(cls, settings: SettingsT) -> Duration:
        """Return how long the service's own checks need to notice that new settings are wrong."""
        return 0

    @classmethod
    def diagnose(cls, services: Sequence[ServiceConfig[SettingsT]]) -> Iterable[Diagnosis]:
        """Return the errors and warnings for `hamgr doctor`. May block and raise OSError."""
        return cls.missing_prerequisites(services)

    @classmethod
    def diagnose_witness(
        cls, service: ServiceConfig[SettingsT], node: NodeName
    ) -> Iterable[Diagnosis]:
        """Return the findings of `hamgr doctor` on a node outside the group. Raises nothing."""
        return ()

    @classmethod
    def capabilities(cls, settings: SettingsT) -> frozenset[Capability]:
        """Return the capabilities that a service's commands need in addition to the agent's own.

        A node that lacks one rejects the configuration, and names the capability.
        """
        return frozenset()

    # ---- Inside the agent

    def __init__(self, context: DriverContext) -> None:
        self.context = context
        self.services: dict[ServiceKey, ServiceConfig[SettingsT]] = {}
        self._scores: dict[ServiceKey, ServiceScored] = {}
        self.details: dict[ServiceKey, ServiceDetails] = {}

    def configure(self, services: Sequence[ServiceConfig[SettingsT]]) -> None:
        """Replace the driver's services. The change applies from the next action."""
        self.services = {service.key: service for service in services}
        self._scores = {key: score for key, score in self._scores.items() if key in self.services}
        self.details = {key: value for key, value in self.details.items() if key in self.services}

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

    def notify(self, effect: NotifyReplicas) -> None:
        """Handle the promotion or demotion of a group on another node. Delivery is best effort."""

    def summary(self, service: ServiceKey) -> Summary | None:
        """Return the state of all members of a replicated database, or None if it is unknown."""
        return None

    async def operate(self, service: ServiceKey, operation: str, node: NodeName) -> str:
        """Execute an operation of `hamgr database` on a node. Return the refusal, or ""."""
        return f"the driver of {'/'.join(service)} does not manage a replicated database"

    async def quiesce(
        self, service: ServiceConfig[SettingsT], group: QuiescedGroup, within_s: float
    ) -> str:
        """Make new requests for a group wait, and give the running ones `within_s` to finish.

        Return why some have not finished, or "". The driver must admit the clients again when the
        group has moved, and by a deadline that works without the agent.
        """
        return ""

    async def release(self, service: ServiceConfig[SettingsT], group: QuiescedGroup) -> None:
        """Undo `quiesce`, because the group stays where it is."""

    def replay_scores(self) -> None:
        """Post the current scores again. Called when the agent has replaced its engine."""
        for score in self._scores.values():
            self.context.post(score)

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

    def installation_errors(self) -> Mapping[ServiceKey, str]:
        """Return why services that were installed on this node could no longer be started."""
        return {}

    def kill_obstacle(self) -> str:
        """Return the reason why `control_groups` is incomplete, or "". `hamgr status` shows it."""
        return ""

    async def close(self) -> None:
        """Abort all actions in progress and release resources. Services keep running."""
        await self.context.runner.close()

    def finish(self, effect: RunService, result: ActionResult) -> None:
        """Report the result of an action to the engine."""
        self.context.post(answer(effect, result))

    def report_details(self, service: ServiceKey, details: ServiceDetails) -> None:
        """Replace what `hamgr status` shows about this node's instance of a service.

        The details do not affect any decision. They are hidden while the service is stopped.
        """
        self.details[service] = details

    def report_progress(self, service: ServiceKey) -> None:
        """Report that a start or promotion has advanced, so that its timeout begins again.

        Report only finite work, such as the replay of a log. Other actions are never prolonged, and
        neither is a cancelled action or a single command of `DriverContext.run_command`.
        """
        group, name = service
        self.context.post(ServiceProgressed(group=group, service=name))

    def report_score(
        self,
        service: ServiceKey,
        score: int,
        reason: str = "",
        primary_term: int = 0,
        *,
        resumable: bool = False,
    ) -> None:
        """Report how suitable this node is for a service, and remember it for `replay_scores`.

        Higher is better, and a negative score makes the node ineligible. Report a score before
        finishing the action that determined it, because the result may trigger a promotion.
        `primary_term` is positive while the member of a self-electing service is the primary, and
        must not be lower after a later election. `resumable` is true while a primary is suspended.
        """
        group, name = service
        self._scores[service] = ServiceScored(
            group=group,
            service=name,
            score=score,
            reason=reason,
            primary_term=primary_term,
            resumable=resumable,
        )
        self.context.post(self._scores[service])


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

    def report_progress(self, service: ServiceKey) -> None:
        """Begin the timeout of the service's start or promotion again."""
        super().report_progress(service)
        for effect, timeout in self._timeouts.values():
            if (effect.group, effect.service) == service and not timeout.expired():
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
            return ActionResult(False, reason="the service is not configured")
        seconds = effect.timeout / SECOND
        try:
            async with asyncio.timeout(seconds) as timeout:
                if effect.action in STARTING_ACTIONS:
                    self._timeouts[effect.run] = effect, timeout
                return await self.execute(service, effect)
        except TimeoutError:
            parts = (f"no answer in {seconds:g} s", self.describe_timeout(effect))
            reason = ": ".join(filter(None, parts))
            return ActionResult(False, self.state_after_timeout(effect), reason)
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
            self.finish(effect, ActionResult(False, reason=abort_reason))
        elif error := task.exception():
            self.finish(effect, internal_error(effect, error))
        else:
            self.finish(effect, task.result())


DriverClass = type[Driver[Any]]


def answer(effect: RunService, result: ActionResult) -> ServiceAnswered:
    """Return the event that reports the result of an action to the engine."""
    return ServiceAnswered(
        run=effect.run,
        group=effect.group,
        service=effect.service,
        action=effect.action,
        ok=result.ok,
        reason=result.reason,
        found=result.state,
    )


def internal_error(effect: RunService, error: BaseException) -> ActionResult:
    """Log an unexpected exception of a driver, and return the result of the failed action."""
    log.error(
        "internal driver error during %s of service %s in group %s",
        effect.action,
        effect.service,
        effect.group,
        exc_info=error,
    )
    return ActionResult(False, reason=f"internal driver error: {error!r}")


def action_environment(cluster: str, node: NodeName, effect: RunService) -> dict[str, str]:
    """Return the HAMGR_* variables of an action, as listed in docs/reference/drivers/hook.md."""
    variables = {
        "CLUSTER": cluster,
        "NODE": node,
        "GROUP": effect.group,
        "SERVICE": effect.service,
        "ACTION": "monitor" if effect.action == ServiceAction.PROBE else effect.action,
        "ROLE": _ROLES.get(effect.action, "active" if effect.active else "passive"),
        "EPOCH": str(effect.epoch),
        "FROM": effect.origin,
        "TO": effect.target,
        "REASON": effect.reason,
        "PLANNED": str(int(effect.planned)),
        "DEADLINE": f"{effect.timeout / SECOND:g}",
    }
    return {f"HAMGR_{name}": value.replace("\0", "") for name, value in variables.items()}
