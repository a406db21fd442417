"""Polls the agent, stores what it reports, and passes each observation to subscribers."""

import asyncio
import logging
import os
import sqlite3
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path

from msgspec.structs import replace

from hamgr.client import agent
from hamgr.client.agent import AgentDown, AgentRefused
from hamgr.control import (
    ANOMALIES_MAX,
    AgentStatus,
    DeliveryRecord,
    Outage,
    Timeline,
    WebState,
    WebStateCommand,
)
from hamgr.model.types import SECOND, NodeName
from hamgr.monitoring.anomalies import AnomalyDetector, SignalReader
from hamgr.monitoring.failovers import FailoverTracker
from hamgr.monitoring.integration import RetryLog
from hamgr.monitoring.report import Report, build_report
from hamgr.monitoring.samples import Sample, Sampler, Series
from hamgr.monitoring.source import TIMEOUT_S, AgentSource
from hamgr.monitoring.store import FILE, Store
from hamgr.ports import PEER_STATUS_TIMEOUT_S
from hamgr.status.build import build_status
from hamgr.status.inputs import StatusInputs
from hamgr.status.model import ClusterStatus

log = logging.getLogger(__name__)

POLL_S = 1.0
PRUNE_S = 3600.0
_CLOCK_STEP_S = 5.0
"""A larger change of an agent's clock offset means that this machine's wall clock was set."""
_CLOCK_DRIFT = 0.0005
"""The largest rate at which NTP slews a clock (adjtimex(2))."""


@dataclass(frozen=True, kw_only=True)
class Observation:
    """The result of one poll."""

    time: float
    """Unix time in seconds."""
    status: ClusterStatus
    agent: AgentStatus | None
    """None if the agent did not respond."""
    samples: Mapping[Series, Sample]
    peers: Mapping[NodeName, AgentStatus] = field(default_factory=dict)
    """The other agents that responded."""
    failovers: tuple[Outage, ...] = ()
    """The outages that have ended since the previous observation."""
    host: str = os.uname().nodename
    """Stands in for the node's name until the agent has responded."""

    @property
    def agents(self) -> dict[NodeName, AgentStatus]:
        """All agents that responded, including the local one."""
        return {self.agent.node: self.agent, **self.peers} if self.agent else {}


