"""The part of a replicated database's driver that runs in the agent."""

import asyncio
import logging
from abc import abstractmethod
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from pkgutil import resolve_name
from typing import Any, ClassVar

from msgspec.structs import replace

from hamgr.adapters.process.client import STARTING_ACTIONS
from hamgr.adapters.process.nft import run_nft
from hamgr.adapters.process.worker import (
    RequestFailedError,
    Worker,
    WorkerError,
    WorkerLostError,
    WorkerTimeoutError,
)
from hamgr.adapters.runtime.periodic import until_next_period
from hamgr.control import CommandError, ErrorCode
from hamgr.databases.promotion.actions import Result
from hamgr.databases.promotion.model import Policy
from hamgr.databases.runtime.client_hold import ClientHold
from hamgr.databases.runtime.identity import service_keys
from hamgr.databases.runtime.messages import Act, Configure, Operate, RunTask, Status
from hamgr.databases.runtime.unit_worker import UnitWorker
from hamgr.drivers.base import ActionResult, DriverContext
from hamgr.drivers.protocols import Database
from hamgr.drivers.service_workers import ServiceWorkers
from hamgr.drivers.settings import ACTIONS, Diagnosis, Monitor, ServiceConfig, ServiceKey, SettingsT
from hamgr.drivers.units.definition import Unit
from hamgr.drivers.units.driver import MONITOR_SHARE, UnitDriver, worker_stop_time_s
from hamgr.drivers.units.processes import members, survivors
from hamgr.model.database.backups import Task, TaskState
from hamgr.model.database.requests import MemberOperation, RequestRefusedError
from hamgr.model.database.state import State
from hamgr.model.database.summary import (
    ARCHIVE_ERROR,
    ERROR,
    LAST_FLUSH,
    WARNING,
    MemberSummary,
    Summary,
)
from hamgr.model.effects import RunService
from hamgr.model.events import ServiceChanged
from hamgr.model.types import HANDOVER_ACTIONS, SECOND, NodeName, ObservedState, ServiceAction
from hamgr.options.values import TimeSpan
from hamgr.ports import DetailValue, ServiceDetails

log = logging.getLogger(__name__)

CONFIGURE_INTERVAL_S = 0.5
"""How often the driver looks for changes of the keys and of the maintenance state."""
CONFIGURE_TIMEOUT_S = 60.0
OPERATE_TIMEOUT_S = 60.0
TASK_TIMEOUT_S = 10.0
ACTION_MAX_S = 7 * 24 * 3600.0
"""The limit of an action that keeps making progress. `AsyncDriver` ends any other on time."""
URGENT_DEMOTE_S = 5.0
"""The time that a worker gets to stop a primary in its unit after a failure."""


