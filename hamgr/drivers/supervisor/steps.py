"""The steps that hamgr adds around a driver's action, whatever the driver.

A start waits for the service's health checks, and an orderly stop for the load balancers that send
traffic to the node.
"""

import asyncio
import time
from collections.abc import Callable, Iterable
from typing import Any

from msgspec.structs import replace

from hamgr.adapters.process.client import STARTING_ACTIONS
from hamgr.drivers.base import ActionResult, internal_error
from hamgr.drivers.checks.manager import CheckManager, Use
from hamgr.drivers.context import CANCELLED, answer
from hamgr.drivers.draining import Draining
from hamgr.drivers.settings import ServiceConfig, ServiceKey
from hamgr.model.effects import RunService
from hamgr.model.events import ServiceAnswered, ServiceChanged, ServiceProgressed
from hamgr.model.types import SECOND, ObservedState

FIRST_SAMPLE_S = 20.0
"""How long a start waits for the first result of the service's `pool_checks`."""


class ActionSteps:
    """Runs the actions that have additional steps. All steps share the action's timeout."""

    def __init__(
        self,
        checks: CheckManager,
        draining: Draining,
        run_driver: Callable[[RunService], None],
        finish: Callable[[ServiceAnswered], None],
    ) -> None:
        """`run_driver` begins the driver's part of an action, and `finish` reports the whole."""
        self._checks = checks
        self._run_driver = run_driver
        self._finish = finish
        self._draining = draining
        self._tasks: dict[int, asyncio.Task[None]] = {}
        self._answers: dict[int, asyncio.Future[ServiceAnswered]] = {}
        self._cancelled: dict[int, asyncio.Event] = {}
        self._exits: dict[ServiceKey, asyncio.Future[str]] = {}
        self._progressed_at: dict[ServiceKey, float] = {}

    def begin(self, service: ServiceConfig[Any], effect: RunService) -> bool:
        """Begin an action and return True, or return False if it has no additional steps."""
        if effect.action in STARTING_ACTIONS:
            has_steps = bool(_awaited_checks(service, effect) or service.pool_checks)
        else:
            has_steps = self._draining.applies(service, effect)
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

    def notice_change(self, event: ServiceChanged) -> None:
        """End the wait for the checks of a service that has exited."""
        is_down = event.found in (ObservedState.STOPPED, ObservedState.FAILED)
        if is_down and (exited := self._exits.pop((event.group, event.service), None)):
            exited.set_result(event.reason)

    def notice_progress(self, event: ServiceProgressed) -> None:
        """Begin the time again in which a starting service must pass its checks."""
        self._progressed_at[event.group, event.service] = time.monotonic()

    def cancel(self, run: int) -> None:
        """Skip the remaining waits of an action. The caller cancels the driver's part."""
        if run in self._cancelled:
            self._cancelled[run].set()

    async def close(self) -> None:
        """Abandon all actions."""
        for task in self._tasks.values():
            task.cancel()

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
        self._checks.begin_start(service.key)
        result = await self._start_until_ready(service, effect, deadline)
        is_cancelled = self._cancelled[effect.run].is_set()
        self._checks.end_start(service.key, has_failed=not (result.ok or is_cancelled))
        return result

    async def _start_until_ready(
        self, service: ServiceConfig[Any], effect: RunService, deadline: float
    ) -> ServiceAnswered:
        cancelled = self._cancelled[effect.run]
        if cancelled.is_set():
            result = answer(effect, ActionResult(ok=False, reason=CANCELLED))
        else:
            result = await self._drive(effect, deadline)
        uses = _awaited_checks(service, effect)
        if not result.ok:
            return result

        def ready_by() -> float:
            return max(deadline, self._progressed_at.get(service.key, 0) + effect.timeout / SECOND)

        async def wait_ready() -> str:
            if error := await self._checks.wait_ready(uses, ready_by):
                return error
            remaining_s = ready_by() - time.monotonic()
            await self._checks.sample_pool_checks(service.key, min(FIRST_SAMPLE_S, remaining_s / 2))
            return ""

        ready = asyncio.create_task(wait_ready())
        cancellation = asyncio.create_task(cancelled.wait())
        exited = self._exits[service.key] = asyncio.get_running_loop().create_future()
        try:
            await asyncio.wait([ready, cancellation, exited], return_when=asyncio.FIRST_COMPLETED)
            if exited.done():
                reason = f"ended before it was ready: {exited.result()}"
                return replace(result, ok=False, found=ObservedState.FAILED, reason=reason)
            if not ready.done():
                return replace(result, ok=False, found=ObservedState.UNKNOWN, reason=CANCELLED)
        finally:
            self._exits.pop(service.key, None)
            ready.cancel()
            cancellation.cancel()
        if error := ready.result():
            reason = f"not ready in {effect.timeout / SECOND:g} s: {error}"
            return replace(result, ok=False, found=ObservedState.FAILED, reason=reason)
        return result

    async def _stop(
        self, service: ServiceConfig[Any], effect: RunService, deadline: float
    ) -> ServiceAnswered:
        """Stop or demote a service once the load balancers have drained this node's connections."""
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


def check_uses(service: ServiceConfig[Any], names: Iterable[str]) -> list[Use]:
    """Return the uses of the named checks by a service."""
    return [Use(name, service.group, service.name) for name in names]


def continuous_uses(service: ServiceConfig[Any]) -> list[Use]:
    """Return the uses of the checks that run for as long as a service is up."""
    pool = [
        Use(name, *service.key, selects_backends=True, selects_holder=not service.clone)
        for name in service.pool_checks
    ]
    return [*check_uses(service, service.monitor_checks), *pool]


def _awaited_checks(service: ServiceConfig[Any], effect: RunService) -> list[Use]:
    """Return the checks to wait for, if this is the last action that brings the service up."""
    if effect.action != service.last_starting_action:
        return []
    return check_uses(service, (*service.ready_checks, *service.monitor_checks))
