"""Tests of the benchmark's metrics, limit checks, report and scheduling."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest
from msgspec import to_builtins

from hamgr.model.reasons import Code
from hamgr.model.types import MILLISECOND, NEVER
from tests.bench import batches, idle
from tests.bench.analysis import Observed, analyze
from tests.bench.cpu_load import CpuTimes
from tests.bench.limits import check_limits
from tests.bench.metrics import (
    Failure,
    IdleUsage,
    Results,
    Run,
    RunTimes,
    down_ms,
    outage_ms,
    reply_gaps,
    takeovers,
    two_owners_ms,
)
from tests.bench.report import text
from tests.bench.scenarios import SCENARIOS
from tests.bench.settings import HAMGR, KEEPALIVED, SETTINGS, TUNED, Setting, select_settings
from tests.lab.outage import Acknowledged, ProbeResult
from tests.lab.spec import VIP, VIP6
from tests.lab.vip_history import Tenure

pytestmark = pytest.mark.quick


MS = MILLISECOND


def replies(*spans: tuple[int, int, str]) -> ProbeResult:
    """Return a record with one reply per millisecond in each (start ms, end ms, node) span."""
    at = [(ms, node) for begin, end, node in spans for ms in range(begin, end)]
    return ProbeResult(
        len(at),
        [Acknowledged(number, ms * MS, ms * MS, node) for number, (ms, node) in enumerate(at)],
    )


def gaps_ms(record: ProbeResult, since: int, end: int) -> list[tuple[int, int]]:
    return [
        (gap.start // MS, gap.end // MS)
        for gap in reply_gaps(record.in_time, since * MS, end * MS)
        if gap.length > MS
    ]


def test_gap_starts_at_the_last_reply_before_the_fault() -> None:
    record = replies((0, 100, "n1"), (420, 500, "n2"))
    assert gaps_ms(record, since=110, end=500) == [(99, 420)]


def test_gap_extends_to_the_end_if_no_reply_follows() -> None:
    assert gaps_ms(replies((0, 100, "n1")), since=110, end=900) == [(99, 900)]


def test_outage_is_the_longest_gap_that_began_before_the_fault_ended() -> None:
    record = replies((0, 100, "n1"), (150, 300, "n2"), (380, 600, "n2"), (5600, 5700, "n2"))
    times = RunTimes(90 * MS, 500 * MS, 5700 * MS)
    gaps = reply_gaps(record.in_time, times.fault, times.end)
    assert outage_ms(gaps, times) == 81
    assert down_ms(gaps) == 51 + 81 + 5001
    assert down_ms(gaps, times.repaired) == 5001


def test_short_gaps_do_not_count_as_downtime() -> None:
    gaps = reply_gaps(replies((0, 100, "n1"), (106, 200, "n2")).in_time, 0, 200 * MS)
    assert down_ms(gaps) == 0


def tenure(node: str, begin: int, end: int = NEVER) -> Tenure:
    return Tenure(node, VIP, begin * MS, end * MS if end != NEVER else end)


@pytest.mark.parametrize(
    "tenures, count",
    [
        ([tenure("n1", 0)], 0),
        ([tenure("n1", 0, 50), tenure("n2", 60)], 1),
        ([tenure("n1", 0, 50), tenure("n1", 60)], 0),
        ([tenure("n1", 0, 50), tenure("n2", 60, 70), tenure("n1", 80)], 2),
        ([tenure("n1", 0, 5), tenure("n2", 6)], 0),
    ],
)
def test_takeovers_are_changes_of_the_node_after_the_fault(
    tenures: list[Tenure], count: int
) -> None:
    assert takeovers(tenures, since=10 * MS) == count


def test_crashed_node_does_not_count_as_a_second_holder() -> None:
    tenures = {VIP: [tenure("n1", 0, 500), tenure("n2", 300)], VIP6: [tenure("n1", 0)]}
    assert two_owners_ms(tenures, {}, 1000 * MS) == 200
    assert two_owners_ms(tenures, {"n1": 350 * MS}, 1000 * MS) == 50
    assert two_owners_ms(tenures, {"n1": 200 * MS}, 1000 * MS) == 0


def observed(**changes: Any) -> Observed:
    defaults = Observed(
        times=RunTimes(110 * MS, 1000 * MS, 2000 * MS),
        dead={"n1": 110 * MS},
        served=True,
        seen=replies((0, 100, "n1"), (420, 2000, "n2")),
        tenures={VIP: [tenure("n1", 0, 120), tenure("n2", 419)], VIP6: []},
        recorders={},
        heartbeats_per_s=None,
        busy_percent=12.0,
    )
    return defaults._replace(**changes)


SETTING = Setting(system=KEEPALIVED, interval=100 * MS)


def test_phases_come_from_address_changes_without_recorders() -> None:
    run = analyze(SETTING, "node_crash", 3, observed())
    assert (run.outage_ms, run.down_ms, run.two_owners_ms, run.takeovers) == (321, 321, 0, 1)
    assert run.phases == {"until the address": 320, "first reply": 1}
    assert run.timeline == ()


def test_an_outage_after_which_the_same_node_serves_has_no_phases() -> None:
    run = analyze(
        SETTING, "deaf_active", 0, observed(seen=replies((0, 100, "n1"), (420, 2000, "n1")))
    )
    assert run.outage_ms == 321 and run.phases == {}


def test_longer_gap_without_failover_does_not_hide_the_phases() -> None:
    run = analyze(
        SETTING,
        "planned_switchover",
        0,
        observed(
            seen=replies((0, 100, "n1"), (130, 200, "n1"), (206, 2000, "n2")),
            tenures={VIP: [tenure("n1", 0, 201), tenure("n2", 205)], VIP6: []},
            dead={},
        ),
    )
    assert run.outage_ms == 31 and run.phases == {"until the address": 6, "first reply": 1}


def report(at_ms: float, reason: str, **facts: Any) -> dict[str, Any]:
    return {
        "at": int(at_ms * MS),
        "effects": [["Log", {"reason": to_builtins(Code[reason](**facts)), "group": "app"}]],
    }


def test_phases_come_from_the_flight_recorders() -> None:

    entries = [
        report(410, Code.SUSPECTED.name, peer="n1", incarnation=1, generation=1, silence_ms=350),
        report(412, Code.PEER_SUSPECTS.name, peer="n3", suspect="n1", incarnation=1, generation=1),
        report(413, Code.STARTING.name, epoch=2, cause="n1 was evicted"),
    ]
    run = analyze(SETTING, "node_crash", 0, observed(recorders={"n2": entries}))
    assert run.phases == {
        "detection": 311,
        "quorum": 2,
        "decision": 1,
        "address": 6,
        "first reply": 1,
    }
    assert any("n1 was evicted" in line for line in run.timeline)


def make_run(system: str, interval_ms: float, scenario: str, **changes: Any) -> Run:
    defaults = {
        "outage_ms": 300.0,
        "down_ms": 300.0,
        "two_owners_ms": 0.0,
        "takeovers": 1,
        "healed_down_ms": 0.0,
        "served": True,
        "busy_percent": 5.0,
        "run": 0,
    }
    return Run(system=system, interval_ms=interval_ms, scenario=scenario, **{**defaults, **changes})


def missed(*runs: Run, systems: tuple[IdleUsage, ...] = ()) -> list[str]:
    return [
        outcome.description
        for outcome in check_limits(Results(runs=[*runs], systems=[*systems]))
        if not outcome.reached
    ]


KEEPALIVED_CRASH = make_run(KEEPALIVED, 100, "node_crash", outage_ms=320.0)
HAMGR_CRASH = make_run(HAMGR, 100, "node_crash")


@pytest.mark.parametrize(
    "runs, expected",
    [
        (
            [KEEPALIVED_CRASH, make_run(HAMGR, 100, "node_crash", outage_ms=330.0)],
            "hamgr / keepalived",
        ),
        (
            [make_run(KEEPALIVED, 1000, "node_crash", outage_ms=2400.0), HAMGR_CRASH],
            "at the defaults",
        ),
        ([HAMGR_CRASH, make_run(HAMGR, 100, "node_crash_zk_down", outage_ms=340.0)], "zk_down"),
        (
            [
                make_run(HAMGR, 10, "tuned_crash", outage_ms=33.0),
                make_run(TUNED, 10, "tuned_crash", outage_ms=30.0),
            ],
            "hamgr / keepalived-tuned",
        ),
        (
            [
                make_run(HAMGR, 50, "tuned_crash", outage_ms=185.0),
                make_run(TUNED, 100, "tuned_crash", outage_ms=260.0),
            ],
            "hamgr at 50 ms",
        ),
        ([make_run(HAMGR, 10, "tuned_crash", two_owners_ms=0.5)], "on two nodes"),
        ([make_run(HAMGR, 20, "planned_switchover", outage_ms=11.0)], "planned_switchover"),
        ([make_run(HAMGR, 100, "node_crash", two_owners_ms=0.5)], "on two nodes"),
        ([make_run(HAMGR, 100, "process_kill", two_owners_ms=21.0)], "process_kill"),
        ([make_run(HAMGR, 100, "all_freeze", two_owners_ms=3251.0)], "all_freeze"),
        ([make_run(HAMGR, 100, "isolate", healed_down_ms=21.0)], "isolate"),
        ([make_run(HAMGR, 100, "crash_early", served=False)], "crash_early"),
        ([make_run(HAMGR, 100, "loss20", down_ms=20.0)] * 2, "with a takeover"),
        ([make_run(HAMGR, 100, "loss20", takeovers=0, down_ms=1001.0)], "client down"),
    ],
)
def test_exceeded_limit_is_reported(runs: list[Run], expected: str) -> None:
    [check] = missed(*runs)
    assert expected in check


def test_results_within_limits_and_keepalived_results_are_not_reported() -> None:
    assert (
        missed(
            KEEPALIVED_CRASH,
            HAMGR_CRASH,
            make_run(HAMGR, 100, "all_freeze", two_owners_ms=2300.0),
            make_run(KEEPALIVED, 100, "isolate", two_owners_ms=4000.0),
        )
        == []
    )


def test_failed_hamgr_runs_fail_a_check() -> None:
    failures = [
        Failure(system=system, interval_ms=100, scenario="two_voters", reason="not served")
        for system in (HAMGR, HAMGR, KEEPALIVED)
    ]
    [check] = check_limits(Results(failures=failures))
    assert (check.description, check.figure, check.reached) == (
        "two_voters at 100 ms, failed runs",
        2,
        False,
    )


def idle_usage(**changes: Any) -> IdleUsage:
    defaults = {
        "cpu_percent": 0.85,
        "cpu_percent_others": 1.0,
        "pss_mib": 45.0,
        "rss_mib": 80.0,
        "locked_mib": 90.0,
        "packets_per_s": 30.0,
        "packets_per_s_mean": 33.0,
        "all_packets_per_s": 40.0,
        "seconds": 60.0,
        "busy_percent": 5.0,
        "zookeeper_writes": 0,
    }
    return IdleUsage(system=HAMGR, interval_ms=100, **{**defaults, **changes})


@pytest.mark.parametrize(
    "changes, expected",
    [
        ({"cpu_percent": 1.6}, "of a core"),
        ({"pss_mib": 81.0}, "PSS"),
        ({"locked_mib": 0.0}, "not locked"),
        ({"zookeeper_writes": 1}, "writes"),
    ],
)
def test_idle_usage_limits(changes: dict[str, float], expected: str) -> None:
    assert missed(systems=(idle_usage(),)) == []
    [check] = missed(systems=(idle_usage(**changes),))
    assert expected in check


def test_report_shows_both_systems_their_ratio_and_unserved_runs() -> None:
    unserved = make_run(KEEPALIVED, 100, "deaf_active", served=False, outage_ms=4600.0)
    lines = "\n".join(
        text(Results(runs=[KEEPALIVED_CRASH, HAMGR_CRASH, unserved], systems=[idle_usage()]))
    )
    assert "0.94" in lines and "1 of 1 not served when the fault ended" in lines
    assert "deaf_active" in lines and "0.85" in lines


def test_report_compares_every_setting_with_hamgr_at_100_ms() -> None:
    runs = [
        make_run(HAMGR, 100, "node_crash", outage_ms=300.0),
        make_run(KEEPALIVED, 20, "node_crash", outage_ms=75.0),
    ]
    rows = [line.split() for line in text(Results(runs=runs))]
    assert ["node_crash", "keepalived@20", "1", "75.0", "4.000"] in rows


def test_settings_are_selected_with_or_without_an_interval() -> None:
    assert select_settings([]) == SETTINGS
    selected = select_settings(["pacemaker", "hamgr@100"])
    assert [setting.name for setting in selected] == ["hamgr@100", "pacemaker@3000"]
    with pytest.raises(ValueError, match="unknown system hamgr@7"):
        select_settings(["hamgr@7"])


def test_only_selected_scenarios_are_scheduled() -> None:
    schedule = batches.plan_batches(["node_crash", "isolate"], runs=5)
    assert {scenario.name for batch in schedule for scenario, _ in batch.runs} == {
        "node_crash",
        "isolate",
    }
    assert {count for batch in schedule for _, count in batch.runs} == {5}
    assert not any(batch.idle_s for batch in schedule)


@pytest.mark.parametrize(
    "error",
    [
        batches.LabError("n1: agent has ended\nlog"),
        ConnectionResetError(),
        OSError(28, "No space left on device"),
    ],
    ids=lambda error: type(error).__name__,
)
def test_failed_run_is_recorded_and_the_next_run_gets_a_new_lab(
    error: Exception, monkeypatch: pytest.MonkeyPatch
) -> None:
    labs, messages = [], []

    @contextmanager
    def start_system(*_: Any) -> Iterator[None]:
        labs.append(len(labs))
        yield

    def execute_run(system: None, scenario: Any, number: int) -> Run:
        if number == 1:
            raise error
        return make_run(HAMGR, 100, scenario.name, run=number)

    monkeypatch.setattr(batches, "start_system", start_system)
    monkeypatch.setattr(batches, "execute_run", execute_run)
    results = Results()
    [batch] = batches.plan_batches(["node_crash"], 3, SETTINGS[:1])
    batches.run_batch(batch, results, messages.append)
    assert [run.run for run in results.runs] == [0, 2] and labs == [0, 1]
    [failure] = results.failures
    assert failure.scenario == "node_crash"
    assert str(error) in failure.reason and failure.reason.strip()
    assert any("node_crash: " in line and "\n" not in line for line in messages)
    assert any(line.startswith("failed: hamgr, node_crash at 100 ms: ") for line in text(results))


def test_runs_skipped_after_two_failures_are_recorded(monkeypatch: pytest.MonkeyPatch) -> None:
    def start_system(*_: Any) -> None:
        raise batches.LabError("no lab")

    monkeypatch.setattr(batches, "start_system", start_system)
    results = Results()
    [batch] = batches.plan_batches(["node_crash", "graceful_stop"], 2, SETTINGS[:1])
    batches.run_batch(batch, results, print)
    assert [(failure.scenario, failure.reason) for failure in results.failures] == [
        ("node_crash", "no lab"),
        ("node_crash", "no lab"),
        *[("graceful_stop", "skipped after 2 failures")] * 2,
    ]


def test_default_schedule_covers_all_scenarios_and_settings() -> None:
    schedule = batches.plan_batches()
    assert {scenario.name for batch in schedule for scenario, _ in batch.runs} | {idle.NAME} == {
        *batches.SCENARIO_NAMES
    }
    assert {(batch.setting.system, batch.setting.interval) for batch in schedule} == {
        (setting.system, setting.interval) for setting in SETTINGS
    }
    assert all(count > 0 for scenario in SCENARIOS for count in scenario.runs.values())
    assert sum(batch.seconds for batch in schedule) < 70 * 60


def test_cpu_utilization_excludes_idle_time() -> None:
    assert CpuTimes(600, 1000).percent_since(CpuTimes(500, 800)) == 50
    assert CpuTimes.now().all > 0


def test_second_benchmark_times_out_waiting_for_the_lock(
    tmp_path: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(batches, "LOCK", tmp_path / "lock")
    messages: list[str] = []
    with (
        batches.benchmark_lock(0.0),
        pytest.raises(batches.LabError, match="another benchmark"),
        batches.benchmark_lock(0.3, messages.append),
    ):
        pass
    assert len(messages) == 1
    with batches.benchmark_lock(0.0):
        pass
