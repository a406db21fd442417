"""Format benchmark results as text tables."""

from collections.abc import Iterable, Iterator, Sequence
from statistics import median
from typing import NamedTuple

from hamgr.model.types import MILLISECOND
from tests.bench.metrics import Figure, IdleUsage, Results, Run
from tests.bench.settings import (
    DEFAULT_TOKEN,
    HAMGR,
    KEEPALIVED,
    PACEMAKER,
    PACEMAKER_TUNED,
    SECOND_RING,
    TUNED,
    TUNED_TOKEN,
)

Side = tuple[str, float]
"""A system at an interval in milliseconds."""


class Comparison(NamedTuple):
    """The two settings that one table compares."""

    title: str
    ours: Side
    theirs: Side
    include_unpaired: bool = False
    """Whether the table includes scenarios that ran only for hamgr."""


COMPARISONS = (
    Comparison("Both at 100 ms", (HAMGR, 100), (KEEPALIVED, 100), include_unpaired=True),
    Comparison("Both at 20 ms", (HAMGR, 20), (KEEPALIVED, 20), include_unpaired=True),
    Comparison("Both at their defaults: 100 ms and 1 s", (HAMGR, 100), (KEEPALIVED, 1000)),
    Comparison("Priorities 254, 244, 234, both at 100 ms", (HAMGR, 100), (TUNED, 100)),
    Comparison("Priorities 254, 244, 234, both at 10 ms", (HAMGR, 10), (TUNED, 10)),
    Comparison("Priorities 254, 244, 234 at 100 ms, hamgr at 50 ms", (HAMGR, 50), (TUNED, 100)),
    Comparison(
        "No limits: Pacemaker, both at their defaults",
        (HAMGR, 100),
        (PACEMAKER, DEFAULT_TOKEN / MILLISECOND),
    ),
    Comparison(
        "No limits: Pacemaker with a short token timeout, hamgr at 100 ms",
        (HAMGR, 100),
        (PACEMAKER_TUNED, TUNED_TOKEN / MILLISECOND),
    ),
    Comparison(
        "No limits: advertisements on ring 2, VIP interface tracked, 100 ms",
        (HAMGR, 100),
        (SECOND_RING, 100),
    ),
)
_HEADER = (
    "scenario",
    "system",
    "runs",
    "outage min",
    "median",
    "max",
    "ratio",
    "down",
    "after heal",
    "two holders",
    "takeovers",
    "stalled",
    "busy",
)
_LEGEND = (
    "(Times are in ms. down, after heal and takeovers are medians. two holders and stalled are "
    "maxima. stalled is CPU stall time, which the other times exclude. busy is the CPU load of "
    "the whole machine.)"
)
_USAGE_HEADER = (
    "system",
    "interval",
    "CPU %",
    "others",
    "PSS MiB",
    "RSS",
    "locked",
    "heartbeats/s",
    "mean",
    "all packets/s",
    "ZooKeeper writes",
    "CPU % with ZooKeeper",
    "PSS with ZooKeeper",
    "in s",
    "busy",
)


def select_runs(results: Results, scenario: str, side: Side) -> list[Run]:
    """Return the runs of one scenario by one system at one interval."""
    return [
        run
        for run in results.runs
        if run.scenario == scenario and (run.system, run.interval_ms) == side
    ]


def outage(runs: Sequence[Run]) -> float:
    """Return the median outage, in milliseconds."""
    return median(run.outage_ms for run in runs)


def phases(runs: Iterable[Run]) -> dict[str, float]:
    """Return the median duration of each phase in milliseconds, over the runs that have it."""
    durations: dict[str, list[float]] = {}
    for run in runs:
        for name, ms in run.phases.items():
            durations.setdefault(name, []).append(ms)
    return {name: median(times) for name, times in durations.items()}


def text(results: Results) -> Iterator[str]:
    """Yield the lines of the report, without the limit checks."""
    names = list(dict.fromkeys(run.scenario for run in results.runs))
    for comparison in COMPARISONS:
        if rows := list(_rows(results, names, comparison)):
            yield from ("", comparison.title, _LEGEND)
            yield from _aligned([_HEADER, *rows])
    if summary := list(_summary_rows(results, names)):
        yield from ("", "All settings (outages in ms; ratio: hamgr at 100 ms / this setting)")
        yield from _aligned([("scenario", "setting", "runs", "median", "ratio"), *summary])
    if results.systems:
        yield from ("", "Idle usage of the VIP holder (others, mean: averages per node)")
        yield from _aligned([_USAGE_HEADER, *map(_usage_row, results.systems)])
    yield from _heartbeat_rates(results)
    yield from _figure_tables(results.figures)
    for failure in results.failures:
        reason = failure.reason.partition("\n")[0]
        yield from ("", f"failed: {failure.system}, {failure.label}: {reason}")


def _rows(results: Results, names: list[str], comparison: Comparison) -> Iterator[tuple[str, ...]]:
    for name in names:
        ours, theirs = (
            select_runs(results, name, comparison.ours),
            select_runs(results, name, comparison.theirs),
        )
        if ours and (theirs or comparison.include_unpaired) or theirs:
            ratio = outage(ours) / outage(theirs) if ours and theirs and outage(theirs) else None
            yield from _setting_rows(name, ours, ratio)
            yield from _setting_rows("" if ours else name, theirs, None)


