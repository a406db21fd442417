"""Count the requests that Tryton's users lose in planned moves and power cuts.

hamgr runs handwritten/crm.toml on installed nodes. Example: `make users-bench ROWS=vip RUNS=3`
"""

import json
import sys
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import NamedTuple

import click

from hamgr.model.types import SECOND
from tests.bench.batches import benchmark_lock
from tests.bench.crm.patroni import running_patroni
from tests.bench.crm.patroni_tryton import start_tryton
from tests.integration.operations.cluster import OperatedCluster
from tests.integration.postgresql.users import Request, Users, failures, longest_s, working_users
from tests.lab.spec import CLIENT, namespace
from tests.soak.crm import WEB_VIP, Crm
from tests.soak.database import Options, running

DELAY_MAX_S = 3.0
RECOVERY_S = 2.0
"""How long after the SQL outage a new request may still fail."""
AFTERMATH_S = 5.0
"""How long a node stays off after the SQL outage. The requests during its return count too."""
RUNS = {"switchover": 20, "vip": 10, "reboot": 1, "power-cut": 10, "patroni": 3}
_OTHERS_END_WITHIN_S = 3600.0


class TrytonSite(OperatedCluster, Crm):
    """The hand-written CRM, with the waits of the suite `operations`."""


class Run(NamedTuple):
    """The requests around one event."""

    requests: list[Request]
    recovered: float = 0.0
    """The monotonic time from which new requests must succeed."""
    sql_outage_s: float = 0.0

    @property
    def judged(self) -> list[Request]:
        return [each for each in self.requests if each.began > self.recovered]


def move(group: str, crm: TrytonSite, users: Users) -> Run:
    with users.observed() as requests:
        crm.nodes[0].run(f"hamgr switchover {group} --yes")
        crm.wait_healthy()
    return Run(requests)


def rolling_reboot(crm: TrytonSite, users: Users) -> Run:
    with users.observed() as requests:
        for node in crm.nodes:
            node.reboot()
            crm.wait_healthy()
    return Run(requests)


def power_cut(crm: TrytonSite, users: Users) -> Run:
    node, writer = crm.holder(), crm.write(per_second=50)
    node.run(f"hamgr switchover web --to {node} --yes")
    crm.wait_healthy()
    crm.wait_written(writer)
    with users.observed() as requests:
        cut = time.monotonic_ns()
        node.power_off()
        crm.wait_written(writer)
        writer.stop()
        time.sleep(AFTERMATH_S)
        crm.site.heal()
        crm.wait_healthy()
    commits = writer.commits()
    resumed = next(c.acknowledged for c in commits if c.timeline == commits[-1].timeline)
    return Run(requests, resumed / SECOND + RECOVERY_S, (resumed - cut) / SECOND)


EVENTS: dict[str, Callable[[TrytonSite, Users], Run]] = {
    "switchover": partial(move, "crm"),
    "vip": partial(move, "web"),
    "reboot": rolling_reboot,
    "power-cut": power_cut,
}


def measure_hamgr(crm: TrytonSite, plan: dict[str, int]) -> Iterator[tuple[str, Run]]:
    crm.wait_healthy()
    with working_users(crm.site.switch, WEB_VIP) as users:
        for row, count in plan.items():
            for _ in range(count):
                yield row, EVENTS[row](crm, users)
    assert not users.lost(crm.api()), "acknowledged opportunities were lost"


def measure_patroni(count: int) -> Iterator[tuple[str, Run]]:
    with running_patroni() as patroni:
        client = namespace(patroni.lab.spec.name, CLIENT)
        with working_users(client, start_tryton(patroni)) as users:
            for _ in range(count):
                with users.observed() as requests:
                    patroni.switch_over()
                    patroni.restore()
                yield "patroni", Run(requests)


def measure(plan: dict[str, int], timing: str) -> Iterator[tuple[str, Run]]:
    if ours := {row: count for row, count in plan.items() if row in EVENTS}:
        with running(TrytonSite, Options(timing=timing)) as crm:
            yield from measure_hamgr(crm, ours)
    if "patroni" in plan:
        yield from measure_patroni(plan["patroni"])


def meets_target(row: str, runs: list[Run]) -> bool:
    judged = [request for run in runs for request in run.judged]
    return not failures(judged) and (row == "power-cut" or longest_s(judged) <= DELAY_MAX_S)


def table_row(row: str, runs: list[Run]) -> str:
    requests = [request for run in runs for request in run.requests]
    failed = str(len(failures(requests)))
    if outage_s := max(run.sql_outage_s for run in runs):
        late = sum(len(failures(run.judged)) for run in runs)
        failed += f"; {late} after the SQL outage (up to {outage_s:.2f} s) + {RECOVERY_S:g} s"
    met = ("yes" if meets_target(row, runs) else "NO") if row in EVENTS else ""
    cells = (row, len(runs), len(requests), failed, f"{longest_s(requests):.2f} s", met)
    return f"| {' | '.join(map(str, cells))} |"


@click.command(help=__doc__)
@click.option("--rows", default="", help=f"Some of {','.join(RUNS)}.")
@click.option("--runs", default=0, help="Runs per row. 0 uses the default of each row.")
@click.option("--timing", default="bare-metal", show_default=True, help="As for `hamgr init`.")
@click.option("--json", "file", default="build/users-bench.json", type=click.Path(path_type=Path))
def main(rows: str, runs: int, timing: str, file: Path) -> None:
    """Print the results. Exit with status 1 if a target is missed."""
    names = rows.split(",") if rows else list(RUNS)
    if unknown := set(names) - set(RUNS):
        raise click.BadParameter(f"unknown row {min(unknown)}; choose from {', '.join(RUNS)}")
    results: dict[str, list[Run]] = {}
    log = partial(click.echo, err=True)
    try:
        with benchmark_lock(_OTHERS_END_WITHIN_S, log):
            for row, run in measure({name: runs or RUNS[name] for name in names}, timing):
                results.setdefault(row, []).append(run)
                log(f"{table_row(row, [run])} {sorted({r.error for r in failures(run.judged)})}")
    finally:
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(json.dumps(results) + "\n")
        click.echo("| Event | Runs | Requests | Failed | Slowest | Met |\n" + "| --- " * 6 + "|")
        for row, measured in results.items():
            click.echo(table_row(row, measured))
    sys.exit(not all(meets_target(row, results[row]) for row in results.keys() & EVENTS.keys()))


if __name__ == "__main__":
    main()
