"""The part of the driver `pgbouncer` that runs in the agent."""

import os
import pwd
import signal
import time
from collections.abc import Hashable, Iterator, Sequence
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path
from tempfile import TemporaryDirectory

from msgspec import to_builtins

from hamgr.adapters.process.worker import RequestFailedError, Worker, WorkerError
from hamgr.databases.pgbouncer import settings as keys
from hamgr.databases.pgbouncer.configuration import find_program, rejected_parameter, tls_values
from hamgr.databases.pgbouncer.messages import (
    Action,
    Pause,
    PingPooler,
    PoolerReply,
    PoolerRequest,
    PoolerSetup,
    Resume,
    StartPooler,
)
from hamgr.databases.pgbouncer.settings import PgbouncerSettings, Service
from hamgr.databases.runtime.identity import authority_secret, service_keys
from hamgr.drivers.balancer.settings import parse_endpoint
from hamgr.drivers.base import ActionResult, DriverContext
from hamgr.drivers.protocols import Proxy
from hamgr.drivers.service_workers import ServiceWorkers
from hamgr.drivers.settings import Diagnosis, Monitor, Offer, QuiescedGroup, QuiesceUse, ServiceKey
from hamgr.drivers.supervisor.quiescing import ANSWER_S
from hamgr.drivers.units import processes
from hamgr.drivers.units.definition import Profile, Unit, missing_systemd
from hamgr.drivers.units.driver import MONITOR_SHARE, UnitDriver
from hamgr.files import write_file
from hamgr.model.effects import RunService
from hamgr.model.types import SECOND, Duration, Epoch, NodeName, ObservedState, ServiceAction
from hamgr.options.issues import Issues
from hamgr.options.values import TimeSpan
from hamgr.ports import ServiceDetails

HANDLER = "hamgr.databases.pgbouncer.worker:PgbouncerHandler"
REPEAT_INTERVAL_S = 1.0
CALL_TIMEOUT_S = 60.0
_ACTIONS: dict[ServiceAction, Action] = {
    ServiceAction.START: StartPooler(),
    ServiceAction.MONITOR: PingPooler(),
}


