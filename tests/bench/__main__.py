"""Benchmark hamgr against its peers by injecting the same faults into identical labs.

Example: `make bench SCENARIOS=node_crash,isolate RUNS=5`
"""

import os
import signal
import sys
import time
from pathlib import Path

import click

from tests.bench import keepalived, pacemaker, report
from tests.bench.batches import SCENARIO_NAMES, benchmark_lock, plan_batches, run_batch
from tests.bench.catalog import MEASUREMENTS
from tests.bench.limits import check_limits
from tests.bench.measurement import Options, run_measurement
from tests.bench.metrics import Results
from tests.bench.settings import Setting, select_settings
from tests.lab.spec import LabError

NAMES = (*SCENARIO_NAMES, *MEASUREMENTS)
_OTHERS_END_WITHIN_S = 3600.0


def _scenarios(context: click.Context, option: click.Parameter, value: str) -> tuple[str, ...]:
    names = tuple(name for name in value.split(",") if name) or NAMES
    if unknown := set(names) - set(NAMES):
        raise click.BadParameter(
            f"unknown scenario {', '.join(sorted(unknown))}; choose from {', '.join(NAMES)}"
        )
    return names


def _systems(context: click.Context, option: click.Parameter, value: str) -> tuple[Setting, ...]:
    try:
        return select_settings([name for name in value.split(",") if name])
    except ValueError as error:
        raise click.BadParameter(str(error)) from error


@click.command()
@click.option(
    "--scenarios",
    default="",
    callback=_scenarios,
    help="Comma-separated scenario names. Default: all.",
)
@click.option(
    "--systems",
    default="",
    callback=_systems,
    help="Comma-separated settings for the fault scenarios and idle, such as "
    "hamgr@100,keepalived@1000,pacemaker. The number is the interval in ms. Default: all.",
)
@click.option(
    "--runs",
    default=0,
    type=click.IntRange(0),
    help="Runs per scenario. 0 uses the default of each scenario.",
)
@click.option(
    "--seconds",
    default=0.0,
    type=click.FloatRange(0),
    help="Duration of each long observation. 0 uses the default of each scenario.",
)
@click.option(
    "--json",
    "file",
    default="build/bench.json",
    show_default=True,
    type=click.Path(path_type=Path),
    help="File to which the results are written.",
)
@click.option("--judge", is_flag=True, help="Exit with status 1 if a limit is exceeded.")
def main(
    scenarios: tuple[str, ...],
    systems: tuple[Setting, ...],
    runs: int,
    seconds: float,
    file: Path,
    judge: bool,
) -> None:
    """Run the benchmark and print the results. Exit with status 1 if a run fails."""
    if os.geteuid() != 0:
        raise click.ClickException("the benchmark creates network namespaces; run it as root")
    if not (keepalived.available() and pacemaker.available()):
        raise click.ClickException(
            "Keepalived or Pacemaker is not installed; run `.ci/setup --suites bench`"
        )
    signal.signal(signal.SIGTERM, lambda number, frame: sys.exit(128 + number))
    results = Results()
    try:
        with benchmark_lock(_OTHERS_END_WITHIN_S, _log):
            _measure(results, scenarios, systems, Options(runs, seconds))
    except LabError as error:
        raise click.ClickException(str(error)) from error
    finally:
        results.save(file)
    for line in report.text(results):
        click.echo(line)
    click.echo()
    checks = check_limits(results)
    for check in checks:
        click.echo(check)
    missed = sum(not check.reached for check in checks)
    click.echo(
        f"{len(checks) - missed} of {len(checks)} limits met, "
        f"{len(results.failures)} runs failed; results written to {file}"
    )
    sys.exit(1 if results.failures or judge and missed else 0)


def _measure(
    results: Results, scenarios: tuple[str, ...], systems: tuple[Setting, ...], options: Options
) -> None:
    batches = plan_batches(scenarios, options.runs, systems, options.seconds)
    measurements = [MEASUREMENTS[name] for name in scenarios if name in MEASUREMENTS]
    minutes = sum(batch.seconds for batch in batches) / 60 + sum(m.minutes for m in measurements)
    _log(f"estimated duration: {minutes:.0f} minutes")
    for batch in batches:
        run_batch(batch, results, _log)
    for measurement in measurements:
        run_measurement(measurement, options, results, _log)


def _log(text: str) -> None:
    click.echo(f"{time.strftime('%H:%M:%S')}  {text}", err=True)


if __name__ == "__main__":
    main()
