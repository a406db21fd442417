"""Replays the fuzzer's stored corpus. kept/README.md explains how to update it."""

import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from hamgr.model.codec import DropReason
from tests.fuzz.corpus import load
from tests.fuzz.heartbeats import datagrams, play, seeds, seen
from tests.fuzz.line_coverage import fewest
from tests.fuzz.targets import TARGETS

pytestmark = pytest.mark.quick


@pytest.mark.parametrize("target", ["wire", "engine", "messages"])
def test_stored_inputs_violate_no_invariant(target: str) -> None:
    total = Counter[str]()
    for data in (*load(target), *seeds()):
        total.update(seen(play(TARGETS[target], data)))
    assert datagrams(total) > 50
    # The engine checks the freshness of heartbeats.
    drops = {*DropReason} - (set() if target == "messages" else {DropReason.STALE})
    assert total.keys() == {"received", *(f"dropped.{drop.value}" for drop in drops)}, (
        "the corpus must cover every drop reason"
    )


def test_stored_records_violate_no_invariant() -> None:
    total = Counter[str]()
    for data in load("records"):
        total.update(seen(play(TARGETS["records"], data)))
    assert total["received"] > 50 and total["dropped.invalid"] > 10


def test_corpus_minimization_preserves_coverage() -> None:
    inputs = [b"\0", b"\1", *load("wire")[:10]]
    kept, steps = fewest(TARGETS["wire"], inputs)
    assert len(kept) < len(inputs)
    assert fewest(TARGETS["wire"], kept) == (kept, steps)


@pytest.mark.ci
@pytest.mark.timeout(900)  # The time in which a child process waits for a CPU counts.
def test_fuzzer_runs(tmp_path: Path) -> None:
    pytest.importorskip("atheris")
    statistics = tmp_path / "figures"
    process = subprocess.run(
        [
            sys.executable,
            Path(__file__).with_name("libfuzzer.py"),
            "wire",
            "2000",
            statistics,
            f"-artifact_prefix={tmp_path}/",
            tmp_path,
        ],
        cwd=Path(__file__).parents[2],
        env={"PYTHONPATH": ":".join(sys.path)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert process.returncode == 0, process.stderr
    assert '"received"' in statistics.read_text() and "cov: " in process.stderr
