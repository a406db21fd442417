"""Compare the `mariadb` driver with Galera at its defaults, and test it under packet loss.

Example: `make database-bench DATABASE=mariadb RUNS=5`

Without hamgr, the client is connected to a member that survives the power cut. With hamgr, it is
connected to the VIP on the member that loses power. The exit status is 1 if a target is missed.
"""

import re
import statistics
import sys
import time
from contextlib import suppress
from pathlib import Path

import click

from hamgr.model.types import SECOND
from tests.bench.batches import benchmark_lock
from tests.bench.following import MEMORY_MAX_MIB, RUNS, resumed_at
from tests.integration.install.nodes import Node, wait_for
from tests.integration.mariadb.cluster import Galera
from tests.integration.postgresql.writer import Writer
from tests.lab.netns import run
from tests.lab.spec import LabError
from tests.soak.database import Options, running
from tests.soak.mariadb import Mariadb

RATIO_MAX = 1 / 3
LOSS_PERCENT = 5
_OTHERS_END_WITHIN_S = 3600.0
_INCOMPLETE = re.compile(r"New COMPONENT: .*(primary = no|memb_num = [12])")
_PLAIN = """\
[galera]
wsrep_on = ON
wsrep_provider = /usr/lib/galera/libgalera_smm.so
wsrep_cluster_address = gcomm://n1,n2,n3
wsrep_node_address = {}
binlog_format = ROW
bind-address = 0.0.0.0
"""
_LOSS = f"""
add table bridge loss
add chain bridge loss forward {{ type filter hook forward priority 0; }}
add rule bridge loss forward numgen random mod 100 < {LOSS_PERCENT} counter drop
"""


class PlainGalera(Mariadb):
    """Galera under Debian's unit."""

    reads_term = False

    def install(self) -> None:
        for node in self.nodes:
            node.run("systemctl stop mariadb")
            node.write("/etc/mysql/mariadb.conf.d/70-galera.cnf", _PLAIN.format(node.address))
            node.run("galera_new_cluster" if node.number == 1 else "systemctl start mariadb")
        self.create_schema(self.nodes[0])

    def is_synced(self, node: Node) -> bool:
        """Return whether a server runs and has caught up."""
        with suppress(LabError):
            return self.galera(node, "local_state_comment") == "Synced"
        return False


def outage_s(writer: Writer, node: Node) -> float:
    """Cut a node's power, and return the time until a later write is acknowledged."""
    began = time.monotonic_ns()
    wait_for(lambda: writer.has_written_since(began + 2 * SECOND), "steady writes")
    cut = time.monotonic_ns()
    node.freeze()
    node.unplug()
    silent = time.monotonic_ns()
    wait_for(lambda: writer.has_written_since(silent), "a write")
    node.power_off()  # Discarding the disks' caches would compete with the failover for the CPU.
    node.site.heal()
    seconds = (resumed_at([writer], silent) - cut) / SECOND
    click.echo(f"  {node} lost power: outage {seconds:.2f} s")
    return seconds


def measure_defaults(runs: int) -> list[float]:
    """Return the outages without hamgr."""
    with running(PlainGalera) as cluster:
        survivor, _, victim = cluster.nodes
        writer, outages = cluster.write(survivor.address, 50), []
        for _ in range(runs):
            wait_for(lambda: cluster.is_synced(victim), "the join")
            victim.flush()
            outages.append(outage_s(writer, victim))
        return outages


def evictions(cluster: Galera, seconds: float) -> int:
    """Drop frames between the nodes, and return the number of views that lacked a member."""

    def views() -> int:
        return sum(len(_INCOMPLETE.findall(n.journal("-t", "mariadbd"))) for n in cluster.nodes)

    before, began = views(), time.monotonic_ns()
    assert before, "the logs do not show the views in which the members joined"
    run(*cluster.site.client_command("nft", "-f", "-"), script=_LOSS)
    time.sleep(seconds)
    run(*cluster.site.client_command("nft", "delete table bridge loss"))
    cluster.wait_written()
    click.echo(
        f"  longest pause under packet loss: {cluster.writers[0].longest_gap_s(began):.2f} s"
    )
    return views() - before


def worker_mib(node: Node) -> float:
    """Return the proportional set size of the driver's worker."""
    [pid] = node.processes("MariadbHandler")
    text = Path(f"/proc/{pid}/smaps_rollup").read_text()
    return int(re.findall(r"^Pss: +(\d+)", text, re.MULTILINE)[0]) / 1024


@click.command(help=__doc__)
@click.option("--runs", default=0, help=f"The number of power cuts. 0 means {RUNS}.")
@click.option("--loss-seconds", default=300.0, help="The duration of the packet loss.")
@click.option("--timing", default="bare-metal", help="As for `hamgr init`.")
def main(runs: int, loss_seconds: float, timing: str) -> None:
    """Run the benchmark and print the results."""
    with benchmark_lock(_OTHERS_END_WITHIN_S, click.echo):
        click.echo("Galera's defaults")
        plain, outages = statistics.median(measure_defaults(runs or RUNS)), []
        click.echo("hamgr")
        with running(Galera, Options(timing=timing)) as cluster:
            writer = cluster.write(per_second=50)
            for _ in range(runs or RUNS):
                cluster.wait_healthy()
                outages.append(outage_s(writer, cluster.holder()))
            cluster.wait_healthy()
            with cluster.recovering():  # Above, the frozen and unplugged node keeps its VIP.
                changes = evictions(cluster, loss_seconds)
            memory = max(map(worker_mib, cluster.nodes))
    own = statistics.median(outages)
    click.echo(
        f"median outage: {own:.2f} s, {own / plain:.2f} of {plain:.2f} s (target {RATIO_MAX:.2f})\n"
        f"incomplete views in {loss_seconds:g} s of {LOSS_PERCENT} % loss: {changes} (target 0)\n"
        f"worker's PSS: {memory:.1f} MiB (target {MEMORY_MAX_MIB} MiB)"
    )
    sys.exit(own / plain > RATIO_MAX or changes > 0 or memory > MEMORY_MAX_MIB)


if __name__ == "__main__":
    main()
