"""Measure how much later a client on the VIP writes again than clients that poll every member.

Example: `make database-bench DATABASE=mongodb RUNS=5`
"""

import itertools
import re
import statistics
import time
from collections.abc import Sequence
from pathlib import Path

import click

from hamgr.model.timing import Timing
from hamgr.model.types import MILLISECOND, SECOND, Instant
from tests.bench.batches import benchmark_lock
from tests.integration.postgresql.writer import Writer
from tests.support.databases.cluster import Cluster, running_cluster

RUNS = 5
DELAY_MAX_S = 0.5
MEMORY_MAX_MIB = 40
_OTHERS_END_WITHIN_S = 3600.0


def resumed_at(writers: Sequence[Writer], since: Instant) -> Instant:
    """Return when the first write that was sent after `since` was acknowledged."""
    commits = itertools.chain.from_iterable(writer.commits() for writer in writers)
    return min(commit.acknowledged for commit in commits if commit.sent > since)


def measure(cluster: Cluster) -> tuple[float, float]:
    """Cut the primary's power. Return the outage in seconds directly and through the VIP."""
    vip, *direct = cluster.writers
    cluster.wait_writing(vip)
    former = cluster.primary()
    cut = cluster.lab.crash(former)
    cluster.wait(lambda: vip.has_written_since(cut), "a write through the VIP")
    cluster.wait(lambda: any(each.has_written_since(cut) for each in direct), "a direct write")
    return (resumed_at(direct, cut) - cut) / SECOND, (resumed_at([vip], cut) - cut) / SECOND


def worker_mib(cluster: Cluster, node: str) -> float:
    """Return the proportional set size of the driver's worker."""
    text = Path(f"/proc/{cluster.worker(node)}/smaps_rollup").read_text()
    return int(re.findall(r"^Pss: +(\d+)", text, re.M)[0]) / 1024


@click.command(help=__doc__)
@click.argument("driver", type=click.Choice(["mysql", "mongodb"]))
@click.option("--runs", default=0, help=f"The number of power cuts. 0 means {RUNS}.")
@click.option("--interval", default=Timing().interval // MILLISECOND, help="Heartbeats, in ms.")
def main(driver: str, runs: int, interval: int) -> None:
    """Run the benchmark and print the results."""
    delays = []
    with (
        benchmark_lock(_OTHERS_END_WITHIN_S, click.echo),
        running_cluster(driver, interval_ms=interval) as cluster,
    ):
        for node in ("", *cluster.nodes):
            cluster.write(node, per_second=20)
        for _ in range(runs or RUNS):
            cluster.heal()
            cluster.wait_replicating()
            time.sleep(2)  # The client of a member that has just returned must connect.
            memory = max(worker_mib(cluster, node) for node in cluster.nodes)
            direct, vip = measure(cluster)
            delays.append((vip - direct, memory))
            click.echo(f"outage {direct:.2f} s directly, {vip:.2f} s through the VIP")
        lost = len(cluster.lost())
    added, memories = zip(*delays, strict=True)
    click.echo(
        f"added by the VIP: median {statistics.median(added):.2f} s, worst {max(added):.2f} s "
        f"(target {DELAY_MAX_S} s)\nworker's PSS: {max(memories):.1f} MiB "
        f"(target {MEMORY_MAX_MIB} MiB)\nlost {lost}"
    )


if __name__ == "__main__":
    main()
