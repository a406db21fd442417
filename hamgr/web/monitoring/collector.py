"""Polls the agent, stores what it reports, and passes each observation to subscribers."""

import asyncio
import logging
import math
import os
import sqlite3
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing, suppress
from dataclasses import dataclass, field
from pathlib import Path

from msgspec.structs import replace

from hamgr.client import agent
from hamgr.client.agent import AgentError
from hamgr.control import (
    ANOMALIES_MAX,
    AgentStatus,
    Outage,
    OutageCause,
    ReceiverState,
    Timeline,
    WebState,
    WebStateCommand,
)
from hamgr.files import write_file
from hamgr.model.event_log import Entry, EntryKind
from hamgr.model.probes import ProbeKind
from hamgr.model.types import SECOND, GroupName, NodeName
from hamgr.ports import PEER_STATUS_TIMEOUT_S
from hamgr.status.build import build_status
from hamgr.status.inputs import StatusInputs
from hamgr.status.model import ClusterStatus
from hamgr.web.monitoring.anomalies import AnomalyDetector, SignalReader
from hamgr.web.monitoring.event_log import RECENT_MAX, EventLog, is_in_contact, new_entry
from hamgr.web.monitoring.incidents import interruptions
from hamgr.web.monitoring.integration import RetryLog
from hamgr.web.monitoring.report import Report, build_report
from hamgr.web.monitoring.samples import Sample, Sampler, Series
from hamgr.web.monitoring.source import TIMEOUT_S, AgentSource
from hamgr.web.monitoring.store import FILE, MonitoringCheckpoint, MonitoringStore

log = logging.getLogger(__name__)

POLL_S = 1.0
PRUNE_S = 3600.0
APPLIED_FILE = "applied.toml"
"""The copy of the applied configuration, for a start while the agent is down."""
_LOAD_S = 3.0
_REPUBLISH_S = 2.5
"""The time after which an unchanged state is repeated, to show that this process still runs."""
_CLOCK_STEP_S = 5.0
"""A larger change of an agent's clock offset means that this machine's wall clock was set."""
_CLOCK_DRIFT = 0.0005
"""The largest rate at which NTP slews a clock (adjtimex(2))."""


@dataclass(frozen=True, kw_only=True)
class PollResult:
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
    entries: tuple[Entry, ...] = ()
    """The recent part of the event log."""
    host: str = os.uname().nodename
    """Stands in for the node's name until the agent has responded."""

    @property
    def agents(self) -> dict[NodeName, AgentStatus]:
        """All agents that responded, including the local one."""
        return {self.agent.node: self.agent, **self.peers} if self.agent else {}


