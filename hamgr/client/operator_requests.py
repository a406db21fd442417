"""Operator requests: switchover, standby, maintenance, fencing, fence tests and rebuild."""

import os
import pwd
import secrets
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Literal

import msgspec

from hamgr.client import agent
from hamgr.client.agent import AgentAccessDenied, AgentDown, AgentError, AgentRefused, Progress
from hamgr.config.load import load
from hamgr.config.schema import Config
from hamgr.control import AgentStatus, ErrorCode, FenceTestResult
from hamgr.model.database.departure import slot_risk
from hamgr.model.records import Request
from hamgr.model.types import GroupName, NodeName, RequestKind, RequestState
from hamgr.options.issues import ConfigError
from hamgr.placement.model import Explanation
from hamgr.status.formatting import format_duration

REBUILD_TIMEOUT_S = 15.0
GRACE_S = 5.0
"""Extra time for the socket, so that the agent can report that an operation has timed out."""

ResultState = Literal["done", "refused", "unknown"]
Route = Literal["agent", "zookeeper", "nothing"]
RESULT_STATES: dict[RequestState, ResultState] = {
    RequestState.OPEN: "unknown",
    RequestState.DONE: "done",
    RequestState.REFUSED: "refused",
}


class OperationResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result of an operation."""

    state: ResultState
    """With unknown, the operation may still take effect."""
    reason: str = ""
    source: Route = "agent"
    """The route that the request took, or nothing if it was not delivered."""
    remaining_groups: tuple[GroupName, ...] = ()
    """After `standby`, the groups that are still running on the node."""


def new_request_id() -> str:
    """Return a unique request ID. IDs sort by time, and the leader handles requests in ID order."""
    return f"{time.time_ns() // 1_000_000}-{secrets.token_hex(4)}"


def current_operator() -> str:
    """Return the invoking user as user@host. Under sudo, this is the user who ran sudo."""
    sudo_uid = os.environ.get("SUDO_UID", "")
    uid = int(sudo_uid) if sudo_uid.isascii() and sudo_uid.isdigit() else os.getuid()
    try:
        name = pwd.getpwuid(uid).pw_name
    except KeyError:
        name = str(uid)
    return f"{name}@{os.uname().nodename}"


def submit(
    request: Request, run_dir: Path, config_file: Path, timeout_s: float, progress: Progress
) -> OperationResult:
    """Submit a request to the leader and wait for the result.

    If the agent is down or fails meanwhile, the request is written directly to the ZooKeeper
    servers listed in `config_file`. It keeps its ID, so the leader does not execute it twice.
    """
    source: Route = "agent"
    try:
        result = submit_to_agent(request, run_dir, timeout_s, progress)
    except AgentAccessDenied as error:
        return OperationResult(state="refused", reason=str(error), source="nothing")
    except AgentRefused as error:
        return OperationResult(state="unknown", reason=str(error))
    except AgentDown as error:
        from hamgr.client import zookeeper

        progress(f"{error}; sending the request through ZooKeeper")
        source = "zookeeper"
        try:
            config = load(config_file)
            if _needs_agent(request, config):
                reason = (
                    f"only an agent can tell whether the databases need {request.node}; run this "
                    "command on another node, or use --force"
                )
                return OperationResult(state="refused", reason=reason, source="nothing")
            result = zookeeper.submit_request(config, request, progress, timeout_s)
        except (ConfigError, zookeeper.ZooKeeperUnavailable) as failure:
            return OperationResult(state="unknown", reason=str(failure), source="nothing")
    if result is None:
        reason = (
            f"no result within {timeout_s:g} s; the request may still be executed, so check "
            "`hamgr status`"
        )
        return OperationResult(state="unknown", reason=reason, source=source)
    return OperationResult(
        state=RESULT_STATES[result.state],
        reason=result.reason,
        source=source,
        remaining_groups=result.remaining_groups,
    )


def _needs_agent(request: Request, config: Config) -> bool:
    """Return whether a request is an unchecked standby of a running member of a database.

    Raises ZooKeeperUnavailable.
    """
    from hamgr.client import zookeeper

    if request.kind != RequestKind.STANDBY or request.confirmed:
        return False
    groups = (group for group in config.group.values() if request.node in group.nodes)
    if not any(s.driver_class.offer(s.settings).is_database for g in groups for s in g.service):
        return False
    records = zookeeper.read_records(config)
    is_submitted = any(each.id == request.id for each in records.requests)
    return request.node in (records.sessions or ()) and not is_submitted


def submit_to_agent(
    request: Request, run_dir: Path, timeout_s: float, progress: Progress
) -> Request | None:
    """Submit a request through the agent; return the completed request, or None on timeout.

    Raises AgentDown or AgentRefused.
    """
    message = {"do": "request", "request": request, "within_s": timeout_s}
    result = agent.run(run_dir, message, progress, timeout_s + GRACE_S)
    return None if result is None else agent.decode(result, Request)


def switchover_warnings(explanation: Explanation) -> Iterator[str]:
    """Yield warnings if a group may fail to start, or if failback will undo its move."""
    if explanation.problem:
        yield f"It may fail to start because of an unresolved problem: {explanation.problem}."
    if preferred := explanation.goes_back:
        yield (
            f"Failback will return it to {preferred} after "
            f"{format_duration(explanation.failback_s)}, unless {preferred} is in standby."
        )


def slot_warnings(status: AgentStatus, *, group: str = "", node: NodeName = "") -> Iterator[str]:
    """Yield the logical slots that the move of a group, or of a node's groups, would discard."""
    for name in status.spec.moving_with(group) if group else status.databases:
        for service, summary in status.databases.get(name, {}).items():
            for each in [node] if node else [member.node for member in summary.members]:
                if risk := slot_risk(f"{name}/{service}", summary, each):
                    yield f"{risk}; their clients must then synchronize again"


def run_fence_test(
    node: NodeName, run_dir: Path, timeout_s: float, progress: Progress
) -> FenceTestResult:
    """Have the local agent test the fence devices of a node, and return the result.

    Its state is unknown if the agent is down or cannot run the test.
    """
    message = {"do": "fence-test", "node": node, "within_s": timeout_s}
    try:
        return agent.decode(
            agent.run(run_dir, message, progress, timeout_s + GRACE_S), FenceTestResult
        )
    except AgentError as error:
        return FenceTestResult(node=node, by="", state="unknown", reason=str(error), devices=())


def rebuild(down: tuple[NodeName, ...], run_dir: Path, progress: Progress) -> OperationResult:
    """Have the local agent recreate the cluster's ZooKeeper data (protocol rule 25).

    `down` lists the unreachable nodes that the operator has confirmed to be powered off.
    """
    try:
        summary = agent.run(run_dir, {"do": "rebuild", "down": down}, progress, REBUILD_TIMEOUT_S)
    except AgentAccessDenied as error:
        return OperationResult(state="refused", reason=str(error), source="nothing")
    except AgentRefused as error:
        state: ResultState = "unknown" if error.code == ErrorCode.OUTCOME_UNKNOWN else "refused"
        return OperationResult(state=state, reason=str(error))
    except AgentDown as error:
        return OperationResult(state="unknown", reason=str(error), source="nothing")
    return OperationResult(state="done", reason=summary)
