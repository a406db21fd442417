"""Lets the leader finish a configuration change whose command has ended (rule 36.5)."""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable

from msgspec.structs import replace

from hamgr.agent.tasks import spawn
from hamgr.model.records import ConfigRecord
from hamgr.ports import Configurator

TRIAL_DELAY_S = 15.0
"""The leader cannot see whether the command still runs. Most trials have ended by this time."""
PROPOSAL_LIFETIME_S = 3600.0
"""A test that makes progress can take long, and a proposal hinders no other change."""

logger = logging.getLogger("hamgr.configuration")


class AbandonedChange:
    """Concludes a trial that lasts, and withdraws a proposal that was never committed."""

    def __init__(
        self, configurator: Configurator, write: Callable[[ConfigRecord], Awaitable[object]]
    ) -> None:
        self._configurator = configurator
        self._write = write
        self._serial = -1
        self._since = 0.0
        self._task: asyncio.Task[None] | None = None

    async def update(self, record: ConfigRecord, *, is_leader: bool) -> None:
        """Act on the stored record. Call this regularly while it has a trial or a proposal."""
        now = time.monotonic()
        if record.serial != self._serial:
            self._serial = record.serial
            self._since = now
        if not is_leader or (self._task is not None and not self._task.done()):
            return
        if record.trial is not None and now - self._since >= TRIAL_DELAY_S:
            self._task = spawn(self._conclude(record.revision))
            self._since = now
        elif record.proposal is not None and now - self._since >= PROPOSAL_LIFETIME_S:
            await self._write(replace(record, proposal=None, serial=record.serial + 1))

    def close(self) -> None:
        """Leave the trial to the next leader."""
        if self._task is not None:
            self._task.cancel()

    async def _conclude(self, revision: int) -> None:
        outcome = await self._configurator.conclude_trial()
        logger.warning("trial of configuration revision %d: %s", revision, outcome)
