"""The part of the load balancer drivers that runs in the agent."""

import asyncio
import contextlib
import os
import re
import shutil
import time
from collections.abc import Hashable, Iterator, Sequence
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from pkgutil import resolve_name
from typing import Any, ClassVar, TypeVar

from msgspec import to_builtins
from msgspec.structs import replace

from hamgr.adapters.attributes.store import Lifetime
from hamgr.adapters.process.capabilities import Capability
from hamgr.adapters.process.nft import run_nft
from hamgr.adapters.process.worker import RequestFailedError, Worker, WorkerError
from hamgr.drivers import draining
from hamgr.drivers.balancer import validate
from hamgr.drivers.balancer.connection_hold import ConnectionHold
from hamgr.drivers.balancer.messages import (
    OBSERVATION_TTL_S,
    POOL_FILE,
    BalancerAction,
    BalancerReport,
    BalancerSetup,
    Drain,
    Hold,
    SharedQueue,
    Update,
    buffer_unit,
)
from hamgr.drivers.balancer.pool import (
    BackendGroupState,
    candidates,
    is_single_server,
    replica_lags,
)
from hamgr.drivers.balancer.provider import ProviderError
from hamgr.drivers.balancer.settings import (
    Algorithm,
    AwsSettings,
    BackendRole,
    BalancerSettings,
    GcpSettings,
    HaproxySettings,
    NginxSettings,
    ProxySettings,
    parse_endpoint,
)
from hamgr.drivers.base import ActionResult, DriverContext
from hamgr.drivers.checks.settings import passing_attribute
from hamgr.drivers.protocols import Proxy
from hamgr.drivers.service_workers import ServiceWorkers
from hamgr.drivers.settings import (
    BackendGroup,
    BackendUse,
    Diagnosis,
    Monitor,
    Offer,
    QuiescedGroup,
    QuiesceUse,
    ServiceConfig,
    ServiceKey,
)
from hamgr.drivers.units.definition import Profile, missing_systemd, validate_limits
from hamgr.drivers.units.driver import MONITOR_SHARE, UnitDriver, worker_stop_time_s
from hamgr.model.effects import RunService
from hamgr.model.types import SECOND, Duration, GroupName, NodeName, ObservedState, ServiceAction
from hamgr.options.issues import Issues
from hamgr.options.values import TimeSpan
from hamgr.ports import ServiceDetails

HANDLER = "hamgr.drivers.balancer.worker:BalancerHandler"
LAG_INTERVAL_S = 0.05
"""How often the driver of a balancer for replicas compares their lags with the last ones."""
REPEAT_INTERVAL_S = OBSERVATION_TTL_S / 4
UPDATE_TIMEOUT_S = 60.0
HOLD_ANSWER_S = 2.0
NOTICE_TIMEOUT_S = 1.3
"""Slightly more than `proxy.NOTICE_S`. With the drain, it must fit into `quiescing.ANSWER_S`."""
LOCAL_DRAIN_TIME: Duration = 5 * SECOND
"""How long a planned move waits for the connections of a local proxy by default."""

SettingsT = TypeVar("SettingsT", bound=BalancerSettings)
ProxyT = TypeVar("ProxyT", bound=ProxySettings)


