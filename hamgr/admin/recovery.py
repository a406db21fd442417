"""Start and finish the recovery of the last surviving node (protocol rule 28)."""

from pathlib import Path

from hamgr.client import agent
from hamgr.client.addresses import probe_vips
from hamgr.client.agent import AgentError, AgentRefused, Progress
from hamgr.client.operator_requests import (
    OperationResult,
    current_operator,
    new_request_id,
    submit_to_agent,
)
from hamgr.control import AgentStatus, ErrorCode
from hamgr.model.records import Request
from hamgr.model.types import NodeName, RequestKind, RequestState
from hamgr.waiting import attempts, poll

TIMEOUT_S = 60.0
"""The limit of each step."""
POLL_S = 0.5
PROBES = 3
"""How often each VIP is probed, because a probe or its reply can be lost."""


def check_start(down: tuple[NodeName, ...], run_dir: Path, progress: Progress) -> OperationResult:
    """Test everything that `start` tests, and change nothing. The state is done if all is well."""
    try:
        _send(run_dir, progress, down=down, check_only=True)
        obstacle = _running_peer(agent.status(run_dir))
    except AgentError as error:
        return _failure(error)
    return OperationResult(state="refused" if obstacle else "done", reason=obstacle)


def start(down: tuple[NodeName, ...], run_dir: Path, progress: Progress) -> OperationResult:
    """Have the local agent run alone. The operator has confirmed that `down` are powered off."""
    if (checked := check_start(down, run_dir, progress)).state != "done":
        return checked
    try:
        return OperationResult(state="done", reason=_send(run_dir, progress, down=down))
    except AgentError as error:
        return _failure(error)


def finish(down: tuple[NodeName, ...], run_dir: Path, progress: Progress) -> OperationResult:
    """Move the local agent's records to ZooKeeper, and restore the configured voters."""
    try:
        progress(_send(run_dir, progress, down=down, finish=True))
        status = _wait_for_peers(run_dir, down)
        request = Request(
            id=new_request_id(),
            kind=RequestKind.VOTERS,
            voters=status.spec.voters,
            by=current_operator(),
        )
        answer = submit_to_agent(request, run_dir, TIMEOUT_S, progress)
    except AgentError as error:
        return _failure(error)
    if answer is None or answer.state != RequestState.DONE:
        return OperationResult(
            state="unknown",
            reason=f"the recovery has ended, but {status.node} may still be the only voter "
            f"({answer.reason if answer else 'timed out'}); run `hamgr config apply`",
        )
    return OperationResult(state="done", reason=answer.reason)


def _send(run_dir: Path, progress: Progress, **fields: object) -> str:
    """Send a `recover` command, and repeat it while the agent is not ready."""
    message = {"do": "recover", "by": current_operator(), **fields}
    refusal = None
    for _ in attempts(TIMEOUT_S, POLL_S):
        try:
            return str(agent.run(run_dir, message, progress, TIMEOUT_S))
        except AgentRefused as error:
            if error.code != ErrorCode.NOT_READY:
                raise
            if refusal is None:
                progress(str(error))
            refusal = error
    assert refusal is not None
    raise refusal


def _running_peer(status: AgentStatus) -> str:
    """Return why another node may still be running, or ""."""
    for key in status.counters.get("dropped_last_minute", {}):
        if sender := key.partition(".")[2]:
            return f"datagrams from {sender} were dropped in the last minute, so it may be running"
    runs_here = {group.name for group in status.spec.groups if status.node in group.nodes}
    needed = {vip.address for vip in status.addresses if vip.group in runs_here and vip.interface}
    present = {vip.address for vip in status.addresses if vip.present}
    for _ in range(PROBES):
        for address, probe in probe_vips(status).items():
            if not probe.sent and address in needed:
                return f"cannot check that no other host has {address}: {probe.reason}"
            for reply in probe.replies:
                if reply.node != status.node or address not in present:
                    return (
                        f"{reply.node or reply.mac} answers for the VIP {address}, so the group "
                        "may be running there; power that machine off"
                    )
    return ""


def _wait_for_peers(run_dir: Path, down: tuple[NodeName, ...]) -> AgentStatus:
    """Wait up to TIMEOUT_S until the nodes that are not down have rejoined."""

    def have_rejoined(status: AgentStatus) -> bool:
        snapshot = status.snapshot
        return (
            snapshot is not None
            and snapshot.zookeeper
            and all(peer.node in down or not peer.expired for peer in snapshot.peers)
        )

    return poll(lambda: agent.status(run_dir), have_rejoined, TIMEOUT_S, POLL_S)


def _failure(error: AgentError) -> OperationResult:
    if isinstance(error, AgentRefused) and error.code != ErrorCode.OUTCOME_UNKNOWN:
        return OperationResult(state="refused", reason=str(error))
    return OperationResult(state="unknown", reason=str(error))
