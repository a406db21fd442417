"""From statuses through the stored event log to the report and the history."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from hamgr.cli.history import history
from hamgr.control import MonotonicPeriod, Outage, OutageCause, Timeline, WebState
from hamgr.model.event_log import EntryKind
from hamgr.model.types import SECOND, Maintenance
from hamgr.status.model import (
    ClusterStatus,
    GroupRow,
    Health,
    ProblemCode,
    degraded,
    failed,
    met,
    unverified,
)
from hamgr.web.monitoring.event_log import EventLog, new_entry
from hamgr.web.monitoring.report import build_report
from hamgr.web.monitoring.store import MonitoringCheckpoint, MonitoringStore
from tests.unit.status.cluster import snapshot, status
from tests.unit.web.monitoring.observations import START, observe, outage, report, times

pytestmark = pytest.mark.quick


GROUP = GroupRow(name="crm", holder="n1", active=("n1",), epoch=1)
GOOD = ClusterStatus(
    source="agent",
    source_detail="",
    cluster="crm",
    node="n1",
    health=Health.HEALTHY,
    groups=(GROUP,),
)
CHECK = ProblemCode.END_TO_END_FAILING, "crm/users"
COMMITS = ProblemCode.NOT_COMMITTING, "crm/db"
BAD = replace(GOOD, problems=(replace(failed(*CHECK, "status 503"), violated_for_s=4),))


@pytest.fixture
def store(tmp_path: Path) -> Iterator[MonitoringStore]:
    store = MonitoringStore(tmp_path)
    for at in (START, START + 1000):
        store.add_samples(at, ["crm"], {})
    yield store
    store.close()


def record(*phases: tuple[int, int, ClusterStatus]) -> EventLog:
    log = EventLog()
    for first, last, seen in phases:
        for second in range(first, last + 1):
            log.update(START + second, seen, {})
    return log


def save(store: MonitoringStore, log: EventLog) -> None:
    store.add_entries(log.unsaved.values(), MonitoringCheckpoint())


def test_outage_lasts_from_the_first_failed_probe_until_there_is_evidence(
    store: MonitoringStore,
) -> None:
    observe(store, "a", [(0, 1000)])
    unsure = replace(GOOD, problems=(unverified(*CHECK, ""),))
    save(store, record((0, 103, unsure), (104, 130, BAD), (131, 140, unsure), (141, 200, GOOD)))
    assert times(report(store)) == (960, 40, 0)
    assert build_report(store, START, START + 1000).summary.uptime_percent == 96


def test_passing_end_to_end_check_outranks_other_probes(store: MonitoringStore) -> None:
    observe(store, "a", [(0, 1000)])
    port = failed(ProblemCode.PORT_UNREACHABLE, "crm/10.0.0.1:80", "")
    save(store, record((10, 50, replace(GOOD, problems=(port,), met=(met(*CHECK),)))))
    assert report(store).down_s == 0


def test_unmonitored_group_is_not_counted_as_up(store: MonitoringStore) -> None:
    observe(store, "a", [(0, 1000)])
    group = replace(GROUP, active=(), maintenance=Maintenance.ON)
    save(store, record((10, 50, replace(GOOD, groups=(group,)))))
    assert times(report(store)) == (960, 0, 40)


@pytest.mark.parametrize(("has_peer_seen_it_up", "down_s"), [(False, 420), (True, 20)])
def test_power_cut_is_downtime_only_if_it_hit_all_nodes(
    store: MonitoringStore, has_peer_seen_it_up: bool, down_s: int
) -> None:
    observe(store, "a", [(0, 100)])
    observe(store, "b", [(500, 1000)], outage(500.01, 520.01, "unknown"))
    save(store, record((0, 100, GOOD), (510, 600, GOOD)))
    if has_peer_seen_it_up:
        save(store, record((0, 600, replace(GOOD, node="n2"))))
    assert round(report(store).down_s) == down_s
    assert len(report(store).failovers) == (not has_peer_seen_it_up)
    assert round(report(store).recovery_max_s or down_s) == down_s
    within = build_report(store, START + 200, START + 300).summary
    assert within.uptime_percent == 100 * has_peer_seen_it_up


def test_returning_node_copies_what_it_missed(store: MonitoringStore) -> None:
    observe(store, "a", [(0, 1000)])
    peer, own = record((104, 140, BAD), (141, 199, GOOD)), EventLog()
    for now in range(START + 200, START + 204):
        agent = status(snapshot(), web=WebState(is_running=True, entries=peer.next_page()))
        own.update(now, replace(GOOD, node="n2"), {"n1": agent})
        peer.update(now, GOOD, {"n2": replace(agent, web=WebState(is_running=True))})
    save(store, own)
    assert report(store).down_s == 40


def test_history_has_one_line_for_what_two_nodes_saw(
    store: MonitoringStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    observe(store, "a", [(0, 1000)])
    for _ in range(2):
        log = record((104, 140, BAD))
        log.add(new_entry(EntryKind.CONFIGURATION, "2", START + 900, "by alice"))
        save(store, log)
    monkeypatch.setattr("time.time", lambda: START + 1000)

    def shown(*options: str) -> list[tuple[str, object]]:
        result = CliRunner().invoke(history, ["--json", f"--web-state-dir={tmp_path}", *options])
        return [(e["cause"], e["down_s"]) for e in map(json.loads, result.output.splitlines())]

    assert shown() == [("status 503", {"crm": 40}), ("by alice", {})]
    assert shown("--since", "5m") == [("by alice", {})]


@pytest.mark.parametrize("checked", ["crm", "web"])
def test_waiting_commits_count_although_the_check_passes(
    store: MonitoringStore, checked: str
) -> None:
    observe(store, "a", [(0, 1000)])
    for at in (START, START + 1000):
        store.add_samples(at, [checked], {})
    passing = met(ProblemCode.END_TO_END_FAILING, f"{checked}/users")
    log = record((10, 50, replace(GOOD, problems=(failed(*COMMITS, ""),), met=(passing,))))
    store.add_entries(
        log.unsaved.values(), MonitoringCheckpoint(end_to_end=(checked,), databases=("crm",))
    )
    assert build_report(store, START, START + 1000).summary.down_s == 40


@pytest.mark.parametrize(("sequel", "down_s"), [("failover", 6), ("outage", 6), ("recovery", 0)])
def test_hung_disk_counts_from_the_last_proof(
    store: MonitoringStore, sequel: str, down_s: int
) -> None:
    observe(store, "a", [(0, 1000)])
    log = record(*((100 + s, 100 + s, replace(GOOD, met=(met(*COMMITS, s),))) for s in range(6)))
    cause = OutageCause.LOCAL_FAILURE
    move = Outage(group="crm", cause=cause, origin="n2", target="n1", epoch=2, began=0, ended=1)
    agent = status(snapshot(), timeline=Timeline(now=0, outages=(move,) * (sequel == "failover")))
    problems = (failed(ProblemCode.GROUP_NOT_RUNNING, "crm", ""),) * (sequel == "outage")
    log.update(START + 106, replace(GOOD, problems=problems), {"n1": agent})
    save(store, log)
    assert report(store).down_s == down_s


@pytest.mark.parametrize("case", ["late agent", "late check", "agent restart", "never started"])
def test_time_before_a_group_first_serves_is_no_downtime(store: MonitoringStore, case: str) -> None:
    started = None if case == "never started" else 60
    first = 30 if case == "agent restart" else 0
    observe(store, "a", [(first, 1000)], outage(first, started, "unknown"))
    if case == "late agent":
        observe(store, "b", [(5, 1000)], outage(5.01, 60, "unknown"))
    elif case == "late check":
        save(store, record((66, 90, BAD)))
    elif case == "agent restart":
        observe(store, "b", [(0, 20)], outage(0, None, "unknown"))
    summary = build_report(store, START, START + 1000).summary
    assert (summary.down_s, summary.uptime_percent) == (0, 100 if started else None)


@pytest.mark.parametrize(
    ("started", "failing", "down_s"),
    [(60, (104, 140), 40), (60, (66, 1000), 938), (0, (6, 42), 40)],
)
def test_early_outage_is_downtime(
    store: MonitoringStore, started: int, failing: tuple[int, int], down_s: int
) -> None:
    observe(store, "a", [(0, 1000)], *([outage(0, started, "unknown")] if started else []))
    save(store, record((*failing, BAD)))
    assert report(store).down_s == down_s


@pytest.mark.parametrize("fault", ["", "reboot", "stopped before", "started after", "found down"])
def test_restart_in_maintenance_is_downtime_only_if_the_group_stopped(
    store: MonitoringStore, fault: str
) -> None:
    kept = replace(GOOD, problems=(degraded(ProblemCode.MAINTENANCE, "crm", "in maintenance"),))
    booted = 105 if fault == "reboot" else 0
    search = replace(outage(120.01 - booted, 125 - booted, "unknown"), origin="")
    seen = (MonotonicPeriod((120 - booted) * SECOND, (1000 - booted) * SECOND),)
    observe(store, "a", [(0, 100)])
    store.add_timeline(
        Timeline(run="b", outages=(search,), running=seen, online=seen), START + booted
    )
    log = record(
        (0, 99, GOOD if fault == "stopped before" else kept),
        *([(122, 124, BAD)] if fault == "found down" else []),
        (127, 200, GOOD if fault == "started after" else kept),
    )
    save(store, log)
    group = report(store)
    assert (round(group.down_s), round(group.unknown_s)) == ((25, 0) if fault else (0, 25))
    assert len(group.failovers) == bool(fault)
    assert build_report(store, START + 105, START + 115).summary.down_s == 10 * bool(fault)


@pytest.mark.parametrize("hung", [BAD, replace(GOOD, met=(met(*COMMITS, 4),))])
def test_failover_states_the_time_before_the_agent_noticed_the_failure(hung: ClusterStatus) -> None:
    log = record((104, 104, hung))
    move = replace(outage(0, 2, "local_failure"), epoch=2)
    log.update(START + 114, GOOD, {"n1": status(snapshot(), timeline=Timeline(outages=(move,)))})
    [entry] = (each for each in log.recent.values() if each.kind is EntryKind.FAILOVER)
    assert "14.0 s" in entry.text


@pytest.mark.parametrize(("count", "named"), [(2, 2), (100, 4)])
def test_incident_names_the_groups_that_moved(
    store: MonitoringStore, count: int, named: int
) -> None:
    moves = (new_entry(EntryKind.FAILOVER, f"app{n}", START + 9, f"app{n}") for n in range(count))
    store.add_entries(moves, MonitoringCheckpoint())
    [incident] = build_report(store, START, START + 1000).incidents
    assert incident.cause.count("app") == named


@pytest.mark.parametrize("online", [[(0, 600)], [(0, 600), (900, 1000)], [(0, 1000)]])
def test_isolated_node_counts_an_outage_but_does_not_confirm_it(
    store: MonitoringStore, online: list[tuple[float, float]]
) -> None:
    observe(store, "a", online, outage(600, None), running=[(0, 1000)])
    [incident] = build_report(store, START, START + 1000).incidents
    assert (incident.down_s, incident.is_confirmed) == ({"crm": 400}, online[-1][1] == 1000)