class BalancerDriver(UnitDriver[SettingsT], Proxy[SettingsT]):
    """Keeps a worker for each balancer of this node, and tells it the state of the backends."""

    accepts_secrets = False
    change_notice = "the balancer gets the new settings without a restart; see `hamgr status`"
    default_monitor = Monitor(interval=TimeSpan(SECOND), timeout=TimeSpan(20 * SECOND))
    provider: ClassVar[str]
    """The subclass of `provider.Provider`, as "module:class"."""

    @classmethod
    def algorithms(cls, settings: SettingsT) -> Sequence[Algorithm]:
        """Return the algorithms that are possible with the other settings."""
        return [each for each in Algorithm if each is not Algorithm.LEAST_RESPONSE_TIME]

    @classmethod
    def offer(cls, settings: SettingsT) -> Offer:
        """Require a working backend."""
        return Offer(is_balancer=True)

    @classmethod
    def backend_use(cls, settings: SettingsT) -> BackendUse | None:
        """Return the group to which the balancer sends traffic."""
        name = settings.backends.group
        return BackendUse(name, settings.drain_time) if name else None

    @classmethod
    def stop_time(cls, settings: SettingsT) -> Duration:
        """Return 0, because a balancer has no data that a second instance could damage."""
        return 0

    @classmethod
    def is_monitored_in_maintenance(cls, service: ServiceConfig[SettingsT]) -> bool:
        """Return False, because the worker observes the balancer."""
        return False

    def __init__(self, context: DriverContext) -> None:
        super().__init__(context)
        self._workers = ServiceWorkers(self._create_worker, self._keep_informed)
        self._settings: dict[ServiceKey, dict[str, Any]] = {}
        self._answered_at: dict[ServiceKey, float] = {}
        self._log_directory = os.environ.get("HAMGR_LOG_DIR") or context.state_dir

    def configure(self, services: Sequence[ServiceConfig[SettingsT]]) -> None:
        """Replace the services. The workers of removed services end."""
        super().configure(services)
        self._settings = {each.key: to_builtins(each.settings, enc_hook=int) for each in services}
        self._workers.retain([each.key for each in self._local_services()])

    async def start(self) -> None:
        """Start the workers, so that a failover does not wait for their imports."""
        await super().start()
        for service in self._local_services():
            self._workers.ensure(service.key)

    async def close(self) -> None:
        """End the workers. The proxies keep running with their last backends."""
        await self._workers.close()
        await super().close()

    def worker_problems(self) -> dict[ServiceKey, str]:
        """Return the services whose workers keep failing."""
        return self._workers.problems()

    async def execute(self, service: ServiceConfig[SettingsT], effect: RunService) -> ActionResult:
        """Pass an action to the worker."""
        if effect.action == ServiceAction.STOP:
            return await self._stop(service, effect)
        try:
            state = await self._act(service, effect)
        except RequestFailedError as error:
            return ActionResult(ok=False, state=ObservedState.FAILED, reason=str(error))
        except WorkerError as error:
            if effect.action == ServiceAction.MONITOR:
                worker = self._workers.ensure(service.key)
                return self.monitor_without_worker(service, worker, error)
            return ActionResult(ok=False, reason=str(error))
        self._answered_at[service.key] = time.monotonic()
        return ActionResult(ok=True, state=state)

    def observed_state(self, service: ServiceKey) -> ObservedState:
        """Return FAILED for a proxy that has a process, but does not answer its worker."""
        state = super().observed_state(service)
        has_failed = self.details.get(service, ServiceDetails()).observed is ObservedState.FAILED
        return ObservedState.FAILED if has_failed and state is ObservedState.STARTED else state

    async def _stop(self, service: ServiceConfig[SettingsT], effect: RunService) -> ActionResult:
        """Have the worker drain and stop the balancer. If that fails, the agent stops it."""
        worker = self._workers.ensure(service.key)
        setup = self._update(service).setup
        try:
            async with asyncio.timeout(worker_stop_time_s(effect)):
                return ActionResult(ok=True, state=await self._act(service, effect))
        except (WorkerError, TimeoutError) as error:
            cause = str(error) or "the worker does not answer"
        await worker.replace()
        if setup.unit and not (result := await self.force_stop(setup.unit, effect, cause)).ok:
            return result
        Path(setup.directory, POOL_FILE).unlink(missing_ok=True)  # noqa: ASYNC240 - in memory
        self._on_report(service.key, BalancerReport(ServiceDetails(), None))
        return ActionResult(ok=True, state=ObservedState.STOPPED)

    async def _act(self, service: ServiceConfig[SettingsT], effect: RunService) -> ObservedState:
        """Call the worker, and its replacement if it dies. Every action can be repeated."""
        timeout_s = effect.timeout / SECOND
        is_monitor = effect.action == ServiceAction.MONITOR
        return await self._workers.ensure(service.key).call(
            BalancerAction(self._update(service), effect.action, timeout_s),
            ObservedState,
            timeout_s * MONITOR_SHARE if is_monitor else timeout_s + 1,
            fail_fast=effect.action != ServiceAction.START,
            repeatable=not is_monitor,
        )

    def _local_services(self) -> list[ServiceConfig[SettingsT]]:
        return [each for each in self.services.values() if self.context.node in each.nodes]

    def _create_worker(self, key: ServiceKey) -> Worker:
        return Worker(
            self.context.runner,
            "/".join(key),
            HANDLER,
            event_type=BalancerReport,
            on_event=lambda report: self._on_report(key, report),
            on_lost=lambda reason: self.report_details(key, ServiceDetails(problem=reason)),
        )

    async def _keep_informed(self, key: ServiceKey, worker: Worker) -> None:
        sent = None
        due = 0.0
        while True:
            update = self._update(self.services[key])
            # Each action carries an update, so a service with a monitor needs no repetitions.
            due = max(due, self._answered_at.get(key, 0.0) + REPEAT_INTERVAL_S)
            if update != sent or time.monotonic() >= due:
                sent = update
                due = time.monotonic() + REPEAT_INTERVAL_S
                try:
                    await worker.call(update, type(None), UPDATE_TIMEOUT_S)
                except WorkerError as error:
                    self.report_details(key, ServiceDetails(problem=str(error)))
            elif self.services[key].settings.backends.role == BackendRole.REPLICAS:
                await asyncio.sleep(LAG_INTERVAL_S)
            else:
                await self.context.topology_changed(due - time.monotonic())

    def _update(self, service: ServiceConfig[SettingsT]) -> Update:
        topology = self.context.topology()
        group = service.backend_group
        setup = BalancerSetup(
            name=service.name,
            provider=self.provider,
            settings=self._settings[service.key],
            group=group,
            node=self.context.node,
            directory=str(self.context.run_dir / "@".join(service.key)),
            access_log=f"{self._log_directory}/{'@'.join(service.key)}.log",
            unit=self.unit(service),
            queue=self._shared_queue(service),
            listens_on_vip=self._listens_on_vip(service),
            paused=service.group in topology.maintenance,
        )
        if group is None:
            return Update(setup, BackendGroupState(is_quorate=topology.quorate))
        instances = topology.instances(group.name)
        needs_lags = service.settings.backends.role == BackendRole.REPLICAS and group.database
        summary = self.context.summary((group.name, group.database)) if needs_lags else None
        return Update(
            setup,
            BackendGroupState(
                is_quorate=topology.quorate and instances is not None,
                in_maintenance=group.name in topology.maintenance,
                is_closed=group.name in topology.closed,
                is_expected=not topology.refuses_clients(group.name),
                instances=instances or (),
                failing=self._nodes_with(group, draining.RequestFault.FAILS_REQUESTS),
                unverified=self._unverified_nodes(group),
                forbidden=self._nodes_with(group, draining.RequestFault.FORBIDS_REQUESTS),
                lags=replica_lags(summary, group) if needs_lags else None,
            ),
        )

    def _shared_queue(self, service: ServiceConfig[SettingsT]) -> SharedQueue:
        return SharedQueue()

    def _listens_on_vip(self, service: ServiceConfig[SettingsT]) -> bool:
        listen = getattr(service.settings, "listen", "")
        return listen.rpartition(":")[0].strip("[]") in service.vips

    def _nodes_with(
        self, group: BackendGroup, fault: draining.RequestFault
    ) -> tuple[NodeName, ...]:
        applies = group.clone or is_single_server(group)
        names = [*map(draining.fault_attribute, group.services)] if applies else []
        return tuple(node for node in group.addresses if fault in self._values(node, names))

    def _unverified_nodes(self, group: BackendGroup) -> tuple[NodeName, ...]:
        names = [*map(passing_attribute, group.checked_services)]
        return tuple(node for node in group.addresses if None in self._values(node, names))

    def _values(self, node: NodeName, names: Sequence[str]) -> list[str | None]:
        return [self.context.attributes.get(node, name, Lifetime.REBOOT) for name in names]

    def _on_report(self, key: ServiceKey, report: BalancerReport) -> None:
        if self._workers.get(key) is not None:
            self.report_details(key, report.details)
            if self.services[key].backend_group is not None:
                draining.publish(self.context.attributes, self.context.node, key, report.in_use)


