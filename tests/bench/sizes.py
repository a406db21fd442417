"""Measure the cost and the crash outage of real agents in clusters of 3 to 32 nodes.

Each cluster has one network, one group and at most seven voters, and all sizes use the same
heartbeat interval. CPU time comes from the cgroup of the agent and its deadman, and heartbeat
packets are counted at the switch; both are means over the voters or the non-voters of an idle
cluster. PSS is the mean over all nodes. It understates the memory on separate machines, more so in
large clusters, because the agents share the pages of their libraries. A needless failover is a move
of the VIP during the idle observation. The crash outage is that of the scenario `node_crash`.

ZooKeeper runs on three further nodes. If a server crashed with the holder, the real-time agents
would all reconnect at once, and on one machine they can leave the servers no CPU time to answer.
"""

import time
from collections.abc import Iterator, Sequence
from statistics import mean

from hamgr.model.types import SECOND
from tests.bench import idle
from tests.bench.batches import start_system
from tests.bench.measurement import LimitCheck, Measurement, Options, Value, values
from tests.bench.metrics import Figure, takeovers
from tests.bench.runner import execute_run
from tests.bench.scenarios import SCENARIOS
from tests.bench.settings import DEFAULT, HAMGR, Setting, Topology
from tests.bench.system import SystemUnderTest
from tests.lab.spec import SERVERS, VIP

NODES = (3, 8, 16, 32)
OUTAGE, FAILOVERS = "crash outage (ms)", "needless failovers"
_SETTING = Setting(system=HAMGR, interval=DEFAULT)
_RUNS, _SECONDS, _SETTLE_S = 2, 30.0, 3.0
_CRASH = next(scenario for scenario in SCENARIOS if scenario.name == "node_crash")


def _idle_costs(system: SystemUnderTest, seconds: float) -> Iterator[tuple[str, float]]:
    spec = system.lab.spec
    with system.lab.watch() as watcher:
        time.sleep(_SETTLE_S)
        before = idle.sample(system)
        time.sleep(seconds)
        after = idle.sample(system)
        yield FAILOVERS, takeovers(watcher.tenures(VIP), before.at)
    elapsed_s = (after.at - before.at) / SECOND
    non_voters = tuple(node for node in spec.members if node not in spec.voters)
    for role, nodes in (("voter", spec.voters), ("non-voter", non_voters)):
        if nodes:
            cpu_s = mean(after.cpu_us[node] - before.cpu_us[node] for node in nodes) / 1e6
            sent = mean(after.sent[n].heartbeats - before.sent[n].heartbeats for n in nodes)
            yield f"CPU of a {role} (%)", cpu_s / elapsed_s * 100
            yield f"packets per second of a {role}", sent / elapsed_s
    groups = (system.lab.nodes[node].cgroup.below(system.part) for node in spec.members)
    yield "PSS (MiB)", mean(idle.memory_mib(group, "smaps_rollup", "Pss") for group in groups)


def _measure(options: Options) -> Iterator[Value]:
    for nodes in NODES:
        topology = Topology(nodes=nodes + SERVERS, non_members=SERVERS)
        with start_system(_SETTING, topology) as system:
            yield Value("interval (ms)", HAMGR, _SETTING.interval_ms, nodes)
            for metric, value in _idle_costs(system, options.seconds or _SECONDS):
                yield Value(metric, HAMGR, value, nodes)
            for number in range(options.runs or _RUNS):
                yield Value(OUTAGE, HAMGR, execute_run(system, _CRASH, number).outage_ms, nodes)


def _limits(figures: Sequence[Figure]) -> Iterator[LimitCheck]:
    if failovers := values(figures, FAILOVERS, HAMGR):
        yield LimitCheck("sizes: needless failovers", sum(failovers), 0)


SIZES = Measurement("sizes", 6.0, _measure, _limits)
