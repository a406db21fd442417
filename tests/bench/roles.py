"""Benchmark the role endpoints against Patroni's, each on a primary with two replicas.

Example: `make web-bench RUNS=3`
"""

import json
import re
import statistics
import sys
from pathlib import Path

import click

from hamgr.model.timing import Timing
from hamgr.model.types import MILLISECOND
from tests.bench.batches import benchmark_lock
from tests.bench.crm.patroni import API_PORT, running_patroni
from tests.integration.monitoring.web_lab import PROBE_PORT, WebLab
from tests.integration.postgresql.cluster import GROUP, example, running_cluster
from tests.lab.lab import Lab
from tests.lab.spec import CLIENT, address

CONNECTIONS = 8
PSS_MAX_MIB = 80
_OTHERS_END_WITHIN_S = 3600.0


def requests_per_second(lab: Lab, url: str, seconds: int) -> float:
    """Load an endpoint with wrk. Each request opens a connection, as a health check does."""
    options = ("-t1", f"-c{CONNECTIONS}", f"-d{seconds}s", "-H", "Connection: close")
    output = lab.output(CLIENT, ["wrk", *options, url])
    assert "Non-2xx" not in output, output
    return float(re.findall(r"Requests/sec:\s*([0-9.]+)", output)[0])


def measure_hamgr(runs: int, seconds: int, interval_ms: int) -> tuple[list[float], float, bool]:
    """Return the request rates, the web process's PSS in MiB, and whether all leases lasted."""
    tables = f'{example()}\n[web]\nprobe_listen = "0.0.0.0:{PROBE_PORT}"\n'
    with running_cluster("benchw", tables, interval_ms=interval_ms) as cluster:
        lab, primary = cluster.lab, cluster.primary()
        web = WebLab(lab, "")
        web.heal()

        def leases() -> list[tuple[int, int]]:
            return [
                (row["incarnation"], row["generation"]) for row in cluster.status(primary)["nodes"]
            ]

        before, url = leases(), f"http://{address(primary, 1)}:{PROBE_PORT}/groups/{GROUP}/primary"
        rates = [requests_per_second(lab, url, seconds) for _ in range(runs)]
        for path in (
            "/",
            "/metrics",
            "/api/v1/report.html?since=1h",
        ):  # These load the remaining modules.
            assert web.request(primary, path).status == 200
        pids = lab.nodes[primary].cgroup.below("web").pids()
        memory = "".join(Path(f"/proc/{pid}/smaps_rollup").read_text() for pid in pids)
        pss_kib = sum(map(int, re.findall(r"^Pss:\s*([0-9]+)", memory, re.MULTILINE)))
        return rates, pss_kib / 1024, leases() == before


def measure_patroni(runs: int, seconds: int) -> list[float]:
    with running_patroni() as patroni:
        url = f"http://{address(patroni.primary(), 1)}:{API_PORT}/primary"
        return [requests_per_second(patroni.lab, url, seconds) for _ in range(runs)]


@click.command(help=__doc__)
@click.option("--runs", default=0, help="Runs for each system. 0 means 3.")
@click.option("--seconds", default=5, show_default=True, help="The duration of a run.")
@click.option("--interval-ms", default=Timing().interval // MILLISECOND, show_default=True)
@click.option("--json", "file", default="build/web-bench.json", type=click.Path(path_type=Path))
def main(runs: int, seconds: int, interval_ms: int, file: Path) -> None:
    """Print the results, and exit with status 1 if a target is missed."""
    with benchmark_lock(_OTHERS_END_WITHIN_S, click.echo):
        ours, pss_mib, kept_leases = measure_hamgr(runs or 3, seconds, interval_ms)
        click.echo(
            f"hamgr: {statistics.median(ours):.0f} requests/s, {pss_mib:.0f} MiB PSS, "
            f"{'no lease lost' if kept_leases else 'A LEASE WAS LOST'}"
        )
        theirs = measure_patroni(runs or 3, seconds)
        click.echo(f"Patroni: {statistics.median(theirs):.0f} requests/s")
    file.parent.mkdir(parents=True, exist_ok=True)
    results = {"hamgr": ours, "patroni": theirs, "pss_mib": pss_mib, "kept_leases": kept_leases}
    file.write_text(json.dumps(results, indent=2) + "\n")
    is_faster = statistics.median(ours) >= statistics.median(theirs)
    sys.exit(0 if is_faster and kept_leases and pss_mib < PSS_MAX_MIB else 1)


if __name__ == "__main__":
    main()
