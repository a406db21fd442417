"""Submits operations and reports their progress. Commands and the HTTP API share the reports."""

import contextlib
import time
from collections.abc import Iterator
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from hamgr.client import agent, operator_requests
from hamgr.client.agent import AgentAccessDenied, AgentDown, AgentRefused
from hamgr.control import AgentStatus
from hamgr.model.operation import Operation, OperationState, StepProgress
from hamgr.model.records import Request
from hamgr.model.types import RequestKind

POLL_S = 0.3
CONTACT_S = 60.0
"""How long a client waits for the local agent, ZooKeeper or a leader to return."""
SUBMIT_S = 1.0


class OperationReport(Struct, frozen=True, kw_only=True):
    """The progress or the result of an operation."""

    id: str
    title: str
    by: str = ""
    state: OperationState
    reason: str = ""
    """The description of the result, or what the current step waits for."""
    log: tuple[str, ...] = ()
    """The steps that have begun. An operation that has ended keeps only the last ones."""
    progress: StepProgress | None = None
    """How far the current step has come, if the operation runs and the step can measure it."""


def report(request: Request) -> OperationReport:
    """Return the report for the request of an operation."""
    operation = request.operation
    state = request.operation_state
    assert operation is not None and state is not None
    return OperationReport(
        id=request.id,
        title=operation.title,
        by=request.by,
        state=state,
        reason=request.reason or operation.checkpoint.detail,
        log=operation.checkpoint.log,
        progress=operation.checkpoint.progress if state.is_open else None,
    )


def reports(status: AgentStatus) -> list[OperationReport]:
    """Return the operations that an agent knows, oldest first."""
    requests = status.snapshot.requests if status.snapshot is not None else ()
    return [report(each) for each in sorted(requests, key=lambda r: r.id) if each.operation]


def has_leader(status: AgentStatus) -> bool:
    """Return whether an agent's records are current, and name a leader."""
    snapshot = status.snapshot
    return bool(snapshot and snapshot.zookeeper and snapshot.leader and snapshot.leader.node)


def knows_operations(status: AgentStatus) -> bool:
    """Return whether `reports` has every operation that was open when the agent started.

    An agent that has just started can name a leader before it has read the requests. It has read
    them once it has joined, because ZooKeeper answers a session's calls in their order.
    """
    snapshot = status.snapshot
    if snapshot is None or not has_leader(status):
        return False
    own = snapshot.members.get(snapshot.node)
    return own is not None and own.incarnation == snapshot.incarnation


def begin(run_dir: Path, operation: Operation, by: str = "") -> OperationReport:
    """Submit an operation. If the report is pending, only `follow` can tell what became of it."""
    request = Request(
        id=operator_requests.new_request_id(),
        kind=RequestKind.OPERATION,
        by=by or operator_requests.current_operator(),
        operation=operation,
    )
    try:
        answer = operator_requests.submit_to_agent(request, run_dir, SUBMIT_S, _ignore)
    except (AgentAccessDenied, AgentRefused) as error:
        return replace(report(request), state=OperationState.REFUSED, reason=str(error))
    except AgentDown:
        answer = None  # The agent may have stored the request before it died.
    return report(answer or _submit_again(run_dir, request) or request)


def _submit_again(run_dir: Path, request: Request) -> Request | None:
    """Repeat a write that was lost, as when ZooKeeper's leader has just failed.

    ZooKeeper stores only one request with an ID, so the operation cannot run twice.
    """
    deadline = time.monotonic() + CONTACT_S
    answer = None
    while answer is None and time.monotonic() < deadline:
        with contextlib.suppress(AgentDown, AgentRefused):
            status = agent.status(run_dir)
            if any(each.id == request.id for each in reports(status)):
                break
            if has_leader(status):
                answer = operator_requests.submit_to_agent(request, run_dir, SUBMIT_S, _ignore)
        time.sleep(POLL_S)
    return answer


def _ignore(progress: str) -> None:
    """Discard the agent's progress messages."""


def find(run_dir: Path, name: str) -> OperationReport | None:
    """Return the report for an ID, or None if the local agent has no current one."""
    with contextlib.suppress(AgentDown, AgentRefused):
        status = agent.status(run_dir)
        for each in reports(status):
            if each.id == name and (has_leader(status) or not each.state.is_open):
                return each
    return None


def follow(run_dir: Path, last: OperationReport) -> Iterator[OperationReport]:
    """Yield reports until the operation has ended or its state is unknown."""
    seen_at = time.monotonic()
    yield last
    while last.state.is_open:
        time.sleep(POLL_S)
        current = find(run_dir, last.id)
        if current is not None and current.state is not OperationState.PENDING:
            last = current
            seen_at = time.monotonic()
        elif time.monotonic() > seen_at + CONTACT_S:
            reason = (
                f"this node has had no contact with a leader for {CONTACT_S:g} s, and the "
                "operation may continue; run `hamgr operation list` on another node"
            )
            last = replace(last, state=OperationState.UNKNOWN, reason=reason, progress=None)
        yield last


def cancel(run_dir: Path, name: str, *, force: bool) -> Request | None:
    """Return the leader's answer, or None if it is late. Raises AgentDown or AgentRefused."""
    request = Request(
        id=operator_requests.new_request_id(),
        kind=RequestKind.CANCEL,
        by=operator_requests.current_operator(),
        parent=name,
        confirmed=force,
    )
    return operator_requests.submit_to_agent(request, run_dir, CONTACT_S, lambda _: None)