class Collector:
    """Keeps the latest observation and the database current."""

    def __init__(self, source: AgentSource, state_dir: Path, retention_days: int) -> None:
        self._source = source
        self._state_dir = state_dir
        self.retention_days = retention_days
        self.latest = _without_agent("the agent has not been asked yet")
        self.subscribers: list[Callable[[PollResult], None]] = []
        """Called in the event loop with each observation. They must not block."""
        self.node = self.latest.host
        """The local node's name, which is remembered while the agent is down."""
        self.failover_counts = Counter[tuple[GroupName, OutageCause]]()
        """The outages that this process has seen end."""
        self.stored_interruptions = frozenset[str]()
        """The IDs of the recent moves and outages that a report would now contain."""
        self.checkpoint = MonitoringCheckpoint()
        self._events = EventLog()
        self._copied_revision = 0
        self.alert_failures = 0
        self.broken_integrations: list[str] = []
        self._signals = SignalReader()
        self._detector = AnomalyDetector()
        self._web_state = WebState()
        self._publish_at = 0.0
        self._publish_errors = RetryLog("the agent")
        self._sampler = Sampler()
        self._offsets: dict[str, tuple[float, float]] = {}
        """For each agent run: its offset to Unix time, and when that was measured."""
        self._writer = ThreadPoolExecutor(1, "database")
        self._writing: Future[list[Entry]] | None = None
        self._store: MonitoringStore | None = None
        self._store_error = ""
        self._pruned_at = -PRUNE_S

    async def run(self) -> None:
        """Poll until cancelled."""
        with suppress(TimeoutError, sqlite3.Error):  # Alerts must work without the disk.
            loading = asyncio.wrap_future(self._writer.submit(self._load))
            self.checkpoint, entries = await asyncio.wait_for(loading, _LOAD_S)
            self._events.holders = dict(self.checkpoint.holders)
            self._events.recent = {entry.id: entry for entry in entries}
        while True:
            # All nodes poll at the same moment, so an agent builds one status for all its peers.
            due = time.monotonic() + POLL_S - time.time() % POLL_S
            await self.poll()
            await asyncio.sleep(max(POLL_S / 10, due - time.monotonic()))

    async def poll(self) -> None:
        """Ask the agent once. A slow or failing disk loses measurements and delays nothing."""
        self.latest, timelines = await self._observe()
        if self.latest.agent is not None and (self._writing is None or self._writing.done()):
            has_result = self._writing and not self._writing.exception()
            rejected = self._writing.result() if self._writing and has_result else []
            entries = {each.id: each for each in rejected[-RECENT_MAX:]} | self._events.unsaved
            self._events.unsaved = {}
            self._writing = self._writer.submit(
                self._save, self.latest, timelines, list(entries.values()), self.checkpoint
            )
        for subscriber in self.subscribers:
            try:
                subscriber(self.latest)
            except Exception:
                log.exception("internal error in a monitoring integration; please report it")
        await self._publish()
        await self._record_configuration()

    def set_alert_state(self, receivers: tuple[ReceiverState, ...], *, can_send: bool) -> None:
        """Set what is stored and told to the other nodes about alerts after the next poll."""
        self.checkpoint = replace(self.checkpoint, records=tuple(r.record for r in receivers))
        self._web_state = replace(
            self._web_state,
            can_send=can_send,
            is_failing=any(each.is_failing for each in receivers),
            receivers=receivers,
        )

    async def _record_configuration(self) -> None:
        local = self.latest.agent
        if local is None or local.process.config_revision in (0, self._copied_revision):
            return
        try:
            reply = await self._source.call({"do": "configuration"})
        except AgentError:
            return
        self._copied_revision = revision = local.process.config_revision
        self._writer.submit(self._copy_configuration, reply["own"]["document"])
        if revision != self.checkpoint.revision:
            records = (reply["own"], reply.get("applied") or {})
            authors = (
                each.get("applied_by") for each in records if each.get("revision") == revision
            )
            author = next(filter(None, authors), "an unknown user")
            text = f"configuration {revision} was applied by {author}"
            text += f": {note}" if (note := reply["own"].get("note")) else ""
            self._events.add(new_entry(EntryKind.CONFIGURATION, str(revision), time.time(), text))
            self.checkpoint = replace(self.checkpoint, revision=revision)

    def _copy_configuration(self, document: str) -> None:
        try:
            write_file(self._state_dir.resolve() / APPLIED_FILE, document.encode())
        except OSError as error:
            log.error("cannot keep a copy of the configuration: %s; check the disk", error)

    def _record(
        self, now: float, inputs: StatusInputs, status: ClusterStatus
    ) -> tuple[Outage, ...]:
        """Update the event log, and return the outages that have just ended."""
        if status.cluster_id and self.checkpoint.cluster_id not in ("", status.cluster_id):
            # Epochs and revisions begin again in a new cluster.
            self.checkpoint = MonitoringCheckpoint()
            self._events = EventLog()
        if not is_in_contact(inputs.agent, status):
            self._events.interrupt()
            return ()
        failovers = self._events.update(now, status, inputs.agents)
        self.failover_counts.update((each.group, each.cause) for each in failovers)
        self.checkpoint = replace(
            self.checkpoint,
            cluster_id=status.cluster_id or self.checkpoint.cluster_id,
            holders=dict(self._events.holders),
            end_to_end=tuple(t.group for t in inputs.expected.targets if t.kind is ProbeKind.CHECK),
            databases=tuple(group for group, _ in inputs.expected.databases),
        )
        return failovers

    async def _publish(self) -> None:
        if self.latest.agent is None:
            return
        self._web_state = replace(
            self._web_state,
            anomalies=self._detector.anomalies[:ANOMALIES_MAX],
            entries=self._events.next_page(),
            broken=tuple(self.broken_integrations),
        )
        is_known = self.latest.agent.web == replace(self._web_state, is_running=True)
        if is_known and time.monotonic() < self._publish_at:
            return
        self._publish_at = time.monotonic() + _REPUBLISH_S
        try:
            await self._source.call(WebStateCommand(self._web_state))
        except AgentError as error:
            self._publish_errors.update(f"{error}; alerts may be repeated")
        else:
            self._publish_errors.update("")

    def report(
        self, since: float, until: float, measured: Collection[GroupName] | None = None
    ) -> Report:
        """Return the result of `build_report`. Blocks, and raises sqlite3.Error."""
        with closing(MonitoringStore(self._state_dir, read_only=True)) as store:
            return build_report(store, since, until, measured)

    def entries(self, since: float, until: float) -> list[Entry]:
        """Return the event log of a period. Blocks, and raises sqlite3.Error."""
        with closing(MonitoringStore(self._state_dir, read_only=True)) as store:
            return store.entries(since, until)

    async def _observe(self) -> tuple[PollResult, list[tuple[Timeline, float]]]:
        try:
            command = {"do": "status", "peers": True}
            reply = await self._source.call(command, TIMEOUT_S + PEER_STATUS_TIMEOUT_S)
            local = agent.decode_status(reply)
        except AgentError as error:
            return _without_agent(str(error)), []
        now = time.time()
        inputs = StatusInputs.from_agent(local)
        status = build_status(inputs)
        observation = PollResult(
            time=now,
            status=status,
            agent=local,
            samples=self._sampler.sample(local.spec, status, time.monotonic()),
            peers=inputs.peers or {},
            failovers=self._record(now, inputs, status),
            entries=tuple(self._events.recent.values()),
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

    def _load(self) -> tuple[MonitoringCheckpoint, list[Entry]]:
        self._store = store = self._store or MonitoringStore(self._state_dir)
        return store.checkpoint(), store.entries(0, math.inf, RECENT_MAX)

    def _save(
        self,
        observation: PollResult,
        timelines: list[tuple[Timeline, float]],
        entries: list[Entry],
        checkpoint: MonitoringCheckpoint,
    ) -> list[Entry]:
        """Return the entries that could not be stored."""
        try:
            self._store = store = self._store or MonitoringStore(self._state_dir)
            groups = (group.name for group in observation.status.groups)
            store.add_samples(observation.time, groups, observation.samples)
            store.add_drills(observation.agent.drills if observation.agent else ())
            for timeline, offset in timelines:
                store.add_timeline(timeline, offset)
            store.add_entries(entries, checkpoint)
            self.stored_interruptions = interruptions(observation.entries)
            if time.monotonic() > self._pruned_at + PRUNE_S:
                store.delete_before(observation.time - self.retention_days * 86400)
                store.limit_size()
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
            self._store = None
            self._store_error = str(error)
            return entries
        return []


def _without_agent(reason: str) -> PollResult:
    status = build_status(StatusInputs(agent_error=reason, agent_down=True))
    return PollResult(time=time.time(), status=status, agent=None, samples={})
