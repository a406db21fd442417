"""Refuses a standby that would keep a database from committing."""

from collections.abc import Awaitable, Callable

from msgspec.structs import replace

from hamgr.control import AgentStatus, database_summaries, file_copy_risk, nodes_in_standby
from hamgr.model.database.departure import members_needed, standby_risk, working_members
from hamgr.model.records import Request
from hamgr.model.types import NodeName, RequestKind, RequestState


async def checked_standby(
    own_status: Callable[[], AgentStatus],
    peer_statuses: Callable[[], Awaitable[dict[NodeName, str]]],
    request: Request,
) -> Request:
    """Return a request as refused, or with the nodes on which its check relies (rule 11.9).

    The leader cannot make the check, because it does not know the members.
    """
    if request.kind != RequestKind.STANDBY or request.confirmed:
        return request
    status = own_status()
    if None in database_summaries(status, request.node).values():
        peers = await peer_statuses()
        status = replace(own_status(), peer_statuses=peers)
    standby = nodes_in_standby(status)
    if request.node in standby:
        return request
    if risk := standby_refusal(status, request.node):
        return replace(request, state=RequestState.REFUSED, reason=f"{risk}, or use --force")
    members: set[NodeName] = set()
    for summary in database_summaries(status, request.node).values():
        if summary and members_needed(summary):
            members |= working_members(summary)
    return replace(request, relies_on=tuple(sorted(members - {request.node, *standby})))


def standby_refusal(status: AgentStatus, node: NodeName) -> str:
    """Return why the agent would refuse a standby of a node, or ""."""
    if status.spec.has_one_node and status.expected and status.expected.applications:
        return f"{node} is the only node, so users would not be served; run `hamgr app stop`"
    if risk := file_copy_risk(status, node):
        return risk
    for (group, service), summary in database_summaries(status, node).items():
        name = f"{group}/{service}"
        if summary is None:
            return f"no node reports the members of {name}; try again"
        if risk := standby_risk(name, summary, node, nodes_in_standby(status)):
            return risk
    return ""
