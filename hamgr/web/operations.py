"""The endpoints that begin an operation. They submit the same procedures as the commands."""

import contextlib
from collections.abc import Awaitable, Callable
from typing import Annotated, Any, Literal

from litestar import Request, Response, post
from litestar.exceptions import HTTPException, ValidationException
from litestar.handlers import HTTPRouteHandler
from litestar.openapi import ResponseSpec
from litestar.params import JSONBody
from msgspec import Meta, Struct

from hamgr.admin.operations import tracking
from hamgr.admin.operations.database import RestartDatabase
from hamgr.admin.operations.groups import (
    RestartGroup,
    StartCluster,
    StartGroup,
    StopCluster,
    StopGroup,
)
from hamgr.admin.operations.procedure import Procedure
from hamgr.admin.operations.tracking import OperationReport
from hamgr.client.agent import AgentDown
from hamgr.client.operator_requests import new_request_id
from hamgr.model import records
from hamgr.model.operation import OperationState, Timeout
from hamgr.model.types import RequestKind
from hamgr.web.monitoring.source import AgentSource

Name = Annotated[str, Meta(pattern=r"^[A-Za-z0-9][A-Za-z0-9._/-]{0,252}$")]
HttpRequest = Request[Any, Any, Any]
Reply = Response[OperationReport]
_STATUS_CODES = {"done": 200, "refused": 409, "failed": 409, "cancelled": 409}


class _Limits(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    timeout_s: Timeout = 600
    """The limit of each step."""
    wait_s: Annotated[float, Meta(ge=1, le=60)] = 60
    """How long the response waits for the result."""


class GroupAction(_Limits, frozen=True, kw_only=True):
    """Stops, starts or restarts a group."""

    action: Literal["stop", "start", "restart"]
    group: Name
    node: Name | None = None


class ClusterAction(_Limits, frozen=True, kw_only=True):
    """Stops or starts all groups."""

    action: Literal["stop", "start"]
    force: bool = False


class DatabaseAction(_Limits, frozen=True, kw_only=True):
    """Restarts the members of a database."""

    action: Literal["restart"]
    group: Name
    node: Name | None = None
    pending: bool = False


def operation_handlers(
    source: AgentSource,
    forward: Callable[..., Awaitable[records.Request | None]],
    raises: list[type[HTTPException]],
) -> list[HTTPRouteHandler]:
    """Return the endpoints. `forward` takes the request and fields of an `ActionCommand`."""
    responses = {
        202: ResponseSpec(
            OperationReport,
            generate_examples=False,
            description="No result yet; see /api/v1/operations.",
        ),
        409: ResponseSpec(
            OperationReport, generate_examples=False, description="Refused, failed or cancelled."
        ),
    }
    endpoint: dict[str, Any] = {"status_code": 200, "raises": raises, "responses": responses}

    async def begin(request: HttpRequest, procedure: Procedure, limits: _Limits) -> Reply:
        name = new_request_id()
        operation = procedure.as_operation(limits.timeout_s)
        answer = await forward(
            request,
            id=name,
            kind=RequestKind.OPERATION,
            procedure=operation.name,
            arguments=operation.arguments,
            timeout_s=limits.timeout_s,
            within_s=limits.wait_s,
        )
        report = OperationReport(id=name, title=operation.title, state=OperationState.UNKNOWN)
        if answer is not None:
            report = tracking.report(answer)
        else:
            with contextlib.suppress(AgentDown):
                known = tracking.reports(await source.local_status())
                report = next((each for each in known if each.id == name), report)
        return Response(report, status_code=_STATUS_CODES.get(report.state, 202))

    @post("/group", summary="Stop, start or restart a group", **endpoint)
    async def group(request: HttpRequest, data: JSONBody[GroupAction]) -> Reply:
        if data.action == "restart":
            return await begin(request, RestartGroup(data.group, data.node or ""), data)
        if data.node:
            raise ValidationException("only a restart can be limited to a node")
        kind = StopGroup if data.action == "stop" else StartGroup
        return await begin(request, kind(data.group), data)

    @post("/cluster", summary="Stop or start all groups", **endpoint)
    async def cluster(request: HttpRequest, data: JSONBody[ClusterAction]) -> Reply:
        procedure = StopCluster() if data.action == "stop" else StartCluster(data.force)
        return await begin(request, procedure, data)

    @post("/database", summary="Restart the members of a database", **endpoint)
    async def database(request: HttpRequest, data: JSONBody[DatabaseAction]) -> Reply:
        procedure = RestartDatabase(data.group, data.node or "", data.pending)
        return await begin(request, procedure, data)

    return [group, cluster, database]
