"""The routes of the dashboard. They only read; the browser sends actions to the HTTP API."""

import asyncio
import contextlib
import re
import time
from importlib.resources import files
from pathlib import Path
from typing import Annotated, Any, Literal

from litestar import MediaType, Response, Router, get
from litestar.exceptions import NotFoundException, ServiceUnavailableException
from litestar.handlers import HTTPRouteHandler
from litestar.params import FromPath, FromQuery, Parameter

from hamgr.config.schema import Config
from hamgr.status.formatting import MANUAL, MANUAL_PAGE
from hamgr.web.admission import RequestQueue
from hamgr.web.dashboard import previews
from hamgr.web.dashboard.cluster import DashboardView
from hamgr.web.dashboard.history import ExcerptCache
from hamgr.web.dashboard.rendering import environment
from hamgr.web.monitoring.collector import Collector
from hamgr.web.queries import Queries

Page = Response[str]
Period = FromQuery[Literal["1h", "24h", "7d", "30d", "90d"]]
Name = Annotated[str, Parameter(max_length=512)]
_RECENT = "7d"
_TIME_MAX_MS = 2**46
_ASSETS = {
    "/dashboard.js": ("hamgr.web.dashboard", "static/dashboard.js", "text/javascript"),
    "/dashboard.css": ("hamgr.web.dashboard", "static/dashboard.css", "text/css"),
    "/style.css": ("hamgr.web.monitoring", "style.css", "text/css"),
}


class _Renderer:
    """Renders in a thread, so that a large page does not delay the role endpoints."""

    def __init__(self, config: Config, collector: Collector) -> None:
        self._config = config
        self._collector = collector
        self._templates = environment()
        self._queue = RequestQueue(1)

    def view(self) -> DashboardView:
        return DashboardView(self._collector.latest, time.time())

    async def page(self, template: str, root: str = "./", code: int = 200, **values: Any) -> Page:
        """`root` leads to the overview. Links are relative, because a proxy may add a prefix."""

        def render() -> str:
            view = self.view()
            web = self._config.web
            return self._templates.get_template(f"{template}.html").render(
                values,
                root=root,
                view=view,
                status=view.status,
                now=time.time(),
                cluster=self._config.cluster.name,
                viewer=self._collector.node,
                can_act=bool(web.token_file),
                can_operate=bool(web.token_file) and web.allow_operations,
                losses=view.losses,
            )

        async with self._queue.admitted():
            text = await asyncio.to_thread(render)
        return Response(text, media_type=MediaType.HTML, status_code=code)

    async def missing(self, kind: str) -> Page:
        return await self.page("missing", "../", 404 if self.view().nodes else 503, kind=kind)


def dashboard_router(config: Config, collector: Collector, queries: Queries) -> Router:
    """Return the pages, the previews of actions, and the assets."""
    renderer = _Renderer(config, collector)
    history = ExcerptCache(collector, queries)
    handlers = [
        *_summaries(renderer, history),
        *_details(renderer, history, queries),
        _preview(renderer, history, queries),
        *(_listing(renderer, name) for name in ("groups", "nodes", "health", "operations")),
        *map(_asset, _ASSETS),
        _manual(queries),
    ]
    return Router("/", route_handlers=handlers, include_in_schema=False)


def _summaries(renderer: _Renderer, history: ExcerptCache) -> list[HTTPRouteHandler]:
    @get("/")
    async def overview() -> Page:
        return await renderer.page("overview", past=await history.period(_RECENT))

    @get("/incidents")
    async def incidents(since: Period = "7d", page: Annotated[int, Parameter(ge=1)] = 1) -> Page:
        return await renderer.page(
            "incidents", past=await history.period(since), since=since, page=page
        )

    @get("/report")
    async def report(since: Period = "7d") -> Page:
        return await renderer.page("report", past=await history.period(since), since=since)

    return [overview, incidents, report]


def _details(
    renderer: _Renderer, history: ExcerptCache, queries: Queries
) -> list[HTTPRouteHandler]:
    @get("/groups/{group:str}")
    async def group_page(group: FromPath[str], since: Period = "24h") -> Page:
        if group not in renderer.view().groups:
            return await renderer.missing("group")
        past = await history.period(since, group)
        explanation = None
        with contextlib.suppress(ServiceUnavailableException):
            explanation = await queries.explain(group)
        return await renderer.page(
            "group", "../", name=group, past=past, since=since, explanation=explanation
        )

    @get("/nodes/{node:str}")
    async def node_page(node: FromPath[str]) -> Page:
        if node not in renderer.view().nodes:
            return await renderer.missing("node")
        return await renderer.page("node", "../", name=node)

    @get("/incidents/{began_ms:int}")
    async def incident_page(began_ms: FromPath[int]) -> Page:
        past = await history.incident(began_ms / 1000) if 0 < began_ms < _TIME_MAX_MS else None
        if past is None or (past.report and not past.incident):
            return await renderer.missing("incident")
        return await renderer.page("incident", "../", past=past)

    return [group_page, node_page, incident_page]


def _preview(renderer: _Renderer, history: ExcerptCache, queries: Queries) -> HTTPRouteHandler:
    @get("/preview")
    async def preview(
        action: FromQuery[previews.Action], subject: Name = "", to: Name = ""
    ) -> Page:
        past = await history.period(_RECENT)
        view = renderer.view()
        if not view.nodes:
            raise ServiceUnavailableException("the agent does not answer; use another node")
        try:
            if action == "switchover":
                group = view.groups[subject]
                to = to and view.nodes[to].name
                result = previews.switchover(view, group, to, await queries.explain(subject, to))
            else:
                result = previews.preview(view, action, subject)
        except KeyError:
            raise NotFoundException("the group, node or operation no longer exists") from None
        return await renderer.page("preview", preview=result, past=past)

    return preview


def _listing(renderer: _Renderer, name: str) -> HTTPRouteHandler:
    @get(f"/{name}", name=name)
    async def listing() -> Page:
        return await renderer.page(name)

    return listing


def _manual(queries: Queries) -> HTTPRouteHandler:
    @get("/manual/{page:path}", media_type=MediaType.TEXT)
    async def manual(page: FromPath[str]) -> str:
        name = page.removeprefix("/")
        with contextlib.suppress(OSError):
            if re.fullmatch(MANUAL_PAGE, name):  # It cannot lead out of the directory.
                return await queries.read(Path(MANUAL, name).read_text)
        raise NotFoundException(f"{MANUAL} has no such page; only the Debian package installs it")

    return manual


def _asset(path: str) -> HTTPRouteHandler:
    package, name, media_type = _ASSETS[path]
    content = (files(package) / name).read_bytes()

    @get(path, name=name)
    async def asset() -> Response[bytes]:
        return Response(content, media_type=media_type)

    return asset
