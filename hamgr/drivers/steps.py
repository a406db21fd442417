"""The steps that hamgr adds around a driver's action, whatever the driver.

A start waits for the service's health checks, and an orderly stop for the load balancers that send
traffic to the node. The routes that a service with `after_vips` changes are saved when it starts
and restored before it stops (see `adapters.net.source_routes`).
"""

import asyncio
import logging
import os
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from hamgr.adapters.net.source_routes import KeepChangedRoutes, RestoreRoutes, SaveRoutes
from hamgr.adapters.process.client import STARTING_ACTIONS, CommandRunner
from hamgr.adapters.process.worker import Worker, WorkerError
from hamgr.checks.manager import CheckManager, Use
from hamgr.drivers.base import CANCELLED, ActionResult, answer, internal_error
from hamgr.drivers.draining import Draining
from hamgr.drivers.settings import ServiceConfig
from hamgr.model.effects import RunService
from hamgr.model.events import ServiceAnswered
from hamgr.model.types import SECOND, GroupName, ObservedState, ServiceAction

log = logging.getLogger(__name__)

ROUTE_HANDLER = "hamgr.adapters.net.source_routes:RouteHandler"


class ActionSteps:
    """Runs the actions that have additional steps. All steps share the action's timeout."""

    def __init__(
        self,
        checks: CheckManager,
        draining: Draining,
        run_dir: Path,
        run_driver: Callable[[RunService], None],
        finish: Callable[[ServiceAnswered], None],
    ) -> None:
        """`run_driver` begins the driver's part of an action, and `finish` reports the whole."""
        self._checks, self._run_driver, self._finish = checks, run_driver, finish
        self._draining = draining
        self._directory = run_dir / "changed-routes"
        self._runner = CommandRunner()
        self._worker = Worker(self._runner, "route", ROUTE_HANDLER)
        self._tasks: dict[int, asyncio.Task[None]] = {}
        self._answers: dict[int, asyncio.Future[ServiceAnswered]] = {}
        self._cancelled: dict[int, asyncio.Event] = {}

    def prepare(self, services: Iterable[ServiceConfig[Any]]) -> None:
        """Start the worker if these services need it, so that a failover does not wait for it."""
        if any(service.after_vips for service in services):
            self._worker.start()

    def begin(self, service: ServiceConfig[Any], effect: RunService) -> bool:
        """Begin an action and return True, or return False if it has no additional steps."""
        if effect.action in STARTING_ACTIONS:
            has_steps = service.after_vips or bool(_awaited_checks(service, effect))
        else:
            has_steps = effect.action != "monitor" and bool(self._route_files(service.group))
            has_steps = has_steps or self._draining.applies(service, effect)
        if has_steps:
            self._cancelled[effect.run] = asyncio.Event()
            self._tasks[effect.run] = asyncio.create_task(self._run(service, effect))
        return has_steps

    def take_answer(self, event: ServiceAnswered) -> bool:
        """Return whether a driver's answer belongs to an action of this class, and consume it."""
        awaited = self._answers.pop(event.run, None)
        if awaited is not None and not awaited.done():
            awaited.set_result(event)
        return awaited is not None

    def cancel(self, run: int) -> None:
        """Skip the remaining waits of an action. The caller cancels the driver's part."""
        if run in self._cancelled:
            self._cancelled[run].set()

    async def close(self) -> None:
        """Abandon all actions and end the child processes."""
        for task in self._tasks.values():
            task.cancel()
        await self._worker.close()
        await self._runner.close()

    async def _run(self, service: ServiceConfig[Any], effect: RunService) -> None:
        deadline = time.monotonic() + effect.timeout / SECOND
        steps = self._start if effect.action in STARTING_ACTIONS else self._stop
        try:
            result = await steps(service, effect, deadline)
        except Exception as error:
            result = answer(effect, internal_error(effect, error))
        del self._tasks[effect.run], self._cancelled[effect.run]
        self._finish(result)

    async def _start(
        self, service: ServiceConfig[Any], effect: RunService, deadline: float
    ) -> ServiceAnswered:
        file, cancelled = self._route_file(service), self._cancelled[effect.run]
        # A replica's start precedes the VIPs, and a promotion must not replace the start's record.
        saves = service.after_vips and effect.active and not file.exists()
        saves = saves and await self._ask(SaveRoutes(str(file)), deadline)
        if cancelled.is_set():
            result = answer(effect, ActionResult(False, reason=CANCELLED))
        else:
            result = await self._drive(effect, deadline)
        if saves:
            await self._ask(KeepChangedRoutes(str(file)), deadline)
        uses = _awaited_checks(service, effect)
        if not (result.ok and uses):
            return result
        ready = asyncio.create_task(self._checks.wait_ready(uses, deadline - time.monotonic()))
        cancellation = asyncio.create_task(cancelled.wait())
        try:
            await asyncio.wait([ready, cancellation], return_when=asyncio.FIRST_COMPLETED)
            if not ready.done():
                return replace(result, ok=False, found=ObservedState.UNKNOWN, reason=CANCELLED)
        finally:
            ready.cancel()
            cancellation.cancel()
        if error := ready.result():
            reason = f"not ready in {effect.timeout / SECOND:g} s: {error}"
            return replace(result, ok=False, found=ObservedState.FAILED, reason=reason)
        return result

    async def _stop(
        self, service: ServiceConfig[Any], effect: RunService, deadline: float
    ) -> ServiceAnswered:
        """Restore lost routes before any slow stop, and the service's own routes completely."""
        own = self._route_file(service) if effect.action != ServiceAction.PROBE else None
        for file in self._route_files(service.group):
            await self._ask(RestoreRoutes(str(file), is_final=file == own), deadline)
        if self._draining.applies(service, effect):
            await self._draining.wait(effect, self._cancelled[effect.run].is_set)
        return await self._drive(effect, deadline)

    async def _drive(self, effect: RunService, deadline: float) -> ServiceAnswered:
        remaining = int((deadline - time.monotonic()) * SECOND)
        if remaining < effect.timeout - SECOND // 2:
            effect = replace(effect, timeout=max(remaining, SECOND // 10))
        answered: asyncio.Future[ServiceAnswered] = asyncio.get_running_loop().create_future()
        self._answers[effect.run] = answered
        self._run_driver(effect)
        return await answered

    async def _ask(self, request: Struct, deadline: float) -> bool:
        """Send a request to the worker. The action continues if it fails, with half of its time."""
        try:
            await self._worker.call(request, type(None), (deadline - time.monotonic()) / 2)
        except WorkerError as error:
            log.error("cannot save or restore the routes that a service changes: %s", error)
            return False
        return True

    def _route_file(self, service: ServiceConfig[Any]) -> Path:
        return self._directory / f"{service.group}@{service.name}"

    def _route_files(self, group: GroupName) -> list[Path]:
        """The run directory is in memory, so listing it does not block."""
        try:
            names = os.listdir(self._directory)
        except OSError:
            return []
        return [self._directory / name for name in names if name.startswith(f"{group}@")]


def check_uses(service: ServiceConfig[Any], names: Iterable[str]) -> list[Use]:
    """Return the uses of the named checks by a service."""
    return [Use(name, service.group, service.name) for name in names]


def _awaited_checks(service: ServiceConfig[Any], effect: RunService) -> list[Use]:
    """Return the checks to wait for, if this is the last action that brings the service up."""
    if effect.action != ("promote" if "promote" in service.timeouts else "start"):
        return []
    return check_uses(service, (*service.ready_checks, *service.monitor_checks))
