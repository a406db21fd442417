"""Keeps one balancer in line with the desired backends, and times their draining."""

import logging
import threading
import time
from collections import Counter
from collections.abc import Mapping
from contextlib import nullcontext, suppress
from importlib import import_module
from pathlib import Path
from typing import Any

from msgspec import MsgspecError, json
from msgspec.structs import replace

from hamgr.drivers.balancer.messages import (
    OBSERVATION_TTL_S,
    POOL_FILE,
    BalancerReport,
    Drain,
    Update,
)
from hamgr.drivers.balancer.pool import (
    Backend,
    BackendGroupState,
    DesiredUse,
    Pool,
    desired_backends,
    role_of,
)
from hamgr.drivers.balancer.provider import (
    BackendHealth,
    BackendTraffic,
    NotInstalledError,
    Provider,
    ProviderError,
)
from hamgr.drivers.balancer.proxy import ProxyProvider, accepts_connection, wait_until
from hamgr.drivers.balancer.request_errors import RequestErrors, are_errors_from_queue
from hamgr.drivers.balancer.settings import BackendRole, HealthCheck, ProxySettings
from hamgr.drivers.balancer.weights import Weights
from hamgr.files import write_file
from hamgr.model.types import SECOND, Epoch, ObservedState
from hamgr.ports import BackendState, BackendStatus, ServiceDetails

log = logging.getLogger(__name__)

RATE_WINDOW_S = 1.0
STOPPED = BalancerReport(ServiceDetails(), None)


