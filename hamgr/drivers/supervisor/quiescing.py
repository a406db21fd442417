"""Holds back a group's clients in its proxies and poolers for a planned move (rule 33.7).

Nothing here can refuse a move. A service that fails to quiesce only loses its clients' requests.
"""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

from msgspec import Struct

from hamgr.adapters.datagram.calls import Calls, DatagramCall
from hamgr.adapters.datagram.channel import Channel, Topic
from hamgr.drivers.base import ActionResult, Driver
from hamgr.drivers.context import answer
from hamgr.drivers.protocols import Proxy
from hamgr.drivers.settings import QuiescedGroup, ServiceConfig, ServiceKey
from hamgr.model.effects import RunService
from hamgr.model.topology import ClusterTopology
from hamgr.model.types import SECOND, GroupName, NodeName, ServiceAction
from hamgr.ports import Post

log = logging.getLogger(__name__)

FIRST_ATTEMPT_S = 0.5
"""How long the first pause waits for transactions. The time doubles with each attempt."""
BETWEEN_ATTEMPTS_S = 0.5
ANSWER_S = 2.0
"""The time that a service gets to answer, in addition to the time for its clients."""
RESTART_NOTICE_S = 2.5
"""The time within which a database reports a restart that it has accepted."""
RESTART_MAX_S = 120.0
POLL_S = 0.02


class Order(Struct, frozen=True, array_like=True):
    """A request to one service. The reply is the obstacle, or "" if there is none."""

    service: ServiceKey
    group: GroupName
    within_s: float | None
    """How long the running requests may take. None releases the clients."""


class _Participant(NamedTuple):
    node: NodeName
    service: ServiceKey
    group: QuiescedGroup


