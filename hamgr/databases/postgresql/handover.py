"""Prepares a primary for a planned handover, while it still serves its clients."""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress

from hamgr.databases.postgresql.session import PostgresqlSession
from hamgr.databases.postgresql.settings import replica_name
from hamgr.databases.runtime.system import ServerError
from hamgr.model.types import NodeName

log = logging.getLogger(__name__)

REPLAY_MAX_S = 1.0
"""A target has caught up if it replays all WAL that exists at some moment within this time."""
PARTIAL_RECORD_BYTES = 64 << 10
"""The flushed WAL can end within a record, which no replica can replay yet."""
POLL_S = 0.02


class Handover:
    """One attempt to make the move to `target` quick."""

    def __init__(self, conninfo: str, target: NodeName, others: Sequence[NodeName] | None) -> None:
        """Unless `others` is None, the target can commit only when one of them has caught up."""
        self._session = PostgresqlSession(conninfo)
        self._target = target
        self._others = others
        self._obstacle = "the primary does not answer"

    async def prepare(self, checkpoint: Callable[[], Awaitable[None]], within_s: float) -> None:
        """Wait for the target, and shorten the shutdown. Raises ServerError with the obstacle."""
        try:
            async with asyncio.timeout(within_s):
                try:
                    await self._session.reconnect()
                except ServerError as error:  # The promotion loses no commit in any case.
                    log.warning("moving without preparation, for lack of a session: %s", error)
                    return
                # A checkpoint causes full-page writes, which would set a lagging target back.
                await self._catch_up()
                self._obstacle = "the primary's checkpoint has not finished"
                with suppress(ServerError):  # It needs a second session, and only saves time.
                    await checkpoint()
                await self._catch_up()
        except TimeoutError:
            raise ServerError(self._obstacle) from None
        finally:
            self._session.close()

    async def _catch_up(self) -> None:
        while True:
            [(goal,)] = await self._session.query(
                "SELECT greatest(pg_current_wal_flush_lsn() - '0/0' - %s, checkpoint_lsn - '0/0') "
                "FROM pg_control_checkpoint()",
                (PARTIAL_RECORD_BYTES,),
                timeout_s=None,
            )
            deadline = time.monotonic() + REPLAY_MAX_S
            while time.monotonic() < deadline:
                if await self._has_reached(goal):
                    return
                await asyncio.sleep(POLL_S)

    async def _has_reached(self, goal: int) -> bool:
        offset, self._obstacle = await self._replayed(self._target)
        if offset <= goal or self._others is None:
            return offset > goal
        replicas = [await self._replayed(node) for node in self._others]
        offset, state = max(replicas, default=(0, "no other member can acknowledge them"))
        self._obstacle = (
            f"in strict mode, commits on {self._target} would wait, because {state}; "
            'wait for a current replica, or set replication = "synchronous"'
        )
        if not offset:  # A shutdown must not wait for a member that is down.
            raise ServerError(self._obstacle)
        return offset > goal

    async def _replayed(self, node: NodeName) -> tuple[int, str]:
        """Return a member's replayed offset, or 0 if it is not connected, and a description."""
        [(offset, lag)] = await self._session.query(
            "SELECT max(replay_lsn - '0/0'), "
            "pg_size_pretty(min(pg_current_wal_flush_lsn() - replay_lsn)) "
            "FROM pg_stat_replication WHERE application_name = %s",
            (replica_name(node),),
            timeout_s=None,
        )
        if not offset:
            return 0, f"{node} does not replicate"
        return int(offset), f"{node} has {lag} of WAL left to replay"