class BalancerReconciler:
    """One balancer. `act` and `step` block, and may be called from different threads."""

    def __init__(self, update: Update) -> None:
        """Load the provider. Raises NotInstalledError."""
        module, _, name = update.setup.provider.partition(":")
        try:
            self.provider: Provider[Any] = getattr(import_module(module), name)(update.setup)
        except ImportError as error:
            remedy = "install hamgr with the extra `aws` or `gcp`"
            raise NotInstalledError(f"{error}; {remedy}") from None
        self._lock = threading.Lock()
        self._file: Path = self.provider.directory / POOL_FILE
        """The last pool, for the next worker. The file exists while the service is started."""
        self._pool: Pool = ()
        with suppress(OSError, MsgspecError):
            self._pool = json.decode(self._file.read_bytes(), type=Pool)
        self._left_at: dict[str, float] = {}
        """When each inactive backend left the pool, by endpoint."""
        self._closed: set[str] = set()
        self._used = _active_endpoints(self._pool)
        """The endpoints that have been active, and whose connections have not been closed since."""
        self._weights = Weights()
        self._request_errors = RequestErrors()
        self._unchecked: set[str] = set()
        """The backends that have joined the pool, and await their first check by the worker."""
        self._failing: set[str] = set()
        self._streaks = Counter[str]()
        """The number of consecutive samples that contradict `_failing`, by name."""
        self._rates: dict[str, tuple[float, int, float]] = {}
        """The time and the request counter at the end of the last window, and its rate."""
        self._held_under: Epoch | None = None
        """While a local proxy holds new connections, the epoch of the primary that is to move."""
        self._problem = ""
        self.report = STOPPED
        self._has_failed = False
        self.interval_s = self.provider.interval_s
        """The time after which `step` should be called again."""
        self.use(update)

    def use(self, update: Update) -> None:
        """Record the agent's latest configuration and observation."""
        self._update = update
        self._updated_at = time.monotonic()

    @property
    def is_started(self) -> bool:
        """Whether the service has been started, possibly by an earlier worker."""
        return self._file.exists()

    def act(self, action: str, timeout_s: float) -> ObservedState:
        """Perform a service action. Raises ProviderError or OSError if it fails."""
        provider = self.provider
        if action in ("monitor", "probe"):
            failure = provider.failure() if self.is_started else "the balancer is stopped"
            self._has_failed = bool(failure)
            if failure and action == "monitor":
                raise ProviderError(failure)
            if not self.is_started:
                return ObservedState.STOPPED
            return ObservedState.FAILED if failure else ObservedState.STARTED
        # A call to a cloud can take long, and must not delay a failover.
        with nullcontext() if provider.is_shared else self._lock:
            provider.use(self._update.setup)
            self.report = STOPPED
            if action == "stop":
                # A hung proxy finishes no connection, so waiting would only prolong the outage.
                drain_s = 0 if self._has_failed else provider.settings.drain_time / SECOND
                provider.stop(min(drain_s, timeout_s / 2))
                self._file.unlink(missing_ok=True)
                return ObservedState.STOPPED
            for directory in (provider.directory.parent, provider.directory):
                directory.mkdir(exist_ok=True)
                directory.chmod(0o711)
            self._pool = ()
            self._failing = set()
            self._unchecked = set()
            self._has_failed = False
            write_file(self._file, b"[]", 0o644, durable=False)
            pool = self._desired(self._observation())
            self._used = _active_endpoints(pool)
            provider.start(pool)
            return ObservedState.STARTED

    def step(self) -> None:
        """Reconcile the balancer once, and update `report`."""
        is_unmonitored = self._update.setup.paused and self.is_started
        failure = self.provider.failure() if is_unmonitored else None
        with self._lock:
            observation = self._observation()
            provider = self.provider
            if not self.is_started or (provider.is_shared and not observation.is_quorate):
                self._forget_states()
                return
            provider.use(self._update.setup)
            pool = self._desired(observation)
            self._remember(pool)
            problems = []
            try:
                if failure:
                    raise ProviderError(failure)
                provider.expect_backend(pool, is_expected=observation.is_expected)
                self._describe(*self._apply(pool))
                if self._held_under not in (None, observation.serving_epoch):
                    self._set_hold(None)  # Without a backend, the connections continue to wait.
            except (ProviderError, OSError) as error:
                self._forget_states()
                self.interval_s = max(provider.transition_interval_s, 1.0)
                problems.append(f"cannot update the backends: {error}")
            try:
                if not provider.setup.paused:
                    provider.configure(self._checked(pool))
            except (ProviderError, OSError) as error:
                problems.append(f"the former settings remain in use: {error}")
            problems += provider.problems()
            self._report_problems(problems, has_failed=bool(failure))

    def drain(self, request: Drain, cancelled: threading.Event) -> int:
        """Perform `ProxyProvider.drain`. The backends continue to follow the cluster meanwhile."""
        proxy = self.provider
        if not (isinstance(proxy, ProxyProvider) and self.is_started):
            return 0
        if request.within_s is None:
            proxy.announce_drain(request.vips)
            return 0

        def replace_processes() -> None:
            with self._lock:
                if self.is_started and not (proxy.setup.paused or cancelled.is_set()):
                    proxy.replace_processes(self._checked(self._pool))

        return proxy.drain(request.vips, request.within_s, replace_processes, cancelled.is_set)

    def hold(self, within_s: float | None) -> int:
        """Perform `Hold`. Raises ProviderError or OSError."""

        def connections() -> int:
            with self._lock:
                traffic = self._apply(self._pool)[1] if self.is_started else {}
            return sum(each.connections or 0 for each in traffic.values())

        with self._lock:
            if not self.is_started:
                return 0
            self._set_hold(None if within_s is None else self._observation().serving_epoch or None)
        is_drained = not within_s or wait_until(lambda: not connections(), within_s)
        return 0 if is_drained else connections()

    def _set_hold(self, epoch: Epoch | None) -> None:
        self.provider.set_holding(epoch is not None)
        self._held_under = epoch

    def probe_targets(self) -> tuple[HealthCheck, Pool]:
        """Return the health check, and the backends on which the worker has to run it."""
        settings = self.provider.settings
        if not isinstance(settings, ProxySettings):
            return HealthCheck(), ()
        is_needed = self.is_started and (
            settings.has_weights or not self.provider.has_health_checks
        )
        return settings.health_check, tuple(b for b in self._pool if b.is_active and is_needed)

    def record_probes(self, check: HealthCheck, latencies_s: Mapping[str, float | None]) -> None:
        """Record one round of health checks by backend name. None stands for a failure."""
        self._weights.add({name: time for name, time in latencies_s.items() if time is not None})
        failing = self._failing & latencies_s.keys()
        for name, latency in latencies_s.items():
            if latency is None and name in self._unchecked:
                failing.add(name)
            contradicts = (latency is None) != (name in failing)
            self._streaks[name] = self._streaks[name] + 1 if contradicts else 0
            if self._streaks[name] >= (check.rise if name in failing else check.fall):
                failing ^= {name}
                self._streaks[name] = 0
        self._failing = set() if self.provider.has_health_checks else failing
        self._unchecked.difference_update(latencies_s)

    def _observation(self) -> BackendGroupState:
        is_fresh = time.monotonic() - self._updated_at < OBSERVATION_TTL_S
        return self._update.observation if is_fresh else BackendGroupState()

    def _desired(self, observation: BackendGroupState) -> Pool:
        """Return the desired backends with their weights, and removed ones that are draining."""
        settings = self.provider.settings
        previous = {each.name for each in self._pool if each.is_active} if self._pool else None
        pool = desired_backends(settings.backends, self.provider.setup.group, observation, previous)
        if settings.has_weights:
            pool = tuple(replace(each, weight=self._weights.of(each.name)) for each in pool)
        names = {each.name for each in pool}
        endpoints = {each.endpoint for each in pool}
        removed = (
            replace(each, desired=DesiredUse.DRAIN, name=each.endpoint if is_reused else each.name)
            for each in self._pool
            if each.endpoint not in endpoints and each.endpoint not in self._closed
            for is_reused in [each.name in names]
        )
        return (*pool, *removed)

    def _remember(self, pool: Pool) -> None:
        if pool == self._pool:
            return
        before, after = ([b.name for b in each if b.is_active] for each in (self._pool, pool))
        if before != after:
            log.info(
                "%s: the backends are %s", self.provider.setup.name, ", ".join(after) or "none"
            )
        if self._pool and not self.provider.has_health_checks:
            self._unchecked.update({*after} - {*before})
        self._pool = pool
        # Mode r+ cannot recreate the file after a concurrent stop.
        with suppress(OSError), self._file.open("r+b") as file:
            file.write(json.encode(pool))
            file.truncate()

    def _checked(self, pool: Pool) -> Pool:
        """Return the pool with only the backends that have passed the worker's checks, if any."""
        failing = self._unchecked.copy() | self._failing
        if all(each.name in failing for each in pool if each.is_active):
            return pool
        return tuple(
            replace(each, desired=DesiredUse.DRAIN)
            if each.is_active and each.name in failing
            else each
            for each in pool
        )

    def _apply(self, pool: Pool) -> tuple[Pool, dict[str, BackendTraffic]]:
        """Apply the pool, and close the connections of the backends that are dead or overdue."""
        now = time.monotonic()
        provider = self.provider
        self._left_at = {
            each.endpoint: self._left_at.get(each.endpoint, now)
            for each in pool
            if not each.is_active
        }
        is_primary = (
            role_of(provider.settings.backends, provider.setup.group) is BackendRole.PRIMARY
        )

        def is_due(backend: Backend) -> bool:
            is_overdue = (
                now - self._left_at[backend.endpoint] >= provider.settings.drain_time / SECOND
            )
            is_overdue |= self._held_under is not None  # They have had their time.
            return is_overdue or (is_primary and backend.desired is DesiredUse.CLOSE)

        def with_closed(closed: set[str]) -> Pool:
            return tuple(
                replace(
                    each, desired=DesiredUse.CLOSE if each.endpoint in closed else DesiredUse.DRAIN
                )
                if not each.is_active
                else each
                for each in pool
            )

        closed = self._closed & self._left_at.keys()
        closed |= {each.endpoint for each in pool if not each.is_active and is_due(each)}
        traffic = provider.apply(self._checked(with_closed(closed)))
        # A node also becomes unreachable if only its agent fails. Its requests can then finish.
        if dead := {
            each.endpoint
            for each in pool
            if each.desired is DesiredUse.CLOSE and each.endpoint not in closed
            if traffic[each.name].connections
            if not accepts_connection(each.host, provider.port_of(each))
        }:
            closed |= dead
            traffic = provider.apply(self._checked(with_closed(closed)))
        if is_primary and self._used & closed:
            # Only the former primary can have had connections before this change.
            provider.close_old_connections()
        self._used = (self._used | _active_endpoints(pool)) - closed
        self._closed = closed
        return with_closed(closed), traffic

    def _describe(self, pool: Pool, traffic: Mapping[str, BackendTraffic]) -> None:
        rows = tuple(self._row(each, traffic[each.name]) for each in pool)
        is_changing = any(row.state in ("draining", BackendHealth.STARTING) for row in rows)
        provider = self.provider
        self.interval_s = provider.transition_interval_s if is_changing else provider.interval_s
        in_use = tuple(row.name for row in rows if row.state != "out")
        source = provider.settings.backends.group or None
        details = ServiceDetails(
            values={"backends": source, "unserved": provider.unserved or None},
            backends=rows,
            traffic=provider.user_traffic(pool),
        )
        self.report = BalancerReport(details, in_use)

    def _forget_states(self) -> None:
        """Report no backends, because their state is unknown. They may still be in use."""
        details = replace(self.report.details, backends=(), traffic=None)
        self.report = replace(self.report, details=details)

    def _row(self, backend: Backend, traffic: BackendTraffic) -> BackendStatus:
        if backend.is_active and backend.name in self._unchecked:
            state = str(BackendHealth.STARTING)
        elif backend.is_active:
            state = str(BackendHealth.DOWN if backend.name in self._failing else traffic.health)
        else:
            is_draining = backend.desired is DesiredUse.DRAIN and traffic.connections != 0
            state = "draining" if is_draining else "out"
        return BackendStatus(
            name=backend.name,
            address=backend.endpoint,
            state=BackendState(state),
            weight=traffic.weight,
            connections=traffic.connections,
            requests=traffic.requests,
            errors=traffic.errors,
            requests_per_s=self._rate(backend.name, traffic.requests),
            response_time_ms=traffic.response_time_ms,
        )

    def _rate(self, name: str, requests: int | None) -> float | None:
        if requests is None:
            return None
        now = time.monotonic()
        then, earlier, rate = self._rates.setdefault(name, (now, requests, 0.0))
        if now - then >= RATE_WINDOW_S:
            rate = round(max(0, requests - earlier) / (now - then), 1)
            self._rates[name] = (now, requests, rate)
        return rate

    def _report_problems(self, problems: list[str], *, has_failed: bool) -> None:
        if (problem := "; ".join(problems)) and problem != self._problem:
            log.error("%s: %s", self.provider.setup.name, problem)
        self._problem = problem
        details = self.report.details
        states = {row.name: row.state for row in details.backends}
        failing = self._request_errors.failing(details.backends, time.monotonic())
        if failing and not are_errors_from_queue(details.traffic):
            problems.append(f"most requests to {', '.join(failing)} fail; see the backend's log")
        if down := [name for name, state in states.items() if state == BackendState.DOWN]:
            problems.append(f"the health check fails for {', '.join(down)}")
        elif states and not {BackendHealth.UP, BackendHealth.STARTING}.intersection(
            states.values()
        ):
            problems.append("no backend is available")
        observed = ObservedState.FAILED if has_failed else ObservedState.UNKNOWN
        details = replace(details, problem="; ".join(problems), observed=observed)
        self.report = replace(self.report, details=details)


def _active_endpoints(pool: Pool) -> set[str]:
    return {each.endpoint for each in pool if each.is_active}
