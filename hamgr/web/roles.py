"""The role endpoints, which load balancers poll."""

import time
from typing import Annotated, Any

from litestar import Response, Router, route
from litestar.exceptions import NotFoundException
from litestar.openapi import ResponseSpec
from litestar.params import FromPath, Parameter

from hamgr.client.agent import AgentDown
from hamgr.control import AgentStatus
from hamgr.status.build import build_status
from hamgr.status.inputs import StatusInputs
from hamgr.status.model import ClusterStatus
from hamgr.web.monitoring.roles import LAG_PATTERN, Role, is_usable_replica, local_role, parse_lag
from hamgr.web.monitoring.source import AgentSource

_ENDPOINT: dict[str, Any] = {
    "http_method": ["GET", "HEAD", "OPTIONS"],  # HAProxy's default check is OPTIONS.
    "raises": [NotFoundException],
    "responses": {
        503: ResponseSpec(
            Role, generate_examples=False, description="The node should receive no such traffic."
        )
    },
    "tags": ["roles"],
}


def role_router(source: AgentSource) -> Router:
    """Return the endpoints below /groups/{group}."""
    built: tuple[AgentStatus, ClusterStatus] | None = None

    async def role_in(group: str) -> Role:
        nonlocal built
        try:
            agent = await source.local_status()
        except AgentDown as error:
            return Role(group=group, node=None, role="none", reason=str(error))
        if built is None or built[0] is not agent:
            built = agent, build_status(StatusInputs.from_agent(agent))
        if not any(spec.name == group for spec in agent.spec.groups):
            raise NotFoundException("no group has this name; see `hamgr status`")
        return local_role(*built, group, time.monotonic_ns())

    @route("/primary", summary="200 if the group is active on this node", **_ENDPOINT)
    async def primary(group: FromPath[str]) -> Response[Role]:
        role = await role_in(group)
        return _answer(role, role.role == "primary")

    @route("/replica", summary="200 if this node runs a working replica", **_ENDPOINT)
    async def replica(
        group: FromPath[str],
        lag: Annotated[
            str | None, Parameter(pattern=LAG_PATTERN, description="Largest lag, such as 16MB.")
        ] = None,
    ) -> Response[Role]:
        role = await role_in(group)
        return _answer(role, is_usable_replica(role, None if lag is None else parse_lag(lag)))

    @route("/health", summary="200 if the group's services run on this node", **_ENDPOINT)
    async def health(group: FromPath[str]) -> Response[Role]:
        role = await role_in(group)
        return _answer(role, role.role != "none")

    return Router("/groups/{group:str}", route_handlers=[primary, replica, health])


def _answer(role: Role, ok: bool) -> Response[Role]:
    return Response(role, status_code=200 if ok else 503)
