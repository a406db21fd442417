"""Reads the event log and the measurements for the pages, which must not wait for the disk."""

import asyncio
import time
from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from functools import partial

from litestar.exceptions import ServiceUnavailableException
from markupsafe import Markup

from hamgr.model.event_log import Entry
from hamgr.model.types import GroupName
from hamgr.web.monitoring.collector import Collector
from hamgr.web.monitoring.incidents import Incident, distinct_entries
from hamgr.web.monitoring.report import Report, parse_time
from hamgr.web.queries import Queries

_WAIT_S = 0.5
_FRESH_S = 3.0
_PAUSE_FACTOR = 20
"""A result is kept for this multiple of its CPU time, which bounds the cost of an open page."""
_OVERDUE_S = 20.0
_RESULTS_MAX = 12
_CONTEXT_S = 900.0
"""How much of the time before and after an incident its plots show."""
_SHIFT_S = 10.0
"""How much the beginning of an incident can differ between nodes, or after later evidence."""
_PLOTTED_GROUPS_MAX = 3
_ENTRIES_MAX = 200


@dataclass(frozen=True)
class Excerpt:
    """A part of the history. Without a report, `error` says why there is none."""

    report: Report | None = None
    plots: dict[GroupName, Markup] = field(default_factory=dict)
    incident: Incident | None = None
    entries: tuple[Entry, ...] = ()
    error: str = ""


@dataclass
class _Cached:
    excerpt: Excerpt = field(default_factory=Excerpt)
    fresh_until: float = float("-inf")
    interruptions: frozenset[str] = frozenset()
    """The moves and outages that were stored when the last read began."""
    reading: asyncio.Task[None] | None = None


class ExcerptCache:
    """A cache of excerpts. A read continues after the request that began it has been answered."""

    def __init__(self, collector: Collector, queries: Queries) -> None:
        self._collector = collector
        self._queries = queries
        self._cache: dict[Hashable, _Cached] = {}

    async def period(self, age: str, *plotted: GroupName) -> Excerpt:
        """Return the report for an age such as "24h", with the plots of some groups."""

        def read() -> Excerpt:
            now = time.time()
            report = self._collector.report(parse_time(age, now), now, plotted)
            return Excerpt(report, _plots(report))

        return await self._get((age, plotted), read)

    async def incident(self, at: float) -> Excerpt:
        """Return the incident that began at about this Unix time, or else was in progress."""
        return await self._get(at, partial(self._read_incident, at))

    def _read_incident(self, at: float) -> Excerpt:
        now = time.time()
        since = min(at, now) - _CONTEXT_S
        report = self._collector.report(since, now, ())
        near = (
            each
            for each in report.incidents
            if each.began - _SHIFT_S <= at <= each.ended + _SHIFT_S
        )
        incident = min(near, key=lambda each: abs(each.began - at), default=None)
        if incident is None:
            return Excerpt(report)
        until = min(now, incident.ended + _CONTEXT_S)
        report = self._collector.report(since, until, list(incident.down_s)[:_PLOTTED_GROUPS_MAX])
        logged = distinct_entries(self._collector.entries(incident.began, incident.ended))
        entries = [each for each in logged if each.text and each.began >= incident.began - _SHIFT_S]
        return Excerpt(report, _plots(report), incident, tuple(entries[:_ENTRIES_MAX]))

    async def _get(self, key: Hashable, read: Callable[[], Excerpt]) -> Excerpt:
        self._cache[key] = cached = self._cache.pop(key, None) or _Cached()
        if len(self._cache) > _RESULTS_MAX:
            del self._cache[next(iter(self._cache))]
        stored = self._collector.stored_interruptions
        is_fresh = time.monotonic() < cached.fresh_until and stored <= cached.interruptions
        if not is_fresh and (not cached.reading or cached.reading.done()):
            cached.interruptions = stored
            cached.reading = asyncio.create_task(self._refresh(cached, read))
            await asyncio.wait([cached.reading], timeout=_WAIT_S)
        if time.monotonic() > cached.fresh_until + _OVERDUE_S:
            return Excerpt(error="the history is being read; if this lasts, check this node's disk")
        return cached.excerpt

    async def _refresh(self, cached: _Cached, read: Callable[[], Excerpt]) -> None:
        def timed() -> tuple[Excerpt, float]:
            began = time.thread_time()
            return read(), time.thread_time() - began

        try:
            cached.excerpt, cost_s = await self._queries.read(timed)
        except ServiceUnavailableException as error:
            cached.excerpt = Excerpt(error=error.detail)
            cost_s = 0
        cached.fresh_until = time.monotonic() + max(_FRESH_S, _PAUSE_FACTOR * cost_s)


def _plots(report: Report) -> dict[GroupName, Markup]:
    from hamgr.web.monitoring.plots import plot_image  # Most nodes never draw a plot.

    return {
        group.name: Markup("".join(plot_image(report, plot) for plot in group.plots))
        for group in report.groups
        if group.plots
    }
