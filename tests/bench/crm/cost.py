"""The CPU time and memory of a manager's resident processes, without PostgreSQL and ZooKeeper."""

import re
import time
from pathlib import Path
from statistics import fmean, median

from tests.bench.crm import usage
from tests.bench.crm.system import System
from tests.integration.app.harness import formed_cluster
from tests.integration.app.products import PRODUCTS
from tests.lab.node import AGENT

WINDOW_S = 15
_SAMPLES = 5


def cpu_percent(system: System) -> float:
    """Return the mean load of a node in percent of one core, with the programs that it runs."""
    pids, began = _processes(system), time.monotonic()
    before = sum(map(_cpu_s, pids))
    time.sleep(WINDOW_S)
    used_s = sum(map(_cpu_s, pids)) - before
    return 100 * used_s / (time.monotonic() - began) / len(system.cluster.nodes)


def memory_mib(system: System) -> float:
    """Return the mean proportional set size (PSS) on a node."""
    return sum(map(_pss_mib, _processes(system))) / len(system.cluster.nodes)


def application_memory_mib() -> float:
    """Install an application, and return the mean PSS on a node, with that of `hamgr web`.

    The application has a VIP, a proxy, a pooler, a replicated directory and a job.
    """
    with formed_cluster(PRODUCTS["notes"]) as cluster:
        cluster.app.install()
        sizes = []
        with cluster.app.judged():
            for _ in range(_SAMPLES):
                time.sleep(WINDOW_S / _SAMPLES)
                nodes = (_resident(node.processes("hamgr")) for node in cluster.site.nodes)
                sizes.append(fmean(sum(map(_pss_mib, pids)) for pids in nodes))
        return median(sizes)


def _processes(system: System) -> list[int]:
    nodes = (system.lab.nodes[name] for name in system.cluster.nodes)
    return [pid for node in nodes for pid in _resident(node.cgroup.below(AGENT).pids())]


def _resident(pids: list[int]) -> list[int]:
    lines = {pid: _read(pid, "cmdline") for pid in pids}
    return [pid for pid, line in lines.items() if usage.name_of(line) or "/bin/patroni\0" in line]


def _cpu_s(pid: int) -> float:
    """Add utime, stime, cutime and cstime, which count in hundredths of a second (proc(5))."""
    return sum(map(int, _read(pid, "stat").rpartition(")")[2].split()[11:15])) / 100


def _pss_mib(pid: int) -> float:
    return sum(map(int, re.findall(r"^Pss: +(\d+)", _read(pid, "smaps_rollup"), re.M))) / 1024


def _read(pid: int, name: str) -> str:
    try:
        return Path(f"/proc/{pid}/{name}").read_text(errors="replace")
    except OSError:
        return ""