class PgbouncerDriver(UnitDriver[PgbouncerSettings], Proxy[PgbouncerSettings]):
    """Keeps a worker for each pooler of this node, and tells it the state of the database."""

    settings_type = PgbouncerSettings
    immutable_keys = ("listen", "user")
    change_notice = "the pooler gets the new settings without a restart; see `hamgr status`"
    rehearsal_modules = ("psycopg",)
    default_monitor = Monitor(interval=TimeSpan(SECOND), timeout=TimeSpan(20 * SECOND))

    @classmethod
    def validate(cls, services: Sequence[Service], issues: Issues) -> None:
        """Report configuration errors."""
        keys.validate(services, issues)

    @classmethod
    def identity(cls, settings: PgbouncerSettings) -> Hashable:
        """Identify a pooler by its listener."""
        return settings.listen

    @classmethod
    def stop_time(cls, settings: PgbouncerSettings) -> Duration:
        """Return 0, because a pooler has no data that a second instance could damage."""
        return 0

    @classmethod
    def offer(cls, settings: PgbouncerSettings) -> Offer:
        """Return the listener and the certificates."""
        with suppress(ValueError):  # `validate` reports it.
            address, port = parse_endpoint(settings.listen)
            files = (settings.cert_file, settings.server_ca_file)
            return Offer(port=port, address=address, certificates=files)
        return Offer()

    @classmethod
    def quiesce_use(cls, settings: PgbouncerSettings) -> QuiesceUse | None:
        """Take part in the moves of the database."""
        name = settings.database_group
        return QuiesceUse(int(settings.drain_timeout), name) if name else None

    @classmethod
    def profile(cls, settings: PgbouncerSettings) -> Profile:
        """Let transactions finish at a stop. Another program on the port does not fail the stop."""
        return Profile(
            user=settings.user,
            port=0,
            limits={"open_files": 65536, **settings.limits},
            stop_signal=signal.SIGINT,
            abort_signal=signal.SIGINT,
        )

    @classmethod
    def missing_prerequisites(cls, services: Sequence[Service]) -> Iterator[Diagnosis]:
        """Report a missing program, library, user or certificate."""
        yield from missing_systemd(services)
        for service in services:
            if not find_program():
                remedy = "install the package pgbouncer, and disable pgbouncer.service"
                yield Diagnosis(service.key, "driver", "pgbouncer is not installed", remedy)
            if find_spec("psycopg") is None:
                remedy = "install hamgr with the extra `postgresql`"
                yield Diagnosis(service.key, "driver", "psycopg is not installed", remedy)
            user = service.settings.user
            try:
                pwd.getpwnam(user)
            except KeyError:
                yield Diagnosis(service.key, "user", f"user {user} does not exist", "create it")
            for key in keys.FILE_KEYS:
                if (file := getattr(service.settings, key)) and not os.path.isfile(file):
                    remedy = "copy it to each node of the group, where root owns it"
                    yield Diagnosis(service.key, key, f"{file} does not exist", remedy)

    @classmethod
    def test_settings(
        cls, service: Service, old: PgbouncerSettings | None, directory: Path
    ) -> Iterator[Diagnosis]:
        """Report what would prevent the pooler's next start. Raises OSError for a certificate."""
        # The test runs as the pooler's user, who cannot enter `directory`.
        with TemporaryDirectory(prefix="hamgr-test-") as scratch:
            file = Path(scratch, "pgbouncer")

            def store(content: bytes) -> Path:
                write_file(file, content, durable=False)
                return file

            tls_values(service.settings, store)
            name = rejected_parameter(service.settings, file)
        if name:
            message = "the installed PgBouncer rejects the name or the value"
            yield Diagnosis(service.key, f"parameters.{name}", message, "see pgbouncer(5)")

    def __init__(self, context: DriverContext) -> None:
        super().__init__(context)
        context.runner.share_modules("psycopg", "hamgr.drivers.units.jobs")
        self._workers = ServiceWorkers(self._create_worker, self._keep_informed)
        self._primaries: dict[ServiceKey, NodeName] = {}
        """The node on which each pooler's database was last seen up."""

    def configure(self, services: Sequence[Service]) -> None:
        """Replace the services. The workers of removed services end."""
        super().configure(services)
        local = {each.key for each in services if self.context.node in each.nodes}
        self._workers.retain(local)

    async def start(self) -> None:
        """Start the workers."""
        await super().start()
        for service in self.services.values():
            if self.context.node in service.nodes:
                self._workers.ensure(service.key)

    async def close(self) -> None:
        """End the workers. The poolers keep running."""
        await self._workers.close()
        await super().close()

    def worker_problems(self) -> dict[ServiceKey, str]:
        """Return the services whose workers keep failing."""
        return self._workers.problems()

    async def execute(self, service: Service, effect: RunService) -> ActionResult:
        """Perform an action. A probe and a stop do not need the worker."""
        timeout_s = effect.timeout / SECOND
        is_monitor = effect.action is ServiceAction.MONITOR
        if effect.action is ServiceAction.STOP:
            grace_s = min(service.settings.drain_timeout / SECOND, timeout_s / 2)
            await processes.force_stop(self._unit(service), grace_s)
            return ActionResult(ok=True, state=ObservedState.STOPPED)
        if effect.action is not ServiceAction.START and not self._is_running(service):
            return ActionResult(not is_monitor, ObservedState.STOPPED, "pgbouncer is not running")
        try:
            if effect.action is not ServiceAction.PROBE:
                share = MONITOR_SHARE if is_monitor else 1
                await self._call(service, _ACTIONS[effect.action], timeout_s * share)
        except RequestFailedError as error:
            return ActionResult(ok=False, state=ObservedState.FAILED, reason=str(error))
        except WorkerError as error:
            if is_monitor:
                worker = self._workers.ensure(service.key)
                return self.monitor_without_worker(service, worker, error)
            return ActionResult(ok=False, reason=str(error))
        return ActionResult(ok=True, state=ObservedState.STARTED)

    async def quiesce(self, service: Service, group: QuiescedGroup, within_s: float) -> str | None:
        """Pause the pooler until the database is up again. Raises WorkerError."""
        if not self._is_running(service):
            return None
        # A worker that gets the request late must not pause the pooler after the move.
        return await self._call(service, Pause(within_s), within_s + ANSWER_S)

    async def release(self, service: Service, group: QuiescedGroup) -> None:
        """Resume the pooler. Raises WorkerError."""
        if self._is_running(service):
            await self._call(service, Resume(), CALL_TIMEOUT_S)

    def _unit(self, service: Service) -> Unit:
        unit = self.unit(service)
        assert unit is not None, "a pooler has a profile"
        return unit

    def _is_running(self, service: Service) -> bool:
        return bool(processes.members(self._unit(service).cgroup))

    def _create_worker(self, key: ServiceKey) -> Worker:
        self.report_details(key, ServiceDetails(warning="the pooler has not been examined yet"))
        return Worker(
            self.context.runner,
            "/".join(key),
            HANDLER,
            event_type=ServiceDetails,
            on_event=lambda details: self.report_details(key, details),
            on_lost=lambda reason: self.report_details(key, ServiceDetails(warning=reason)),
        )

    async def _keep_informed(self, key: ServiceKey, worker: Worker) -> None:
        sent = None
        due = 0.0
        while True:
            service = self.services[key]
            if (epoch := self._epoch(service)) != sent or time.monotonic() >= due:
                sent = epoch
                due = time.monotonic() + REPEAT_INTERVAL_S
                try:
                    await self._call(service, None, CALL_TIMEOUT_S)
                except WorkerError as error:
                    self.report_details(key, ServiceDetails(warning=str(error)))
            else:
                await self.context.topology_changed(due - time.monotonic())

    def _epoch(self, service: Service) -> Epoch | None:
        """Return `PoolerRequest.epoch`. Lost heartbeats do not prove that a primary is down."""
        topology = self.context.topology()
        name = service.settings.database_group
        if primary := topology.serving(name):
            self._primaries[service.key] = primary.node
            return primary.epoch
        instances = topology.instances(name)
        if instances is None or not topology.quorate or name in topology.maintenance:
            return None
        last = self._primaries.get(service.key)
        is_unreported = last in topology.online and all(each.node != last for each in instances)
        return None if is_unreported else 0

    def _host(self, service: Service, epoch: Epoch | None) -> str | None:
        """Return `PoolerSetup.host`. A former primary is not kept: it may return as a replica."""
        [group] = service.quiesced_groups
        if group.vips:
            return group.vips[0]
        if epoch:
            return dict(group.hosts).get(self._primaries[service.key])
        return None if epoch is None else ""

    def _authorities(self, service: Service) -> Iterator[bytes]:
        """Yield `PoolerSetup.authorities`. A database on only this node needs no verification."""
        context = self.context
        [group] = service.quiesced_groups
        for name in group.issuers if group.nodes != (context.node,) else ():
            own = service_keys(context.cluster_keys(), context.cluster, f"{group.name}.{name}")
            yield from map(authority_secret, own)

    async def _call(self, service: Service, action: Action | None, timeout_s: float) -> str | None:
        context = self.context
        ports = keys.server_ports(service)
        if not ports:
            raise WorkerError("the pooler's database has been removed from the configuration")
        epoch = self._epoch(service)
        setup = PoolerSetup(
            settings=to_builtins(service.settings, enc_hook=int),
            host=self._host(service, epoch),
            port=ports[0],
            authorities=tuple(self._authorities(service)),
            passwords=context.secrets.values(service),
            secret_error=context.secrets.error(service),
            directory=str(context.run_dir / "@".join(service.key)),
            unit=self._unit(service),
            in_maintenance=service.group in context.topology().maintenance,
        )
        request = PoolerRequest(setup, epoch, action)
        worker = self._workers.ensure(service.key)
        is_start = isinstance(action, StartPooler)
        call = worker.call(request, PoolerReply, timeout_s, fail_fast=True, repeatable=is_start)
        return (await call).obstacle
