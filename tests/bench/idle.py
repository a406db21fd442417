"""Measure the CPU, memory, network and ZooKeeper usage of an idle system."""

import re
import time
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from hamgr.model.types import MILLISECOND, SECOND, Instant
from tests.bench import frames
from tests.bench.cpu_load import CpuTimes
from tests.bench.frames import Counted
from tests.bench.metrics import IdleUsage
from tests.bench.settings import DEFAULT, HAMGR, Setting
from tests.bench.system import SystemUnderTest
from tests.lab import zookeeper
from tests.lab.cgroup import Cgroup
from tests.lab.node import ZOOKEEPER
from tests.lab.spec import VIP, LabError

NAME = "idle"
"""The name that selects this measurement in `--scenarios`."""
_MINUTE_S, _SECONDS = 60.0, 20.0
_SETTLE_S = 3.0
_KIB = 1024


class Sample(NamedTuple):
    """Cumulative counters at one time. The dictionaries are keyed by node."""

    at: Instant
    cpu_us: dict[str, int]
    sent: dict[str, Counted]
    transactions: int | None


def seconds(setting: Setting) -> float:
    """Return the duration of the measurement in seconds: a minute where the limits apply."""
    return _MINUTE_S if (setting.system, setting.interval) == (HAMGR, DEFAULT) else _SECONDS


def measure(system: SystemUnderTest, seconds: float) -> IdleUsage:
    """Measure resource usage for `seconds`, without client traffic."""
    system.wait_ready()
    holder = _holder(system)
    group, server = (
        system.lab.nodes[holder].cgroup.below(part) for part in (system.part, ZOOKEEPER)
    )
    time.sleep(_SETTLE_S)
    before, busy = sample(system), CpuTimes.now()
    server_us = cpu_time_us(server)
    time.sleep(seconds)
    server_us = cpu_time_us(server) - server_us
    after = sample(system)
    elapsed_s = (after.at - before.at) / SECOND
    cpu = {
        node: (after.cpu_us[node] - before.cpu_us[node]) / (elapsed_s * 1e6) * 100
        for node in before.cpu_us
    }
    sent = {
        node: (after.sent[node].heartbeats - before.sent[node].heartbeats) / elapsed_s
        for node in before.sent
    }
    others = [node for node in cpu if node != holder]
    all_packets = (after.sent[holder].all - before.sent[holder].all) / elapsed_s
    writes = (
        after.transactions - before.transactions
        if after.transactions is not None and before.transactions is not None
        else None
    )
    return IdleUsage(
        system=system.setting.system,
        interval_ms=system.setting.interval / MILLISECOND,
        seconds=round(elapsed_s, 1),
        cpu_percent=round(cpu[holder], 3),
        cpu_percent_others=round(sum(cpu[node] for node in others) / len(others), 3),
        pss_mib=memory_mib(group, "smaps_rollup", "Pss"),
        rss_mib=memory_mib(group, "smaps_rollup", "Rss"),
        locked_mib=memory_mib(group, "status", "VmLck"),
        packets_per_s=round(sent[holder], 1),
        packets_per_s_mean=round(sum(sent.values()) / len(sent), 1),
        all_packets_per_s=round(all_packets, 1),
        zookeeper_writes=writes,
        zookeeper_cpu_percent=round(server_us / (elapsed_s * 1e6) * 100, 3),
        zookeeper_pss_mib=memory_mib(server, "smaps_rollup", "Pss"),
        busy_percent=CpuTimes.now().percent_since(busy),
    )


def _holder(system: SystemUnderTest) -> str:
    with system.lab.watch() as watcher:
        owners = watcher.owners(VIP)
    if len(owners) != 1:
        raise LabError(f"{system.setting}: expected {VIP} on one node, found it on {owners}")
    return owners[0]


def sample(system: SystemUnderTest) -> Sample:
    """Read the counters of all nodes."""
    lab = system.lab
    cpu = {name: cpu_time_us(node.cgroup.below(system.part)) for name, node in lab.nodes.items()}
    return Sample(time.monotonic_ns(), cpu, frames.counted(lab), _transactions(system))


def _transactions(system: SystemUnderTest) -> int | None:
    """Return the last transaction number of the ZooKeeper leader, or None if there is no leader."""
    lab = system.lab
    leader = lab.zookeeper_leader()
    return zookeeper.last_transaction(lab.spec, leader) if leader else None


def cpu_time_us(group: Cgroup) -> int:
    """Return the CPU time of a cgroup and its descendants, in microseconds; 0 if it is missing."""
    stat = group.path / "cpu.stat"
    if not stat.exists():
        return 0
    (usage,) = re.findall(r"^usage_usec (\d+)$", stat.read_text(), re.MULTILINE)
    return int(usage)


def memory_mib(group: Cgroup, file: str, field: str) -> float:
    """Return a memory field from /proc, summed over the processes of a cgroup, in MiB."""
    pattern = re.compile(rf"^{field}:\s+(\d+) kB$", re.MULTILINE)
    texts = []
    for pid in group.pids():
        with suppress(FileNotFoundError, ProcessLookupError):  # A resource agent has exited.
            texts.append(Path(f"/proc/{pid}/{file}").read_text())
    return round(sum(int(kib) for text in texts for kib in pattern.findall(text)) / _KIB, 2)
