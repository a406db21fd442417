"""The cost without users. Control groups also count the processes that have ended."""

import time
from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import suppress
from fnmatch import fnmatch
from pathlib import Path

from tests.bench.app.bench import Bench
from tests.bench.app.results import Figure
from tests.bench.app.systems import Server
from tests.integration.install.nodes import Node
from tests.lab import cgroup

NODE = "node"
SERVICES = "system.slice"
ENDED = "units that have ended"
_OTHER_PROGRAMS = (
    "hamgr-server-*",
    "hamgr-app-*",
    "hamgr-files-*",
    "hamgr-tls.*",
    "hamgr-zookeeper.service",
)
"""The units in which hamgr runs the database, the proxies, the application and ZooKeeper."""
_SETTLE_S = 20
_SHOWN_PERCENT = 0.2


def idle(bench: Bench) -> Iterator[Figure]:
    """CPU time and memory per node without users, also for the baseline's version."""
    period_s = bench.period_s(60)
    former = None
    if bench.options.baseline:
        with bench.baseline() as cluster:
            (former,) = _observe([cluster], period_s)
            yield from _figures("baseline", cluster, former)
    systems = bench.systems()
    observed = _observe(systems, period_s)
    for system, percents in zip(systems, observed, strict=True):
        yield from _figures(system.column, system, percents)
    if former:
        ratio = own_use(observed[0]) / own_use(former)
        yield Figure("hamgr", "hamgr's own CPU time / the baseline's", ratio, "", at_most=0.4)


def use_between(before: Mapping[str, float], after: Mapping[str, float]) -> dict[str, float]:
    """Return the use of each unit, of ENDED and of NODE between two results of `_cpu_seconds`."""
    used = {}
    for name, seconds in after.items():
        earlier = before.get(name, 0)
        # A restarted unit has a new control group.
        used[name] = seconds - earlier if seconds >= earlier else seconds
    services = used.pop(SERVICES)
    used[ENDED] = max(0, services - sum(used[name] for name in used.keys() - {NODE}))
    return used


def own_use(used: Mapping[str, float]) -> float:
    """Return hamgr's part. The units that have ended count, because hamgr starts all jobs."""
    names = {name for name in used if name.startswith("hamgr")}
    others = {name for name in names for pattern in _OTHER_PROGRAMS if fnmatch(name, pattern)}
    return used[ENDED] + sum(used[name] for name in names - others)


def _observe(systems: list[Server], period_s: float) -> list[dict[str, float]]:
    """Return each system's `use_between`, in percent of a core for the average node."""
    time.sleep(_SETTLE_S)
    before = {node: _cpu_seconds(node) for each in systems for node in each.site.nodes}
    time.sleep(period_s)
    observed = []
    for system in systems:
        nodes = system.site.nodes
        percents: dict[str, float] = defaultdict(float)
        for node in nodes:
            for name, seconds in use_between(before[node], _cpu_seconds(node)).items():
                percents[name] += 100 * seconds / period_s / len(nodes)
        observed.append(percents)
    return observed


def _cpu_seconds(node: Node) -> dict[str, float]:
    root = cgroup.mount() / node.namespace / "payload"
    seconds = {NODE: _usage_s(root), SERVICES: _usage_s(root / SERVICES)}
    for group in (root / SERVICES).glob("*/"):
        with suppress(OSError):  # The unit has ended meanwhile.
            seconds[group.name] = _usage_s(group)
    return seconds


def _usage_s(group: Path) -> float:
    fields = dict(line.split() for line in (group / "cpu.stat").read_text().splitlines())
    return int(fields["usage_usec"]) / 1e6


def _memory_mib(node: Node) -> float:
    """Return the proportional set size of all processes."""
    total_kib = 0
    for pid in node.processes("."):
        with suppress(OSError):  # The process has ended meanwhile.
            lines = Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()
            total_kib += sum(int(line.split()[1]) for line in lines if line.startswith("Pss:"))
    return total_kib / 1024


def _figures(column: str, system: Server, percents: Mapping[str, float]) -> Iterator[Figure]:
    nodes = system.site.nodes
    yield Figure(column, "Memory per node", sum(map(_memory_mib, nodes)) / len(nodes), "MiB")
    yield Figure(column, "CPU per node", percents[NODE], "%")
    if column == Server.column:
        return
    yield Figure(column, "CPU per node, hamgr's own", own_use(percents), "%")
    for name in sorted(percents.keys() - {NODE}):
        if percents[name] >= _SHOWN_PERCENT:
            yield Figure(column, f"CPU per node, {name}", percents[name], "%")
