"""Measure the CPU time and memory that the agents' probes add to an idle PostgreSQL cluster.

Two clusters run in turn, one of them with all probes turned off. The CPU time is that of the whole
node, so it includes the answers of ZooKeeper with TLS. The memory is the PSS of the agent and its
child processes. Each value is the mean of the three nodes in one window.
"""

import json
import time
from collections.abc import Iterator, Sequence
from statistics import fmean, median

from hamgr.model.probes import ProbeKind
from tests.bench.crm.hamgr_system import running_hamgr
from tests.bench.idle import cpu_time_us, memory_mib
from tests.bench.measurement import LimitCheck, Measurement, Options, Value, values
from tests.bench.metrics import Figure
from tests.lab.node import AGENT

CPU, MEMORY = "CPU (% of a core)", "PSS (MiB)"
ADDED_MAX = {CPU: 1.0, MEMORY: 25.0}
WITH, WITHOUT = "with probes", "without probes"
WINDOWS = 5
_WINDOW_S = 10.0
"""A multiple of the intervals of all probes."""
_SETTLE_S = 15.0


def _measure(options: Options) -> Iterator[Value]:
    disabled = f"\n[probes]\ndisable = {json.dumps(list(ProbeKind))}\n"
    for name, keys in ((WITHOUT, disabled), (WITH, "")):
        with running_hamgr(with_tryton=False, keys=keys, secure=True) as system:
            nodes = [system.lab.nodes[node].cgroup for node in system.cluster.nodes]
            time.sleep(_SETTLE_S)
            for _ in range(options.runs or WINDOWS):
                before_us = fmean(map(cpu_time_us, nodes))
                time.sleep(_WINDOW_S)
                used_s = (fmean(map(cpu_time_us, nodes)) - before_us) / 1e6
                yield Value(CPU, name, 100 * used_s / _WINDOW_S)
                sizes = (memory_mib(node.below(AGENT), "smaps_rollup", "Pss") for node in nodes)
                yield Value(MEMORY, name, fmean(sizes))


def _limits(figures: Sequence[Figure]) -> Iterator[LimitCheck]:
    for metric, limit in ADDED_MAX.items():
        probed, plain = (values(figures, metric, name) for name in (WITH, WITHOUT))
        if probed and plain:
            yield LimitCheck(f"probe_cost, added {metric}", median(probed) - median(plain), limit)


PROBE_COST = Measurement("probe_cost", 3, _measure, _limits)
