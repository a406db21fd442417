"""Assembles the ASGI applications of the two listeners."""

import os
from collections.abc import Collection
from ipaddress import ip_address
from typing import Any

from litestar import Litestar, Router
from litestar.connection import ASGIConnection
from litestar.exceptions import PermissionDeniedException
from litestar.handlers import BaseRouteHandler
from litestar.openapi import OpenAPIConfig
from litestar.openapi.plugins import JsonRenderPlugin
from litestar.openapi.spec import Components, SecurityScheme
from litestar.types import Guard

import hamgr
from hamgr.config.schema import Config
from hamgr.web.actions import SECURITY_SCHEME, action_router
from hamgr.web.dashboard.pages import dashboard_router
from hamgr.web.login import PASSWORD_SCHEME, password_guard
from hamgr.web.metrics import metrics_router
from hamgr.web.monitoring.collector import Collector
from hamgr.web.monitoring.source import AgentSource
from hamgr.web.queries import Queries, query_router
from hamgr.web.roles import role_router

HEADERS = {
    "Cache-Control": "no-store",
    "X-Content-Type-Options": "nosniff",
    "Content-Security-Policy": (
        "default-src 'self'; img-src data:; style-src 'self' 'unsafe-inline'; "
        "frame-ancestors 'none'; form-action 'self'; base-uri 'none'"
    ),
}
_REQUEST_BYTES_MAX = 4096


def full_app(config: Config, source: AgentSource, collector: Collector) -> Litestar:
    """Return the dashboard and the whole API. Its description is at /api/v1/openapi.json."""
    machine = os.uname().nodename
    names = ("localhost", machine, machine.partition(".")[0], *config.node, *config.web.host_names)
    guard = _host_guard({name.lower() for name in names})
    password_file = config.web.password_file
    queries = Queries(source)
    readers = Router(
        "/",
        route_handlers=[
            query_router(config.web, source, collector, queries),
            metrics_router(config.cluster.name, collector),
            dashboard_router(config, collector, queries),
        ],
        guards=[guard, password_guard(password_file)] if password_file else [guard],
        security=[{PASSWORD_SCHEME: []}] if password_file else None,
    )
    actions = action_router(source)
    actions.guards.append(guard)
    return Litestar(
        [role_router(source), readers, actions],
        response_headers=HEADERS,
        request_max_body_size=_REQUEST_BYTES_MAX,
        logging_config=None,
        openapi_config=OpenAPIConfig(
            title="hamgr",
            version=hamgr.__version__,
            path="/api/v1",
            render_plugins=[JsonRenderPlugin()],
            components=Components(
                security_schemes={
                    SECURITY_SCHEME: SecurityScheme(type="http", scheme="bearer"),
                    PASSWORD_SCHEME: SecurityScheme(type="http", scheme="basic"),
                }
            ),
        ),
    )


def probe_app(config: Config, source: AgentSource, collector: Collector) -> Litestar:
    """Return the endpoints for load balancers and Prometheus."""
    routers = [role_router(source), metrics_router(config.cluster.name, collector)]
    return Litestar(routers, openapi_config=None, logging_config=None)


def _host_guard(names: Collection[str]) -> Guard:
    """Return a guard that admits only these host names and IP addresses.

    With DNS rebinding, a foreign page could otherwise read the API on the operator's loopback.
    """

    async def guard(connection: ASGIConnection[Any, Any, Any, Any], _: BaseRouteHandler) -> None:
        host = connection.headers.get("host", "localhost").lower()
        name = host[1:].partition("]")[0] if host.startswith("[") else host.partition(":")[0]
        if name not in names:
            try:
                ip_address(name)
            except ValueError:
                raise PermissionDeniedException(
                    "this host name is not permitted; add it to host_names in [web]"
                ) from None

    return guard