def _summary_rows(results: Results, names: list[str]) -> Iterator[tuple[str, ...]]:
    sides = dict.fromkeys((run.system, run.interval_ms) for run in results.runs)
    for name in names:
        ours = select_runs(results, name, (HAMGR, 100))
        for system, ms in sides:
            if runs := select_runs(results, name, (system, ms)):
                ratio = f"{outage(ours) / outage(runs):.3f}" if ours and outage(runs) else ""
                yield name, f"{system}@{ms:g}", str(len(runs)), f"{outage(runs):.1f}", ratio


def _setting_rows(name: str, runs: list[Run], ratio: float | None) -> Iterator[tuple[str, ...]]:
    if not runs:
        return
    times = [run.outage_ms for run in runs]
    yield (
        name,
        runs[0].system,
        str(len(runs)),
        f"{min(times):.1f}",
        f"{median(times):.1f}",
        f"{max(times):.1f}",
        "" if ratio is None else f"{ratio:.2f}",
        f"{median(run.down_ms for run in runs):.0f}",
        f"{median(run.healed_down_ms for run in runs):.0f}",
        f"{max(run.two_owners_ms for run in runs):.0f}",
        f"{median(run.takeovers for run in runs):g}",
        f"{max(run.still_ms for run in runs):.0f}",
        f"{median(run.busy_percent for run in runs):.0f} %",
    )
    unserved = sum(not run.served for run in runs)
    if unserved:
        yield (
            "",
            f"  {unserved} of {len(runs)} not served when the fault ended",
        )
    if medians := phases(runs):
        yield (
            "",
            "  " + "  ".join(f"{phase} {ms:.1f}" for phase, ms in medians.items()),
        )


def _usage_row(usage: IdleUsage) -> tuple[str, ...]:
    writes = "-" if usage.zookeeper_writes is None else str(usage.zookeeper_writes)
    return (
        usage.system,
        f"{usage.interval_ms:g} ms",
        f"{usage.cpu_percent:.2f}",
        f"{usage.cpu_percent_others:.2f}",
        f"{usage.pss_mib:.1f}",
        f"{usage.rss_mib:.1f}",
        f"{usage.locked_mib:.1f}",
        f"{usage.packets_per_s:.1f}",
        f"{usage.packets_per_s_mean:.1f}",
        f"{usage.all_packets_per_s:.1f}",
        writes,
        f"{usage.cpu_percent + usage.zookeeper_cpu_percent:.2f}",
        f"{usage.pss_mib + usage.zookeeper_pss_mib:.1f}",
        f"{usage.seconds:.0f}",
        f"{usage.busy_percent:.0f} %",
    )


def _heartbeat_rates(results: Results) -> Iterator[str]:
    """Yield lines that compare the heartbeat rate under packet loss with the idle rate."""
    idle = {
        (usage.system, usage.interval_ms): usage.packets_per_s_mean for usage in results.systems
    }
    for run in results.runs:
        side = (run.system, run.interval_ms)
        if run.heartbeats_per_s is not None and run.run == 0:
            counted = [
                other.heartbeats_per_s
                for other in select_runs(results, run.scenario, side)
                if other.heartbeats_per_s is not None
            ]
            usual = f", {idle[side]:.1f} when idle" if side in idle else ""
            yield (
                f"{run.scenario}: a node of {run.system} at {run.interval_ms:g} ms sent "
                f"{median(counted):.1f} heartbeats/s{usual}"
            )


def _figure_tables(figures: Sequence[Figure]) -> Iterator[str]:
    """Yield a table for each measurement, with a row for each metric, system and position."""
    tables: dict[str, dict[tuple[str, str, str], list[float]]] = {}
    for figure in figures:
        key = (figure.metric, figure.system, "" if figure.x is None else f"{figure.x:g}")
        tables.setdefault(figure.measurement, {}).setdefault(key, []).append(figure.value)
    for name, table in tables.items():
        rows = [
            (*key, str(len(values)), *(f"{of(values):.5g}" for of in (min, median, max)))
            for key, values in sorted(table.items(), key=lambda item: item[0][0])
        ]
        yield from ("", name)
        yield from _aligned([("metric", "system", "at", "values", "min", "median", "max"), *rows])


def _aligned(rows: Sequence[tuple[str, ...]]) -> Iterator[str]:
    """Yield the rows as aligned lines, with two left-aligned columns and the rest right-aligned.

    A row with two cells is a note and does not affect the column widths.
    """
    full_rows = [row for row in rows if len(row) > 2]
    widths = [max(len(row[column]) for row in full_rows) for column in range(len(full_rows[0]))]
    for row in rows:
        if len(row) == 2:
            yield f"{'':{widths[0]}}  {row[1]}"
        else:
            yield "  ".join(
                cell.ljust(width) if column < 2 else cell.rjust(width)
                for column, (cell, width) in enumerate(zip(row, widths, strict=True))
            )