class Collector:
    """Keeps the latest observation and the database current."""

    def __init__(self, source: AgentSource, state_dir: Path, retention_days: int) -> None:
        self._source, self._state_dir = source, state_dir
        self.retention_days = retention_days
        self.latest = _without_agent("the agent has not been asked yet")
        self.subscribers: list[Callable[[Observation], None]] = []
        """Called in the event loop with each observation. They must not block."""
        self.node = self.latest.host
        """The local node's name, which is remembered while the agent is down."""
        self.failovers = FailoverTracker()
        self.alert_failures = 0
        self.broken_integrations: list[str] = []
        self._signals, self._detector = SignalReader(), AnomalyDetector()
        self._web_state = WebState()
        self._publish_errors = RetryLog("the agent")
        self._sampler = Sampler()
        self._offsets: dict[str, tuple[float, float]] = {}
        """For each agent run: its offset to Unix time, and when that was measured."""
        self._writer = ThreadPoolExecutor(1, "database")
        self._writing: Future[None] | None = None
        self._store: Store | None = None
        self._store_error = ""
        self._pruned_at = -PRUNE_S

    async def run(self) -> None:
        """Poll until cancelled."""
        while True:
            started = time.monotonic()
            await self.poll()
            await asyncio.sleep(max(POLL_S / 10, started + POLL_S - time.monotonic()))

    async def poll(self) -> None:
        """Ask the agent once. A slow or failing disk loses measurements and delays nothing."""
        self.latest, timelines = await self._observe()
        if self.latest.agent is not None and (self._writing is None or self._writing.done()):
            self._writing = self._writer.submit(self._save, self.latest, timelines)
        for subscriber in self.subscribers:
            try:
                subscriber(self.latest)
            except Exception:
                log.exception("internal error in a monitoring integration; please report it")
        await self._publish()

    def set_alert_state(self, record: DeliveryRecord, *, can_send: bool, is_failing: bool) -> None:
        """Set what the other nodes learn about this node's alerts after the next poll."""
        self._web_state = replace(
            self._web_state, can_send=can_send, is_failing=is_failing, record=record
        )

    async def _publish(self) -> None:
        if self.latest.agent is None:
            return
        self._web_state = replace(
            self._web_state,
            anomalies=self._detector.anomalies[:ANOMALIES_MAX],
            broken=tuple(self.broken_integrations),
        )
        try:
            await self._source.call(WebStateCommand(self._web_state))
        except (AgentDown, AgentRefused) as error:
            self._publish_errors.update(f"{error}; alerts may be repeated")
        else:
            self._publish_errors.update("")

    def report(self, since: float, until: float) -> Report:
        """Return the report for a period. Blocks, and raises sqlite3.Error."""
        with closing(Store(self._state_dir, read_only=True)) as store:
            return build_report(store, since, until)

    async def _observe(self) -> tuple[Observation, list[tuple[Timeline, float]]]:
        try:
            command = {"do": "status", "peers": True}
            reply = await self._source.call(command, TIMEOUT_S + PEER_STATUS_TIMEOUT_S)
            local = agent.decode_status(reply)
        except (AgentDown, AgentRefused) as error:
            return _without_agent(str(error)), []
        now, inputs = time.time(), StatusInputs.from_agent(local)
        status = build_status(inputs)
        observation = Observation(
            time=now,
            status=status,
            agent=local,
            samples=self._sampler.sample(local.spec, status, time.monotonic()),
            peers=inputs.peers or {},
            failovers=self.failovers.update(local, status),
        )
        self.node = local.node
        signals = self._signals.read(local, observation.peers, observation.samples)
        self._detector.add(time.monotonic(), signals)
        timelines = [each.timeline for each in observation.agents.values()]
        return observation, list(self._with_offsets(timelines, now))

    def _with_offsets(
        self, timelines: list[Timeline], now: float
    ) -> Iterator[tuple[Timeline, float]]:
        """Yield each timeline with the difference between Unix time here and its agent's clock.

        Transfers can only add delay, so the smallest recent difference is the best estimate. The
        report therefore does not depend on the wall clocks of other nodes.
        """
        previous, self._offsets = self._offsets, {}
        for timeline in timelines:
            measured = now - timeline.now / SECOND
            known, known_at = previous.get(timeline.run, (measured, now))
            offset = min(measured, known + abs(now - known_at) * _CLOCK_DRIFT)
            offset = measured if measured - offset > _CLOCK_STEP_S else offset
            self._offsets[timeline.run] = (offset, now)
            yield timeline, offset

    def _save(self, observation: Observation, timelines: list[tuple[Timeline, float]]) -> None:
        try:
            self._store = store = self._store or Store(self._state_dir)
            groups = (group.name for group in observation.status.groups)
            store.add_samples(observation.time, groups, observation.samples)
            store.add_drills(observation.agent.drills if observation.agent else ())
            for timeline, offset in timelines:
                store.add_timeline(timeline, offset)
            if time.monotonic() > self._pruned_at + PRUNE_S:
                store.delete_before(observation.time - self.retention_days * 86400)
                self._pruned_at = time.monotonic()
            self._store_error = ""
        except sqlite3.Error as error:
            if str(error) != self._store_error:
                log.error(
                    "cannot store measurements in %s: %s; free some space, or delete the file if "
                    "it is damaged",
                    self._state_dir / FILE,
                    error,
                )
            if self._store is not None:
                self._store.close()
            self._store, self._store_error = None, str(error)


def _without_agent(reason: str) -> Observation:
    status = build_status(StatusInputs(agent_error=reason, agent_down=True))
    return Observation(time=time.time(), status=status, agent=None, samples={})
