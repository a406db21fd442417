"""Prepares a group's services for a planned handover while the group still serves (rule 33).

The preparation runs beside the group's other actions. No stop or recovery ever waits for it.
"""

from collections.abc import Callable

from hamgr.engine.group import LocalGroup
from hamgr.model.effects import CancelService, Effect, Log, RunService
from hamgr.model.events import ServiceAnswered
from hamgr.model.reasons import Code, Reason
from hamgr.model.records import PreparationOrder
from hamgr.model.types import (
    CLIENTS,
    NEVER,
    SECOND,
    Duration,
    Instant,
    NodeName,
    Readiness,
    ServiceAction,
)

RETRY_PAUSE: Duration = 30 * SECOND
"""The time between a result and the next attempt, if the move is still wanted (rule 33.4)."""
SHUTDOWN_REVISION = 0
"""The `revision` of the order that an agent gives itself before a shutdown."""


class Preparation:
    """Runs `prepare` on one group's services in stop order, and `unprepare` if the group stays."""

    def __init__(self, local: LocalGroup, node: NodeName, next_id: Callable[[], int]) -> None:
        self._local = local
        self._node = node
        self._next_id = next_id
        self.order: PreparationOrder | None = None
        self.refusal: Reason | None = None
        """Why the last attempt failed. It is kept during the next attempt."""
        self.wake: Instant = NEVER
        self._begun: list[str] = []
        """The services on which this attempt has run `prepare`."""
        self._run: int | None = None
        self._is_ready = False
        self.awaits_quiescing = False
        """The services are prepared, and the controller has yet to call `quiesce`."""
        self._quiesced_for: PreparationOrder | None = None
        """Clients wait only once for an order, however long its move is delayed."""

    @property
    def readiness(self) -> Readiness:
        """The result of `order` so far."""
        if not self._local.spec.prepare_timeout:
            return Readiness.NOT_NEEDED
        if self._is_ready:
            return Readiness.READY
        return Readiness.REFUSED if self.refusal else Readiness.PENDING

    @property
    def is_running(self) -> bool:
        """Whether a `prepare` action is in progress or due."""
        return self._run is not None or self.awaits_quiescing

    @property
    def is_preparing_service(self) -> bool:
        """Whether the `prepare` action of a service is in progress."""
        return self._run is not None and CLIENTS not in self._begun

    def act(self, order: PreparationOrder | None, now: Instant, is_standby: bool) -> list[Effect]:
        """Begin, continue or end the preparation. `order` is None if none is wanted."""
        effects: list[Effect] = []
        if order != self.order:
            effects += self._end_attempt()
            self.order = order
            self.refusal = None
            self.wake = NEVER
        is_prepared = self._is_ready or self.awaits_quiescing
        has_result = is_prepared or self.wake != NEVER
        if order is None or self._run is not None or (has_result and now < self.wake):
            return effects
        if is_prepared:  # Something else has delayed the move, and the result is outdated.
            effects += self._end_attempt()
        self.wake = NEVER
        for service in reversed(self._local.spec.services):
            if service.prepare_timeout and service.name not in self._begun:
                self._begun.append(service.name)
                leaving = is_standby or order.revision == SHUTDOWN_REVISION
                action = self._action(
                    service.name, service.prepare_timeout, ServiceAction.PREPARE, leaving
                )
                self._run = action.run
                log = self._log(Code.PREPARING(service=service.name, target=order.target))
                return [*effects, log, action]
        self.awaits_quiescing = self._local.spec.quiesce_timeout > 0 and order != self._quiesced_for
        self._is_ready = not self.awaits_quiescing
        self.refusal = None
        if order.revision != SHUTDOWN_REVISION:
            self.wake = now + RETRY_PAUSE
        return effects

    def quiesce(self) -> list[Effect]:
        """Begin the last step, which holds back the group's clients (rule 33.7)."""
        self._begun.append(CLIENTS)
        self._quiesced_for = self.order
        self.wake = NEVER
        action = self._action(CLIENTS, self._local.spec.quiesce_timeout, ServiceAction.PREPARE)
        self._run = action.run
        self.awaits_quiescing = False
        return [self._log(Code.QUIESCING(target=action.target)), action]

    def answered(self, event: ServiceAnswered, now: Instant) -> list[Effect]:
        """Handle the result of an action. Results that are no longer awaited are ignored."""
        if event.run != self._run:
            return []
        self._run = None
        if event.ok or CLIENTS in self._begun:
            return []
        self.refusal = Code.UNPREPARED(detail=event.reason)
        self.wake = now + RETRY_PAUSE
        return [self._log(self.refusal), *self._end_attempt()]

    def _end_attempt(self) -> list[Effect]:
        effects: list[Effect] = [] if self._run is None else [CancelService(run=self._run)]
        if self._local.is_up():
            if CLIENTS in self._begun:
                timeout = self._local.spec.quiesce_timeout
                effects.append(self._action(CLIENTS, timeout, ServiceAction.UNPREPARE))
            effects += [
                self._action(service.name, service.prepare_timeout, ServiceAction.UNPREPARE)
                for service in self._local.spec.services
                if service.name in self._begun
            ]
        self._begun = []
        self._run = None
        self._is_ready = False
        self.awaits_quiescing = False
        return effects

    def _action(
        self, service: str, timeout: Duration, action: ServiceAction, leaving: bool = False
    ) -> RunService:
        assert self.order is not None
        return RunService(
            run=self._next_id(),
            group=self._local.spec.name,
            service=service,
            action=action,
            epoch=self._local.epoch,
            timeout=timeout,
            origin=self._node,
            target=self.order.target,
            planned=True,
            leaving=leaving,
        )

    def _log(self, reason: Reason) -> Log:
        return Log(reason=reason, group=self._local.spec.name, node=self._node)
