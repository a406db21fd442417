"""Serves the real web application, with its collector and database, for a scripted agent."""

import asyncio
import math
import socket
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from threading import Event
from typing import Any
from unittest.mock import Mock, patch

import msgspec
from msgspec.structs import replace

from hamgr.client.agent import AgentDown, AgentRefused
from hamgr.config.schema import Config
from hamgr.control import (
    ActionCommand,
    AgentStatus,
    ErrorCode,
    MonotonicPeriod,
    Outage,
    OutageCause,
    Timeline,
)
from hamgr.model.event_log import EntryKind
from hamgr.model.records import Request
from hamgr.model.types import SECOND
from hamgr.placement.model import Assignment, Ban, Candidate, Decision, Explanation
from hamgr.web.monitoring.collector import Collector
from hamgr.web.monitoring.event_log import describe, new_entry
from hamgr.web.monitoring.samples import Metric, Sample, Series
from hamgr.web.monitoring.source import AgentSource
from hamgr.web.monitoring.store import MonitoringCheckpoint, MonitoringStore
from hamgr.web.server import WebServer
from tests.support.dashboard.scenes import VIEWER, Scene

TOKEN = "the-token-of-the-tests"
RECORDED_S = 6 * 3600
"""The age of the oldest data."""


class ScriptedAgent(AgentSource):
    """Reports `scene`, records the actions, and gives them `answer`. Its clock is Unix time."""

    def __init__(self, scene: Scene) -> None:
        super().__init__(Path("/nonexistent"))
        self.scene, self.is_down = scene, False
        self.actions: list[ActionCommand] = []
        self.answer: Request | None = None
        self.clock = time.time
        self.changed_at = self.started_at = time.time() - RECORDED_S
        self.outages: list[Outage] = []

    def change(self, scene: Scene) -> None:
        """Report another scene, and a failover of each group whose holder differs."""
        self.changed_at = self.clock()
        for name, at in scene.placed.items():
            if at.holder not in ("", origin := self.scene.placed[name].holder):
                outage = _outage(name, self.changed_at - 2, 1.9 if name == scene.database else 0.41)
                self.outages.append(
                    replace(outage, origin=origin, target=at.holder, epoch=at.epoch)
                )
        self.scene = scene

    async def local_status(self) -> AgentStatus:
        self._fresh_until = 0  # The cache expects a status with the monotonic clock.
        return await super().local_status()

    async def _exchange(self, command: object, timeout_s: float, socket: str) -> dict[str, Any]:
        if self.is_down:
            raise AgentDown("the agent did not respond within 1 s")
        return dict(msgspec.json.decode(msgspec.json.encode(self._reply(command))))

    def _reply(self, command: object) -> object:
        match command:
            case {"do": "status"}:
                now = self.clock()
                seen = (MonotonicPeriod(int(self.started_at * SECOND), int(now * SECOND)),)
                timeline = Timeline(
                    run=VIEWER,
                    now=seen[0].end,
                    running=seen,
                    online=seen,
                    outages=tuple(self.outages),
                )
                return {"status": self.scene.status(now, now - self.changed_at, timeline)}
            case {"do": "explain", "group": name}:
                candidates = tuple(
                    Candidate(node=node, ban=Ban("offline") if node in self.scene.down else None)
                    for node in self.scene.config.group[name].nodes
                )
                decision = Decision(group=name, assignment=Assignment(), candidates=candidates)
                return {"explanation": Explanation(lines=(), decision=decision)}
            case ActionCommand():
                if command.token != TOKEN:
                    raise AgentRefused("wrong token", ErrorCode.PERMISSION_DENIED)
                self.actions.append(command)
                return {"answer": self.answer}
        return {}


@dataclass
class Site:
    """A running dashboard. While `is_paused`, its collector does not poll."""

    url: str
    agent: ScriptedAgent
    collector: Collector
    is_paused: bool = False


@contextmanager
def serve(scene: Scene, directory: Path, **settings: Any) -> Iterator[Site]:
    """Serve a scene that began 20 seconds ago on loopback. `settings` are those of [web]."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        listen = f"127.0.0.1:{free.getsockname()[1]}"
    settings = {"listen": listen, "token_file": "/token", "allow_operations": True, **settings}
    config = replace(scene.config, web=replace(scene.config.web, **settings))
    agent = ScriptedAgent(Scene(document=scene.document))
    site = Site(f"http://{listen}/", agent, Collector(agent, directory, 90))
    _store_past(agent, directory)
    asyncio.run(_replay(site, scene))
    ready, ended = Event(), Event()
    with ThreadPoolExecutor(1) as thread:
        running = thread.submit(asyncio.run, _run(site, config, ready, ended))
        running.add_done_callback(lambda _: ready.set())
        try:
            ready.wait()
            yield site
        finally:
            ended.set()
            running.result()


async def _run(site: Site, config: Config, ready: Event, ended: Event) -> None:
    async with asyncio.TaskGroup() as tasks:
        server = WebServer(tasks, site.agent, site.collector)
        await server.configure(config)
        await site.collector.poll()
        ready.set()
        while not await asyncio.to_thread(ended.wait, 1):
            if not site.is_paused:
                await site.collector.poll()
        await server.close()


async def _replay(site: Site, scene: Scene) -> None:
    """Let the collector observe the beginning of a scene, on a clock that catches up."""
    site.agent.clock = clock = Mock(return_value=time.time() - 28)
    with patch("hamgr.web.monitoring.collector.time", Mock(time=clock, monotonic=time.monotonic)):
        for _ in range(4):
            await site.collector.poll()
            assert site.collector._writing, site.collector.latest.status.problems
            await asyncio.wrap_future(site.collector._writing)
            clock.return_value += 9
            if site.agent.scene is not scene:
                site.agent.change(scene)
    site.agent.clock = time.time


def _outage(group: str, at: float, down_s: float) -> Outage:
    began, released, starting, ended = (int((at + s) * SECOND) for s in (0, 0.36, 0.38, down_s))
    cause = OutageCause.NODE_FAILURE
    return Outage(
        group=group, cause=cause, began=began, released=released, starting=starting, ended=ended
    )


def _store_past(agent: ScriptedAgent, directory: Path) -> None:
    """Store measurements, a switchover and a change of the configuration."""
    start, group = agent.started_at, agent.scene.database
    move = replace(
        _outage(group, start + 5000, 0.84),
        cause=OutageCause.PLANNED,
        origin="n3",
        target="n1",
        epoch=7,
    )
    agent.outages.append(move)
    entries = (
        new_entry(EntryKind.SWITCHOVER, group, start + 5000, describe(move)),
        new_entry(
            EntryKind.CONFIGURATION, "12", start + 12000, "configuration 12 was applied by ana@n1"
        ),
    )
    with closing(MonitoringStore(directory)) as store:
        store.add_entries(entries, MonitoringCheckpoint())
        store.add_samples(start, agent.scene.config.group, {})
        for at in range(0, RECORDED_S, 60):
            load = 3 + math.sin(at / 3000) + math.sin(at / 170) / 4
            samples = {
                Series(Metric.THROUGHPUT_PER_S, group, "db@n1"): Sample(60 * load),
                Series(Metric.LAG_BYTES, group, "db@n2"): Sample(900 * load),
                Series(Metric.LAG_BYTES, group, "db@n3"): Sample(500 * load**2),
            }
            store.add_samples(start + at, (), samples)