class Quiescing:
    """Directs the services for the groups that leave this node, and serves the orders of peers."""

    def __init__(
        self,
        node: NodeName,
        topology: Callable[[], ClusterTopology],
        driver_of: Callable[[ServiceKey], Driver[Any] | None],
        post: Post,
    ) -> None:
        self._node = node
        self._topology = topology
        self._driver_of = driver_of
        self._post = post
        self._services: list[ServiceConfig[Any]] = []
        self.call_peer: Callable[[NodeName, Order], Awaitable[str]] | None = None
        self._tasks: set[asyncio.Task[None]] = set()
        self._runs: dict[int, asyncio.Task[None]] = {}
        self._latest: dict[GroupName, asyncio.Task[None]] = {}
        self._drains: dict[asyncio.Task[None], GroupName] = {}

    def configure(self, services: Iterable[ServiceConfig[Any]]) -> None:
        """Find the proxies and poolers among all services of the cluster."""
        self._services = [each for each in services if each.quiesced_groups]

    def connect(self, channel: Channel) -> None:
        """Exchange orders with the other agents."""
        self.call_peer = Calls(channel, Topic.QUIESCE, DatagramCall[Order, str], self.execute).call

    def run(self, effect: RunService) -> None:
        """Begin `prepare` or `unprepare` for the clients of a group. Both always succeed."""
        task = self._spawn(self._act(effect, self._latest.get(effect.group)))
        self._runs[effect.run] = self._latest[effect.group] = task
        task.add_done_callback(partial(self._finish, effect))

    def cancel(self, run: int) -> None:
        """Abort an action if it is one of `run`."""
        if run in self._runs:
            self._runs[run].cancel()

    def close(self) -> None:
        """Abandon all work. Each service releases its clients by its own deadline."""
        for task in self._tasks:
            task.cancel()

    async def pause(self, group: GroupName) -> None:
        """Pause a group's poolers until it is up under a new epoch, or until their deadline."""
        await self._pause(self._participants(group, is_pooled=True))

    async def resume(self, group: GroupName) -> None:
        """End a `pause`."""
        await self._order(self._participants(group, is_pooled=True), None)

    async def restart(
        self,
        group: GroupName,
        begin: Callable[[], Awaitable[None]],
        is_restarting: Callable[[], bool],
    ) -> None:
        """Pause a group's poolers while its primary restarts. Raises the errors of `begin`."""
        poolers = self._participants(group, is_pooled=True)
        has_begun = False

        async def resume() -> None:
            if has_begun:
                await _wait_until(is_restarting, RESTART_NOTICE_S)
                await _wait_until(lambda: not is_restarting(), RESTART_MAX_S)
            await self._order(poolers, None)

        try:
            await self._pause(poolers)
            await begin()
            has_begun = True
        finally:
            if poolers:
                self._spawn(resume())

    async def execute(self, sender: NodeName, order: Order) -> str:
        """Pass an order to the driver of a local service. Return the obstacle, or ""."""
        driver = self._driver_of(order.service)
        if driver is None or (service := driver.services.get(order.service)) is None:
            return ""
        try:
            for group in service.quiesced_groups:
                if group.name == order.group and isinstance(driver, Proxy):
                    if order.within_s is not None:
                        return await driver.quiesce(service, group, order.within_s) or ""
                    await driver.release(service, group)
        except Exception as error:  # A driver may be third-party code.
            return (str(error) or repr(error))[:300]
        return ""

    def _spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def _finish(self, effect: RunService, task: asyncio.Task[None]) -> None:
        del self._runs[effect.run]
        self._post(answer(effect, ActionResult(ok=True)))

    async def _act(self, effect: RunService, previous: asyncio.Task[None] | None) -> None:
        proxies = self._participants(effect.group, is_pooled=False)
        poolers = self._participants(effect.group, is_pooled=True)
        with suppress(TimeoutError):
            async with asyncio.timeout(effect.timeout / SECOND):
                if previous is not None and not previous.done():
                    await asyncio.wait([previous])  # A late release would undo this action.
                if effect.action is ServiceAction.UNPREPARE:
                    await self._order([*proxies, *poolers], None)
                    return
                drain = self._spawn(self._drain(proxies))
                self._drains[drain] = effect.group
                drain.add_done_callback(self._drains.pop)
                await drain
                held = {name: self._latest[name] for name in (effect.group, *self._drains.values())}
                if poolers and self._drains:
                    # The requests for which another group's proxy waits need the database.
                    await asyncio.wait(self._drains)
                await self._pause(poolers, held)

    async def _drain(self, proxies: list[_Participant]) -> None:
        orders = (self._order([each], each.group.timeout / SECOND) for each in proxies)
        for obstacles in await asyncio.gather(*orders):
            _warn(obstacles)

    async def _pause(
        self, poolers: list[_Participant], held: dict[GroupName, asyncio.Task[None]] | None = None
    ) -> None:
        """Pause all poolers. Between attempts, they serve the clients that have had to wait.

        A transaction may itself wait for one that the pause holds back, so one long attempt would
        delay all clients and still fail. `held` has the groups that leave at the same time, with
        their `prepare`. Their proxies renew their holds, or else they would admit requests again
        that the move of the VIP then ends.
        """
        limit_s = max((each.group.timeout for each in poolers), default=0) / SECOND
        deadline = time.monotonic() + limit_s
        within_s = min(FIRST_ATTEMPT_S, limit_s)
        while obstacles := await self._order(poolers, within_s):
            if deadline - time.monotonic() < BETWEEN_ATTEMPTS_S + FIRST_ATTEMPT_S:
                break
            names = [name for name, action in (held or {}).items() if self._latest[name] is action]
            renewals = (self._drain(self._participants(name, is_pooled=False)) for name in names)
            pause = asyncio.sleep(BETWEEN_ATTEMPTS_S)
            await asyncio.gather(self._order(poolers, None), pause, *renewals)
            within_s = max(FIRST_ATTEMPT_S, min(2 * within_s, deadline - time.monotonic()))
        _warn(obstacles)

    def _participants(self, name: GroupName, *, is_pooled: bool) -> list[_Participant]:
        nodes = {self._node, *(self._topology().reachable if is_pooled else ())}
        return [
            _Participant(node, service.key, group)
            for service in self._services
            for group in service.quiesced_groups
            if (group.name, group.is_pooled) == (name, is_pooled)
            for node in service.nodes
            if node in nodes
        ]

    async def _order(
        self, participants: list[_Participant], within_s: float | None
    ) -> dict[_Participant, str]:
        """Send an order to all participants at once, and return their obstacles."""

        async def send(to: _Participant) -> str:
            call = self.execute if to.node == self._node else self.call_peer
            with suppress(TimeoutError):
                async with asyncio.timeout((within_s or 0) + ANSWER_S):
                    if call is not None:
                        return await call(to.node, Order(to.service, to.group.name, within_s))
            return "it does not answer"

        replies = await asyncio.gather(*map(send, participants))
        return {each: reply for each, reply in zip(participants, replies, strict=True) if reply}


def _warn(obstacles: dict[_Participant, str]) -> None:
    for each, obstacle in obstacles.items():
        log.warning(
            "%s: continuing although service %s on %s is not drained, so requests may fail: %s",
            each.group.name,
            each.service[1],
            each.node,
            obstacle,
        )


async def _wait_until(condition: Callable[[], bool], within_s: float) -> None:
    deadline = time.monotonic() + within_s
    while not condition() and time.monotonic() < deadline:  # noqa: ASYNC110 - there is no event
        await asyncio.sleep(POLL_S)
