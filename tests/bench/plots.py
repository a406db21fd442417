"""Draw the plots of the README and the manual from the results of `make bench`.

Example: `make bench-plots RESULTS="build/peers.json build/sizes.json"`
"""

from collections.abc import Sequence
from pathlib import Path
from statistics import median

import click
import matplotlib as mpl
import msgspec
from matplotlib.axes import Axes
from matplotlib.figure import Figure as Canvas
from matplotlib.ticker import NullLocator, StrMethodFormatter

from tests.bench.metrics import Figure, Results, Run
from tests.bench.report import Side, outage, select_runs
from tests.bench.settings import HAMGR, KEEPALIVED, PACEMAKER, PACEMAKER_TUNED, TUNED

_OURS, _OTHERS = "#1f6fb2", "#9aa3ab"
_SYSTEMS: dict[Side, str] = {
    (HAMGR, 100): "hamgr, default (100 ms)",
    (TUNED, 100): "Keepalived, tuned (100 ms)",
    (KEEPALIVED, 100): "Keepalived, 100 ms",
    (KEEPALIVED, 1000): "Keepalived, default (1 s)",
    (PACEMAKER_TUNED, 300): "Pacemaker, tuned",
    (PACEMAKER, 3000): "Pacemaker, default",
}
_SCENARIOS = {"node_crash": "Power failure", "planned_switchover": "Planned switchover"}
_COSTS = {
    "CPU (% of one core)": ("CPU of a voter (%)", "CPU of a non-voter (%)"),
    "Packets sent per second": (
        "packets per second of a voter",
        "packets per second of a non-voter",
    ),
}
"""The metrics of the measurement `sizes` for a voter and a non-voter, by the title of the plot."""


def comparison(results: Results) -> Canvas | None:
    """Draw each system's outage after a crash and in a switchover; None without such runs."""
    labels = {
        side: label
        for side, label in _SYSTEMS.items()
        if all(select_runs(results, scenario, side) for scenario in _SCENARIOS)
    }
    if len(labels) < 2:
        return None
    canvas = Canvas(figsize=(9, 3), layout="constrained")
    canvas.supxlabel("Client outage in ms, logarithmic scale (median and range)", size="medium")
    for axes, (scenario, title) in zip(
        canvas.subplots(1, 2, sharex=True, sharey=True), _SCENARIOS.items(), strict=True
    ):
        for row, side in enumerate(reversed(labels)):
            _outage_row(axes, row, select_runs(results, scenario, side))
        axes.set_yticks(range(len(labels)), list(reversed(labels.values())))
        axes.set(title=title, xscale="log", xlim=(1, 60_000), ymargin=0.1)
        axes.xaxis.set_major_formatter(StrMethodFormatter("{x:,.0f}"))
        axes.xaxis.set_minor_locator(NullLocator())
    return canvas


def _outage_row(axes: Axes, row: int, runs: Sequence[Run]) -> None:
    colour = _OURS if runs[0].system == HAMGR else _OTHERS
    times, middle = [run.outage_ms for run in runs], outage(runs)
    axes.plot([min(times), max(times)], [row, row], color=colour, linewidth=2)
    axes.plot([middle], [row], "o", color=colour, markersize=8)
    text = f"{middle:,.0f}" if middle >= 10 else f"{middle:.1f}"
    axes.annotate(text, (max(times), row), (8, 0), textcoords="offset points", va="center")


def cluster_size(results: Results) -> Canvas | None:
    """Draw the cost of an agent against the number of nodes; None without such figures."""
    figures = [figure for figure in results.figures if figure.measurement == "sizes"]
    if not figures:
        return None
    canvas = Canvas(figsize=(9, 3), layout="constrained")
    for axes, (title, metrics) in zip(canvas.subplots(1, 2), _COSTS.items(), strict=True):
        for metric, label, colour in zip(
            metrics, ("Voter", "Non-voter"), (_OURS, _OTHERS), strict=True
        ):
            series = _medians(figures, metric)
            axes.plot(list(series), list(series.values()), "o-", color=colour, label=label)
        axes.set(title=title, xlabel="Nodes", xticks=list(_medians(figures, metrics[0])))
        axes.set_ylim(bottom=0)
        axes.legend(frameon=False)
    return canvas


def _medians(figures: Sequence[Figure], metric: str) -> dict[float, float]:
    """Return the median value of a metric by position, in ascending order."""
    series: dict[float, list[float]] = {}
    for figure in figures:
        if figure.metric == metric and figure.x is not None:
            series.setdefault(figure.x, []).append(figure.value)
    return {x: median(series[x]) for x in sorted(series)}


@click.command()
@click.argument("files", nargs=-1, required=True, type=click.Path(exists=True, path_type=Path))
@click.option(
    "--directory",
    default="docs/images",
    show_default=True,
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    help="Directory to which the plots are written.",
)
def main(files: tuple[Path, ...], directory: Path) -> None:
    """Write every plot for which one of the result FILES has the data.

    Each plot uses a single file, so that it compares only systems from the same run.
    """
    mpl.rcParams.update(
        {
            "axes.grid": True,
            "axes.spines.right": False,
            "axes.spines.top": False,
            "grid.color": "#e6e6e6",
            "svg.hashsalt": "hamgr",  # The same results then give the same file.
        }
    )
    for file in files:
        try:
            results = Results.load(file)
        except msgspec.DecodeError as error:
            raise click.ClickException(f"{file} is not from `make bench`: {error}") from error
        if {failure.scenario for failure in results.failures} & {*_SCENARIOS, "sizes"}:
            raise click.ClickException(
                f"{file} has failed runs, which a plot would hide; repeat the benchmark"
            )
        for name, draw in (("comparison", comparison), ("cluster-size", cluster_size)):
            if canvas := draw(results):
                path = directory / f"{name}.svg"
                canvas.savefig(path, metadata={"Date": None, "Creator": None})
                click.echo(f"{path} written from {file}")


if __name__ == "__main__":
    main()
