"""Executes `hamgr rebuild`, which recreates lost or rejected ZooKeeper data (rules 25, 29)."""

import logging
import secrets
import time
from collections.abc import Callable

from hamgr.agent.calls import PendingCalls
from hamgr.control import CommandError, ErrorCode
from hamgr.engine.engine import Engine
from hamgr.engine.inspect import check_rebuild, rebuild_operations
from hamgr.model.reasons import Code
from hamgr.model.types import NodeName, Outcome
from hamgr.ports import Coordinator

NAMED_MAX = 10
"""The most removed records that the summary names."""

logger = logging.getLogger("hamgr.agent")


class Rebuilder:
    """Handles the `rebuild` command of the control socket."""

    def __init__(
        self, engine: Callable[[], Engine | None], coordinator: Coordinator, calls: PendingCalls
    ) -> None:
        """Create the handler. `engine` returns the running engine, or None if there is none."""
        self._engine = engine
        self._coordinator = coordinator
        self._calls = calls

    async def rebuild(self, down: tuple[NodeName, ...], progress: Callable[[str], None]) -> str:
        """Restore lost ZooKeeper data from this node's copy of the plan, and return a summary.

        The plan (the assignment of groups to nodes) is written under a new cluster ID. `down` lists
        the nodes that the operator has confirmed to be powered off. Raises CommandError if the
        rebuild is refused, fails, or has an unknown outcome.
        """
        engine = self._engine()
        if engine is None:
            raise CommandError(ErrorCode.NOT_READY, "the agent is starting; try again shortly")
        if reason := check_rebuild(engine, down, time.monotonic_ns()):
            if reason.code is Code.REBUILD_NOT_NEEDED and (
                summary := await self._remove_rejected()
            ):
                return summary
            raise CommandError(ErrorCode.NOT_ALLOWED, str(reason))
        ops, summary = rebuild_operations(engine, secrets.token_hex(16), down)
        progress(f"writing to ZooKeeper: {summary}")
        outcome = await self._calls.write(self._coordinator, *ops)
        if outcome is Outcome.CONFLICT:
            raise CommandError(
                ErrorCode.CONFLICT,
                "the data in ZooKeeper changed during the rebuild; check `hamgr status` and "
                "repeat the rebuild if it is still needed",
            )
        if outcome is not Outcome.DONE:
            raise CommandError(
                ErrorCode.OUTCOME_UNKNOWN,
                "ZooKeeper did not confirm the rebuild, which may still take effect; "
                "check `hamgr status`",
            )
        logger.warning("an operator rebuilt the data in ZooKeeper: %s", summary)
        return "; ".join(filter(None, (summary, await self._remove_rejected())))

    async def _remove_rejected(self) -> str:
        """Delete the rejected records that their owners can restore. Return a summary, or ""."""
        try:
            paths = await self._coordinator.remove_rejected()
        except OSError as error:
            raise CommandError(
                ErrorCode.OUTCOME_UNKNOWN,
                f"cannot remove the rejected ZooKeeper records ({error}); check `hamgr status`",
            ) from error
        if not paths:
            return ""
        names = ", ".join(map(repr, paths[:NAMED_MAX]))
        if len(paths) > NAMED_MAX:
            names += ", ..."
        logger.warning("an operator removed rejected records from ZooKeeper: %s", names)
        return f"removed the rejected records {names}"
