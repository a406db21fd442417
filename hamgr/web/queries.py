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

from hamgr.admin.operations.tracking import OperationReport
from hamgr.admin.operations.tracking import reports as operation_reports
from hamgr.client.agent import AgentDown, AgentError, decode
from hamgr.client.operator_requests import switchover_warnings
from hamgr.config.web import WebSettings
from hamgr.placement.model import Explanation
from hamgr.status.model import ClusterStatus
from hamgr.web.admission import RequestQueue
from hamgr.web.monitoring import presentation
from hamgr.web.monitoring.collector import Collector
from hamgr.web.monitoring.report import Report, parse_time
from hamgr.web.monitoring.source import AgentSource

T = TypeVar("T")
Since = Annotated[str, Parameter(description="An age such as 24h, or an ISO 8601 time.")]
Target = Annotated[str, Parameter(description="The target of a switchover.", max_length=253)]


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


class Queries:
    """The costly queries. The API and the dashboard share their limits.

    The methods raise ServiceUnavailableException.
    """

    def __init__(self, source: AgentSource) -> None:
        self._source = source
        self._placements = RequestQueue(2)
        self._reports = RequestQueue(1)

    async def explain(self, group: str, node: str = "") -> Explanation:
        """Return the agent's explanation of a group's placement."""
        try:
            async with self._placements.admitted():
                reply = await self._source.forward({"do": "explain", "group": group, "node": node})
        except AgentError as error:
            raise ServiceUnavailableException(str(error)) from None
        return decode(reply["explanation"], Explanation)

    async def read(self, reader: Callable[[], T]) -> T:
        """Return the result of a function that reads the database. It runs in a thread."""
        try:
            async with self._reports.admitted():
                return await asyncio.to_thread(reader)
        except sqlite3.Error as error:
            raise ServiceUnavailableException(f"cannot read the measurements: {error}") from None


def query_router(
    settings: WebSettings, source: AgentSource, collector: Collector, queries: Queries
) -> Router:
    """Return the read-only endpoints below /api/v1."""

    async def rendered(since: str, render: Callable[[Report], T]) -> T:
        return await queries.read(lambda: render(_build_report(collector, since)))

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
        explanation = await queries.explain(group, to)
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

    handlers = [status, placement, operations, report, report_page]
    return Router("/api/v1", route_handlers=handlers, tags=["queries"])


def _build_report(collector: Collector, since: str) -> Report:
    now = time.time()
    try:
        start = parse_time(since, now)
    except ValueError as error:
        raise ValidationException(str(error)) from None
    if start >= now:
        raise ValidationException("since must be in the past")
    return collector.report(start, now)
