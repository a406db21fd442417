"""Collect the inputs of the cluster status from the best available source.

Loading the configuration's modules takes longer than all the rest, so they are imported only if the
agent is down or the configuration file has been edited. `status.build` is imported while the probes
wait.
"""

import os
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from importlib import import_module
from pathlib import Path

from msgspec.structs import replace

from hamgr.client import agent
from hamgr.client.addresses import probe_vips
from hamgr.client.agent import RUN_DIR, AgentAccessDenied, AgentDown, AgentRefused
from hamgr.client.journal import recent_logs
from hamgr.control import AgentStatus, ProcessStatus, text_hash
from hamgr.status.inputs import StatusInputs
from hamgr.status.model import ClusterStatus

RECONNECT_S = 0.1
POLL_S = 1.0


def read_status(
    run_dir: Path, config_file: Path, meanwhile: Callable[[], object] = lambda: None
) -> ClusterStatus:
    """Return the cluster status from the agent or, failing that, from ZooKeeper and the kernel.

    `config_file` is read only if the agent does not respond. Unavailable sources are reported as
    problems in the result. `meanwhile` may be called while the probes of the VIPs wait.
    """
    try:
        return _with_agent(agent.status(run_dir, peers=True), meanwhile, quick=True)
    except (AgentDown, AgentRefused) as error:
        return _without_agent(error, run_dir, config_file)


def watch_status(run_dir: Path, config_file: Path) -> Iterator[ClusterStatus | Exception]:
    """Yield the cluster status about once per second, indefinitely and across agent restarts.

    When the agent stops responding, the error is yielded first, because the next status may be
    delayed by connecting to ZooKeeper.
    """
    connected = False
    while True:
        try:
            # Unlike `watch`, `status` raises if the agent closes the connection without responding.
            yield _with_agent(agent.status(run_dir, peers=True))
            connected = True
            yield from map(_with_agent, agent.watch(run_dir))
            time.sleep(RECONNECT_S)
        except (AgentDown, AgentRefused) as error:
            if connected:
                connected = False
                yield error
            yield _without_agent(error, run_dir, config_file)
            time.sleep(POLL_S)


def _with_agent(
    status: AgentStatus, meanwhile: Callable[[], object] = lambda: None, quick: bool = False
) -> ClusterStatus:
    probes = probe_vips(status, quick, lambda: (import_module("hamgr.status.build"), meanwhile()))
    from hamgr.status.build import build_status

    result = build_status(StatusInputs.from_agent(status, probes))
    notes = [*result.notes, *_file_notes(status.process)]
    if any(probe.needs_root for probe in probes.values()):
        notes.append("the VIPs were not probed for address conflicts, because that needs root")
    return replace(result, notes=tuple(notes))


def _file_notes(process: ProcessStatus) -> Iterator[str]:
    """Yield a note if the local configuration file differs from the configuration in use."""
    if not process.config or (os.geteuid() and not os.access(process.config, os.R_OK)):
        return
    with suppress(OSError, UnicodeDecodeError):
        if text_hash(Path(process.config).read_bytes().decode()) == process.config_text_hash:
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


def _without_agent(error: Exception, run_dir: Path, config_file: Path) -> ClusterStatus:
    from hamgr.client.fallback import fallback_inputs
    from hamgr.status.build import build_status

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
