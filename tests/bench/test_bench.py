"""Run a short benchmark and check the structure of its results, but not the measured times."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.bench.batches import benchmark_lock, plan_batches, run_batch
from tests.bench.metrics import Results
from tests.bench.report import text
from tests.bench.settings import DEFAULT, HAMGR, KEEPALIVED, SETTINGS
from tests.integration.lab.leftovers import leftovers

pytestmark = pytest.mark.nightly


SAMPLE = ("node_crash", "planned_switchover")
OTHERS_END_WITHIN_S = 10.0


@pytest.fixture(scope="module")
def results() -> Iterator[Results]:
    settings = [
        setting
        for setting in SETTINGS
        if setting.system in (HAMGR, KEEPALIVED) and setting.interval == DEFAULT
    ]
    collected = Results()
    with benchmark_lock(OTHERS_END_WITHIN_S):
        for batch in plan_batches(SAMPLE, 1, settings):
            run_batch(batch, collected, print)
            assert leftovers(batch.setting.spec(batch.topology).name) == {}
    yield collected


def test_both_systems_recover_from_each_fault(results: Results) -> None:
    assert results.failures == []
    assert [(run.system, run.interval_ms, run.scenario, run.run) for run in results.runs] == [
        (system, 100, scenario, 0) for system in (HAMGR, KEEPALIVED) for scenario in SAMPLE
    ]
    for run in results.runs:
        assert run.served and run.takeovers >= 1, run
        assert run.outage_ms > 0 and run.phases, run
    ours = [run for run in results.runs if run.system == HAMGR]
    assert [run.two_owners_ms for run in ours] == [0, 0]
    crash = next(run for run in ours if run.scenario == "node_crash")
    assert {"detection", "quorum", "decision", "address", "first reply"} == set(crash.phases)
    # The outage excludes CPU stalls, but the phases include them.
    assert -0.1 <= sum(crash.phases.values()) - crash.outage_ms <= crash.still_ms + 0.1
    assert crash.timeline


def test_json_file_has_the_documented_fields(results: Results, tmp_path: Path) -> None:
    file = tmp_path / "build" / "bench.json"
    results.save(file)
    written = json.loads(file.read_text())
    assert {"runs", "systems"} <= set(written)
    for run in written["runs"]:
        assert {
            "system",
            "interval_ms",
            "scenario",
            "run",
            "outage_ms",
            "down_ms",
            "two_owners_ms",
            "takeovers",
        } <= set(run)
    lines = list(text(results))
    assert any(line.startswith("node_crash") and HAMGR in line for line in lines)
