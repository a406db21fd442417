"""Admit and cancel operations (rule 35). The leader's agent runs their steps."""

from msgspec.structs import replace

from hamgr.engine.leader.draft import Draft
from hamgr.model.operation import OperationState
from hamgr.model.reasons import Code, Reason
from hamgr.model.records import Request, operation_in_progress
from hamgr.model.types import RequestState


def admit(draft: Draft, request: Request) -> None:
    """Let a pending operation run, or refuse it if another one is running (rule 35.1)."""
    request = draft.requests.get(request.id, request)
    if request.operation is None:
        draft.answer(request, RequestState.REFUSED, Code.UNSUPPORTED_REQUEST(kind=request.kind))
    if request.operation_state is not OperationState.PENDING:
        return
    known = [draft.requests.get(name, stored) for name, (stored, _) in draft.view.requests.items()]
    refusal = operation_in_progress(known)
    _set_state(
        draft, request, OperationState.REFUSED if refusal else OperationState.RUNNING, refusal
    )


def cancel(draft: Draft, request: Request) -> None:
    """Tell an operation to undo itself. A forced request ends it at once instead (rule 35.4)."""
    # The fields of a request are shared by all kinds, and their names are stored in ZooKeeper.
    target_id = request.parent
    is_forced = request.confirmed
    target = _current(draft, target_id)
    if target is None or target.operation is None or target.state != RequestState.OPEN:
        refusal = Code.OPERATION_ENDED(operation=target_id)
        return draft.answer(request, RequestState.REFUSED, refusal)
    by = request.by or "an operator"
    reason = Code.OPERATION_CANCELLED(operator=by)
    if is_forced:
        _set_state(draft, target, OperationState.CANCELLED, reason)
    else:
        draft.write_request(replace(target, operation=replace(target.operation, cancelled_by=by)))
    return draft.answer(request, RequestState.DONE, reason)


def has_ended(draft: Draft, operation: str) -> bool:
    """Return whether the operation with this ID is known to have ended."""
    request = _current(draft, operation)
    return request is not None and request.state != RequestState.OPEN


def _current(draft: Draft, name: str) -> Request | None:
    stored = draft.view.requests.get(name)
    return draft.requests.get(name, stored[0]) if stored is not None else None


def _set_state(
    draft: Draft, request: Request, state: OperationState, reason: Reason | None
) -> None:
    assert request.operation is not None
    checkpoint = replace(request.operation.checkpoint, state=state, detail=str(reason or ""))
    draft.write_request(request.with_checkpoint(checkpoint))
