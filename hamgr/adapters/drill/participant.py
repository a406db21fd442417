"""Executes the steps of a drill on this node, and forwards those for other nodes (rule 1.10)."""

import asyncio
import contextlib
import logging
import secrets
import time
from dataclasses import dataclass, field

from hamgr.adapters.datagram.calls import Calls, DatagramCall
from hamgr.adapters.datagram.channel import Channel, Topic
from hamgr.adapters.drill.faults import Action, LocalFaults
from hamgr.adapters.drill.results import DrillResults
from hamgr.model.drill import (
    RESERVATION_MARGIN_S,
    DrillFault,
    DrillReply,
    DrillResult,
    DrillStep,
    Inject,
    Release,
    Reserve,
    Save,
)
from hamgr.model.types import NodeName

log = logging.getLogger(__name__)

CALL_TIMEOUT_S = 10.0
INJECTION_DELAY_S = 0.3
"""Lets the reply, or a repetition of it, leave before the fault makes that impossible."""
_ERROR_LENGTH_MAX = 250
"""A reply must fit into one datagram."""


@dataclass
class _Reservation:
    fault: DrillFault
    by: str
    token: str = field(default_factory=lambda: secrets.token_hex(16))
    began: float = field(default_factory=time.monotonic)
    action: Action | None = None
    """The injection, until it has been used."""
    injection: asyncio.Task[None] | None = None
    released: asyncio.Event = field(default_factory=asyncio.Event)
    error: str = ""

    @property
    def remaining_s(self) -> float:
        return self.began + RESERVATION_MARGIN_S + self.fault.duration_s - time.monotonic()


class DrillParticipant:
    """Implements the port `Drills`."""

    def __init__(
        self, node: NodeName, channel: Channel, faults: LocalFaults, results: DrillResults
    ) -> None:
        self._node = node
        self._faults = faults
        self._results = results
        self._reservation: _Reservation | None = None
        self._calls = Calls(
            channel,
            Topic.DRILL,
            DatagramCall[Reserve | Inject | Release, DrillReply],
            lambda peer, step: self._execute(step),
        )

    def results(self) -> tuple[DrillResult, ...]:
        """Return the results of the latest drills, oldest first."""
        return self._results.latest

    async def call(self, node: NodeName, step: DrillStep) -> DrillReply | None:
        """Execute a step on a node. Return None if that node does not answer in time."""
        if isinstance(step, Save):
            self._results.add(step.result)
            return DrillReply()
        if node == self._node:
            return await self._execute(step)
        try:
            async with asyncio.timeout(CALL_TIMEOUT_S):
                return await self._calls.call(node, step)
        except TimeoutError:
            return None

    async def _execute(self, step: Reserve | Inject | Release) -> DrillReply:
        if isinstance(step, Reserve):
            return await self._reserve(step)
        reservation = self._reservation
        if reservation is None or reservation.token != step.token:
            is_release = isinstance(step, Release)
            return DrillReply(error="" if is_release else "the reservation of the drill has ended")
        if isinstance(step, Inject):
            return self._inject(reservation)
        reservation.action = None
        reservation.released.set()
        if reservation.injection is not None:
            await asyncio.shield(reservation.injection)
        if self._reservation is reservation:
            self._reservation = None
        return DrillReply(error=reservation.error[:_ERROR_LENGTH_MAX])

    async def _reserve(self, step: Reserve) -> DrillReply:
        other = self._reservation
        if other and (other.remaining_s > 0 or (other.injection and not other.injection.done())):
            wait_s = max(other.remaining_s, 1)
            return DrillReply(error=f"{other.by} runs another drill; try again in {wait_s:.0f} s")
        reservation = self._reservation = _Reservation(step.fault, step.by[:100])
        if step.fault.is_injected_by(self._node):
            try:
                reservation.action = await self._faults.prepare(step.fault)
            except OSError as error:
                if self._reservation is reservation:
                    self._reservation = None
                return DrillReply(error=str(error)[:_ERROR_LENGTH_MAX])
        return DrillReply(token=reservation.token)

    def _inject(self, reservation: _Reservation) -> DrillReply:
        action, reservation.action = reservation.action, None
        if action is None or reservation.remaining_s < reservation.fault.duration_s:
            return DrillReply(error="the reservation of the drill has been used or has expired")
        log.warning("drill by %s: %s", reservation.by, reservation.fault)
        reservation.injection = asyncio.create_task(self._run_fault(reservation, action))
        return DrillReply()

    async def _run_fault(self, reservation: _Reservation, action: Action) -> None:
        await asyncio.sleep(INJECTION_DELAY_S)
        try:
            await action()
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(reservation.released.wait(), reservation.fault.duration_s)
            await self._faults.undo(reservation.fault)
        except OSError as error:
            reservation.error = str(error)
            log.error("the drill has failed on this node: %s", error)
