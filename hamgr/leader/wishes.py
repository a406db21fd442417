"""What operators ask of the plan as a whole, and how their requests are answered."""

from msgspec import Struct, field

from hamgr.core.records import Request
from hamgr.core.types import GroupName, Instant, NodeName
from hamgr.leader.draft import LIVING, Draft


class Wishes(Struct):
    """What the open requests and standby nodes ask of each group."""

    since: dict[str, Instant] = field(default_factory=dict)
    """When this leader first saw each request."""
    moves: dict[GroupName, NodeName] = field(default_factory=dict)
    """Where a group shall go."""
    waits: dict[str, str] = field(default_factory=dict)
    """For each open request, what it waits for."""
    maintenance: set[GroupName] = field(default_factory=set)
    """Groups that shall be in maintenance."""
    given_up: set[GroupName] = field(default_factory=set)
    """Groups of a request for that which was refused just now."""
    voters: bool = False
    """The voters shall change."""
    settling: bool = False
    """Failures are being forgotten: who had them has yet to say that it is fit."""
    frozen: bool = False
    """No heir may stand in any group: voters change."""


def groups_of(draft: Draft, request: Request) -> list[GroupName]:
    """Return the groups that a request is about; one that is not there is refused."""
    names = [group.name for group in draft.knowledge.spec.groups]
    if request.group and request.group not in names:
        draft.answer(request, "refused", f"there is no group {request.group!r}")
        return []
    return [request.group] if request.group else names


def wait_or_answer(draft: Draft, request: Request, wishes: Wishes, waits: list[str],
                    done: str) -> None:
    """Answer that it is done when it waits for nothing more, unless it was answered already."""
    if waits:
        wishes.waits[request.id] = waits[0]
    elif request.id not in draft.requests:
        draft.answer(request, "done", done)


def who_may_hear(draft: Draft, node: NodeName) -> list[NodeName]:
    """Return the voters that have not accused a node which we do not hear: it may be well."""
    knowledge = draft.knowledge
    seat = knowledge.seats.get(node)
    if seat is None or seat.seat.state not in LIVING:
        return []
    accusers = knowledge.liveness.accusers(node, seat.seat.life, draft.now)
    return [voter for voter in knowledge.voters.voting if voter not in (node, *accusers)
            and draft.says(voter) is not None]


def word_of(request: Request) -> str:
    """Say whose word a request is."""
    return f"the word of {request.by}" if request.by else "an operator's word"
