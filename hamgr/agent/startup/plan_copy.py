"""Lets a cluster of one node start although ZooKeeper has lost its data (rule 28.11).

No other node has the plan, so the agent keeps a copy in its state directory. The copy exists only
while it has every order that keeps a group from starting. tests/models/plan_copy.pml checks this.
"""

import asyncio
import logging
import math
import os
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from hamgr.adapters.process.modules import run_program
from hamgr.adapters.recovery_state import PLAN_FILE, remove_plan_copy, save_plan_copy
from hamgr.agent.disk import DiskWorker
from hamgr.engine.engine import Engine
from hamgr.engine.inspect import leader_term, self_contained_plan

log = logging.getLogger(__name__)

REPAIR_UNIT = "hamgr-repair.service"
POLL_S = 2.0
SETTLE_S = 3.0
"""The delay of a copy. After a connection, the requests are read later than the plan."""
REPAIR_AFTER_S = 30.0
_REQUEST_S = 30.0


class PlanCopy:
    """Writes and removes the copy, and starts the repair that uses it."""

    def __init__(
        self, state_dir: Path, engine: Callable[[], Engine | None], disk: DiskWorker
    ) -> None:
        self._may_exist = os.path.exists(state_dir / PLAN_FILE)
        self._state_dir = state_dir
        self._engine = engine
        self._disk = disk
        self._is_removing = False
        self._revision = 0
        self._settled_at = math.inf

    async def run(self) -> None:
        """Keep the copy up to date until cancelled."""
        started: Engine | None = None
        waiting_since = time.monotonic()
        while True:
            await asyncio.sleep(POLL_S)
            engine = self._engine()
            if engine is not None and leader_term(engine):
                started = engine
                self.remove_if_outdated()
                self._save(engine)
            else:
                self._settled_at = math.inf
            # Groups that have started need no ZooKeeper, and the repair would restart them.
            if engine is None or engine is started or not self._may_exist:
                waiting_since = time.monotonic()
            elif time.monotonic() - waiting_since > REPAIR_AFTER_S:
                waiting_since = time.monotonic()
                await _request_repair()

    def remove_if_outdated(self) -> None:
        """Queue the removal if the records have more than a repair would restore."""
        if not self._may_exist or self._is_removing:
            return
        engine = self._engine()
        if engine is not None and leader_term(engine) and self_contained_plan(engine) is None:
            self._is_removing = True
            remove = partial(remove_plan_copy, self._state_dir)
            self._disk.submit("remove the copy of the plan", remove, self._removed)

    def is_removed(self) -> bool:
        """Return whether the copy is durably gone, which an operation must wait for."""
        self.remove_if_outdated()
        return not self._may_exist

    def _removed(self) -> None:
        self._may_exist = False
        self._is_removing = False
        self._revision = 0

    def _save(self, engine: Engine) -> None:
        plan = self_contained_plan(engine)
        if plan is None or self._is_removing:
            self._settled_at = math.inf
            return
        self._settled_at = min(self._settled_at, time.monotonic() + SETTLE_S)
        if plan.revision != self._revision and time.monotonic() >= self._settled_at:
            self._revision = plan.revision
            self._may_exist = True
            # On a full disk, a retry would hold up the removal, and with it all operations.
            save = partial(save_plan_copy, self._state_dir, plan)
            self._disk.submit("save a copy of the plan", save, retry=False)


async def _request_repair() -> None:
    command = ["/bin/systemctl", "start", "--no-block", "--job-mode=fail", REPAIR_UNIT]
    if not (result := await run_program(command, timeout_s=_REQUEST_S)).ok:
        log.warning("cannot start %s: %s; run `hamgr recover`", REPAIR_UNIT, result.reason)
