"""The read-only endpoints: status, explanations and the availability report."""

import asyncio
import sqlite3
import time
from collections.abc import Callable
from typing import Annotated, TypeVar

from litestar import MediaType, Router, get
from litestar.exceptions import NotFoundException, ServiceUnavailableException, ValidationException
from litestar.params import FromPath, Parameter
from msgspec import Struct

from hamgr.api.admission import RequestQueue
from hamgr.client.agent import AgentDown, AgentRefused, decode
from hamgr.client.operations import switchover_warnings
from hamgr.config.web import WebSettings
from hamgr.engine.inspect import Explanation
from hamgr.monitoring import presentation
from hamgr.monitoring.collector import Collector
from hamgr.monitoring.plots import TITLES, plot_uri
from hamgr.monitoring.report import Report, parse_time
from hamgr.monitoring.source import AgentSource
from hamgr.monitoring.store import ObservedOutage
from hamgr.operations.tracking import OperationReport
from hamgr.operations.tracking import reports as operation_reports
from hamgr.status.model import ClusterStatus

T = TypeVar("T")
Since = Annotated[str, Parameter(description="An age such as 24h, or an ISO 8601 time.")]
Target = Annotated[str, Parameter(description="The target of a switchover.", max_length=253)]
_DASHBOARD_FAILOVERS_MAX = 20


class CurrentStatus(Struct, frozen=True, kw_only=True):
    """The result of the latest poll of the agent."""

    age_s: float
    """Seconds since the poll."""
    actions_enabled: bool
    status: ClusterStatus
    """The same data as `hamgr status --json`."""


class Placement(Struct, frozen=True, kw_only=True):
    """The output of `hamgr explain`."""

    lines: tuple[str, ...]
    warnings: tuple[str, ...]
    """What `hamgr switchover` would warn of."""


class GroupHistory(Struct, frozen=True, kw_only=True):
    """A group's report, formatted for the dashboard."""

    name: str
    figures: dict[str, str]
    plots: dict[str, str]
    """Data URIs of SVG images, by title."""
    failovers: tuple[ObservedOutage, ...]
    drills: list[str]


def query_router(settings: WebSettings, source: AgentSource, collector: Collector) -> Router:
    """Return the read-only endpoints below /api/v1."""
    placements, reports = RequestQueue(2), RequestQueue(1)

    async def rendered(since: str, render: Callable[[Report], T]) -> T:
        async with reports.admitted():
            return await asyncio.to_thread(lambda: render(_build_report(collector, since)))

    @get("/status", summary="Nodes, groups, services and problems")
    async def status() -> CurrentStatus:
        latest = collector.latest
        return CurrentStatus(
            age_s=round(time.time() - latest.time, 3),
            actions_enabled=bool(settings.token_file),
            status=latest.status,
        )

    @get(
        "/groups/{group:str}/placement",
        summary="Why a group runs where it does",
        raises=[NotFoundException, ServiceUnavailableException],
    )
    async def placement(group: FromPath[str], to: Target = "") -> Placement:
        if not any(row.name == group for row in collector.latest.status.groups):
            raise NotFoundException("no group has this name; see `hamgr status`")
        try:
            async with placements.admitted():
                reply = await source.forward({"do": "explain", "group": group, "node": to})
        except (AgentDown, AgentRefused) as error:
            raise ServiceUnavailableException(str(error)) from None
        explanation = decode(reply["explanation"], Explanation)
        return Placement(lines=explanation.lines, warnings=tuple(switchover_warnings(explanation)))

    unavailable = [ServiceUnavailableException]

    @get("/operations", summary="The recent operations, oldest first", raises=unavailable)
    async def operations() -> list[OperationReport]:
        try:
            return operation_reports(await source.local_status())
        except AgentDown as error:
            raise ServiceUnavailableException(str(error)) from None

    @get("/report", summary="The availability report", raises=unavailable)
    async def report(since: Since = "24h") -> Report:
        return await rendered(since, lambda built: built)

    @get(
        "/report.html",
        summary="The availability report as a page",
        media_type=MediaType.HTML,
        raises=unavailable,
    )
    async def report_page(since: Since = "24h") -> str:
        return await rendered(since, presentation.as_html)

    @get("/history", include_in_schema=False)
    async def history(since: Since = "1h") -> list[GroupHistory]:
        return await rendered(since, _histories)

    handlers = [status, placement, operations, report, report_page, history]
    return Router("/api/v1", route_handlers=handlers, tags=["queries"])


def _build_report(collector: Collector, since: str) -> Report:
    now = time.time()
    try:
        start = parse_time(since, now)
    except ValueError as error:
        raise ValidationException(str(error)) from None
    if start >= now:
        raise ValidationException("since must be in the past")
    try:
        return collector.report(start, now)
    except sqlite3.Error as error:
        raise ServiceUnavailableException(f"cannot read the measurements: {error}") from None


def _histories(built: Report) -> list[GroupHistory]:
    return [
        GroupHistory(
            name=group.name,
            figures=dict(presentation.figures(group)),
            plots={TITLES[plot.metric]: plot_uri(built, plot) for plot in group.plots},
            failovers=group.failovers[-_DASHBOARD_FAILOVERS_MAX:],
            drills=presentation.drill_lines(group)[-_DASHBOARD_FAILOVERS_MAX:],
        )
        for group in built.groups
    ]
