"""Computes the availability report. Its structures are the schema of `hamgr report --json`."""

import math
import re
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from datetime import datetime
from itertools import groupby, pairwise
from statistics import fmean

from msgspec import Struct
from msgspec.structs import replace

from hamgr.control import OutageCause
from hamgr.model.drill import DrillResult
from hamgr.model.event_log import Entry, EntryKind
from hamgr.model.probes import GRACE_S
from hamgr.model.traffic import BOUNDS_MS, TrafficFigures, p95_ms
from hamgr.model.types import GroupName
from hamgr.web.monitoring.availability import (
    BOOT_S,
    Interval,
    State,
    clip,
    cold_starts,
    overlay,
    served,
    was_left_running,
)
from hamgr.web.monitoring.incidents import Incident, incidents
from hamgr.web.monitoring.samples import USERS, Metric, Series
from hamgr.web.monitoring.store import (
    BUCKET_S,
    MonitoringCheckpoint,
    MonitoringStore,
    ObservedOutage,
    ObservedPeriod,
    Point,
)

STEPS_MAX = 120
"""The largest number of points in a plot."""
_SAME_OUTAGE_S = 0.05
"""How much the times that two nodes give for one event may differ."""
_GROUP_SEEN_S = 10.0
"""How long after its last mention a group is assumed to have existed."""
_FIRST_START_MARGIN_S = 5.0
_FIRST_START_PROBLEM_S = 600.0
"""A problem that begins with a group's first start is an incident only if it lasts this long."""
_UNIT_S = {"s": 1, "m": 60, "h": 3600, "d": 86400, "w": 7 * 86400}


class Plot(Struct, frozen=True, kw_only=True):
    """One quantity over time. None marks a step without data."""

    metric: str
    """availability_percent, response_time_ms, error_percent, throughput_per_s, lag_bytes, weight,
    requests_per_s, queued or p95_ms."""
    lines: dict[str, list[float | None]]
    """One value for each step, by check or service."""


class GroupReport(Struct, frozen=True, kw_only=True):
    """The availability of one group. None means that there is no data."""

    name: GroupName
    uptime_percent: float | None
    """The share of the time with data in which the group served its clients."""
    up_s: float
    down_s: float
    unknown_s: float
    failovers: tuple[ObservedOutage, ...]
    """Every outage with a known cause, oldest first, including planned ones."""
    failovers_by_cause: dict[OutageCause, int]
    recovery_mean_s: float | None
    """The mean duration of the unplanned outages that have ended (MTTR)."""
    recovery_max_s: float | None
    mtbf_s: float | None
    """The uptime divided by the number of unplanned outages; None without any."""
    response_time_mean_ms: float | None
    response_time_max_ms: float | None
    error_rate_percent: float | None
    throughput_per_s: float | None
    plots: tuple[Plot, ...]
    drills: tuple[DrillResult, ...] = ()
    """The drills of the group, oldest first. Their outages count like any other."""
    traffic: TrafficFigures | None = None
    """What users got from the group's proxies, if those measure it."""


class Summary(Struct, frozen=True, kw_only=True):
    """The availability for users, who are served while all groups that count are."""

    end_to_end: tuple[GroupName, ...]
    """The groups with an end-to-end check. They and the databases count, or else all groups."""
    uptime_percent: float | None
    down_s: float
    outages: int
    longest_s: float | None
    planned_s: float = 0.0
    """The part of `down_s` in which a restore or an upgrade has shown the maintenance page."""


class Report(Struct, frozen=True, kw_only=True):
    """The availability of all groups in a period. Times are Unix times in seconds."""

    schema: int = 1
    since: float
    until: float
    first_step: float
    """The start of the first step of each plot."""
    step_s: int
    summary: Summary
    groups: tuple[GroupReport, ...]
    incidents: tuple[Incident, ...]


