"""Executes `hamgr recover`, which runs the last surviving node alone (rule 28)."""

import asyncio
import secrets
import time
from collections.abc import Callable

from hamgr.agent.calls import PendingCalls
from hamgr.agent.fence_test import wall_clock
from hamgr.agent.record_source import RecordSource
from hamgr.control import CommandError, ErrorCode, RecoverCommand
from hamgr.engine import inspect
from hamgr.engine.engine import Engine
from hamgr.model.reasons import Code
from hamgr.model.records import Recovery
from hamgr.model.types import Outcome
from hamgr.ports import Store

RETURN_TIMEOUT_S = 15.0
"""How long a finish waits until the agent uses the records that it wrote to ZooKeeper."""
HISTORY_LINES_MAX = 18
"""How many of the plan's last changes during the recovery are copied to the cluster's history."""


class Recoverer:
    """Handles the `recover` command of the control socket."""

    def __init__(
        self,
        engine: Callable[[], Engine | None],
        records: RecordSource,
        store: Store,
        calls: PendingCalls,
        *,
        end_incarnation: Callable[[str], None],
    ) -> None:
        """`end_incarnation` stops the engine at once, and makes the agent start a new one."""
        self._engine = engine
        self._records = records
        self._store = store
        self._calls = calls
        self._end_incarnation = end_incarnation
        self._lock = asyncio.Lock()

    async def recover(self, command: RecoverCommand, progress: Callable[[str], None]) -> str:
        """Start or finish a recovery, and return a summary. Raises CommandError."""
        # A client that disconnects must not leave the disk and the agent in different states.
        return await asyncio.shield(self._execute(command, progress))

    async def _execute(self, command: RecoverCommand, progress: Callable[[str], None]) -> str:
        async with self._lock:
            engine = self._engine()
            if engine is None:
                raise CommandError(ErrorCode.NOT_READY, "the agent is starting; try again shortly")
            if command.finish:
                return await self._finish(engine, command, progress)
            return await self._start(engine, command)

    async def _start(self, engine: Engine, command: RecoverCommand) -> str:
        now = time.monotonic_ns()
        lost_at = self._records.lost_at
        if reason := inspect.check_recovery(engine, command.down, lost_at, now):
            is_early = reason.code is Code.RECOVERY_TOO_EARLY
            raise CommandError(
                ErrorCode.NOT_READY if is_early else ErrorCode.NOT_ALLOWED, str(reason)
            )
        if command.check_only:
            return "the recovery is permitted"
        node, _ = inspect.node_and_spec(engine)
        recovery = Recovery(node=node, by=command.by, since=wall_clock(), down=command.down)
        try:
            await self._records.save(
                inspect.recovery_records(engine, recovery, self._store.maintenance())
            )
        except OSError as error:
            raise CommandError(ErrorCode.NOT_ALLOWED, str(error)) from error
        self._end_incarnation(f"{command.by} started a recovery")
        self._records.begin()
        return f"{recovery.node} now runs alone and starts its groups; see `hamgr status`"

    async def _finish(
        self, engine: Engine, command: RecoverCommand, progress: Callable[[str], None]
    ) -> str:
        records = self._records
        now = time.monotonic_ns()
        if reason := inspect.check_recovery_finish(engine, records.stored, command.down, now):
            raise CommandError(ErrorCode.NOT_ALLOWED, str(reason))
        progress("writing this node's plan to ZooKeeper")
        ops = inspect.recovery_finish_operations(
            engine,
            records.stored,
            secrets.token_hex(16),
            command.by,
            records.history()[-HISTORY_LINES_MAX:],
        )
        if await self._calls.write(records.zookeeper, *ops) in (Outcome.CONFLICT, Outcome.REFUSED):
            raise CommandError(
                ErrorCode.CONFLICT, "ZooKeeper did not accept the plan; repeat the command"
            )
        try:
            async with asyncio.timeout(RETURN_TIMEOUT_S):
                await records.uses_zookeeper.wait()
        except TimeoutError:
            raise CommandError(
                ErrorCode.OUTCOME_UNKNOWN,
                "the recovery has not ended yet, but may still end; check `hamgr status`",
            ) from None
        return "the cluster uses ZooKeeper again"