class ProxyDriver(BalancerDriver[ProxyT]):
    """A proxy on the cluster's nodes."""

    program: ClassVar[str]
    own_key: ClassVar[str]
    """The key that selects the user's own configuration."""

    @classmethod
    def algorithms(cls, settings: ProxyT) -> Sequence[Algorithm]:
        """Response times exist only for HTTP."""
        return tuple(Algorithm) if settings.is_http else super().algorithms(settings)

    @classmethod
    def validate(cls, services: Sequence[ServiceConfig[ProxyT]], issues: Issues) -> None:
        """Report configuration errors."""
        for index, service in enumerate(services):
            validate.check_balancer(service, cls.algorithms(service.settings), issues)
            validate.check_proxy(service, cls.own_key, issues)
            validate_limits(service, issues)
            for other in services[:index]:
                identity = cls.identity(other.settings)
                is_same = identity is not None and identity == cls.identity(service.settings)
                is_same |= validate.share_port(service.settings, other.settings)
                if is_same and {*other.nodes} & {*service.nodes}:
                    issues.error(
                        (*service.path, "listen" if service.settings.listen else cls.own_key),
                        f"is already used by service {other.name} of group {other.group}; "
                        "choose another one",
                    )

    @classmethod
    def identity(cls, settings: ProxyT) -> Hashable | None:
        """Identify a proxy by its listener."""
        return settings.listen or None

    @classmethod
    def offer(cls, settings: ProxyT) -> Offer:
        """Return the listener of a generated configuration."""
        address, port = parse_endpoint(settings.listen) if settings.listen else ("::", 0)
        return Offer(
            port=port,
            other_ports=settings.ports[1:] if port else (),
            address=address,
            certificates=(settings.cert_file,),
            is_balancer=True,
        )

    @classmethod
    def profile(cls, settings: ProxyT) -> Profile | None:
        """Like Debian's units, start the proxy as root. It changes its user itself."""
        if not settings.listen:
            return None
        address, port = parse_endpoint(settings.listen)
        return Profile(port=port, address=address, limits=settings.limits, is_forking=True)

    @classmethod
    def capabilities(cls, settings: ProxyT) -> frozenset[Capability]:
        """Return CAP_NET_BIND_SERVICE for a privileged port."""
        is_privileged = settings.listen and min(settings.ports) < 1024
        return frozenset({Capability.CAP_NET_BIND_SERVICE} if is_privileged else ())

    @classmethod
    def missing_prerequisites(
        cls, services: Sequence[ServiceConfig[ProxyT]]
    ) -> Iterator[Diagnosis]:
        """Report a missing program or certificate."""
        yield from missing_systemd([each for each in services if each.settings.listen])
        for service in services:
            if not (shutil.which(cls.program) or shutil.which(cls.program, path="/usr/sbin")):
                message = f"{cls.program} is not installed"
                yield Diagnosis(
                    service.key, "driver", message, f"install the package {cls.program}"
                )
            for key in ("cert_file", "key_file"):
                if (file := getattr(service.settings, key)) and not os.path.isfile(file):
                    remedy = "copy it to each node of the group"
                    yield Diagnosis(service.key, key, f"{file} does not exist", remedy)

    @classmethod
    def test_settings(
        cls, service: ServiceConfig[ProxyT], old: ProxyT | None, directory: Path
    ) -> Iterator[Diagnosis]:
        """Have the proxy validate the configuration that hamgr would generate."""
        settings = service.settings
        if not settings.listen:
            return
        # `nginx -t` binds the address, which may be a VIP on another node.
        listen = f"0.0.0.0:{parse_endpoint(settings.listen)[1]}"
        # An application's certificate for the other nodes is generated after this test.
        changes = {"listen": listen, "peer_cert_file": ""}
        setup = BalancerSetup(
            name=service.name,
            provider=cls.provider,
            settings=to_builtins(settings, enc_hook=int) | changes,
            group=service.backend_group,
            directory=str(directory),
        )
        directory.mkdir(exist_ok=True)
        try:
            resolve_name(cls.provider)(setup).dry_run(candidates(settings.backends, setup.group))
        except ProviderError as error:
            # Without the process ID, equal errors of several nodes are shown once.
            cause = re.sub(r" +\(\d+\) :", "", str(error))
            message = f"{cls.program} rejects the generated configuration: {cause}"
            key = "directives" if settings.directives else "listen"
            yield Diagnosis(service.key, key, message, "correct the setting")

    @classmethod
    def detection_time(cls, settings: ProxyT) -> Duration:
        """Return the time in which the proxy gives up a backend."""
        check = settings.health_check
        return check.fall * check.interval + check.timeout

    @classmethod
    def quiesce_use(cls, settings: ProxyT) -> QuiesceUse | None:
        """Drain the VIPs of a generated configuration."""
        with contextlib.suppress(ValueError):
            if settings.ports and settings.vip_drain_time:
                return QuiesceUse(settings.vip_drain_time)
        return None

    def __init__(self, context: DriverContext) -> None:
        super().__init__(context)
        self._holds: dict[str, ConnectionHold] = {}

    async def quiesce(
        self, service: ServiceConfig[ProxyT], group: QuiescedGroup, within_s: float
    ) -> str | None:
        """Delay new connections to the VIPs, and end the others. Raises OSError and WorkerError."""

        def stays() -> bool:
            instances = self.context.topology().instances(group.name) or ()
            return any(
                each.node == self.context.node and (each.up or each.epoch) for each in instances
            )

        async def drain(time_s: float | None, timeout_s: float) -> int:
            request = Drain(self._update(service), group.vips, time_s)
            return await self._workers.ensure(service.key).call(request, int, timeout_s)

        hold = self._hold(service, group)
        if service.settings.is_http and not hold.is_active:
            # A failed worker must not prevent the hold, which needs none.
            with contextlib.suppress(WorkerError):
                await drain(None, NOTICE_TIMEOUT_S)
        await hold.begin(group.vips, service.settings.ports, within_s, stays)
        if count := await drain(within_s, UPDATE_TIMEOUT_S):
            return f"{count} of its connections outlasted vip_drain_timeout; consider raising it"
        return None

    async def release(self, service: ServiceConfig[ProxyT], group: QuiescedGroup) -> None:
        """Admit new connections to the VIPs."""
        await self._hold(service, group).end()

    async def close(self) -> None:
        """End the workers. The kernel ends the holds."""
        for hold in self._holds.values():
            hold.abandon()
        await super().close()

    def _hold(self, service: ServiceConfig[ProxyT], group: QuiescedGroup) -> ConnectionHold:
        name = " ".join((*service.key, group.name))
        if name not in self._holds:
            self._holds[name] = ConnectionHold(name, partial(run_nft, self.context.runner))
        return self._holds[name]


