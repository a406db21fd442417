"""The CPU time and memory of a manager's resident processes, without PostgreSQL and ZooKeeper."""

import re
import time
from pathlib import Path
from statistics import fmean, median

from tests.bench.crm import patroni, usage
from tests.bench.crm.system import System
from tests.integration.app.harness import formed_cluster
from tests.integration.app.products import PRODUCTS
from tests.lab.node import AGENT

WINDOW_S = 15
_SAMPLES = 5


def cpu_percent(system: System) -> float:
    """Return the mean load of a node in percent of one core, with the programs that it runs.

    Like the other measurements, this raises AssertionError if it does not find the processes.
    """
    pids, began = _processes(system), time.monotonic()
    before = sum(map(_cpu_s, pids))
    time.sleep(WINDOW_S)
    used_s = sum(map(_cpu_s, pids)) - before
    assert used_s > 0, f"the processes of {system.name} have ended during the measurement"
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
                nodes = (
                    _resident(node.name, node.processes("hamgr"), AGENT, usage.WEB)
                    for node in cluster.site.nodes
                )
                sizes.append(fmean(sum(map(_pss_mib, pids)) for pids in nodes))
        return median(sizes)


def _processes(system: System) -> list[int]:
    # Patroni runs in the control group of the node's commands, and not in that of the agent.
    nodes = (system.lab.nodes[name] for name in system.cluster.nodes)
    main = system.name if isinstance(system, patroni.Patroni) else AGENT
    return [pid for node in nodes for pid in _resident(node.name, node.cgroup.pids(), main)]


def _resident(node: str, pids: list[int], *required: str) -> list[int]:
    names = {pid: _name(_read(pid, "cmdline")) for pid in pids}
    missing = set(required) - set(names.values())
    assert not missing, f"cannot measure {node}: found no process for {', '.join(sorted(missing))}"
    return [pid for pid, name in names.items() if name]


def _name(command_line: str) -> str:
    """Patroni's processes include the helper of Python's `multiprocessing`."""
    is_patroni = command_line.startswith(f"{patroni.ENVIRONMENT}/bin/python")
    return patroni.Patroni.name if is_patroni else usage.name_of(command_line)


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
