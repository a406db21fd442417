"""Compare an application under hamgr with the same application on one plain server.

Example: `make app-bench APPS=wordpress ROWS=latency,backup SIZE=small`
"""

import re
import secrets
import shutil
import sys
from collections.abc import Collection
from contextlib import closing
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path

import click

from tests.bench.app import targets
from tests.bench.app.applications import APPLICATIONS
from tests.bench.app.bench import Bench, Options
from tests.bench.app.data import CACHE, SIZES, Size
from tests.bench.app.results import Results, RowResult
from tests.bench.app.rows import ON_ONE_NODE, ROWS, WITH_DATA, WITHOUT_DATA, measure
from tests.bench.app.systems import Setup, log
from tests.bench.batches import benchmark_lock
from tests.integration.app.harness import TIMING

VERSION_0_4 = "b8791a9c"
_OTHERS_END_WITHIN_S = 3600.0
_COPIES_OF_DATA = 15
"""An estimate for four nodes, their restores, two repositories and the generated archive."""
_ROWS_HELP = "\b\nRows:\n" + "\n".join(f"  {name:16} {row.__doc__}" for name, row in ROWS.items())


def _some_of(
    known: Collection[str], context: click.Context, option: click.Parameter, value: str
) -> list[str]:
    names = value.replace(",", " ").split() or [*known]
    if unknown := set(names) - set(known):
        raise click.BadParameter(f"{min(unknown)} is unknown; choose from {', '.join(known)}")
    return names


def _require_space(size: Size) -> None:
    """The nodes' disks are sparse files, so the nodes cannot see that this machine's is full."""
    data_bytes = size.files * size.mean_file_bytes + size.large_file_bytes + size.database_bytes
    needed = _COPIES_OF_DATA * data_bytes
    CACHE.mkdir(parents=True, exist_ok=True)
    if shutil.disk_usage(CACHE).free < needed:
        raise click.ClickException(
            f"this size needs about {needed / 1e9:.0f} GB in {CACHE.parent}; free that space"
        )


def _measure_fixed(setup: Setup, options: Options, results: Results, file: Path) -> None:
    """Repeat without files each row whose verdict depends on that."""
    empty = replace(setup, size=replace(setup.size, files=0, large_file_bytes=0))
    with closing(Bench(empty, replace(options, has_plain=False))) as bench:
        for row in results.rows:
            if row.application == setup.application.name and targets.needs_fixed(row):
                fixed = RowResult(row.application, row.row)
                measure(ROWS[row.row], bench, fixed)
                targets.add_fixed(row, fixed)
                targets.judge(results.rows, setup.nodes)
                results.write(file)


@click.command(help=__doc__, epilog=_ROWS_HELP, context_settings={"show_default": True})
@click.option("--apps", default="", callback=partial(_some_of, APPLICATIONS), help="Default: all.")
@click.option("--rows", default="", callback=partial(_some_of, ROWS), help="Default: all.")
@click.option("--size", "size_name", type=click.Choice([*SIZES]), default="small")
@click.option("--files", type=click.IntRange(0), help="This many files, and no large one.")
@click.option("--empty-files", is_flag=True, help="Give those files no content.")
@click.option("--one-node", is_flag=True, help="Use one node, and omit the rows that need more.")
@click.option("--commit", default="", help="Measure this commit, and not the checkout.")
@click.option(
    "--baseline", default=VERSION_0_4, help="The commit that `idle` compares with, or ''."
)
@click.option("--without-plain", is_flag=True, help="Leave the plain server out.")
@click.option("--without-fixed", is_flag=True, help="Repeat no row without files.")
@click.option("--seconds", type=click.FloatRange(5), help="The length of each observation or load.")
@click.option("--keep", default="", metavar="NAME", help="Keep the sites, or use the kept ones.")
@click.option("--json", "file", default="build/app-bench.json", type=click.Path(path_type=Path))
def main(
    *,
    apps: list[str],
    rows: list[str],
    size_name: str,
    files: int | None,
    empty_files: bool,
    one_node: bool,
    commit: str,
    baseline: str,
    without_plain: bool,
    without_fixed: bool,
    seconds: float | None,
    keep: str,
    file: Path,
) -> None:
    """Run the rows, and print the table. Exit with status 1 if a row fails."""
    if not re.fullmatch(r"[a-z0-9]{0,12}", keep):
        raise click.BadParameter("use up to 12 lower-case letters and digits", param_hint="--keep")
    nodes = 1 if one_node else 3
    rows = [name for name in rows if name in ON_ONE_NODE or not one_node]
    if not rows:
        raise click.BadParameter(f"one node has {', '.join(ON_ONE_NODE)}", param_hint="--rows")
    size = SIZES[size_name]
    if files is not None:
        size = replace(size, files=files, large_file_bytes=0)
    if empty_files:
        size = replace(size, mean_file_bytes=0)
    if size.on_disk and not keep:
        _require_space(size)
    options = Options(
        prefix=keep or secrets.token_hex(2),
        keeps_sites=bool(keep),
        has_plain=not without_plain,
        baseline=baseline,
        period_s=seconds,
    )
    results = Results(
        {**asdict(size), "timing": TIMING, "baseline": baseline, "seconds": seconds, "nodes": nodes}
    )

    def run(setup: Setup, names: Collection[str]) -> None:
        selected = [name for name in names if name in rows]
        if not selected:
            return
        with closing(Bench(setup, options)) as bench:
            for name in selected:
                result = RowResult(setup.application.name, name)
                results.rows.append(result)
                try:
                    measure(ROWS[name], bench, result)
                finally:
                    targets.judge(results.rows, setup.nodes)
                    results.write(file)

    try:
        with benchmark_lock(_OTHERS_END_WITHIN_S, log):
            for name in apps:
                application = APPLICATIONS[name]
                run(
                    Setup(application, Size(), has_backups=False, commit=commit, nodes=nodes),
                    WITHOUT_DATA,
                )
                setup = Setup(application, size, has_backups=True, commit=commit, nodes=nodes)
                run(setup, WITH_DATA)
                if size.on_disk and size.files and not without_fixed:
                    _measure_fixed(setup, options, results, file)
    finally:
        click.echo(results.table())
    sys.exit(any(each.error for each in results.rows))


if __name__ == "__main__":
    main()
