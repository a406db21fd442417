"""The order in which proxies and poolers hold back clients for a planned move (rule 33.7)."""

import asyncio
from collections.abc import Callable
from contextlib import nullcontext
from typing import Any

import pytest

from hamgr.drivers.protocols import Proxy
from hamgr.drivers.settings import Monitor, QuiescedGroup, ServiceConfig
from hamgr.drivers.supervisor import quiescing
from hamgr.model.database.requests import RequestRefusedError
from hamgr.model.effects import RunService
from hamgr.model.topology import ClusterTopology
from hamgr.model.types import CLIENTS, SECOND, ServiceAction

pytestmark = pytest.mark.quick


NODES = ("n1", "n2", "n3")
PAUSES, RESUMES = ["hold db n1", "hold db n2"], ["release db n1", "release db n2"]


@pytest.fixture(autouse=True)
def short_waits(monkeypatch):
    monkeypatch.setattr(quiescing, "BETWEEN_ATTEMPTS_S", 0)


class Site(Proxy[Any]):
    """The agent of n1, and its drivers. It reaches n2, but not n3."""

    def __init__(self, timeout: int = 60 * SECOND) -> None:
        self.lines: list[str] = []
        self.obstacles: list[str] = []
        self.drained = asyncio.Event()
        self.answers: asyncio.Queue[Any] = asyncio.Queue()
        groups = (
            QuiescedGroup(name="db", timeout=timeout, vips=(), is_pooled=True),
            QuiescedGroup(name="web", timeout=timeout, vips=()),
        )
        service = ServiceConfig(
            group="app",
            name="s",
            driver="",
            settings=Monitor(),
            nodes=NODES,
            quiesced_groups=groups,
        )
        self.services = {service.key: service}
        topology = ClusterTopology(nodes=NODES, online=NODES, reachable=("n2",))
        driver: Any = self
        self.agent = quiescing.Quiescing(
            "n1", lambda: topology, lambda key: driver, self.answers.put_nowait
        )
        self.agent.configure([service])
        self.agent.call_peer = self.call_peer

    async def call_peer(self, node, order):
        is_release = order.within_s is None
        self.lines.append(f"{'release' if is_release else 'hold'} {order.group} {node}")
        return self.obstacles.pop() if self.obstacles and not is_release else ""

    async def quiesce(self, service, group, within_s):
        self.lines.append(f"hold {group.name} n1")
        if not group.is_pooled:
            await self.drained.wait()

    async def release(self, service, group):
        self.lines.append(f"release {group.name} n1")

    def run(self, number: int, group: str, action: str = "prepare") -> None:
        self.agent.run(
            RunService(
                run=number,
                group=group,
                service=CLIENTS,
                action=ServiceAction(action),
                epoch=1,
                timeout=60 * SECOND,
            )
        )

    async def until(self, condition: Callable[[], object]) -> None:
        async with asyncio.timeout(30):
            while not condition():  # noqa: ASYNC110
                await asyncio.sleep(0.005)


def test_poolers_serve_their_clients_between_attempts():
    async def scenario():
        site = Site()
        site.obstacles = ["a transaction"]
        site.run(1, "db")
        assert (await site.answers.get()).ok
        assert site.lines == [*PAUSES, *RESUMES, *PAUSES]

    asyncio.run(scenario())


def test_silent_pooler_does_not_refuse_the_move(monkeypatch):
    async def scenario():
        site = Site(timeout=0)
        site.agent.call_peer = lambda node, order: asyncio.Future()
        site.run(1, "db")
        assert (await site.answers.get()).ok
        assert site.lines == ["hold db n1"]

    monkeypatch.setattr(quiescing, "ANSWER_S", 0.01)
    asyncio.run(scenario())


def test_poolers_are_paused_after_the_proxies_have_drained():
    async def scenario():
        site = Site()
        site.run(1, "db")
        site.run(2, "web")
        await asyncio.sleep(0.05)
        assert not set(PAUSES) & set(site.lines)
        site.drained.set()
        await site.until(lambda: site.answers.qsize() == 2)
        assert site.lines == ["hold web n1", *PAUSES]

    asyncio.run(scenario())


@pytest.mark.parametrize("is_withdrawn", [False, True])
def test_proxies_keep_holding_while_the_poolers_need_further_attempts(is_withdrawn):
    async def scenario():
        site = Site()
        site.obstacles = ["a transaction"]
        site.run(1, "db")
        site.run(2, "web")
        await site.until(lambda: site.lines)
        if is_withdrawn:
            site.run(3, "web", "unprepare")
        site.drained.set()
        await site.until(lambda: site.answers.qsize() == 2 + is_withdrawn)
        assert site.lines.count("hold web n1") == (1 if is_withdrawn else 2)

    asyncio.run(scenario())


def test_withdrawn_move_releases_the_clients():
    async def scenario():
        site = Site()
        site.run(1, "web")
        await site.until(lambda: site.lines)
        site.agent.cancel(1)
        site.run(2, "web", "unprepare")
        await site.until(lambda: site.answers.qsize() == 2)
        assert site.lines == ["hold web n1", "release web n1"]

    asyncio.run(scenario())


@pytest.mark.parametrize("is_refused", [False, True])
def test_pause_lasts_as_long_as_a_restart(is_refused):
    async def scenario():
        site, states = Site(), [False, True, True, False]

        async def begin():
            site.lines.append("restart")
            if is_refused:
                raise RequestRefusedError("in maintenance")

        with pytest.raises(RequestRefusedError) if is_refused else nullcontext():
            await site.agent.restart("db", begin, states.pop)
        await site.until(lambda: site.lines == [*PAUSES, "restart", *RESUMES])
        assert len(states) == (4 if is_refused else 0)

    asyncio.run(scenario())