class ReplicatedDriver(UnitDriver[SettingsT], Database[SettingsT]):
    """Keeps a worker process for each service of which this node is a member or a voter."""

    supports_promotion = True
    reports_lag = True
    accepts_secrets = False
    default_monitor = Monitor(interval=TimeSpan(SECOND), timeout=TimeSpan(20 * SECOND))
    handler: ClassVar[str]
    """The subclass of `worker.ReplicatedHandler`, as "module:class"."""

    @classmethod
    @abstractmethod
    def policy(cls, service: ServiceConfig[SettingsT]) -> Policy:
        """Return the service's settings for the replication protocol."""

    @classmethod
    @abstractmethod
    def report_port(cls, settings: SettingsT) -> int:
        """Return the UDP port on which the workers of a service exchange reports."""

    @classmethod
    @abstractmethod
    def worker_settings(cls, settings: SettingsT) -> dict[str, Any]:
        """Return the settings in a form that msgspec can encode."""

    @classmethod
    def test_adoption(
        cls, service: ServiceConfig[SettingsT], node: NodeName, secrets: Mapping[str, str]
    ) -> Iterable[Diagnosis]:
        """Open the server as a worker would, but without a unit or peers, and examine it."""
        from hamgr.databases.runtime.adoption import examine  # The agent does not need it.

        if service.secrets.keys() - secrets.keys():
            message = "a secret cannot be read yet, so a running server is checked only afterwards"
            return [Diagnosis(service.key, "secrets", message, "", is_error=False)]
        configure = Configure(
            cluster="",
            name=".".join(service.key),
            node=node,
            policy=cls.policy(service),
            addresses=dict(service.addresses),
            port=cls.report_port(service.settings),
            keys=(bytes(32),),
            state_file="",
            cgroup="",
            paused=True,
            settings=cls.worker_settings(service.settings),
            secrets=dict(secrets),
        )
        handler = resolve_name(cls.handler)(lambda event: None)
        assessment = examine(handler.open_server(configure), configure.port)
        return [
            *(Diagnosis(service.key, *obstacle) for obstacle in assessment.obstacles),
            *(
                Diagnosis(service.key, "driver", each, "", is_error=False)
                for each in assessment.changes
            ),
        ]

    @classmethod
    def is_monitored_in_maintenance(cls, service: ServiceConfig[SettingsT]) -> bool:
        """Return False, because a monitor can demote the server. The worker observes it."""
        return False

    def __init__(self, context: DriverContext) -> None:
        super().__init__(context)
        self._workers = ServiceWorkers(self._create_worker, self._keep_configured)
        self._sent: dict[ServiceKey, Configure] = {}
        self._statuses: dict[ServiceKey, Status] = {}
        self._resuming: set[ServiceKey] = set()
        """The primaries whose new worker has yet to learn its role from a monitor."""
        self._holds: dict[int, ClientHold] = {}
        """The hold of each server's TCP port."""

    def configure(self, services: Sequence[ServiceConfig[SettingsT]]) -> None:
        """Replace the services. The workers of removed services end."""
        super().configure(services)
        self._workers.retain(self.services)
        for key in self._statuses.keys() - self.services.keys():
            self._statuses.pop(key, None)

    async def start(self) -> None:
        """Start the workers. A voter needs one even if it has no copy of the data."""
        await super().start()
        for key, service in self.services.items():
            if self.context.node in (*service.nodes, *service.voters):
                self._workers.ensure(key)

    async def close(self) -> None:
        """End the workers. The database servers keep running."""
        await asyncio.gather(*(hold.close() for hold in self._holds.values()))
        await self._workers.close()
        await super().close()

    def worker_problems(self) -> dict[ServiceKey, str]:
        """Return the services whose workers keep failing."""
        return self._workers.problems()

    async def execute(self, service: ServiceConfig[SettingsT], effect: RunService) -> ActionResult:
        """Perform an action, and hold the clients for as long as the primary is suspended."""
        if effect.suspend:
            return await self._suspend(service, effect)
        result = await self._execute(service, effect)
        is_promoted = result.ok and effect.action is ServiceAction.PROMOTE
        if is_promoted and self.suspendable and (error := await self._hold(service).end()):
            return ActionResult(ok=False, reason=error)
        return result

    async def _suspend(self, service: ServiceConfig[SettingsT], effect: RunService) -> ActionResult:
        hold = self._hold(service)
        status = self._statuses.get(service.key)

        async def stop_server() -> None:
            if service.key in self.services:
                await self._stop_without_worker(service, effect, "its suspension has not ended")

        with hold.suspending():
            is_held = (
                status is not None
                and status.is_primary
                and await hold.begin(status.replica_connections, stop_server)
            )
            return await self._execute(service, replace(effect, suspend=is_held))

    def _hold(self, service: ServiceConfig[SettingsT]) -> ClientHold:
        port = self.report_port(service.settings)  # The server's TCP port has the same number.
        if port not in self._holds:
            self._holds[port] = ClientHold(port, partial(run_nft, self.context.runner))
        return self._holds[port]

    async def _execute(self, service: ServiceConfig[SettingsT], effect: RunService) -> ActionResult:
        """Pass an action to the worker. If that fails to stop the server, the agent stops it."""
        if effect.action is ServiceAction.MONITOR:
            return await self._act(service, effect, MONITOR_SHARE * effect.timeout / SECOND)
        if effect.action not in (ServiceAction.DEMOTE, ServiceAction.STOP):
            return await self._act(service, effect, ACTION_MAX_S)
        unit = self._unit(service)
        is_stop = effect.action is ServiceAction.STOP
        timeout_s = worker_stop_time_s(effect)
        if not (is_stop or effect.planned) and members(unit.cgroup):
            timeout_s = min(timeout_s, URGENT_DEMOTE_S)
        while True:
            progress = self._stop_progress(service.key)
            result = await self._act(service, effect, timeout_s)
            if result.ok or not is_stop or self._stop_progress(service.key) <= progress:
                break
            self.report_progress(service.key, is_stop=True)
        if result.ok and not (is_stop and survivors(unit.cgroup)):
            return result
        if self.self_electing and not is_stop:
            return ActionResult(ok=True)  # A demotion leaves such a server as it is (rule 30).
        cause = result.reason or "the worker has left processes running"
        return await self._stop_without_worker(service, effect, cause)

    def _stop_progress(self, key: ServiceKey) -> int:
        return status.stop_progress if (status := self._statuses.get(key)) else 0

    async def _stop_without_worker(
        self, service: ServiceConfig[SettingsT], effect: RunService, cause: str
    ) -> ActionResult:
        unit = self._unit(service)
        worker = self._workers.ensure(service.key)
        await worker.replace()  # If it resumed, it could start the server in its former role.
        self._statuses.pop(service.key, None)
        self._resuming.discard(service.key)
        self.report_score(service.key, -1, cause)
        return await self.force_stop(unit, effect, cause, awaits_exit=self.self_electing)

    def _unit(self, service: ServiceConfig[SettingsT]) -> Unit:
        unit = self.unit(service)
        assert unit is not None, "a database has a profile"
        return unit

    async def _act(
        self, service: ServiceConfig[SettingsT], effect: RunService, timeout_s: float
    ) -> ActionResult:
        worker = self._workers.ensure(service.key)
        configure = self._configuration(service, may_pause=effect.action not in ACTIONS)
        # The request may never arrive, so it must not count as the setup of a new worker.
        if configure != self._sent.get(service.key):
            self._sent.pop(service.key, None)
        is_starting = effect.action in STARTING_ACTIONS
        try:
            result = await worker.call(
                Act(configure, effect),
                Result,
                timeout_s,
                fail_fast=not is_starting,
                repeatable=is_starting or effect.action in (ServiceAction.PROBE, *HANDOVER_ACTIONS),
            )
        except WorkerError as error:
            if effect.action is not ServiceAction.MONITOR:
                # An operator must be able to move a primary whose worker cannot start.
                is_moving = effect.action in HANDOVER_ACTIONS and not worker.is_responsive
                return ActionResult(is_moving, reason=str(error))
            return await self._judge_monitor(service, effect, error)
        return ActionResult(*result)

    async def _judge_monitor(
        self, service: ServiceConfig[SettingsT], effect: RunService, error: WorkerError
    ) -> ActionResult:
        worker = self._workers.ensure(service.key)
        if isinstance(error, RequestFailedError):
            log.error("%s: the worker cannot monitor the server: %s", "/".join(service.key), error)
            await worker.replace()
        if not (effect.active or worker.is_responsive):
            if service.key not in self._statuses:
                self.report_score(service.key, -1, str(error))
            return ActionResult(ok=True)  # The next worker starts the replica if that is necessary.
        return self.monitor_without_worker(service, worker, error)

    def describe_timeout(self, effect: RunService) -> str:
        """Return what the member was waiting for."""
        status = self._statuses.get((effect.group, effect.service))
        return status.score_reason if status is not None else "the worker is starting"

    def state_after_timeout(self, effect: RunService) -> ObservedState:
        """Return STARTED if a promotion was only waiting for other members."""
        status = self._statuses.get((effect.group, effect.service))
        is_working = effect.action is ServiceAction.PROMOTE and status and status.is_settled
        return ObservedState.STARTED if is_working else ObservedState.UNKNOWN

    def observed_state(self, service: ServiceKey) -> ObservedState:
        """Return what the worker has last observed."""
        status = self._statuses.get(service)
        return status.observed if status is not None else ObservedState.UNKNOWN

    def summary(self, key: ServiceKey) -> Summary | None:
        """Return the state of all members of a service, or None if this node does not know it."""
        status = self._statuses.get(key)
        return status.summary if status is not None else None

    async def begin_operation(
        self, key: ServiceKey, operation: MemberOperation, node: NodeName
    ) -> None:
        """Ask the member on `node` for an operation. Raises RequestRefusedError or CommandError."""
        with self._relaying_worker(key, node, operation) as worker:
            # The worker passes on a peer's answer, in which "" is the consent.
            refusal = await worker.call(Operate(operation, node), str, OPERATE_TIMEOUT_S)
        if refusal:
            raise RequestRefusedError(refusal)

    async def run_task(self, key: ServiceKey, task: Task, node: NodeName) -> TaskState:
        """Pass a task to the member on `node`. Raises RequestRefusedError or CommandError."""
        with self._relaying_worker(key, node, f"{task.kind} task") as worker:
            state = await worker.call(RunTask(task, node), TaskState, TASK_TIMEOUT_S)
        if state.result is not None:  # The unprivileged worker must not choose the user.
            user = self._unit(self.services[key]).profile.user
            state = replace(state, result=replace(state.result, user=user))
        return state

    @contextmanager
    def _relaying_worker(self, key: ServiceKey, node: NodeName, subject: str) -> Iterator[Worker]:
        """Yield the local worker for a request to `node`, and translate the errors of its call."""
        if (worker := self._workers.get(key)) is None:
            raise RequestRefusedError(
                "this node is neither in the group nor a voter", "use another node"
            )
        if node not in self.services[key].nodes:
            raise RequestRefusedError(f"{node} is not a node of group {key[0]}")
        try:
            yield worker
        except (WorkerTimeoutError, WorkerLostError) as error:
            message = f"{node} may have begun the {subject}: {error}; see `hamgr database status`"
            raise CommandError(ErrorCode.OUTCOME_UNKNOWN, message) from None
        except (WorkerError, ValueError) as error:
            raise RequestRefusedError(str(error)) from None

    def _create_worker(self, key: ServiceKey) -> UnitWorker:
        self._sent.pop(key, None)
        return UnitWorker(
            self.context.runner,
            "/".join(key),
            self.handler,
            lambda: self._unit(self.services[key]),
            on_status=lambda status: self._on_status(key, status),
            on_lost=lambda reason: self._on_lost(key, reason),
        )

    async def _keep_configured(self, key: ServiceKey, worker: Worker) -> None:
        last_error = ""
        while True:
            configure = self._configuration(self.services[key], may_pause=True)
            if configure != self._sent.get(key):
                self._sent[key] = configure
                try:
                    await worker.call(configure, type(None), CONFIGURE_TIMEOUT_S)
                except WorkerError as error:
                    self._sent.pop(key, None)
                    if str(error) != last_error:
                        log.error("%s: cannot start replication: %s", configure.name, error)
                    last_error = str(error)
            await asyncio.sleep(until_next_period(CONFIGURE_INTERVAL_S))

    def _configuration(self, service: ServiceConfig[SettingsT], *, may_pause: bool) -> Configure:
        context = self.context
        name = ".".join(service.key)
        unit = self._unit(service)
        return Configure(
            cluster=context.cluster,
            name=name,
            node=context.node,
            policy=self.policy(service),
            addresses=dict(service.addresses),
            port=self.report_port(service.settings),
            keys=service_keys(context.cluster_keys(), context.cluster, name),
            state_file=f"{context.state_dir}/{name}",
            cgroup=unit.cgroup,
            paused=may_pause and service.group in context.topology().maintenance,
            settings=self.worker_settings(service.settings),
            secrets=context.secrets.values(service),
            timing=service.timing,
            run_dir=str(context.agent_run_dir),
        )

    def _on_status(self, key: ServiceKey, status: Status) -> None:
        if key not in self.services:
            return
        before = self._statuses.get(key)
        self._statuses[key] = status
        for member in status.summary.members:
            if member.node == self.context.node:
                self.report_details(key, member_details(member, status))
        if before and before.progress != status.progress:
            self.report_progress(key)
        # The score comes first, so that a failed primary hands over instead of restarting.
        score = status.score, status.score_reason, status.is_suspended
        is_resuming = key in self._resuming
        if is_resuming and not status.has_role:
            return  # Until then, its score is negative, which would move a working primary.
        self._resuming.discard(key)
        previous = before and (before.score, before.score_reason, before.is_suspended)
        if is_resuming or previous != score:
            self.report_score(key, status.score, status.score_reason, resumable=status.is_suspended)
        if self.suspendable:
            self._hold(self.services[key]).update(admits_clients=status.admits_clients)
        if before and before.is_primary and not status.is_primary and status.failure:
            group, service = key
            self.context.post(
                ServiceChanged(
                    group=group, service=service, found=ObservedState.FAILED, reason=status.failure
                )
            )

    def _on_lost(self, key: ServiceKey, reason: str) -> None:
        self._sent.pop(key, None)
        before = self._statuses.pop(key, None)
        self.report_details(key, ServiceDetails(problem=reason))
        if before is None or key in self._resuming:
            return
        if before.is_suspended or not before.is_primary:
            self.report_score(key, -1, reason)
        elif not self.self_electing:
            self._resuming.add(key)


def member_details(member: MemberSummary, status: Status) -> ServiceDetails:
    """Return what `hamgr status` shows about the local member."""
    details = member.shown_details()
    problem = "; ".join(filter(None, (member.problem, details.pop(ERROR, ""))))
    serves_reads = status.serves_reads and not problem
    is_replicating = member.state in (State.PRIMARY, State.STREAMING)
    if not is_replicating:
        problem = ": ".join(filter(None, (f"not replicating ({member.state})", problem)))
    values: dict[str, DetailValue] = {"timeline": member.timeline, "sync": member.in_sync_set}
    if member.state is not State.PRIMARY:
        values |= {"replication": str(member.state), "lag_bytes": member.lag}
    if status.last_flush:
        values[LAST_FLUSH] = status.last_flush
    archive_error = details.pop(ARCHIVE_ERROR, "")
    warning = details.pop(WARNING, "")
    return ServiceDetails(
        values={**values, **details, **member.parsed.numbers()},
        crash_times=status.crash_times,
        certificates=status.certificates,
        archive_error=archive_error,
        warning=warning,
        problem=problem,
        not_replicating=not is_replicating,
        serves_reads=serves_reads,
    )
