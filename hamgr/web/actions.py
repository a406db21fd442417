"""The endpoints that change the cluster.

The agent verifies the token, so this process does not store it. It does see each token that a
client sends.
"""

from typing import Annotated, Any
from urllib.parse import urlsplit

from litestar import Request, Response, Router, post
from litestar.exceptions import (
    NotAuthorizedException,
    PermissionDeniedException,
    ServiceUnavailableException,
)
from litestar.openapi import ResponseSpec
from litestar.params import JSONBody
from msgspec import Meta, Struct

from hamgr.adapters.net.port_owner import loopback_client
from hamgr.client import agent
from hamgr.client.agent import AgentDown, AgentRefused
from hamgr.client.operator_requests import GRACE_S, RESULT_STATES, OperationResult, new_request_id
from hamgr.control import ActionCommand, ErrorCode
from hamgr.model import records
from hamgr.model.types import RequestKind
from hamgr.web.admission import RequestQueue
from hamgr.web.login import RefusalLog
from hamgr.web.monitoring.source import AgentSource
from hamgr.web.operations import operation_handlers

SECURITY_SCHEME = "token"
TIMEOUT_S = 60.0
Name = Annotated[str, Meta(pattern=r"^[A-Za-z0-9][A-Za-z0-9._-]{0,252}$")]
HttpRequest = Request[Any, Any, Any]
_STATUS_CODES = {"done": 200, "refused": 409, "unknown": 202}
_ENDPOINT: dict[str, Any] = {
    "status_code": 200,
    "raises": [NotAuthorizedException, PermissionDeniedException, ServiceUnavailableException],
    "responses": {
        202: ResponseSpec(
            OperationResult,
            generate_examples=False,
            description="No result yet; the action may still happen.",
        ),
        409: ResponseSpec(
            OperationResult, generate_examples=False, description="The leader refused the action."
        ),
    },
}


class Switchover(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Moves a group, by default to its successor."""

    group: Name
    to: Name | None = None


class Standby(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Puts a node in standby, or takes it out. With `force`, a database may stop committing."""

    node: Name
    on: bool
    force: bool = False


class Maintenance(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Turns maintenance on or off for a group, by default for all groups."""

    group: Name | None = None
    on: bool


class Cancel(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Cancels an operation."""

    id: Annotated[str, Meta(max_length=80)]


def action_router(source: AgentSource) -> Router:
    """Return the endpoints below /api/v1/actions."""
    queue = RequestQueue(4)
    refusals = RefusalLog("token")

    async def forward(request: HttpRequest, **fields: Any) -> records.Request | None:
        if not _is_same_origin(request):
            raise PermissionDeniedException(
                "a page of another origin may not request actions; a reverse proxy must pass the "
                "Host header with its port (NGINX: `proxy_set_header Host $http_host;`)"
            )
        scheme, _, token = request.headers.get("authorization", "").partition(" ")
        command = ActionCommand(
            # Only the agent knows whether a missing token matters, or actions are off anyway.
            token=token if scheme.lower() == "bearer" else "",
            client=request.client.host if request.client else "",
            user_id=loopback_client(*request.client) if request.client else 0,
            **{"id": new_request_id(), "within_s": TIMEOUT_S, **fields},
        )
        async with queue.admitted():
            try:
                return await _execute(source, command)
            except NotAuthorizedException:
                refusals.add(request)
                raise

    async def submit(
        request: HttpRequest, kind: RequestKind, group: str | None = None, node: str | None = None
    ) -> Response[OperationResult]:
        return _response(await forward(request, kind=kind, group=group or "", node=node or ""))

    @post("/switchover", summary="Move a group to another node", **_ENDPOINT)
    async def switchover(
        request: HttpRequest, data: JSONBody[Switchover]
    ) -> Response[OperationResult]:
        return await submit(request, RequestKind.SWITCHOVER, data.group, data.to)

    @post("/standby", summary="Put a node in standby, or resume it", **_ENDPOINT)
    async def standby(request: HttpRequest, data: JSONBody[Standby]) -> Response[OperationResult]:
        kind = RequestKind.STANDBY if data.on else RequestKind.RESUME
        return _response(await forward(request, kind=kind, node=data.node, force=data.force))

    @post("/maintenance", summary="Turn maintenance mode on or off", **_ENDPOINT)
    async def maintenance(
        request: HttpRequest, data: JSONBody[Maintenance]
    ) -> Response[OperationResult]:
        kind = RequestKind.MAINTENANCE_ON if data.on else RequestKind.MAINTENANCE_OFF
        return await submit(request, kind, data.group)

    @post("/cancel", summary="Cancel an operation", **_ENDPOINT)
    async def cancel(request: HttpRequest, data: JSONBody[Cancel]) -> Response[OperationResult]:
        return _response(await forward(request, kind=RequestKind.CANCEL, cancels=data.id))

    operations = operation_handlers(source, forward, _ENDPOINT["raises"])
    return Router(
        "/api/v1/actions",
        route_handlers=[switchover, standby, maintenance, cancel, *operations],
        security=[{SECURITY_SCHEME: []}],
        tags=["actions"],
    )


async def _execute(source: AgentSource, command: ActionCommand) -> records.Request | None:
    try:
        answer = (await source.forward(command, TIMEOUT_S + GRACE_S))["answer"]
    except AgentRefused as error:
        if error.code == ErrorCode.PERMISSION_DENIED:
            raise NotAuthorizedException(
                "the token is missing or wrong; send it as `Authorization: Bearer TOKEN`",
                headers={"WWW-Authenticate": "Bearer"},
            ) from None
        if error.code == ErrorCode.NOT_ALLOWED:
            raise PermissionDeniedException(str(error)) from None
        raise ServiceUnavailableException(str(error)) from None
    except AgentDown as error:
        raise ServiceUnavailableException(str(error)) from None
    return None if answer is None else agent.decode(answer, records.Request)


def _response(answer: records.Request | None) -> Response[OperationResult]:
    result = OperationResult(state="unknown", reason=f"no result within {TIMEOUT_S:g} s")
    if answer is not None:
        result = OperationResult(
            state=RESULT_STATES[answer.state],
            reason=answer.reason,
            remaining_groups=answer.remaining_groups,
        )
    return Response(result, status_code=_STATUS_CODES[result.state])


def _is_same_origin(request: HttpRequest) -> bool:
    origin = request.headers.get("origin")
    host = request.headers.get("host", "")
    # A proxy may change Host. No page can set Sec-Fetch-Site, but browsers send it only over HTTPS
    # and to loopback.
    if origin is None or request.headers.get("sec-fetch-site") == "same-origin":
        return True
    try:
        return bool(host) and urlsplit(origin).netloc.lower() == host.lower()
    except ValueError:
        return False
