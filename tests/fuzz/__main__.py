"""Fuzz the code that receives datagrams and ZooKeeper records, with atheris.

    make fuzz DATAGRAMS=10000000 FUZZ="--target wire --keep"

The run starts from the stored corpus. A failing input is saved as build/fuzz/<target>-crash-*.
`python -m tests.fuzz --replay FILE` reproduces the failure without libFuzzer.
"""

import json
import os
import subprocess
import sys
import time
from collections import Counter
from hashlib import sha1
from pathlib import Path

import click

from tests.fuzz import heartbeats
from tests.fuzz.corpus import load, save
from tests.fuzz.line_coverage import PACKAGE, fewest
from tests.fuzz.targets import TARGETS

ROOT = Path(__file__).resolve().parents[2]
BUILD = ROOT / "build" / "fuzz"
LENGTH_MAX = 2048
HANGS_AFTER_S = 20


@click.command()
@click.option("--datagrams", default=100_000, show_default=True, type=click.IntRange(1))
@click.option(
    "--target",
    default="wire",
    type=click.Choice(sorted(TARGETS)),
    help="wire: decoder and cluster view (10,000 datagrams/s); engine: whole engine (1,000/s); "
    "messages: status transfers, drills, and the reports and operations of database workers; "
    "records: ZooKeeper records, through to the engine and the status.",
)
@click.option("--seed", default=0, help="Random seed for libFuzzer; 0 picks a new one.")
@click.option("--keep", is_flag=True, help="Replace the stored corpus with a minimized one.")
@click.option("--replay", type=click.Path(exists=True, path_type=Path), help="Run only this input.")
def main(datagrams: int, target: str, seed: int, keep: bool, replay: Path | None) -> None:
    """Fuzz incoming datagrams or records. The exit status is 1 if an input fails."""
    if replay is not None:
        click.echo(heartbeats.play(TARGETS[target], replay.read_bytes()))
        return
    folder, statistics = BUILD / target, BUILD / f"{target}.json"
    folder.mkdir(parents=True, exist_ok=True)
    for data in (*load(target), *heartbeats.seeds()):
        (folder / sha1(data).hexdigest()).write_bytes(data)
    start = time.monotonic()
    process = subprocess.run(
        [
            sys.executable,
            Path(__file__).with_name("libfuzzer.py"),
            target,
            str(datagrams),
            statistics,
            f"-max_len={LENGTH_MAX}",
            f"-artifact_prefix={BUILD}/{target}-",
            f"-seed={seed}",
            f"-timeout={HANGS_AFTER_S}",
            "-verbosity=0",
            folder,
        ],
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        check=False,
    )
    if statistics.exists():
        _print_summary(Counter(json.loads(statistics.read_text())), time.monotonic() - start)
    if process.returncode:
        raise click.ClickException(f"the fuzzer found a failing input; see {BUILD}/{target}-*")
    if keep:
        inputs = [path.read_bytes() for path in folder.iterdir()]
        kept, steps = fewest(TARGETS[target], inputs)
        save(target, kept)
        files = Counter(
            name.removeprefix(PACKAGE + "/")
            for name, _ in {(name, line) for name, _, line in steps}
        )
        click.echo(
            f"{len(kept)} inputs kept, covering {len(steps)} line transitions; lines covered: "
            + ", ".join(f"{name} {count}" for name, count in sorted(files.items()))
        )


def _print_summary(total: Counter[str], seconds: float) -> None:
    count = heartbeats.datagrams(total)
    click.echo(
        f"{count} datagrams in {total['inputs']} inputs, {seconds:.0f} s, "
        f"{count / seconds:.0f} per second: "
        + ", ".join(f"{name} {number}" for name, number in sorted(heartbeats.seen(total).items()))
    )


if __name__ == "__main__":
    main()