def parse_time(text: str, now: float) -> float:
    """Return the Unix time of an age such as "24h" or of an ISO 8601 time. Raises ValueError."""
    try:
        if match := re.fullmatch(r"([0-9]{1,9})([smhdw])", text):
            return max(0.0, now - int(match[1]) * _UNIT_S[match[2]])
        return max(0.0, datetime.fromisoformat(text).timestamp())
    except (ValueError, OverflowError, OSError):
        raise ValueError(
            f"{text!r} is not a time; write an age such as 90m, 24h or 30d, or a date such as "
            "2026-03-01 or 2026-03-01T12:00"
        ) from None


def build_report(
    store: MonitoringStore,
    since: float,
    until: float,
    measured: Collection[GroupName] | None = None,
) -> Report:
    """Return the report for a period, which must not be empty. Raises sqlite3.Error.

    Only the groups in `measured`, by default all, get measurements and plots. The plots begin with
    the first data of the period.
    """
    seen = store.groups(since, until)
    measured = seen if measured is None else measured
    first = min((seen[name][0] for name in measured or seen if name in seen), default=since)
    first = max(since, min(first, until - 1))
    step_s = math.ceil((until - first) / STEPS_MAX / BUCKET_S) * BUCKET_S
    steps = range(int(first) // step_s * step_s, math.ceil(until), step_s)
    points = store.points(since, until, step_s) if measured else {}
    # A power cut of all nodes is recognized by what precedes and follows it.
    context = store.surrounding(since, until)
    periods = store.periods(*context)
    entries = store.entries(context[0] - BOOT_S, context[1] + BOOT_S)
    groups = []
    states = {}
    first_starts = []
    for name, (first_seen, last_seen) in seen.items():
        outages = store.outages(name, since, until)
        start = max(since, first_seen)
        end = min(until, last_seen + _GROUP_SEEN_S)
        active = _activity(periods, store.outages(name, *context), entries, context)
        known = clip(served(name, active, entries), start, end)
        own = {series: line for series, line in points.items() if series.group == name}
        failovers = _failovers(periods, outages, clip(active, start, end))
        if since <= first_seen:
            first_served = _first_served(clip(active, start, end), known)
            known = clip(known, min([first_served, *(each.began for each in failovers)]), end)
            if 0 < first_served < math.inf:
                # The formation of the cluster precedes its first group.
                is_first = first_seen == min(seen.values())[0]
                first_starts.append((0 if is_first else first_seen, first_served))
        states[name] = known
        failovers += _total_failures(name, cold_starts(active, entries), known, failovers)
        # An outage belongs to the period in which it began, so that periods can be added up.
        failovers = sorted((f for f in failovers if f.began >= since), key=lambda f: f.began)
        failovers = list(_from_first_failed_probe(failovers, known))
        plotted = (own, steps) if name in measured else ({}, range(0))
        group = _group(name, until - since, known, failovers, *plotted)
        groups.append(replace(group, drills=store.drills(name, since, until)))
    events = [e for e in entries if e.ended >= since and e.began <= until]
    events = [e for e in events if not _is_part_of_first_start(e, first_starts)]
    return Report(
        since=since,
        until=until,
        first_step=steps.start,
        step_s=step_s,
        summary=_summary(states, store.checkpoint(), entries),
        groups=tuple(groups),
        incidents=tuple(incidents(events, states, _last_contact(periods, entries))),
    )


def _is_part_of_first_start(entry: Entry, starts: Iterable[tuple[float, float]]) -> bool:
    """Return whether an entry is a passing problem that began while a new group was starting."""
    margin = _FIRST_START_MARGIN_S
    return (
        entry.kind is EntryKind.PROBLEM
        and entry.ended - entry.began < _FIRST_START_PROBLEM_S
        and any(began - margin <= entry.began <= ended + margin for began, ended in starts)
    )


def _activity(
    periods: Sequence[ObservedPeriod],
    outages: Sequence[tuple[str, ObservedOutage]],
    entries: Sequence[Entry],
    context: tuple[float, float],
) -> list[Interval]:
    """Return when a group was active. That is unknown while all agents restart in maintenance."""
    booted = {period.run: period.booted for period in periods}
    real = [
        (run, outage)
        for run, outage in outages
        if not was_left_running(outage, booted.get(run, math.inf), entries)
    ]
    seen = list(intervals(periods, outages, *context))
    if len(real) == len(outages):
        return seen
    return overlay(
        (part for part in intervals(periods, real, *context) if part.state == "down"),
        (part._replace(state="unknown") if part.state == "down" else part for part in seen),
    )


def _last_contact(periods: Sequence[ObservedPeriod], entries: Sequence[Entry]) -> float:
    """Return when an observer was last in contact with a majority."""
    observed = (each.ended for each in entries if each.kind is EntryKind.OBSERVED)
    return max((*observed, *(each.end for each in periods if each.online)), default=0)


def _summary(
    states: Mapping[GroupName, list[Interval]],
    checkpoint: MonitoringCheckpoint,
    entries: Sequence[Entry],
) -> Summary:
    end_to_end = tuple(name for name in checkpoint.end_to_end if name in states)
    # A check misses a brief failover, and one that only reads also misses commits that wait.
    counted = states.keys() & {*end_to_end, *checkpoint.databases} if end_to_end else states
    parts = [part for name in counted for part in states[name]]
    known = overlay(
        *([p for p in parts if p.state == state] for state in ("down", "unknown", "up"))
    )
    outages = [part.end - part.start for part in known if part.state == "down"]
    planned = overlay(
        Interval(each.began, each.ended, "down")
        for each in entries
        if each.kind is EntryKind.OUTAGE and each.is_planned
    )
    return Summary(
        planned_s=sum(
            _time_in(known, "down", p.start, p.end) for p in planned if p.state == "down"
        ),
        end_to_end=end_to_end,
        uptime_percent=_uptime_percent(known, 0, math.inf),
        down_s=sum(outages),
        outages=len(outages),
        longest_s=max(outages, default=None),
    )


def intervals(
    periods: Sequence[ObservedPeriod],
    outages: Sequence[tuple[str, ObservedOutage]],
    since: float,
    until: float,
) -> Iterator[Interval]:
    """Combine the observations of all nodes into the states of one group.

    The group was down if all observers say so, because a node that cannot reach the holder may have
    failed itself. Nodes in contact with a majority are preferred, because an isolated holder
    believes for a moment that it still serves.
    """
    changes: list[tuple[float, str, str, int]] = []
    for period in periods:
        kind = "online" if period.online else "running"
        changes += [(period.start, kind, period.run, 1), (period.end, kind, period.run, -1)]
    for run, outage in outages:
        changes += [(outage.began, "down", run, 1), (outage.ended or until, "down", run, -1)]
    changes.sort()
    current: dict[str, Counter[str]] = {kind: Counter() for kind in ("online", "running", "down")}

    def pieces() -> Iterator[Interval]:
        for (time, kind, run, change), (end, *_) in pairwise(changes):
            current[kind][run] += change
            if not current[kind][run]:
                del current[kind][run]
            if (start := max(time, since)) < (end := min(end, until)):
                observers = current["online"].keys() or current["running"].keys()
                state: State = "down" if observers <= current["down"].keys() else "up"
                yield Interval(start, end, state if observers else "unknown")

    for state, run_of_pieces in groupby(pieces(), lambda piece: piece.state):
        adjacent = list(run_of_pieces)
        yield Interval(adjacent[0].start, adjacent[-1].end, state)


def _failovers(
    periods: Sequence[ObservedPeriod],
    outages: Sequence[tuple[str, ObservedOutage]],
    known: Sequence[Interval],
) -> list[ObservedOutage]:
    """Return one observation of each real outage, from the most reliable observer."""

    def was_online(run: str, outage: ObservedOutage) -> bool:
        end = outage.ended or outage.began
        return any(
            period.online
            and period.run == run
            and period.start <= outage.began <= end <= period.end
            for period in periods
        )

    def is_confirmed(run: str, outage: ObservedOutage) -> bool:
        # A quick handover may be over before all nodes have noticed it.
        has_moved = outage.target not in ("", outage.origin) and was_online(run, outage)
        return has_moved or any(
            part.state == "down" and _overlap(outage, part.start, part.end) for part in known
        )

    def with_end(outage: ObservedOutage) -> ObservedOutage:
        # An observer that stops during an outage never reports its end.
        if outage.ended is not None:
            return outage
        ups = (part.start for part in known if part.state == "up" and part.start > outage.began)
        return replace(outage, ended=next(ups, None))

    completed = [(run, with_end(outage)) for run, outage in outages]
    candidates = [
        (
            not was_online(run, outage),
            not outage.target,
            (outage.ended or math.inf) - outage.began,
            index,
            outage,
        )
        for index, (run, outage) in enumerate(completed)
        if outage.cause is not OutageCause.UNKNOWN and is_confirmed(run, outage)
    ]
    chosen: list[ObservedOutage] = []
    for *_, outage in sorted(candidates):
        if not any(_overlap(outage, other.began, other.ended or other.began) for other in chosen):
            chosen.append(outage)
    return sorted(chosen, key=lambda outage: outage.began)


def _from_first_failed_probe(
    failovers: Iterable[ObservedOutage], known: Sequence[Interval]
) -> Iterator[ObservedOutage]:
    """Begin each outage with its downtime, because an agent needs time to notice a hung service."""
    previous_end = -math.inf
    for outage in failovers:
        began = outage.began
        if outage.cause is OutageCause.LOCAL_FAILURE:
            down = (p.start for p in known if p.state == "down" and p.start <= began <= p.end)
            began = min(began, max(next(down, began), previous_end))
        yield replace(outage, began=began)
        previous_end = outage.ended or math.inf


def _total_failures(
    group: GroupName,
    gaps: Iterable[Interval],
    known: Sequence[Interval],
    failovers: Sequence[ObservedOutage],
) -> Iterator[ObservedOutage]:
    """Yield the outages that no agent saw begin, because all nodes failed together."""
    for gap in gaps:
        # The group can seem up between an agent's first heartbeat and its first evaluation.
        down = [
            p for p in known if p.state == "down" and gap.start < p.end and p.start < gap.end + 1
        ]
        if not down or down[0] is known[0] or down[0].start >= gap.end:
            continue
        if not any(_overlap(each, down[0].start, down[-1].end) for each in failovers):
            yield ObservedOutage(
                group=group,
                cause=OutageCause.NODE_FAILURE,
                detail="",
                origin="",
                target="",
                began=down[0].start,
                released=None,
                starting=None,
                ended=None if down[-1] is known[-1] else down[-1].end,
            )


def _first_served(active: Sequence[Interval], known: Sequence[Interval]) -> float:
    """Return when a new group began to serve. That is infinity if it has not started yet."""

    def lasting(parts: Sequence[Interval], seconds: float) -> Iterator[Interval]:
        return (p for p in parts if p.end - p.start >= seconds or p is parts[-1])

    # The group can seem up between an agent's first heartbeat and its first evaluation.
    started = next((p.start for p in lasting(active, 1) if p.state == "up"), math.inf)
    if not any(part.state == "down" and part.start <= started for part in known):
        return 0
    # It also seems up from its start until its first probe.
    working = (p for p in lasting(known, GRACE_S) if p.state != "down" and p.end > started)
    return next((part.start for part in working), started)


def _overlap(outage: ObservedOutage, start: float, end: float) -> bool:
    return (
        outage.began - _SAME_OUTAGE_S < end and start < (outage.ended or math.inf) + _SAME_OUTAGE_S
    )


def _group(
    name: GroupName,
    duration_s: float,
    known: Sequence[Interval],
    failovers: Sequence[ObservedOutage],
    points: Mapping[Series, list[Point]],
    steps: range,
) -> GroupReport:
    up_s, down_s = (_time_in(known, state, 0, math.inf) for state in ("up", "down"))
    failures = [outage for outage in failovers if outage.cause is not OutageCause.PLANNED]
    recoveries = [outage.ended - outage.began for outage in failures if outage.ended]

    def of(metric: Metric) -> list[Point]:
        return [point for key, line in points.items() if key.metric is metric for point in line]

    def of_clients(metric: Metric) -> list[Point]:
        """Return the balancers' points if there are any. Health checks would dilute them."""
        lines = (line for key, line in points.items() if key.metric is metric and key.is_backend)
        return [point for line in lines for point in line] or of(metric)

    throughput: dict[float, float] = {}
    for point in of(Metric.THROUGHPUT_PER_S):
        throughput[point.time] = throughput.get(point.time, 0) + point.mean
    response_times = of_clients(Metric.RESPONSE_TIME_MS)
    errors = of_clients(Metric.ERROR_RATIO)
    return GroupReport(
        name=name,
        uptime_percent=_uptime_percent(known, 0, math.inf),
        up_s=up_s,
        down_s=down_s,
        unknown_s=max(0.0, duration_s - up_s - down_s),
        failovers=tuple(failovers),
        failovers_by_cause=dict(Counter(outage.cause for outage in failovers)),
        recovery_mean_s=_mean(recoveries),
        recovery_max_s=max(recoveries, default=None),
        mtbf_s=up_s / len(failures) if failures else None,
        response_time_mean_ms=_weighted_mean(response_times),
        response_time_max_ms=max((point.maximum for point in response_times), default=None),
        error_rate_percent=_weighted_mean(errors, 100),
        throughput_per_s=_mean(throughput.values()),
        plots=tuple(_plots(name, known, points, steps)) if steps else (),
        traffic=_traffic(name, points),
    )


def _traffic(name: GroupName, points: Mapping[Series, list[Point]]) -> TrafficFigures | None:
    def of(metric: Metric) -> list[Point]:
        return points.get(Series(metric, name, USERS), [])

    rate = _weighted_mean(of(Metric.REQUESTS_PER_S))
    if rate is None:
        return None
    by_bucket = zip(*_histograms(name, points).values(), strict=True)
    return TrafficFigures(
        requests_per_s=rate,
        error_percent=_weighted_mean(of(Metric.ERROR_RATIO), 100),
        p95_ms=p95_ms([sum(counts) for counts in by_bucket]),
        queued=int(max(point.maximum for point in of(Metric.QUEUED))),
    )


def _histograms(name: GroupName, points: Mapping[Series, list[Point]]) -> dict[float, list[float]]:
    """Return the histogram of the response times for each step that had requests."""
    size = len(BOUNDS_MS) + 1
    histograms: dict[float, list[float]] = {}
    for index in range(size):
        for point in points.get(Series(Metric.REQUESTS_BY_TIME, name, str(index)), ()):
            histograms.setdefault(point.time, [0] * size)[index] = point.weight
    return histograms


def _plots(
    name: GroupName, known: Sequence[Interval], points: Mapping[Series, list[Point]], steps: range
) -> Iterator[Plot]:
    availability = [_uptime_percent(known, start, start + steps.step) for start in steps]
    yield Plot(metric="availability_percent", lines={name: availability})
    if histograms := _histograms(name, points):
        percentiles = [p95_ms(histograms.get(start, ())) for start in steps]
        yield Plot(metric="p95_ms", lines={USERS: percentiles})
    for metric in Metric:
        if metric is Metric.REQUESTS_BY_TIME:
            continue
        title, scale = ("error_percent", 100) if metric is Metric.ERROR_RATIO else (metric.value, 1)
        lines = {
            series.source: list(map({point.time: scale * point.mean for point in line}.get, steps))
            for series, line in points.items()
            if series.metric is metric
        }
        if lines:
            yield Plot(metric=title, lines=dict(sorted(lines.items())))


def _time_in(known: Sequence[Interval], state: str, start: float, end: float) -> float:
    return sum(
        max(0.0, min(end, part.end) - max(start, part.start))
        for part in known
        if part.state == state
    )


def _uptime_percent(known: Sequence[Interval], start: float, end: float) -> float | None:
    up_s, down_s = (_time_in(known, state, start, end) for state in ("up", "down"))
    return 100 * up_s / (up_s + down_s) if up_s + down_s else None


def _weighted_mean(points: Sequence[Point], scale: float = 1) -> float | None:
    means = [point.mean for point in points]
    weights = [point.weight for point in points]
    return scale * fmean(means, weights) if points else None


def _mean(values: Iterable[float]) -> float | None:
    listed = list(values)
    return fmean(listed) if listed else None