class HaproxyDriver(ProxyDriver[HaproxySettings]):
    """Runs HAProxy, or manages the servers of one backend in the user's HAProxy."""

    settings_type = HaproxySettings
    immutable_keys = ("protocol", "socket", "backend")
    provider = "hamgr.drivers.balancer.haproxy:Haproxy"
    program = "haproxy"
    own_key = "socket"

    @classmethod
    def algorithms(cls, settings: HaproxySettings) -> Sequence[Algorithm]:
        """The runtime API can change weights, but not the algorithm of the user's backend."""
        possible = super().algorithms(settings)
        fixed = (Algorithm.LEAST_CONNECTIONS, Algorithm.IP_HASH) if settings.socket else ()
        return [each for each in possible if each not in fixed]

    @classmethod
    def validate(cls, services: Sequence[ServiceConfig[HaproxySettings]], issues: Issues) -> None:
        """Also check the keys that only HAProxy has."""
        super().validate(services, issues)
        for service in services:
            validate.check_haproxy(service, issues)

    @classmethod
    def offer(cls, settings: HaproxySettings) -> Offer:
        """Close the shared queue to other hosts, which could bypass the proxy's rules there."""
        offer = super().offer(settings)
        if not settings.queue_port:
            return offer
        ports = (settings.queue_port,)
        return replace(offer, private_ports=ports, other_ports=offer.other_ports + ports)

    def service_control_groups(self, group: GroupName, service: str) -> list[str]:
        """Include the buffer, which a restart of the proxy also restarts."""
        own = super().service_control_groups(group, service)
        has_buffer = own and self.services[group, service].settings.max_requests
        return [*own, *map(buffer_unit, own)] if has_buffer else own

    def _shared_queue(self, service: ServiceConfig[HaproxySettings]) -> SharedQueue:
        """Choose the node of the VIP if possible, so that its users depend on no further proxy."""
        if not service.settings.queue_port:
            return SharedQueue()
        topology = self.context.topology()
        instances = topology.instances(service.group) or ()
        running = [each.node for each in instances if each.up]
        staying = [each.node for each in instances if each.up and not each.leaving]
        holders = (topology.serving(group.name) for group in service.quiesced_groups)
        preferred = [each.node for each in holders if each and each.node in running]
        ring = service.settings.backends.ring
        others = [node for node in service.nodes if node != self.context.node]
        return SharedQueue(
            peers={node: service.addresses[node][ring - 1] for node in others},
            node=min(preferred or staying, default=""),
            unreachable=tuple(node for node in others if node not in topology.reachable),
        )

    @classmethod
    def quiesce_use(cls, settings: HaproxySettings) -> QuiesceUse | None:
        """Have a local proxy take part in the moves of its backend, as a pooler does."""
        if not settings.is_local_proxy:
            return super().quiesce_use(settings)
        timeout = LOCAL_DRAIN_TIME if settings.drain_timeout is None else settings.drain_time
        timeout = min(timeout, 2 * LOCAL_DRAIN_TIME)  # A hold ends after `haproxy.WAIT_S`.
        return QuiesceUse(timeout, settings.backends.group, settings.backends.ring)

    async def quiesce(
        self, service: ServiceConfig[HaproxySettings], group: QuiescedGroup, within_s: float
    ) -> str | None:
        """Make new connections wait, and let the others end. Raises OSError and WorkerError."""
        if not group.is_pooled:
            return await super().quiesce(service, group, within_s)
        if count := await self._hold_local(service, within_s):
            return f"{count} of its connections have not ended; raise drain_timeout if they would"
        return None

    async def release(self, service: ServiceConfig[HaproxySettings], group: QuiescedGroup) -> None:
        """Admit new connections. Raises WorkerError."""
        if group.is_pooled:
            await self._hold_local(service, None)
        else:
            await super().release(service, group)

    async def _hold_local(
        self, service: ServiceConfig[HaproxySettings], within_s: float | None
    ) -> int:
        # A worker that gets the request late must not hold the connections after the move.
        request = Hold(self._update(service), within_s)
        timeout_s = (within_s or 0) + HOLD_ANSWER_S
        return await self._workers.ensure(service.key).call(request, int, timeout_s, fail_fast=True)


