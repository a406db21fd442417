"""Benchmark the PostgreSQL driver against Patroni, with the same faults, data and writers.

Example: `make crm-bench ROWS=primary-cut,switchover RUNS=3`
"""

import itertools
import json
import math
import sys
import time
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager
from functools import partial
from pathlib import Path

import click

from tests.bench.batches import benchmark_lock
from tests.bench.crm import cost
from tests.bench.crm.hamgr_system import Hamgr, running_hamgr
from tests.bench.crm.patroni import Patroni, running_patroni
from tests.bench.crm.rows import APPLICATION_MEMORY, ROWS
from tests.bench.crm.system import System
from tests.lab.spec import LabError

Results = dict[str, dict[str, list[float]]]
"""The measured values by system and row."""
_OTHERS_END_WITHIN_S = 3600.0
_SETUPS = ((False, False), (False, True), (True, False))
_STEADY_S = 0.5
_GOLDEN = 0.6180339887
"""Spreads the faults evenly over Patroni's one-second cycle, for any number of runs."""


def _rows(context: click.Context, option: click.Parameter, value: str) -> tuple[str, ...]:
    names = tuple(name for name in value.split(",") if name) or tuple(ROWS)
    if unknown := set(names) - set(ROWS):
        raise click.BadParameter(f"unknown row {min(unknown)}; choose from {', '.join(ROWS)}")
    return names


@click.command(help=__doc__)
@click.option("--rows", default="", callback=_rows, help=f"Some of {', '.join(ROWS)}.")
@click.option("--runs", default=0, help="Runs per row. 0 uses the default of each row.")
@click.option("--patroni-runs", type=int, help="Patroni's runs per row. 0 leaves Patroni out.")
@click.option("--scale", default=20, show_default=True, help="pgbench's scale factor.")
@click.option("--without-tryton", is_flag=True, help="Run only the database of the example.")
@click.option("--json", "file", default="build/crm-bench.json", type=click.Path(path_type=Path))
def main(
    rows: tuple[str, ...],
    runs: int,
    patroni_runs: int | None,
    scale: int,
    without_tryton: bool,
    file: Path,
) -> None:
    """Run the benchmark and print the results. Exit with status 1 if a run fails."""
    rows = tuple(row for row in rows if not (without_tryton and row == "tryton"))
    plans = _plans(rows, runs, patroni_runs)
    has_application = bool(plans[Hamgr.name].pop(APPLICATION_MEMORY, 0))
    results: Results = {name: {} for name in plans}
    failures = 0
    try:
        with benchmark_lock(_OTHERS_END_WITHIN_S, _log):
            for setup, (name, plan) in itertools.product(_SETUPS, plans.items()):
                selected = {r: n for r, n in plan.items() if n and _setup(r) == setup}
                loop_disks, database_only = setup
                start: Callable[..., AbstractContextManager[System]] = running_patroni
                if name == Hamgr.name:
                    start = partial(running_hamgr, not (without_tryton or database_only))
                try:
                    if selected:
                        _log(f"starting {name}")
                        with start(loop_disks=loop_disks) as system:
                            _measure(system, selected, scale, results[name])
                except (AssertionError, LabError, OSError) as error:
                    failures += 1
                    _log(f"{name} failed: {error}")
            if has_application:
                _log("installing an application")
                results[Hamgr.name][APPLICATION_MEMORY] = [round(cost.application_memory_mib(), 3)]
    finally:
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(json.dumps(results, indent=2) + "\n")
        click.echo("\n".join(_table(results)))
    sys.exit(bool(failures))


def _setup(row: str) -> tuple[bool, bool]:
    return ROWS[row].loop_disks, ROWS[row].database_only


def _plans(rows: Iterable[str], runs: int, patroni_runs: int | None) -> dict[str, dict[str, int]]:
    """Return the number of runs by system and row, including the rows that targets refer to."""
    plans: dict[str, dict[str, int]] = {Hamgr.name: {}, Patroni.name: {}}
    for selected in rows:
        needed = (ROWS[selected].relative_to, (Hamgr.name, selected), (Patroni.name, selected))
        for system, name in filter(None, needed):
            if system == Hamgr.name:
                plans[system][name] = runs or ROWS[name].runs
            elif ROWS[name].patroni_runs and patroni_runs != 0:
                plans[system][name] = patroni_runs or runs or ROWS[name].patroni_runs
    return plans


def _measure(
    system: System, runs: dict[str, int], scale: int, values: dict[str, list[float]]
) -> None:
    _log(f"loading pgbench's tables at scale {scale}")
    system.load(scale)
    for name, count in runs.items():
        row = ROWS[name]
        for number in range(count):
            system.restore()
            system.wait_writing()
            system.wait_replayed()
            time.sleep(_STEADY_S + number * _GOLDEN % 1)
            values.setdefault(name, []).append(round(row.measure(system), 3))
            _log(f"{system.name}  {name} {number + 1}: {values[name][-1]} {row.unit}")
    system.restore()
    lost = len(system.lost())
    if isinstance(system, Hamgr) and system.crm is not None:
        lost += len(system.crm.lost())
    _log(f"{system.name}: all replicate; acknowledged {len(system.cluster.commits())}  lost {lost}")
    assert not lost, "acknowledged commits were lost"


def _table(results: Results) -> Iterable[str]:
    yield "| Measurement | Runs | hamgr | Patroni | Target | Met |"
    yield "| --- | --- | --- | --- | --- | --- |"
    for name, values in results[Hamgr.name].items():
        row = ROWS[name]
        base = results[row.relative_to[0]].get(row.relative_to[1]) if row.relative_to else [1.0]
        cells = [row.title, str(len(values))]
        for each in (values, results[Patroni.name].get(name)):
            cells.append(_format(row.summarize(each), row.unit) if each else "")
        if base and math.isfinite(limit := row.limit * row.summarize(base)):
            is_met = row.summarize(values) <= limit and math.isfinite(max(values))
            cells += [_format(limit, row.unit), "yes" if is_met else "NO"]
        yield f"| {' | '.join(cells)} |"


def _format(value: float, unit: str) -> str:
    return f"{value:.2f} {unit}" if math.isfinite(value) else "failed"


def _log(text: str) -> None:
    click.echo(f"{time.strftime('%H:%M:%S')}  {text}", err=True)


if __name__ == "__main__":
    main()
