"""The measurements of the benchmark, and their targets."""

import itertools
import re
import statistics
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

from hamgr.model.types import SECOND
from tests.bench.crm.hamgr_system import Hamgr
from tests.bench.crm.system import System

INTERRUPTION_S = 1.0
REPLICA_REMOVED_S = 6.5
"""By this time after a replica's failure, hamgr has removed the replica from the sync set."""
API_WRITES_PER_SECOND = 10


def primary_cut(system: System) -> float:
    """Return the write outage when the primary's node loses power."""
    primary, began = system.primary(), time.monotonic_ns()
    system.lab.crash(primary)
    return system.outage_s(began)


def primary_cut_without_zookeeper(system: System) -> float:
    """Return the outage from when all ZooKeeper servers die until the primary is replaced."""
    primary, began = system.primary(), time.monotonic_ns()
    system.lab.zookeeper_down()
    system.lab.wait_status(lambda snapshot: not snapshot["zookeeper"], "still use ZooKeeper")
    system.lab.crash(primary)
    return system.outage_s(began)


def switchover(system: System) -> float:
    """Return the write outage of a planned move."""
    primary, began = system.primary(), time.monotonic_ns()
    system.switch_over()
    system.cluster.wait(lambda: system.primary() != primary, "another primary")
    return system.outage_s(began)


def successor_cut(system: System) -> float:
    """Return the longest write outage when the successor's node loses power."""
    successor, began = system.successor(), time.monotonic_ns()
    system.lab.crash(successor)
    time.sleep(REPLICA_REMOVED_S)
    return system.outage_s(began)


def api_outage_excess(system: System) -> float:
    """Return how much longer than the SQL outage the outage of Tryton's API is, at a power cut."""
    assert isinstance(system, Hamgr) and system.crm is not None
    client = system.crm.write(per_second=API_WRITES_PER_SECOND)
    try:
        system.cluster.wait_writing(client)
        began = time.monotonic_ns()
        sql_outage_s = primary_cut(system)
        system.cluster.wait_writing(client)
        return client.longest_gap_s(began) - sql_outage_s
    finally:
        client.stop()


def interruption(system: System) -> float:
    """Return the time from the end of an interruption of the whole network until writes resume."""
    lab, began = system.lab, time.monotonic_ns()
    for node in lab.spec.node_names:
        lab.isolate(node)
    time.sleep(INTERRUPTION_S)
    ended = lab.heal_network()
    system.restore()
    system.wait_writing()
    # A write may succeed just before the former primary stops, so the last long gap counts.
    times = sorted(commit.acknowledged for commit in system.cluster.commits())
    gaps = [end for start, end in itertools.pairwise(times) if end - start > SECOND // 2]
    return (max([began, *gaps]) - ended) / SECOND


def worker_memory(system: System) -> float:
    """Return the greatest proportional set size of a driver's worker, in MiB."""
    cluster = system.cluster
    files = (Path(f"/proc/{cluster.worker(node)}/smaps_rollup") for node in cluster.nodes)
    return max(int(re.findall(r"^Pss: +(\d+)", each.read_text(), re.M)[0]) for each in files) / 1024


class Row(NamedTuple):
    """A measurement. Its target is `limit`, or that fraction of Patroni's row `compared_with`."""

    title: str
    measure: Callable[[System], float]
    runs: int
    limit: float
    compared_with: str = ""
    summarize: Callable[[Sequence[float]], float] = statistics.median
    unit: str = "s"


ROWS = {
    "primary-cut": Row("Power cut of the primary", primary_cut, 10, 1 / 20, "primary-cut"),
    "no-zookeeper": Row(
        "The same, ZooKeeper down", primary_cut_without_zookeeper, 10, 1 / 20, "primary-cut"
    ),
    "switchover": Row("Switchover", switchover, 5, 1 / 4, "switchover"),
    "successor-cut": Row("Power cut of the successor", successor_cut, 3, 1 / 50, "successor-cut"),
    "interruption": Row("Recovery from an interruption, worst", interruption, 10, 3, summarize=max),
    "memory": Row("PSS of the driver's worker", worker_memory, 1, 40, summarize=max, unit="MiB"),
    "tryton": Row("Tryton's outage minus the SQL outage", api_outage_excess, 3, 2),
}
