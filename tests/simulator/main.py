"""The simulator's command line: run many seeds, trace one, check the mutants, or soak."""

import argparse
import random
import sys
from collections import Counter
from collections.abc import Sequence

import msgspec

from tests.simulator.batch import (
    Options,
    Progress,
    Totals,
    describe_failure,
    run_seeds,
    scenario_of,
)
from tests.simulator.coverage import table
from tests.simulator.incidents import INCIDENTS
from tests.simulator.scenario import Scenario
from tests.simulator.shrink import describe, shrink
from tests.simulator.soak import soak
from tests.simulator.trace import format_timeline
from tests.simulator.world import World

FRESH_SEEDS = range(10**8, 10**12)
"""Where `--fresh` begins. The soak counts upwards from a lower number."""


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command. Return 1 if an invariant was violated or a mutant was not detected."""
    parsed = _parser().parse_args(arguments)
    if parsed.command == "mutants":
        from tests.simulator.mutants import check_mutants

        return check_mutants(_print, parsed.only)
    options = Options(parsed.nodes, parsed.seconds, parsed.incident, parsed.coverage)
    if parsed.command == "soak":
        try:
            return soak(
                parsed.state,
                options,
                hours=parsed.hours,
                seeds=parsed.seeds or 0,
                jobs=parsed.jobs,
                output=_print,
            )
        except (OSError, msgspec.DecodeError) as error:
            sys.stderr.write(
                f"cannot use {parsed.state}: {error}; choose another file with --state\n"
            )
            return 2
    if parsed.scenario is not None:
        with open(parsed.scenario, "rb") as file:
            scenario = msgspec.json.decode(file.read(), type=Scenario)
        return _run_one(scenario, parsed)
    if parsed.seed is not None:
        return _run_one(scenario_of(parsed.seed, options), parsed)
    return _run_many(parsed, options)


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m tests.simulator", description="Simulate clusters under random faults."
    )
    add = parser.add_argument
    add(
        "command",
        nargs="?",
        choices=("run", "mutants", "soak"),
        default="run",
        help="run scenarios (default), check that all mutants are detected, or resume a soak test",
    )
    add("--seeds", type=int, help="number of seeds to run (default: 100; no limit for soak)")
    add("--first", type=int, default=0, help="first seed")
    add("--fresh", action="store_true", help="choose the first seed at random")
    add("--seed", type=int, help="run a single seed and print its faults")
    add("--scenario", metavar="FILE", help="run the scenario in a JSON file")
    add("--nodes", type=int, default=0, help="number of nodes (default: random)")
    add("--seconds", type=int, default=14, help="length of the fault period")
    add(
        "--incident",
        default="",
        choices=("", *sorted(INCIDENTS)),
        metavar="NAME",
        help="use this incident for every seed",
    )
    add("--jobs", type=int, default=1, help="number of parallel processes")
    add("--coverage", action="store_true", help="report the faults and rules that were exercised")
    add("--trace", action="store_true", help="print the timeline even if the run passes")
    add("--lines", type=int, default=60, help="number of timeline entries to print")
    add("--shrink", action="store_true", help="reduce a failing scenario and print it as JSON")
    add("--only", default="", metavar="NAMES", help="mutants: comma-separated names to check")
    add("--state", default="build/soak.json", metavar="FILE", help="soak: the progress file")
    add("--hours", type=float, default=0.0, help="soak: time limit (default: until interrupted)")
    return parser


def _print(line: str) -> None:
    sys.stdout.write(line + "\n")
    sys.stdout.flush()


def _run_one(scenario: Scenario, parsed: argparse.Namespace) -> int:
    world = World(scenario, record=True)
    result = world.run()
    if result.violations and parsed.shrink:
        kind = result.violations[0].kind
        scenario = shrink(
            scenario,
            lambda candidate: any(
                violation.kind == kind for violation in World(candidate).run().violations
            ),
        )
        world = World(scenario, record=True)
        result = world.run()
        _print(msgspec.json.encode(scenario).decode())
    for line in describe(scenario):
        _print(line)
    if result.violations or parsed.trace:
        for line in format_timeline(
            world, parsed.lines, full=parsed.trace and not result.violations
        ):
            _print(line)
    totals = Totals()
    totals.add(result)
    _print(totals.summary())
    return 1 if result.violations else 0


def _run_many(parsed: argparse.Namespace, options: Options) -> int:
    seeds = 100 if parsed.seeds is None else parsed.seeds
    first = random.choice(FRESH_SEEDS) if parsed.fresh else parsed.first
    _print(f"simulation: {seeds} seeds from {first}; repeat with --first {first} --seeds {seeds}")
    totals, progress = Totals(), Progress(seeds, _print)
    for result in run_seeds(range(first, first + seeds), options, parsed.jobs):
        totals.add(result)
        if result.violations:
            _print(describe_failure(result, options))
        progress.step(totals)
    if parsed.coverage:
        for line in table(Counter(totals.counts), totals.seeds):
            _print(line)
        _print("")
    _print(totals.summary(progress.took_s))
    return 1 if totals.failed else 0
