"""The measurements of the benchmark, and their targets."""

import math
import socket
import statistics
import time
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from functools import partial
from typing import NamedTuple

import click
import psycopg

from hamgr.model.types import SECOND
from tests.bench.crm import conditions, cost
from tests.bench.crm.hamgr_system import Hamgr
from tests.bench.crm.patroni import Patroni
from tests.bench.crm.system import OUTAGE_MAX_S, WRITES_PER_SECOND, System
from tests.integration.postgresql.writer import conninfo
from tests.lab import netns
from tests.lab.spec import CLIENT, namespace

LAG_BYTES = 200_000_000
SATURATION_S = 600
MOVE_HAS_HELPED_S = 9
"""hamgr does not leave a disk that hangs right after it has left another (replication rule R12)."""
REPLICA_REMOVED_S = 6.5
"""By this time after a replica's failure, hamgr has removed the replica from the sync set."""
API_WRITES_PER_SECOND = 10
APPLICATION_MEMORY = "app-memory"
"""The row that runs once, on installed nodes of its own."""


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


def primary_cut_with_lag(system: System) -> float:
    """Return the outage of a power cut after the successor has fallen behind in its replay."""
    with conditions.replay_lag(system, system.successor(), LAG_BYTES):
        return primary_cut(system)


def primary_cut_under_load(system: System) -> float:
    """Return the outage of a power cut while pgbench runs at full speed."""
    with conditions.pgbench(system):
        return primary_cut(system)


def hung_disk(system: System) -> float:
    """Return the write outage when the primary's data disk completes no more writes."""
    time.sleep(MOVE_HAS_HELPED_S)
    disk, began = system.cluster.disks[system.primary()], time.monotonic_ns()
    disk.hang()
    try:
        return system.outage_s(began)
    finally:
        disk.repair()


def saturated_disk(system: System) -> float:
    """Return the number of promotions while other programs saturate the primary's data disk."""
    began = time.monotonic_ns()
    before = max(commit.timeline for commit in system.cluster.commits())
    with conditions.saturation(system.cluster.disks[system.primary()]):
        time.sleep(SATURATION_S)
    system.wait_writing()
    times = sorted(
        each.acknowledged - each.sent for each in system.cluster.commits() if each.sent > began
    )
    click.echo(
        f"{len(times)} commits, of which the slowest took {times[-1] / SECOND:.1f} s", err=True
    )
    return max(commit.timeline for commit in system.cluster.commits()) - before


def interruption(seconds: float, system: System) -> float:
    """Stop the whole network, and return how soon afterwards a new connection commits.

    Return infinity if an idle session is lost, as it is in a restart.
    """
    lab, host = system.lab, system.primary_address()
    with netns.entered(namespace(lab.spec.name, CLIENT)):
        idle = psycopg.connect(conninfo(host), keepalives=0, tcp_user_timeout=10_000)
    with closing(idle):
        lab.isolate(*lab.spec.node_names)
        time.sleep(seconds)
        ended = lab.heal_network()
        with netns.entered(namespace(lab.spec.name, CLIENT)):
            while not _commits(host):
                if time.monotonic_ns() - ended > OUTAGE_MAX_S * SECOND:
                    return math.inf
                time.sleep(1 / WRITES_PER_SECOND)
        took_s = (time.monotonic_ns() - ended) / SECOND
        system.restore()
        with suppress(psycopg.Error):
            idle.execute("SELECT txid_current()")
            return took_s
    return math.inf


def _commits(host: str) -> bool:
    with suppress(psycopg.Error, OSError):
        # libpq would wait a second for a lost SYN.
        socket.create_connection((host, 5432), timeout=0.05).close()
        with psycopg.connect(conninfo(host), autocommit=True) as connection:
            connection.execute("INSERT INTO ledger VALUES ('new', %s)", (time.monotonic_ns(),))
            return True
    return False


class Row(NamedTuple):
    """A measurement and its target."""

    title: str
    measure: Callable[[System], float]
    runs: int
    limit: float
    relative_to: tuple[str, str] | None = None
    """The system and the row of which `limit` is a multiple. Otherwise it is in `unit`."""
    patroni_runs: int = 0
    summarize: Callable[[Sequence[float]], float] = statistics.median
    unit: str = "s"
    loop_disks: bool = False
    """Whether the row needs a cluster on loop devices, which flush more slowly."""
    database_only: bool = False
    """Whether the row needs a cluster without Tryton, because Patroni runs nothing else either."""


ROWS = {
    "primary-cut": Row(
        "Power cut of the primary", primary_cut, 10, 1 / 20, (Patroni.name, "primary-cut"), 10
    ),
    "no-zookeeper": Row(
        "The same, ZooKeeper down",
        primary_cut_without_zookeeper,
        10,
        1 / 20,
        (Patroni.name, "primary-cut"),
    ),
    "switchover": Row("Switchover", switchover, 5, 1 / 4, (Patroni.name, "switchover"), 5),
    "successor-cut": Row("Power cut of the successor", successor_cut, 3, 0.4, patroni_runs=3),
    **{
        f"interruption-{seconds}s": Row(
            f"First commit after {seconds} s without a network, worst",
            partial(interruption, seconds),
            5,
            1,
            patroni_runs=2,
            summarize=max,
        )
        for seconds in (0.5, 3)
    },
    "pgbench-cut": Row(
        "Power cut under pgbench",
        primary_cut_under_load,
        5,
        1 / 15,
        (Patroni.name, "pgbench-cut"),
        2,
    ),
    "lagging-cut": Row(
        "Power cut with a replica 200 MB behind",
        primary_cut_with_lag,
        5,
        2,
        (Hamgr.name, "primary-cut"),
        2,
    ),
    **{
        name: Row(title, measure, 3, limit, (Patroni.name, name), 3, unit=unit, database_only=True)
        for name, title, measure, limit, unit in (
            ("cpu", "CPU time per node", cost.cpu_percent, 3, "% of a core"),
            ("memory", "Memory per node (PSS)", cost.memory_mib, 2.5, "MiB"),
        )
    },
    APPLICATION_MEMORY: Row(
        "Memory per node with an application (PSS)",
        lambda _: cost.application_memory_mib(),
        1,
        150,
        unit="MiB",
    ),
    "tryton": Row("Tryton's outage minus the SQL outage", api_outage_excess, 3, 2),
    "hung-disk": Row(
        "Hung data disk, worst", hung_disk, 5, 15, patroni_runs=2, summarize=max, loop_disks=True
    ),
    "saturated-disk": Row(
        "Ten minutes of disk saturation",
        saturated_disk,
        1,
        0,
        summarize=max,
        unit="failovers",
        loop_disks=True,
    ),
}
