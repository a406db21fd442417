"""Runs many seeds, optionally in parallel, and reports progress and totals."""

import gc
import multiprocessing
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack

from msgspec import Struct, field, structs

from hamgr.model.types import MILLISECOND, SECOND, Duration
from tests.simulator.checks.invariants import RunResult
from tests.simulator.coverage import count_rules
from tests.simulator.generators import scenario_for
from tests.simulator.scenario import Scenario
from tests.simulator.trace import command
from tests.simulator.world import World

Output = Callable[[str], None]

PROGRESS_EVERY_S = 10
GC_THRESHOLD = 200_000
"""A high garbage collection threshold saves 10% of the time; most objects are short-lived."""


class Options(Struct, frozen=True):
    """The settings that, together with a seed, determine a run."""

    nodes: int = 0
    """The number of nodes. With 0, it is chosen at random."""
    seconds: int = 14
    """The length of the fault period."""
    incident: str = ""
    """If set, every seed runs this incident."""
    coverage: bool = False
    """Count calls of the functions that implement protocol rules. This is about 20% slower."""

    def arguments(self) -> str:
        """Return the command-line arguments that reproduce these settings."""
        parts = [
            f"--nodes {self.nodes}" if self.nodes else "",
            f"--seconds {self.seconds}" if self.seconds != Options().seconds else "",
            f"--incident {self.incident}" if self.incident else "",
        ]
        return " ".join(part for part in parts if part)


class Totals(Struct):
    """The accumulated statistics of many runs."""

    seeds: int = 0
    failed: int = 0
    simulated: Duration = 0
    activations: int = 0
    by_successors: int = 0
    overlaps: int = 0
    longest_downtime: Duration = 0
    longest_downtime_seed: int = 0
    counts: dict[str, int] = field(default_factory=dict)

    def add(self, result: RunResult) -> None:
        """Add the result of a run."""
        self.seeds += 1
        self.failed += bool(result.violations)
        self.simulated += result.duration
        self.activations += result.activations
        self.by_successors += result.by_successors
        self.overlaps += result.overlaps
        if result.downtime > self.longest_downtime:
            self.longest_downtime, self.longest_downtime_seed = result.downtime, result.seed
        for name, count in result.counts.items():
            self.counts[name] = self.counts.get(name, 0) + count

    def summary(self, took_s: float = 0.0) -> str:
        """Return a one-line summary, including the speed if `took_s` is given."""
        simulated = self.simulated / SECOND
        rate = f", {simulated / took_s:.0f} cluster-seconds per second" if took_s else ""
        return (
            f"simulation: {self.seeds} seeds, {simulated:.0f} cluster-seconds{rate}; "
            f"{self.activations} activations, {self.by_successors} by successors; "
            f"{self.overlaps} tolerated overlaps; "
            f"longest downtime during recovery {self.longest_downtime // MILLISECOND} ms "
            f"(seed {self.longest_downtime_seed}); {self.failed} failed"
        )


class Progress:
    """Periodically prints the number of finished runs, the speed and the remaining time."""

    def __init__(self, seeds: int, output: Output) -> None:
        """`seeds` is the total number of runs, or 0 if there is no limit."""
        self._seeds = seeds
        self._output = output
        self._done = 0
        self._simulated: Duration = 0
        self._began = self._printed = time.monotonic()

    @property
    def took_s(self) -> float:
        """The seconds elapsed since the batch started."""
        return time.monotonic() - self._began

    def step(self, totals: Totals) -> None:
        """Count a finished run, and print a progress line if one is due."""
        self._done += 1
        if time.monotonic() - self._printed < PROGRESS_EVERY_S:
            return
        self._printed = time.monotonic()
        rate = totals.simulated / SECOND / self.took_s
        parts = [
            f"{self._done} of {self._seeds} seeds" if self._seeds else f"{self._done} seeds",
            f"{totals.failed} failed",
            f"{rate:.0f} cluster-seconds per second",
        ]
        if self._seeds:
            left_s = self.took_s / self._done * (self._seeds - self._done)
            parts.append(f"{left_s / 60:.0f} min left" if left_s > 90 else f"{left_s:.0f} s left")
        self._output("... " + ", ".join(parts))


def scenario_of(seed: int, options: Options) -> Scenario:
    """Return the scenario for a seed and options."""
    return scenario_for(
        seed, nodes=options.nodes, fault_period=options.seconds * SECOND, incident=options.incident
    )


def run_seed(work: tuple[int, Options]) -> RunResult:
    """Run one seed."""
    seed, options = work
    world = World(scenario_of(seed, options))
    if not options.coverage:
        return world.run()
    rule_counts: Counter[str] = Counter()
    with ExitStack() as stack:
        count_rules(stack, rule_counts)
        result = world.run()
    return structs.replace(result, counts={**result.counts, **rule_counts})


def run_seeds(seeds: Iterable[int], options: Options, jobs: int = 1) -> Iterator[RunResult]:
    """Run the seeds in `jobs` processes and yield the results in seed order."""
    gc.set_threshold(GC_THRESHOLD)
    work = ((seed, options) for seed in seeds)
    if jobs <= 1:
        yield from map(run_seed, work)
        return
    with multiprocessing.Pool(jobs) as pool:
        yield from pool.imap(run_seed, work)


def describe_failure(result: RunResult, options: Options) -> str:
    """Return the first violation of a failed run and the command that reproduces it."""
    first = result.violations[0]
    again = " ".join((command(scenario_of(result.seed, options)), options.arguments())).strip()
    return (
        f"seed {result.seed} ({result.name}) at {first.at / SECOND:.3f} s: "
        f"{first.kind}: {first.text}\n    {again}"
    )
