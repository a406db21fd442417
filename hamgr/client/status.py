"""Collect the inputs of the cluster status from the best available source."""

import os
import time
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

from msgspec.structs import replace

from hamgr.client import agent
from hamgr.client.addresses import inspect_local_node, probe_vips
from hamgr.client.agent import RUN_DIR, AgentAccessDenied, AgentDown, AgentRefused
from hamgr.client.journal import recent_logs
from hamgr.config.load import cluster_spec, digest, load, parse, read
from hamgr.config.schema import Config
from hamgr.control import AgentStatus, ProcessStatus
from hamgr.model.types import SECOND
from hamgr.options.issues import ConfigError
from hamgr.status.build import build_status
from hamgr.status.inputs import ClusterRecords, FenceTestHistory, StatusInputs
from hamgr.status.model import ClusterStatus

RECONNECT_S = 0.1
POLL_S = 1.0


def read_status(run_dir: Path, config_file: Path) -> ClusterStatus:
    """Return the cluster status from the agent or, failing that, from ZooKeeper and the kernel.

    `config_file` is read only if the agent does not respond. Unavailable sources are reported as
    problems in the result.
    """
    try:
        return _with_agent(agent.status(run_dir, peers=True))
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


def _with_agent(status: AgentStatus) -> ClusterStatus:
    probes = probe_vips(status)
    result = build_status(StatusInputs.from_agent(status, probes))
    notes = [*result.notes, *_file_notes(status.process)]
    if any(probe.needs_root for probe in probes.values()):
        notes.append("the VIPs were not probed for address conflicts, because that needs root")
    return replace(result, notes=tuple(notes))


def _file_notes(process: ProcessStatus) -> Iterator[str]:
    """Yield a note if the local configuration file differs from the configuration in use."""
    if not process.config or (os.geteuid() and not os.access(process.config, os.R_OK)):
        return
    on_disk = read(process.config).config
    if on_disk is None:
        yield (
            f"{process.config} is invalid (see `hamgr config check`); the agent continues with "
            "the applied configuration"
        )
    elif digest(on_disk) != process.config_digest:
        yield f"{process.config} differs from the applied configuration (see `hamgr config diff`)"


def _without_agent(error: Exception, run_dir: Path, config_file: Path) -> ClusterStatus:
    inputs = replace(
        _fallback_inputs(config_file),
        agent_error=str(error),
        agent_down=isinstance(error, AgentDown) and not isinstance(error, AgentAccessDenied),
    )
    result = build_status(inputs)
    # An agent with another run directory, such as one in a lab, does not log to the journal.
    if isinstance(error, AgentDown) and run_dir == RUN_DIR:
        return replace(result, recent_logs=recent_logs())
    return result


def _fallback_inputs(config_file: Path) -> StatusInputs:
    try:
        config = load(config_file)
    except ConfigError as error:
        return StatusInputs(zookeeper_error=f"cannot query ZooKeeper: {error}")
    from hamgr.client import zookeeper

    try:
        records = zookeeper.read_records(config)
    except zookeeper.ZooKeeperUnavailable as error:
        return StatusInputs(
            spec=cluster_spec(config),
            vips=_vips(config),
            local=inspect_local_node(config, {}),
            zookeeper_error=str(error),
        )
    if records.config is not None:
        config = parse(records.config.document).config or config
    return StatusInputs(
        spec=cluster_spec(config),
        vips=_vips(config),
        records=records,
        local=inspect_local_node(config, zookeeper.nodes_by_mac(records.sessions)),
        fence_tests=_fence_tests(config, records),
    )


def _fence_tests(config: Config, records: ClusterRecords) -> FenceTestHistory:
    """Return the last tests. No record means never tested; a rejected record means unknown."""
    from hamgr.adapters.zookeeper.records import FENCE_TESTS
    from hamgr.config.wiring import fence_device_digests

    tests, digests = records.fence_tests, fence_device_digests(config)
    return FenceTestHistory(
        last={
            node: test.if_devices_match(digests.get(node, ""))
            if (test := tests.get(node))
            else None
            for node in config.node
            if f"{FENCE_TESTS}/{node}" not in records.rejected
        },
        interval_s=int(config.fencing.test_interval) / SECOND,
        now=datetime.now(UTC).isoformat(timespec="seconds"),
    )


def _vips(config: Config) -> dict[str, tuple[str, ...]]:
    return {name: tuple(vip.label for vip in group.vips) for name, group in config.group.items()}
