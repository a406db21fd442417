"""Submits operator requests to the leader through ZooKeeper and waits for the results."""

import asyncio
import time
from collections.abc import Awaitable, Callable

from msgspec.structs import replace

from hamgr.agent.calls import PendingCalls
from hamgr.control import CommandError, ErrorCode
from hamgr.engine.engine import Engine
from hamgr.engine.inspect import config_state, zookeeper_data_problem
from hamgr.model.database.summary import Summary
from hamgr.model.effects import Op
from hamgr.model.events import Event, RecordRead
from hamgr.model.records import (
    MEMBERS,
    PLAN,
    REQUESTS,
    Plan,
    Record,
    Request,
    bind_to_incarnation,
    member_path,
)
from hamgr.model.types import SECOND, GroupName, OpKind, Outcome, RequestKind, RequestState
from hamgr.ports import Coordinator

RETRY_S = 0.2
"""Delay before a write with an unknown outcome is repeated."""
DATA_CHECKS = 10
"""How often unusable data is checked again, because a ZooKeeper server may merely lag."""
SUBMITTED = "request submitted; waiting for the leader"

_STARTING_KINDS = (
    RequestKind.SWITCHOVER,
    RequestKind.STANDBY,
    RequestKind.START,
    RequestKind.RESTART,
)
"""The requests that are done when a group has started on some node."""
_WRITE_FAILURES = {
    Outcome.REFUSED: "this node is not connected",
    Outcome.CONFLICT: "the cluster has not been initialized yet",
}


class RequestSubmitter:
    """Handles the `request` command of the control socket."""

    def __init__(
        self,
        calls: PendingCalls,
        coordinator: Coordinator,
        databases: Callable[[], dict[GroupName, dict[str, Summary]]] = dict,
        engine: Callable[[], Engine | None] = lambda: None,
        check: Callable[[Request], Awaitable[Request]] | None = None,
    ) -> None:
        """`check` returns the request to submit, or a refused one."""
        self._engine = engine
        self._check = check
        self._calls = calls
        self._coordinator = coordinator
        self._databases = databases
        self._watchers: list[Callable[[RecordRead], None]] = []
        self._members: dict[str, Record | None] = {}
        """The member records by path."""

    def observe(self, event: Event) -> None:
        """Note nodes' membership records as they are read from ZooKeeper, and pass each read to the
        submitted requests that wait for the leader's result.
        """
        if isinstance(event, RecordRead):
            if event.path.startswith(MEMBERS):
                self._members[event.path] = event.record
            for watcher in list(self._watchers):
                watcher(event)

    async def submit(
        self, request: Request, progress: Callable[[str], None], within_s: float
    ) -> Request | None:
        """Submit a request and return it with the leader's result, or None after `within_s`.

        `progress` receives a message for each step and each new plan. Raises CommandError if the
        request could not be written to ZooKeeper.
        """
        if refusal := self._unfinished_upgrade(request) or await self._unusable_data():
            return replace(request, state=RequestState.REFUSED, reason=refusal)
        if self._check and (request := await self._check(request)).state == RequestState.REFUSED:
            return request
        request = replace(request, submitted_at=int(time.time()))
        result: asyncio.Future[Request] = asyncio.get_running_loop().create_future()

        def watcher(event: RecordRead) -> None:
            record = event.record
            if event.path == PLAN and isinstance(record, Plan):
                progress(f"plan {record.revision}: {record.reason}")
            if (
                isinstance(record, Request)
                and record.id == request.id
                and record.state != RequestState.OPEN
                and not result.done()
            ):
                result.set_result(record)

        self._watchers.append(watcher)
        try:
            async with asyncio.timeout(within_s):
                await self._store(request, progress)
                progress(SUBMITTED)
                answered = await result
        except TimeoutError:
            return None
        finally:
            self._watchers.remove(watcher)
        if answered.state == RequestState.DONE and answered.kind in _STARTING_KINDS:
            await self._await_heartbeats()
        return answered

    async def _await_heartbeats(self) -> None:
        """Wait until the regular heartbeat of each peer has been due.

        The leader can learn of a start up to one interval before this node, as when it runs the
        group itself. A `hamgr status` that follows the command would show the group as not active.
        """
        if engine := self._engine():
            await asyncio.sleep(config_state(engine).spec.timing.interval / SECOND)

    async def _unusable_data(self) -> str:
        """Return why no leader would answer a request, or ""."""
        problem = None
        for _ in range(DATA_CHECKS):
            engine = self._engine()
            if engine is None or (problem := zookeeper_data_problem(engine)) is None:
                return ""
            await asyncio.sleep(RETRY_S)
        return f"the data in ZooKeeper is unusable: {problem}; follow `hamgr status`"

    def _unfinished_upgrade(self, request: Request) -> str:
        """Return why maintenance must not end, or "". An older leader would not know."""
        if request.kind != RequestKind.MAINTENANCE_OFF:
            return ""
        for group, summaries in self._databases().items():
            nodes = {node for each in summaries.values() for node in each.traffic.incompatible}
            if nodes and request.group in ("", group):
                return (
                    f"the database of {group} cannot work with the version of hamgr on "
                    f"{', '.join(sorted(nodes))}; upgrade and restart all agents first"
                )
        return ""

    async def _store(self, request: Request, progress: Callable[[str], None]) -> None:
        """Write the request to ZooKeeper. Raises CommandError if it was definitely not written.

        If the outcome is unknown, for example because the server died, the same znode is created
        again until ZooKeeper responds. A conflict then means that the first write succeeded.
        """
        outcome = await self._create(request)
        if outcome is Outcome.UNKNOWN:
            progress("ZooKeeper did not respond; retrying")
            while outcome in (Outcome.UNKNOWN, Outcome.REFUSED):
                await asyncio.sleep(RETRY_S)
                outcome = await self._create(request)
        elif outcome in _WRITE_FAILURES:
            access_error = self._coordinator.access_error if outcome is Outcome.REFUSED else ""
            raise CommandError(
                ErrorCode.ZOOKEEPER_UNAVAILABLE,
                "cannot write the request to ZooKeeper: "
                f"{access_error or _WRITE_FAILURES[outcome]}",
            )

    async def _create(self, request: Request) -> Outcome:
        record = bind_to_incarnation(request, self._members.get(member_path(request.node)))
        op = Op(kind=OpKind.CREATE, path=f"{REQUESTS}/{request.id}", record=record)
        return await self._calls.write(self._coordinator, op)
