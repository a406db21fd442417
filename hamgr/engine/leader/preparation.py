"""Holds back planned moves until their holders have prepared for them (rule 33).

A move that is held back changes nothing else in the plan. The group keeps its successor, so a
failure during the preparation is handled like any other.
"""

from msgspec.structs import replace

from hamgr.engine.leader.draft import Draft
from hamgr.model.reasons import Code, Reason
from hamgr.model.records import UNPLANNED, PreparationOrder, Request
from hamgr.model.types import GroupName, NodeName, Readiness, RequestKind, RequestState

Moves = dict[GroupName, NodeName]
"""The target node of each group that is to move."""


class Preparations:
    """Orders and withdraws the preparations in one draft of the plan."""

    def __init__(self, draft: Draft) -> None:
        self._draft = draft
        self._wanted: set[GroupName] = set()

    def permit_requested(self, moves: Moves) -> Moves:
        """Return those of the operators' moves that may begin, and prepare for the others."""
        return {name: node for name, node in moves.items() if self._prepare(name, node)}

    def permit_automatic(self, moves: Moves) -> Moves:
        """Do the same for the moves of placement, of which a failure may be the cause."""
        return {
            name: node
            for name, node in moves.items()
            if not _groups_to_prepare(self._draft, name)
            or _repairs_failure(self._draft, name)
            or self._prepare(name, node)
        }

    def withdraw_unwanted(self) -> None:
        """Remove the orders that no move in this draft needs."""
        for name, group in self._draft.plan.groups.items():
            if group.preparation is not None and name not in self._wanted and not group.handover:
                # The group's `reason` continues to describe its last move.
                self._draft.plan.groups[name] = replace(group, preparation=None)
                self._draft.note(Code.PREPARATION_ENDED(group=name))

    def _prepare(self, name: GroupName, target: NodeName) -> bool:
        """Order the preparations that a move needs. Return whether all have succeeded."""
        draft = self._draft
        is_ready = True
        holder = _holder(draft, name)
        for other in _groups_to_prepare(draft, name):
            group = draft.plan.groups[other]
            if group.handover or draft.plan.groups[name].handover:
                self._wanted.add(other)
            elif _holder(draft, other) == holder != target and _is_healthy(draft, other, holder):
                self._order(other, target, _request_id(draft, name))
                is_ready &= _readiness(draft, other) in (Readiness.READY, Readiness.NOT_NEEDED)
        return is_ready

    def _order(self, name: GroupName, target: NodeName, request: str) -> None:
        draft = self._draft
        group = self._draft.plan.groups[name]
        assert group.holder is not None
        order = group.preparation
        epoch = group.holder.epoch
        is_current = (
            order is not None
            and (order.epoch, order.target) == (epoch, target)
            and request in ("", order.request)
        )
        if not is_current and name not in self._wanted:
            order = PreparationOrder(
                revision=draft.plan.revision + 1, epoch=epoch, target=target, request=request
            )
            change = Code.PREPARATION_ORDERED(node=group.holder.node, target=target)
            draft.set_group(name, replace(group, preparation=order), change)
        self._wanted.add(name)


def preparation_refusal(draft: Draft, name: GroupName, request: Request) -> Reason | None:
    """Return why the preparation for an operator's move of a group has failed, or None."""
    for other in _groups_to_prepare(draft, name):
        group = draft.plan.groups[other]
        order = group.preparation
        holder = group.holder
        if order is None or order.request != request.id or group.handover:
            continue
        if holder is None or holder.node == order.target:
            continue
        report = draft.report(holder, other)
        if report is None or holder.epoch != order.epoch or not (report.up and report.eligible):
            if request.kind == RequestKind.SWITCHOVER:
                return Code.PREPARATION_INTERRUPTED(group=other)
        elif _readiness(draft, other) is Readiness.REFUSED:
            return Code.MOVE_REFUSED(group=other, node=holder.node, cause=report.reason)
    return None


def _readiness(draft: Draft, name: GroupName) -> Readiness:
    """Return the holder's answer to the order that is now in the plan."""
    group = draft.plan.groups[name]
    report = draft.report(group.holder, name) if group.holder is not None else None
    if report is None or report.readiness is Readiness.NOT_NEEDED:
        return Readiness.NOT_NEEDED
    is_answer = group.preparation is not None and report.prepared == group.preparation.revision
    return report.readiness if is_answer else Readiness.PENDING


def _request_id(draft: Draft, name: GroupName) -> str:
    """Return the ID of the open request that moves a group, or ""."""
    found = ""
    for stored, _ in draft.view.requests.values():
        request = draft.requests.get(stored.id, stored)
        if request.state != RequestState.OPEN:
            continue
        if request.kind == RequestKind.SWITCHOVER and request.group == name:
            return request.id
        if request.kind == RequestKind.STANDBY and request.node == _holder(draft, name):
            found = request.id
    return found


def _groups_to_prepare(draft: Draft, name: GroupName) -> list[GroupName]:
    """Return the groups that move together with a group and need a preparation."""
    if not draft.view.spec.prepare_timeout or name not in draft.plan.groups:
        return []
    return [
        spec.name
        for spec in draft.view.spec.colocation_set(name)
        if spec.prepare_timeout and spec.name in draft.plan.groups
    ]


def _repairs_failure(draft: Draft, name: GroupName) -> bool:
    """Return whether moving this group helps a group that has failed or is down (rule 33.5).

    That group is either colocated and moves with this one, or anti-colocated and needs its node.
    """
    cluster = draft.view.spec
    holder = _holder(draft, name)
    for spec in cluster.colocation_set(name):
        if draft.placer.assignment(spec.name).nodes and not _is_healthy(draft, spec.name, holder):
            return True
        for other in cluster.anti_colocated.get(spec.name, ()):
            is_displacing = holder in draft.placer.assignment(other).nodes
            if is_displacing and not _is_healthy(draft, other, _holder(draft, other)):
                return True
    return False


def _holder(draft: Draft, name: GroupName) -> NodeName:
    holder = draft.plan.groups.get(name, UNPLANNED).holder
    return holder.node if holder is not None else ""


def _is_healthy(draft: Draft, name: GroupName, node: NodeName) -> bool:
    heartbeat = draft.heartbeat_of(node)
    report = heartbeat.report(name) if heartbeat is not None else None
    return report is not None and report.up and report.eligible
