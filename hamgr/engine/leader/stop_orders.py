"""Record and end the orders that keep groups stopped (rule 34). `planner` carries them out."""

from msgspec.structs import replace

from hamgr.engine.leader.draft import Draft
from hamgr.engine.leader.operations import has_ended
from hamgr.model.reasons import Code, Reason
from hamgr.model.records import UNPLANNED, Request, StopOrder
from hamgr.model.types import GroupName, Maintenance, RequestState


def order_stop(draft: Draft, request: Request) -> None:
    """Answer a `stop` request. A group that already has an order keeps it (rule 34.1)."""
    if refusal := _group_refusal(draft, request):
        return draft.answer(request, RequestState.REFUSED, refusal)
    by = request.by or "an operator"
    during = request.parent if request.temporary else ""
    order = StopOrder(by=by, scope=request.group, during=during, until=request.until)
    for name in _groups(request):
        group = draft.plan.groups.get(name, UNPLANNED)
        # A group that the operator names must no longer start together with others.
        if group.stop is None or (name == order.scope and not order.during):
            draft.set_group(name, replace(group, stop=order), Code.STOP_ORDERED(operator=by))
    return draft.answer(request, RequestState.DONE, Code.STOP_ORDERED(operator=by))


def order_start(draft: Draft, request: Request) -> None:
    """Answer a `start` request."""
    for name in _groups(request):
        _end_order(draft, name)
    draft.answer(request, RequestState.DONE, Code.STOP_ORDER_ENDED())


def end_temporary_stops(draft: Draft) -> None:
    """Let the groups start that an operation has stopped and has not started again (34.5)."""
    for name, group in draft.plan.groups.items():
        if group.stop is not None and has_ended(draft, group.stop.during):
            _end_order(draft, name)


def detach_from_removed_groups(draft: Draft) -> None:
    """Give a group its own order if the group with which it was stopped no longer exists."""
    for name, group in draft.plan.groups.items():
        order = group.stop
        spec = draft.view.spec
        if order and order.scope and not spec.group(order.scope) and spec.group(name):
            own = replace(group, stop=replace(order, scope=name))
            draft.set_group(name, own, Code.STOP_ORDERED(operator=order.by))


def _groups(request: Request) -> tuple[GroupName, ...]:
    return request.groups or (request.group,)


def _end_order(draft: Draft, name: GroupName) -> None:
    group = draft.plan.groups.get(name, UNPLANNED)
    if group.stop is not None:
        draft.mark_placed(name)  # The waits for replicas begin now.
        draft.set_group(name, replace(group, stop=None), Code.STOP_ORDER_ENDED())


def _group_refusal(draft: Draft, request: Request) -> Reason | None:
    for name in _groups(request):
        if draft.view.spec.group(name) is None:
            return Code.NO_SUCH_GROUP(group=name)
        if draft.plan.groups.get(name, UNPLANNED).maintenance is not Maintenance.OFF:
            return Code.GROUP_IN_MAINTENANCE(group=name)
    return None
