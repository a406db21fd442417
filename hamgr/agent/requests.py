"""Puts operators' requests before the leader, and follows them to their end."""

import asyncio
from collections.abc import Callable

from hamgr.agent.calls import PendingCalls
from hamgr.model.effects import Op, Write
from hamgr.model.events import Event, RecordRead, WriteAnswered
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
from hamgr.model.types import Outcome
from hamgr.ports import Coordinator

_NOT_TAKEN = {
    Outcome.REFUSED: "this node is not connected to it",
    Outcome.CONFLICT: "the cluster has no data there yet",
}
AGAIN_S = 0.2
"""Between two attempts to have a request taken whose answer was lost."""


class RequestSubmitter:
    """The requests that came in at this node's control socket."""

    def __init__(self, answers: PendingCalls, coordinator: Coordinator) -> None:
        self._answers, self._coordinator = answers, coordinator
        self._followers: list[Callable[[RecordRead], None]] = []
        self._seats: dict[str, Record | None] = {}
        """By their paths."""

    def read(self, event: Event) -> None:
        """Look at an event: the leader's answer comes as a record that was read."""
        if isinstance(event, RecordRead):
            if event.path.startswith(MEMBERS):
                self._seats[event.path] = event.record
            for follow in list(self._followers):
                follow(event)

    async def ask(
        self, request: Request, progress: Callable[[str], None], within_s: float
    ) -> Request | None:
        """Return the request as the leader answered it; None: no answer within that time.

        progress is told in words what happens meanwhile. Raises ConnectionError if ZooKeeper did
        not take the request.
        """
        answered: asyncio.Future[Request] = asyncio.get_running_loop().create_future()
        follow = _follower(request.id, answered, progress)
        self._followers.append(follow)
        try:
            async with asyncio.timeout(within_s):
                await self._put(request, progress)
                progress("the request is before the leader")
                return await answered
        except TimeoutError:
            return None
        finally:
            self._followers.remove(follow)

    async def _put(self, request: Request, progress: Callable[[str], None]) -> None:
        """Have ZooKeeper take a request. Raises ConnectionError.

        It may have taken one whose answer was lost, as when the server dies with its node: so the
        same one is made again, until there is an answer.
        """
        outcome = await self._create(request)
        is_lost = outcome is Outcome.UNKNOWN
        if is_lost:
            progress("ZooKeeper did not answer, and is asked again")
        while is_lost and outcome in (Outcome.UNKNOWN, Outcome.REFUSED):
            await asyncio.sleep(AGAIN_S)
            outcome = await self._create(request)
        if outcome in _NOT_TAKEN and not is_lost:
            refused = self._coordinator.access_error if outcome is Outcome.REFUSED else ""
            raise ConnectionError(
                f"ZooKeeper did not take the request: {refused or _NOT_TAKEN[outcome]}"
            )

    async def _create(self, request: Request) -> Outcome:
        number, answer = self._answers.expect()
        op = Op(
            kind="create",
            path=f"{REQUESTS}/{request.id}",
            record=bind_to_incarnation(request, self._seats.get(member_path(request.node))),
        )
        self._coordinator.write(Write(write=number, ops=(op,)))
        event = await answer
        assert isinstance(event, WriteAnswered), "a write was answered as a run"
        return event.outcome


def _follower(
    wanted: str, answered: asyncio.Future[Request], progress: Callable[[str], None]
) -> Callable[[RecordRead], None]:
    def follow(event: RecordRead) -> None:
        record = event.record
        if event.path == PLAN and isinstance(record, Plan):
            progress(f"plan {record.revision}: {record.reason}")
        if (
            isinstance(record, Request)
            and record.id == wanted
            and record.state != "open"
            and not answered.done()
        ):
            answered.set_result(record)

    return follow
