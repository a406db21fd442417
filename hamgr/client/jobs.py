"""Start, follow and cancel the runs of a job. A run does not depend on the calling process.

All functions raise AgentRefused if nothing was done, and AgentDown if the outcome is unknown.
"""

import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from hamgr.client import agent
from hamgr.client.agent import AgentDown, AgentError, AgentRefused, Progress
from hamgr.control import ErrorCode
from hamgr.model.jobs import JobReply, JobRequest, Run, RunState
from hamgr.model.types import GroupName

POLL_S = 0.25
SILENCE_S = 60.0
"""How long `follow` waits without a reply, which covers a failover or a restart of the agent."""
REPETITIONS_MAX = 3
_CALL_S = 20.0


def run(
    run_dir: Path,
    group: GroupName,
    name: str,
    arguments: Sequence[str] = (),
    progress: Progress = lambda text: None,
) -> Run:
    """Run a job, and return the finished run."""
    return follow(run_dir, group, name, start(run_dir, group, name, arguments), progress)


def repeat_if_interrupted(
    run_dir: Path,
    group: GroupName,
    name: str,
    last: Run,
    arguments: Sequence[str],
    progress: Progress,
) -> Run:
    """Repeat an interrupted run on the next holder, if one appears. Return the last run."""
    for _ in range(REPETITIONS_MAX):
        if last.state is not RunState.INTERRUPTED:
            break
        progress(f"{last.message}; waiting for the next holder")
        queued = None
        deadline = time.monotonic() + SILENCE_S
        while queued is None:
            if time.monotonic() > deadline:
                return last
            time.sleep(POLL_S)
            with suppress(AgentError):
                queued = start(run_dir, group, name, arguments)
        last = follow(run_dir, group, name, queued, progress)
    return last


def start(run_dir: Path, group: GroupName, name: str, arguments: Sequence[str] = ()) -> Run:
    """Queue a run on the group's holder, with further arguments for the job's command."""
    request = JobRequest(action="start", group=group, name=name, arguments=tuple(arguments))
    return _call(run_dir, request)


def cancel(run_dir: Path, group: GroupName, name: str) -> Run:
    """Cancel the current and the waiting runs. Return one that `follow` can wait for."""
    return _call(run_dir, JobRequest(action="cancel", group=group, name=name))


def query(run_dir: Path, group: GroupName, name: str, current: Run) -> Run:
    """Return the present state of a run."""
    return _call(run_dir, JobRequest(action="query", group=group, name=name, run=current.id))


def follow(run_dir: Path, group: GroupName, name: str, current: Run, progress: Progress) -> Run:
    """Report the state and the latest line of output until the run has finished, and return it."""
    shown = ""
    last_contact = time.monotonic()
    while not current.is_finished:
        if (text := current.text or f"{current.state} on {current.node}") != shown:
            shown = text
            progress(shown)
        time.sleep(POLL_S)
        try:
            current = query(run_dir, group, name, current)
            last_contact = time.monotonic()
        except AgentError as error:
            if time.monotonic() > last_contact + SILENCE_S:
                raise AgentDown(f"the result is unknown: {error}", "see `hamgr job list`") from None
    return current


def _call(run_dir: Path, request: JobRequest) -> Run:
    answer = agent.run(run_dir, {"do": "job", "request": request}, lambda text: None, _CALL_S)
    if answer is None:
        raise AgentDown(f"the holder of group {request.group} did not respond")
    reply = agent.decode(answer, JobReply)
    if reply.run is None:
        raise AgentRefused(reply.refusal, ErrorCode.NOT_ALLOWED)
    return reply.run
