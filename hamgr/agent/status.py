"""Builds the agent's status for the control socket and for systemd."""

import os
import time
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

import msgspec
from msgspec.structs import asdict, replace

from hamgr.agent.fence_test import wall_clock
from hamgr.agent.reconfigure.reconfigure import ConfigManager
from hamgr.agent.recorder import Recorder
from hamgr.control import (
    DEADMAN,
    DEADMAN_CHILD,
    LINKS,
    WATCHDOG,
    AgentPhase,
    AgentStatus,
    ProcessStatus,
    text_hash,
)
from hamgr.model.snapshot import GroupView, Snapshot
from hamgr.model.types import MILLISECOND, SECOND, Duration, GroupName, NodeName, Phase
from hamgr.ports import AdapterStatus, KernelAddress, Ports


@dataclass(frozen=True, kw_only=True)
class AgentInfo:
    """The settings of an agent that never change while it runs."""

    node: NodeName
    version: str
    config_file: Path
    run_dir: Path
    state_dir: Path
    boot: str = ""
    """Identifies the current boot of this machine (rule 26.1)."""
    machine: str = ""
    """Describes this machine to an operator who has to find it."""


class StatusReporter:
    """Combines the engine's snapshot with the state of the process and the adapters."""

    def __init__(
        self, info: AgentInfo, ports: Ports, config: ConfigManager, recorder: Recorder
    ) -> None:
        self._info = info
        self._ports = ports
        self._config = config
        self._recorder = recorder
        self._started_at = time.monotonic_ns()

    def status(
        self,
        snapshot: Snapshot | None,
        *,
        stopping: bool,
        startup_error: str,
        disk_error: str,
        worst_lateness: Duration,
    ) -> AgentStatus:
        """Return the reply to the `status` command. `snapshot` is None if no engine runs."""
        ports = self._ports
        config = self._config.current
        try:
            addresses = ports.diagnostics.kernel_addresses()
            reason = startup_error
        except OSError as error:
            addresses = ()
            reason = f"cannot read the addresses from the kernel: {error}"
        adapters = ports.diagnostics.status()
        watchdog = ports.watchdog.status
        phase: AgentPhase = (
            "stopping" if stopping else "starting" if snapshot is None else "running"
        )
        return AgentStatus(
            **asdict(adapters.facts),
            process=self._process(adapters, phase, reason, worst_lateness),
            node=self._info.node,
            spec=config.spec,
            rings=config.rings,
            snapshot=snapshot,
            disk_error=disk_error,
            zookeeper_error=ports.coordinator.access_error,
            unresolved_servers=dict(ports.coordinator.unresolved),
            rejected_records=dict(ports.coordinator.rejected),
            addresses=addresses,
            watchdog=watchdog,
            layers=_protection_layers(snapshot, addresses, adapters, watchdog.held),
            expected=ports.probes.expectations(),
            probes=ports.probes.statuses(),
            counters={**adapters.counters, "recorder": {"lost": self._recorder.lost}},
            fence_tests=dict(ports.fence_tests.last()),
            fence_test_interval_s=config.fence_test_interval / SECOND,
            databases=ports.services.databases(),
            jobs=ports.jobs.statuses(),
            drills=ports.drills.results(),
            wall_clock=wall_clock(),
            service_details=ports.services.details(),
            checks=ports.services.check_statuses(),
        )

    def _process(
        self, adapters: AdapterStatus, phase: AgentPhase, reason: str, worst_lateness: Duration
    ) -> ProcessStatus:
        record = self._config.current.record
        refusal = self._config.refusal
        return ProcessStatus(
            pid=os.getpid(),
            version=self._info.version,
            started_ago_s=round((time.monotonic_ns() - self._started_at) / SECOND, 3),
            phase=phase,
            reason=reason,
            is_realtime=adapters.is_realtime,
            realtime=adapters.realtime,
            memory_locked=adapters.memory_locked,
            deadman_alive=adapters.deadman_alive,
            deadman_shares_cgroup=adapters.deadman_shares_cgroup,
            worst_lateness_ms=round(worst_lateness / MILLISECOND, 3),
            collections=adapters.collections,
            watchdog_s=self._ports.runtime.systemd_watchdog / SECOND,
            network_namespace=Path("/proc/self/ns/net").stat().st_ino,
            config=str(self._info.config_file),
            state_dir=str(self._info.state_dir),
            config_digest=record.digest,
            config_text_hash=text_hash(record.document),
            config_revision=record.revision,
            config_change=self._config.change,
            config_refused=refusal.reason if refusal is not None else "",
            config_refusal_code=refusal.code if refusal is not None else None,
        )


def _protection_layers(
    snapshot: Snapshot | None,
    addresses: Iterable[KernelAddress],
    adapters: AdapterStatus,
    is_watchdog_held: bool,
) -> dict[GroupName, tuple[str, ...]]:
    """Return, for each group that runs here, the mechanisms that stop it if the lease expires.

    The kernel watchdog is listed but the systemd watchdog is not: it restarts a hung agent, but
    does not cover a hung kernel or machine. Fence devices are not listed.
    """
    if snapshot is None:
        return {}
    present: dict[GroupName, list[KernelAddress]] = {}
    for address in addresses:
        if address.present:
            present.setdefault(address.group, []).append(address)

    def layers(group: GroupView) -> tuple[str, ...]:
        if group.maintenance:
            return ()
        vips = present.get(group.name, [])
        deadman = DEADMAN_CHILD if adapters.deadman_shares_cgroup else DEADMAN
        candidates = (
            ("deadline", True),
            (deadman, group.armed and adapters.deadman_alive),
            ("lifetime", bool(vips) and all(vip.lifetime_s is not None for vip in vips)),
            (WATCHDOG, group.armed and is_watchdog_held),
        )
        return tuple(name for name, is_in_effect in candidates if is_in_effect)

    return {group.name: layers(group) for group in snapshot.groups if group.phase != Phase.INACTIVE}


def encode_for_peers(status: AgentStatus) -> bytes:
    """Return a status as JSON, without the large parts that every node has or no peer needs."""
    snapshot = status.snapshot
    if snapshot is not None:
        snapshot = replace(snapshot, plan=None, members={}, peers=(), requests=())
    return msgspec.json.encode(
        replace(
            status,
            process=replace(status.process, collections=()),
            spec=replace(status.spec, nodes=(), groups=(), devices=()),
            snapshot=snapshot,
            rings={},
            expected=None,
            counters={LINKS: status.counters.get(LINKS, {})},
            keys={},
            fence_tests={},
            drills=(),
        )
    )


def status_line(snapshot: Snapshot) -> str:
    """Return the one-line summary that `systemctl status` shows."""
    active = [group.name for group in snapshot.groups if group.phase == Phase.ACTIVE]
    reachable = sum(
        peer.last_seen_ago is not None and not peer.suspected for peer in snapshot.peers
    )
    parts = [
        *(["leader"] if snapshot.leading else []),
        f"{snapshot.lease}, generation {snapshot.generation}",
        f"active groups: {', '.join(active) or 'none'}",
        f"{reachable} of {len(snapshot.peers)} peers reachable",
        "ZooKeeper connected" if snapshot.zookeeper else "ZooKeeper unavailable",
    ]
    return "; ".join(parts)
