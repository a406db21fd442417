"""The entry point of a balancer's worker process."""

import asyncio
import logging
import os
import threading
import time
from collections.abc import Callable
from contextlib import closing, nullcontext, suppress
from http.client import HTTPConnection, HTTPException

from msgspec import Struct

from hamgr.adapters.process.worker_server import Handler, abandonable, run_blocking
from hamgr.adapters.runtime.periodic import until_next_period
from hamgr.drivers.balancer.messages import BalancerAction, BalancerReport, Drain, Hold, Update
from hamgr.drivers.balancer.pool import Backend
from hamgr.drivers.balancer.provider import NotInstalledError
from hamgr.drivers.balancer.reconciler import STOPPED, BalancerReconciler
from hamgr.drivers.balancer.settings import HealthCheck
from hamgr.drivers.checks.settings import BODY_BYTES_MAX
from hamgr.model.types import SECOND, ObservedState

log = logging.getLogger(__name__)

Request = Update | BalancerAction | Drain | Hold


class BalancerHandler(Handler):
    """Reconciles one balancer whenever the agent reports a change, and periodically."""

    request_type = Request

    def __init__(self, push: Callable[[Struct], None]) -> None:
        super().__init__(push)
        self._reconciler: BalancerReconciler | None = None
        self._loading = asyncio.Lock()
        self._acting = asyncio.Lock()
        """Keeps the thread of a cancelled start from running after the stop that follows it."""
        self._changed = asyncio.Event()
        self._update: Update | None = None
        self._pushed: BalancerReport | None = None
        self._tasks: list[asyncio.Task[None]] = []

    async def handle(self, request: Request) -> ObservedState | int | None:
        """Record an update, and return the result of an action."""
        update = request if isinstance(request, Update) else request.update
        try:
            reconciler = await self._load(update)
        except NotInstalledError:
            # Nothing can have been started, and a failed stop could get the node fenced.
            if isinstance(request, BalancerAction) and request.action in ("probe", "stop"):
                return ObservedState.STOPPED
            raise
        reconciler.use(update)
        if update != self._update:
            self._update = update
            self._changed.set()
        if isinstance(request, Update):
            return None
        if isinstance(request, Hold):
            return await run_blocking(lambda: reconciler.hold(request.within_s))
        if isinstance(request, Drain):
            cancelled = threading.Event()
            try:
                return await abandonable(run_blocking(lambda: reconciler.drain(request, cancelled)))
            finally:
                cancelled.set()
        try:
            async with nullcontext() if request.action in ("monitor", "probe") else self._acting:
                return await run_blocking(lambda: reconciler.act(request.action, request.timeout_s))
        finally:
            if request.action != "monitor":
                self._push_report(reconciler)
                self._changed.set()

    async def _load(self, update: Update) -> BalancerReconciler:
        async with self._loading:
            if self._reconciler is None:
                self._reconciler = await run_blocking(lambda: BalancerReconciler(update))
                for loop in (self._reconcile, self._check):
                    self._tasks.append(asyncio.create_task(loop(self._reconciler)))
                    self._tasks[-1].add_done_callback(_exit_after_bug)
            return self._reconciler

    async def _reconcile(self, reconciler: BalancerReconciler) -> None:
        while True:
            self._changed.clear()
            await run_blocking(reconciler.step)
            self._push_report(reconciler)
            with suppress(TimeoutError):
                async with asyncio.timeout(until_next_period(reconciler.interval_s)):
                    await self._changed.wait()

    def _push_report(self, reconciler: BalancerReconciler) -> None:
        report = reconciler.report if reconciler.is_started else STOPPED
        if report != self._pushed:
            self._pushed = report
            self.push(report)

    async def _check(self, reconciler: BalancerReconciler) -> None:
        while True:
            check, targets = reconciler.probe_targets()
            latencies = await asyncio.gather(*(_measure(check, each) for each in targets))
            names = (each.name for each in targets)
            reconciler.record_probes(check, dict(zip(names, latencies, strict=True)))
            pause_s = check.interval / SECOND
            await asyncio.sleep(pause_s if targets else until_next_period(pause_s))


async def _measure(check: HealthCheck, backend: Backend) -> float | None:
    """Return a backend's response time in seconds, or None if it fails the check."""
    try:
        async with asyncio.timeout(check.timeout / SECOND):
            return await abandonable(run_blocking(lambda: _probe(check, backend)))
    except (OSError, HTTPException):
        return None


def _probe(check: HealthCheck, backend: Backend) -> float | None:
    """Time only the request. On a busy node, every further wake-up would add to the result."""
    with closing(HTTPConnection(backend.host, backend.port, check.timeout / SECOND)) as connection:
        connection.connect()
        if not check.path:
            return 0.0
        headers = {"Connection": "close"} | ({"Host": check.host} if check.host else {})
        began = time.monotonic()
        connection.request("GET", check.path, headers=headers)
        with connection.getresponse() as response:
            latency_s = time.monotonic() - began
            response.read(BODY_BYTES_MAX)  # This spares the server a reset connection.
            return latency_s if 200 <= response.status < 400 else None


def _exit_after_bug(task: "asyncio.Task[None]") -> None:
    """End the process, so that the agent reports the failure and starts a new worker."""
    if not task.cancelled():
        log.error("internal error in a load balancer's worker", exc_info=task.exception())
        asyncio.get_running_loop().call_later(0.1, os._exit, 1)
