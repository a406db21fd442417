"""Collect the inputs of the cluster status from the best available source.

Loading the configuration's modules takes longer than all the rest, so they are imported only if the
agent is down or the configuration file has been edited.
"""

import os
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from hamgr.client import agent
from hamgr.client.agent import RUN_DIR, AgentAccessDenied, AgentDown, AgentError
from hamgr.client.journal import recent_logs
from hamgr.control import AgentStatus, ProcessStatus, text_hash
from hamgr.status.build import build_status
from hamgr.status.inputs import StatusInputs
from hamgr.status.model import ClusterStatus, ProblemCode, RequirementState, unknown
from hamgr.waiting import poll

POLL_S = 1.0
PENDING_S = 1.5
RETRY_S = 0.25
STATE_DIR = Path("/var/lib/hamgr")


def evaluated_status(run_dir: Path) -> tuple[AgentStatus, ClusterStatus]:
    """Return the agent's status and its evaluation. Raises AgentDown or AgentRefused.

    If only evidence is missing, as it is just after a move, the call waits PENDING_S for it.
    """

    def read() -> tuple[AgentStatus, ClusterStatus]:
        status = agent.status(run_dir, peers=True)
        return status, _with_agent(status)

    def is_final(found: tuple[AgentStatus, ClusterStatus]) -> bool:
        status, result = found
        is_pending = {each.state for each in result.problems} == {RequirementState.UNKNOWN}
        return not is_pending or status.snapshot is None

    return poll(read, is_final, PENDING_S, RETRY_S)


def read_status(run_dir: Path, config_file: Path) -> ClusterStatus:
    """Return the cluster status from the agent or, failing that, from ZooKeeper and the kernel.

    `config_file` is read only if the agent does not respond. Unavailable sources are reported as
    problems in the result.
    """
    try:
        return evaluated_status(run_dir)[1]
    except AgentError as error:
        return _without_agent(error, run_dir, config_file)


def wait_until_healthy(run_dir: Path, config_file: Path, timeout_s: float) -> ClusterStatus:
    """Return the first healthy status whose evidence is newer than this call, or else the last.

    Older evidence could predate the restart for whose end the caller waits.
    """
    began = time.monotonic()
    while (waited_s := time.monotonic() - began) < timeout_s:
        try:
            status = _with_agent(agent.status(run_dir, peers=True))
            if not status.problems and all((each.age_s or 0) <= waited_s for each in status.met):
                return status
        except AgentError:
            if retired := _retired_status(run_dir):
                return retired
        time.sleep(RETRY_S)
    return read_status(run_dir, config_file)


def watch_status(run_dir: Path, config_file: Path) -> Iterator[ClusterStatus | Exception]:
    """Yield the cluster status about once per second, indefinitely and across agent restarts.

    When the agent stops responding, the error is yielded first, because the next status may be
    delayed by connecting to ZooKeeper.
    """
    connected = False
    while True:
        try:
            yield _with_agent(agent.status(run_dir, peers=True))
            connected = True
        except AgentError as error:
            if connected:
                connected = False
                yield error
            yield _without_agent(error, run_dir, config_file)
        time.sleep(POLL_S)


def _with_agent(status: AgentStatus) -> ClusterStatus:
    result = build_status(StatusInputs.from_agent(status))
    return replace(result, notes=(*result.notes, *_file_notes(status.process)))


def _file_notes(process: ProcessStatus) -> Iterator[str]:
    """Yield a note if the local configuration file differs from the configuration in use."""
    if process.config_change is not None and process.config_change.is_on_trial:
        yield f"configuration revision {process.config_revision} is on trial"
        return
    if not process.config or (os.geteuid() and not os.access(process.config, os.R_OK)):
        return
    with suppress(OSError, UnicodeDecodeError):
        text = Path(process.config).read_bytes().decode()
        without_header = text.partition("\n")[2] if text.startswith("#") else text
        if process.config_text_hash in (text_hash(text), text_hash(without_header)):
            return
    from hamgr.config.load import digest, read

    on_disk = read(process.config).config
    if on_disk is None:
        yield (
            f"{process.config} is invalid (see `hamgr config check`); the agent continues with "
            "the applied configuration"
        )
    elif digest(on_disk) != process.config_digest:
        yield f"{process.config} differs from the applied configuration (see `hamgr config diff`)"


def _retired_status(run_dir: Path) -> ClusterStatus | None:
    """Return the status of a retired node (rule 28.5), which has no ZooKeeper to ask, or None."""
    from hamgr.adapters.recovery_state import GUIDE, RETIRED_FILE

    # An agent with another run directory has another state directory too.
    if run_dir != RUN_DIR or not os.access(STATE_DIR / RETIRED_FILE, os.F_OK):
        return None
    text = "this node is retired, because another has continued without it after `hamgr recover`"
    remedy = f"run `hamgr status` on the surviving node; to use this machine again, see {GUIDE}"
    problem = replace(unknown(ProblemCode.AGENT_UNAVAILABLE, "", text), remedy=remedy)
    return replace(build_status(StatusInputs(agent_error=text)), problems=(problem,))


def _without_agent(error: Exception, run_dir: Path, config_file: Path) -> ClusterStatus:
    if retired := _retired_status(run_dir):
        return retired
    from hamgr.client.fallback import fallback_inputs

    inputs = replace(
        fallback_inputs(config_file),
        agent_error=str(error),
        agent_down=isinstance(error, AgentDown) and not isinstance(error, AgentAccessDenied),
    )
    result = build_status(inputs)
    # An agent with another run directory, such as one in a lab, does not log to the journal.
    if isinstance(error, AgentDown) and run_dir == RUN_DIR:
        return replace(result, recent_logs=recent_logs())
    return result
