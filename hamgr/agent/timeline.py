"""Records when each group was down, as far as this node can tell from heartbeats.

Every node keeps its own record. `hamgr.web.monitoring` combines the records of all nodes, so that
an outage is known even if the node that caused it remembers nothing.
"""

import secrets
from collections import deque
from collections.abc import Callable, Hashable, Iterable

from msgspec.structs import replace

from hamgr.control import MonotonicPeriod, Outage, OutageCause, Timeline
from hamgr.engine.engine import Engine
from hamgr.engine.inspect import (
    current_heartbeats,
    groups_in_maintenance,
    node_and_spec,
    unsent_heartbeat,
)
from hamgr.model.effects import Effect, Log, SendHeartbeat
from hamgr.model.events import Event, HeartbeatReceived
from hamgr.model.heartbeat import GroupReport, Heartbeat
from hamgr.model.reasons import text
from hamgr.model.timing import Timing
from hamgr.model.types import Duration, GroupName, Instant, LeaseState, NodeName

OUTAGES_KEPT = 32
"""The number of past outages that are kept in addition to one for each group."""
PERIODS_KEPT = 16
TIMELINE_DELAY_S = 0.002
"""Changes within this time are evaluated together, after the steps of a failover."""


class _Periods:
    """The periods in which a condition was confirmed without a long interruption."""

    def __init__(self) -> None:
        self._past: deque[MonotonicPeriod] = deque(maxlen=PERIODS_KEPT)
        self._start = self._end = 0

    def confirm(self, at: Instant, gap_max: Duration) -> None:
        if at - self._end > gap_max:
            if self._end > self._start:
                self._past.append(MonotonicPeriod(self._start, self._end))
            self._start = at
        self._end = at

    def since(self, earliest: Instant, margin: Duration = 0) -> tuple[MonotonicPeriod, ...]:
        """Return the periods from `earliest` on, each with `margin` removed from its end."""
        periods = (*self._past, MonotonicPeriod(self._start, self._end))
        clipped = (MonotonicPeriod(max(start, earliest), end - margin) for start, end in periods)
        return tuple(period for period in clipped if period.end > period.start)


