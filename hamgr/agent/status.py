"""What an agent shows of itself, from what it knows: pure functions."""

import os
from collections.abc import Iterable
from pathlib import Path

from hamgr.agent.dispatch import Ports
from hamgr.agent.fence_test import wall_clock
from hamgr.agent.outside import About, Outside
from hamgr.agent.reconfigure import ConfigManager
from hamgr.control import (
    DEADMAN,
    DEADMAN_CHILD,
    WATCHDOG,
    AgentStatus,
    KernelAddress,
    ProcessStatus,
)
from hamgr.engine.inspect import GroupView, Snapshot
from hamgr.model.types import MILLISECOND, SECOND, Duration, GroupName


def process(
    about: About,
    outside: Outside,
    applying: ConfigManager,
    *,
    started_ago_s: float,
    stopping: bool,
    running: bool,
    reason: str,
    worst_lateness: Duration,
) -> ProcessStatus:
    """Return the facts of this process."""
    return ProcessStatus(
        pid=os.getpid(),
        version=about.version,
        started_ago_s=round(started_ago_s, 3),
        phase="stopping" if stopping else "running" if running else "starting",
        reason=reason,
        realtime=outside.realtime,
        memory_locked=outside.memory_locked,
        deadman_alive=outside.deadman_alive(),
        deadman_shares_cgroup=outside.deadman_shares_cgroup(),
        worst_lateness_ms=round(worst_lateness / MILLISECOND, 3),
        collections=outside.collections(),
        watchdog_s=outside.watchdog / SECOND,
        network_namespace=Path("/proc/self/ns/net").stat().st_ino,
        config=about.config,
        state_dir=str(about.state_dir),
        config_digest=applying.own.digest,
        config_revision=applying.own.revision,
        config_refused=applying.refusal.reason if applying.refusal is not None else "",
    )


def status(
    about: About,
    outside: Outside,
    ports: Ports,
    *,
    me: ProcessStatus,
    view: Snapshot | None,
    kernel: tuple[KernelAddress, ...],
    lost: int,
) -> AgentStatus:
    """Return all that the agent says of itself; `lost`: entries of the flight recorder."""
    watchdog = ports.watchdog.status
    return AgentStatus(
        process=me,
        node=about.node,
        spec=about.spec,
        rings=about.rings,
        snapshot=view,
        zookeeper_error=ports.coordinator.access_error,
        addresses=kernel,
        watchdog=watchdog,
        layers=layers(view, kernel, me, watchdog.held),
        keys=outside.keys(),
        counters={**outside.counters(), "recorder": {"lost": lost}},
        fence_tests=dict(outside.fence_tests()),
        fence_test_interval_s=outside.fence_test_every() / SECOND,
        wall_clock=wall_clock(),
    )


def layers(
    snapshot: Snapshot | None, kernel: Iterable[KernelAddress], me: ProcessStatus, watchdog: bool
) -> dict[GroupName, tuple[str, ...]]:
    """Return which layers guard each group that is active here (PROTOCOL: table).

    `watchdog`: its device is held. systemd's watchdog is not that layer: it restarts an agent that
    hangs, and covers neither kernel nor machine. Fencing devices are in no group's list yet.
    """
    if snapshot is None:
        return {}
    present = [address for address in kernel if address.present]
    return {
        group.name: _layers(group, [a for a in present if a.group == group.name], me, watchdog)
        for group in snapshot.groups
        if group.phase != "inactive"
    }


def _layers(
    group: GroupView, present: list[KernelAddress], me: ProcessStatus, watchdog: bool
) -> tuple[str, ...]:
    if group.maintenance:
        return ()
    there = (
        ("deadline", True),
        (DEADMAN_CHILD if me.deadman_shares_cgroup else DEADMAN, group.armed and me.deadman_alive),
        ("lifetime", bool(present) and all(a.lifetime_s is not None for a in present)),
        (WATCHDOG, group.armed and watchdog),
    )
    return tuple(name for name, is_there in there if is_there)


def status_line(snapshot: Snapshot) -> str:
    """Return one line for systemd's STATUS."""
    active = [group.name for group in snapshot.groups if group.phase == "active"]
    heard = sum(
        1 for peer in snapshot.peers if peer.last_seen_ago is not None and not peer.suspected
    )
    words = [
        f"{snapshot.lease} in round {snapshot.generation}",
        f"active for {', '.join(active)}" if active else "active for nothing",
        f"hears {heard} of {len(snapshot.peers)}",
        "ZooKeeper connected" if snapshot.zookeeper else "without ZooKeeper",
    ]
    return ("leads; " if snapshot.leading else "") + ", ".join(words)
