"""Runs one attempt of an operation: its check, its steps, and after a failure their undoing."""

import time
from collections.abc import Sequence
from pathlib import Path

import msgspec

from hamgr.admin.operations.execution import (
    DETAIL_LENGTH_MAX,
    OperationAttempt,
    OperationCancelledError,
    OperationError,
    find_request,
)
from hamgr.admin.operations.procedure import Procedure
from hamgr.client import agent
from hamgr.model.errors import Finding, abridged
from hamgr.model.operation import Operation, OperationState
from hamgr.model.records import BEGIN_WITHIN_S
from hamgr.status.inputs import StatusInputs

CHECK_S = 2.0
"""How long a check is repeated, because a busy node can miss one request for its status."""
_CAUSE_BYTES = 1000


def execute(run_dir: Path, name: str, known: Sequence[type[Procedure]]) -> None:
    """Run or continue an operation, and store its result. Raises AgentDown or AgentRefused."""
    request = find_request(StatusInputs.from_agent(agent.status(run_dir)), name)
    if request and request.operation and request.operation_state is OperationState.RUNNING:
        run = OperationAttempt(run_dir, request)
        state, detail = _outcome(run, request.operation, known)
        detail = abridged(detail, DETAIL_LENGTH_MAX)
        run.save(state=state, detail=detail, ended_at=int(time.time()) + 1)


def _outcome(
    run: OperationAttempt, operation: Operation, known: Sequence[type[Procedure]]
) -> tuple[OperationState, str]:
    try:
        procedure = _procedure(operation, known)
        if not run.checkpoint.log:
            _check_age(run.submitted_at)
        run.remember("check", lambda: _check(run, procedure))
    except OperationCancelledError as error:
        return OperationState.CANCELLED, str(error)
    except OperationError as error:
        return OperationState.FAILED if run.checkpoint.log else OperationState.REFUSED, str(error)
    if not run.checkpoint.failure or procedure.must_finish(run):
        try:
            return OperationState.DONE, procedure.run(run)
        except OperationError as error:
            run.fail(error)
    state = OperationState.CANCELLED if run.cancelled_by else OperationState.FAILED
    try:
        remainder = procedure.undo(run)
    except OperationError as error:
        state = OperationState.FAILED
        cause = abridged(error.cause, _CAUSE_BYTES)
        remainder = f"it could not be undone: {Finding(cause, error.remedy)}"
    # Shorten the failure, which can quote a program's output. The result's length is limited, and
    # its end says in which state the data is and what to do.
    room = max(_CAUSE_BYTES, DETAIL_LENGTH_MAX - len(f"; {remainder}".encode(errors="replace")))
    return state, "; ".join(filter(None, (abridged(run.checkpoint.failure, room), remainder)))


def _procedure(operation: Operation, known: Sequence[type[Procedure]]) -> Procedure:
    for kind in known:
        if kind.name == operation.name:
            try:
                return msgspec.convert(operation.arguments, kind)
            except msgspec.ValidationError as error:
                raise OperationError(f"the leader rejects the arguments: {error}") from None
    raise OperationError("the leader does not know this operation; upgrade hamgr on all nodes")


def _check_age(submitted_at: int) -> None:
    if submitted_at and (age_s := time.time() - submitted_at) > BEGIN_WITHIN_S:
        raise OperationError(
            f"the request has expired after {age_s:.0f} s; repeat it if you still need it, and do "
            "so on the leader if the nodes' clocks differ"
        )


def _check(run: OperationAttempt, procedure: Procedure) -> None:
    def obstacle(inputs: StatusInputs) -> str:
        try:
            procedure.check(inputs)
        except OperationError as error:
            return str(error)
        return ""

    if refusal := run.poll(obstacle, CHECK_S):
        raise OperationError(refusal)