class NginxDriver(ProxyDriver[NginxSettings]):
    """Runs NGINX, or manages one upstream in the user's NGINX."""

    settings_type = NginxSettings
    immutable_keys = ("protocol", "upstream_file", "user")
    provider = "hamgr.drivers.balancer.nginx:Nginx"
    program = "nginx"
    own_key = "upstream_file"

    @classmethod
    def validate(cls, services: Sequence[ServiceConfig[NginxSettings]], issues: Issues) -> None:
        """Also report what NGINX cannot do."""
        super().validate(services, issues)
        for service in services:
            validate.check_nginx(service, issues)

    @classmethod
    def identity(cls, settings: NginxSettings) -> Hashable | None:
        """Identify a proxy by its listener or its upstream file."""
        return settings.listen or settings.upstream_file or None

    @classmethod
    def capabilities(cls, settings: NginxSettings) -> frozenset[Capability]:
        """`nginx -t` opens the logs and the listeners of the user's configuration."""
        if settings.upstream_file:
            return frozenset({Capability.CAP_DAC_OVERRIDE, Capability.CAP_NET_BIND_SERVICE})
        return super().capabilities(settings)


class CloudDriver(BalancerDriver[SettingsT]):
    """A cloud's balancer, which the holder of the service's group controls."""

    library: ClassVar[str]
    extra: ClassVar[str]

    @classmethod
    def validate(cls, services: Sequence[ServiceConfig[SettingsT]], issues: Issues) -> None:
        """Report configuration errors."""
        for service in services:
            is_valid = validate.check_balancer(service, cls.algorithms(service.settings), issues)
            validate.check_cloud(service, is_valid, issues)

    @classmethod
    def missing_prerequisites(
        cls, services: Sequence[ServiceConfig[SettingsT]]
    ) -> Iterator[Diagnosis]:
        """Report a missing SDK."""
        for service in services if find_spec(cls.library) is None else ():
            remedy = f"install hamgr with the extra `{cls.extra}`"
            yield Diagnosis(service.key, "driver", f"{cls.library} is not installed", remedy)


class AwsDriver(CloudDriver[AwsSettings]):
    """Manages the targets of an Amazon ELB target group."""

    settings_type = AwsSettings
    immutable_keys = ("protocol", "target_group")
    provider = "hamgr.drivers.balancer.aws:Aws"
    library = "boto3"
    extra = "aws"

    @classmethod
    def algorithms(cls, settings: AwsSettings) -> Sequence[Algorithm]:
        """Return the algorithms of an Application or a Network Load Balancer."""
        if settings.is_http:
            return (Algorithm.ROUND_ROBIN, Algorithm.LEAST_CONNECTIONS)
        return (Algorithm.IP_HASH,)


class GcpDriver(CloudDriver[GcpSettings]):
    """Manages the endpoints of Google Cloud network endpoint groups."""

    settings_type = GcpSettings
    immutable_keys = ("protocol", "project", "endpoint_group")
    provider = "hamgr.drivers.balancer.gcp:Gcp"
    library = "googleapiclient"
    extra = "gcp"
