"""Refuses a standby that would keep a database from committing."""

from collections.abc import Awaitable, Callable

from msgspec.structs import replace

from hamgr.control import AgentStatus, database_summaries
from hamgr.model.records import Request
from hamgr.model.types import NodeName, RequestKind, RequestState
from hamgr.replication.departure import standby_risk


async def standby_refusal(
    own_status: Callable[[], AgentStatus],
    peer_statuses: Callable[[], Awaitable[dict[NodeName, str]]],
    request: Request,
) -> str:
    """Return why a request must not be submitted, or "". The leader does not know the members."""
    if request.kind != RequestKind.STANDBY or request.confirmed:
        return ""
    status = own_status()
    if None in database_summaries(status, request.node).values():
        peers = await peer_statuses()
        status = replace(own_status(), peer_statuses=peers)
    standby: set[NodeName] = set()
    if (snapshot := status.snapshot) is not None:
        standby.update(snapshot.plan.standby if snapshot.plan else ())
        standby.update(
            each.node
            for each in snapshot.requests
            if each.kind == RequestKind.STANDBY and each.state == RequestState.OPEN
        )
    if request.node in standby:
        return ""
    for (group, service), summary in database_summaries(status, request.node).items():
        name = f"{group}/{service}"
        if summary is None:
            return f"no node reports the members of {name}; try again, or use --force"
        if risk := standby_risk(name, summary, request.node, standby):
            return f"{risk}, or use --force"
    return ""