class TimelineRecorder:
    """Derives the outages of groups from the engine's events and effects."""

    def __init__(
        self,
        engine: Callable[[], Engine | None],
        timing: Callable[[], Timing],
        defer: Callable[[Callable[[], None]], object],
    ) -> None:
        """`defer` schedules a call for after the current effects, which may be a failover."""
        self._engine = engine
        self._timing = timing
        self._defer = defer
        self._run = secrets.token_hex(8)
        self._reports: dict[Hashable, tuple[GroupReport, ...]] = {}
        """The reports last seen in each stream of heartbeats, to notice changes cheaply."""
        self._last_seen: dict[NodeName, Instant] = {}
        self._shutdowns: dict[NodeName, Instant] = {}
        self._runs_since_shutdown: dict[NodeName, set[int]] = {}
        """The incarnation that shut down, and those that have sent heartbeats since."""
        self._changed_at: Instant | None = None
        self._running = _Periods()
        self._online = _Periods()
        self._serving: dict[GroupName, NodeName] = {}
        self._open: dict[GroupName, Outage] = {}
        self._closed: deque[Outage] = deque()
        self._complete_since: Instant = 0

    def observe(self, now: Instant, event: Event, effects: Iterable[Effect]) -> None:
        """Note one step of the engine. The work is deferred unless nothing has changed."""
        changed = False
        if isinstance(event, HeartbeatReceived):
            self._last_seen[event.heartbeat.sender] = now
            self._track_shutdown(now, event.heartbeat)
            changed = self._has_changed("", event.heartbeat)
        for effect in effects:
            if isinstance(effect, SendHeartbeat):
                self._confirm(now, effect.heartbeat)
                changed |= self._has_changed(effect.to, effect.heartbeat)
            elif isinstance(effect, Log):
                changed = True
        # The only node of a cluster sends no heartbeats, so examine the one that it would send.
        # Otherwise it would seem never to have observed anything: the report would have no data,
        # and a restart of a group would cause no notice.
        if (engine := self._engine()) and (own := unsent_heartbeat(engine, now)):
            self._confirm(now, own)
            changed |= self._has_changed("", own)
        if changed and self._changed_at is None:
            self._changed_at = now
            self._defer(self._evaluate)

    def timeline(self, now: Instant) -> Timeline:
        """Return the recent outages and the periods for which they are complete."""
        return Timeline(
            run=self._run,
            now=now,
            outages=(*self._closed, *self._open.values()),
            running=self._running.since(self._complete_since),
            # A lease outlasts the contact with the majority by up to its duration.
            online=self._online.since(self._complete_since, self._timing().lease),
            shutdowns=dict(self._shutdowns),
        )

    def _track_shutdown(self, now: Instant, heartbeat: Heartbeat) -> None:
        """Remember an orderly shutdown until the second start after it.

        That start follows a crash, whose consequences must not count as planned.
        """
        node = heartbeat.sender
        if heartbeat.shutting_down:
            self._shutdowns[node] = now
            self._runs_since_shutdown[node] = {heartbeat.incarnation}
        elif runs := self._runs_since_shutdown.get(node):
            runs.add(heartbeat.incarnation)
            if len(runs) > 2:
                del self._shutdowns[node], self._runs_since_shutdown[node]

    def _has_changed(self, recipient: Hashable, heartbeat: Heartbeat) -> bool:
        stream = (heartbeat.sender, recipient, heartbeat.fragment)
        if self._reports.get(stream) == heartbeat.groups:
            return False
        self._reports[stream] = heartbeat.groups
        return True

    def _confirm(self, now: Instant, own: Heartbeat) -> None:
        gap_max = self._timing().failure_timeout
        self._running.confirm(now, gap_max)
        if own.lease_state == LeaseState.ONLINE.value and not own.expired:
            self._online.confirm(now, gap_max)

    def _evaluate(self) -> None:
        engine = self._engine()
        now, self._changed_at = self._changed_at, None
        if engine is None or now is None:
            return
        heartbeats = {each.sender: each for each in current_heartbeats(engine, now)}
        _, spec = node_and_spec(engine)
        unmanaged = groups_in_maintenance(engine)
        for group in spec.groups:
            reports = {
                node: report
                for node, heartbeat in heartbeats.items()
                if (report := heartbeat.report(group.name))
                and (group.clone or (report.epoch and not heartbeat.expired))
            }
            up = [node for node, report in reports.items() if report.up]
            if up:
                previous = self._serving.get(group.name)
                if previous and previous not in up and not group.clone:
                    # A group without services can start in the step that evicts its holder.
                    self._open[group.name] = self._new_outage(group.name, heartbeats, now)
                epoch = reports[up[0]].epoch
                self._end_outage(group.name, up, now, epoch)
            elif group.name not in unmanaged or group.name in self._open:
                self._continue_outage(group.name, reports, heartbeats, now)
        configured = {group.name for group in spec.groups}
        for removed in (self._open.keys() | self._serving.keys()) - configured:
            self._end_outage(removed, [""], now, 0)
            del self._serving[removed]
        while len(self._closed) > OUTAGES_KEPT + len(spec.groups):
            self._complete_since = self._closed.popleft().ended or 0

    def _end_outage(self, group: GroupName, up: list[NodeName], now: Instant, epoch: int) -> None:
        if self._serving.get(group) in up:
            return
        outage = self._open.pop(group, None)
        if outage is not None:
            self._closed.append(
                replace(
                    outage,
                    target=up[0],
                    epoch=epoch,
                    released=outage.released or outage.starting or now,
                    starting=outage.starting or now,
                    ended=now,
                )
            )
        self._serving[group] = up[0]

    def _continue_outage(
        self,
        group: GroupName,
        reports: dict[NodeName, GroupReport],
        heartbeats: dict[NodeName, Heartbeat],
        now: Instant,
    ) -> None:
        outage = self._open.get(group) or self._new_outage(group, heartbeats, now)
        if outage.released is None and outage.origin not in reports:
            outage = replace(outage, released=now)
        if outage.released is not None and outage.starting is None and reports:
            outage = replace(outage, starting=now)
        self._open[group] = outage

    def _new_outage(
        self, group: GroupName, heartbeats: dict[NodeName, Heartbeat], now: Instant
    ) -> Outage:
        origin = self._serving.pop(group, "")
        outage = Outage(group=group, cause=OutageCause.UNKNOWN, origin=origin, began=now)
        if not origin:
            return outage
        heartbeat = heartbeats.get(origin)
        if heartbeat is None:
            # The node failed at some time between its last heartbeat and the next one.
            failed_at = self._last_seen.get(origin, now) + self._timing().interval // 2
            return replace(outage, cause=OutageCause.NODE_FAILURE, began=min(now, failed_at))
        # A node that shuts down ends its lease just after it has stopped its groups.
        if heartbeat.expired and not heartbeat.shutting_down:
            return replace(outage, cause=OutageCause.LEASE_EXPIRED)
        report = heartbeat.report(group)
        if report is not None and report.reason is not None:
            return replace(outage, cause=OutageCause.LOCAL_FAILURE, detail=text(report.reason))
        return replace(outage, cause=OutageCause.PLANNED)
