"""The real collector of `hamgr web`, which polls a scripted agent."""

import asyncio
from pathlib import Path

import msgspec
from msgspec.structs import replace

from hamgr.client.agent import AgentDown
from hamgr.control import AgentStatus, MonotonicPeriod, Outage, Timeline
from hamgr.web.metrics import Exporter
from hamgr.web.monitoring.collector import Collector
from hamgr.web.monitoring.source import AgentSource


class Source(AgentSource):
    """Stands in for the agent's socket."""

    status: AgentStatus | None = None

    async def call(self, command: object, timeout_s: float = 0) -> dict[str, object]:
        if self.status is None:
            raise AgentDown("down")
        return {"status": msgspec.json.decode(msgspec.json.encode(self.status))}


class Node:
    def __init__(self, directory: Path) -> None:
        self._source = Source(directory)
        self.collector = Collector(self._source, directory, 1)

    def poll(self, agent: AgentStatus | None, now: int = 0, *outages: Outage) -> dict[str, float]:
        """Let the collector see a status, and return the sum of each Prometheus metric."""
        timeline = Timeline(run="r", now=now, outages=outages, running=(MonotonicPeriod(0, now),))
        self._source.status = agent and replace(agent, timeline=timeline)
        asyncio.run(self.collector.poll())
        metrics = Exporter("crm", self.collector).collect()
        return {each.name: sum(sample.value for sample in each.samples) for each in metrics}
