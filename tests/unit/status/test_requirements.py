"""`healthy` needs recent evidence for everything that the CRM example configures."""

from datetime import datetime
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from hamgr.agent.status import encode_for_peers
from hamgr.cli import render
from hamgr.client import status as client
from hamgr.config.load import cluster_spec, parse
from hamgr.config.probes import probe_plan
from hamgr.control import MonotonicPeriod, Outage, OutageCause, Timeline, WebState
from hamgr.drivers.checks.prober import jobs
from hamgr.drivers.checks.reachability import ProbedGroup
from hamgr.model.database.state import State
from hamgr.model.database.summary import MemberSummary, Summary
from hamgr.model.errors import Finding
from hamgr.model.heartbeat import GroupReport
from hamgr.model.probes import ProbeStatus
from hamgr.model.restarts import Escaped, RestartFacts
from hamgr.model.snapshot import ServiceView
from hamgr.model.types import SECOND, Maintenance, ObservedState
from hamgr.ports import BackendStatus, KernelAddress, Rehearsal, ServiceDetails
from hamgr.status.build import build_status
from hamgr.status.inputs import StatusInputs
from tests.unit.status import cluster

pytestmark = pytest.mark.quick


SAMPLE = (Path(__file__).parents[2] / "integration/handwritten/crm.toml").read_text()
CONFIG = parse(SAMPLE + '[alerts]\ncommand = "/bin/true"\n').config
SPEC, PLAN = cluster_spec(CONFIG), probe_plan(CONFIG)
NODES = ("n1", "n2", "n3")
NOW = "2030-01-01T00:00:00+00:00"
PORT = "port 10.0.0.100:5432"
PROBES = [
    "arp 10.0.0.100",
    "ping 10.0.0.100",
    PORT,
    "arp 10.0.0.101",
    "ping 10.0.0.101",
    "port 10.0.0.101:80",
    "check users",
    *(f"zookeeper 10.0.0.1{number}:2181" for number in (1, 2, 3)),
]


def views(node):
    for spec in SPEC.groups:
        holds = node == "n1" and not spec.clone
        state = "promoted" if holds else "started"
        if spec.name == "scheduler":
            state = "started" if holds else "stopped"
        yield cluster.group(
            name=spec.name,
            phase="active" if holds else "inactive",
            up=holds or spec.clone,
            epoch=7 * holds,
            services=tuple(ServiceView(name=each.name, state=state) for each in spec.services),
        )


def flushed(age_s, problem=""):
    at = int(datetime.fromisoformat(NOW).timestamp() - age_s)
    return ServiceDetails(values={"last_flush": at}, problem=problem)


def pool(state):
    return ServiceDetails(backends=(BackendStatus(name="n1", address="a:1", state=state),))


def database(replicas):
    states = zip(NODES, (State.PRIMARY, replicas, replicas), strict=True)
    members = (MemberSummary(node=node, state=state, in_sync_set=True) for node, state in states)
    return {"crm": {"db": Summary(members=tuple(members))}}


def agent(node):
    """Return a node's status in a healthy cluster whose groups are on n1."""
    peers = tuple(
        cluster.peer(
            peer,
            reports=tuple(
                GroupReport(v.name, v.epoch, 0, True, bool(v.epoch), up=v.up) for v in views(peer)
            ),
        )
        for peer in NODES
        if peer != node
    )
    plan = replace(cluster.plan(), groups=dict.fromkeys(("crm", "scheduler", "web"), cluster.GROUP))
    placed = dict.fromkeys(plan.groups, ProbedGroup("n1", 7, NODES[1:]))
    return cluster.status(
        cluster.snapshot(node=node, peers=peers, plan=plan, groups=tuple(views(node))),
        node=node,
        spec=SPEC,
        expected=PLAN.expected,
        wall_clock=NOW,
        layers=dict.fromkeys(placed, ("deadman",)),
        addresses=tuple(
            KernelAddress(group=name, address=vip.label, interface="eth0", present=node == "n1")
            for name in placed
            for vip in CONFIG.group[name].vips
        ),
        probes=tuple(
            ProbeStatus(name=target.name, group=target.group, epoch=epoch, passed_ago_s=1.0)
            for job in jobs(node, PLAN, placed, NODES)
            for target, epoch, _ in job
        ),
        web=WebState(is_running=True),
        databases=database(State.STREAMING),
        service_details={"crm": {"db": flushed(1)}, "lb": {"tryton": pool("up")}},
    )


def collected(*changes, on="n2"):
    agents = {node: agent(node) for node in NODES}
    for change in changes:
        agents = {node: change(each) for node, each in agents.items()}
    peers = {node: encode_for_peers(each).decode() for node, each in agents.items() if node != on}
    return replace(agents[on], peer_statuses=peers)


def status(*changes, on="n2"):
    return build_status(StatusInputs.from_agent(collected(*changes, on=on)))


def fields(node, **values):
    return lambda each: replace(each, **values) if each.node == node else each


def probe(probe_name, nodes=NODES, **values):
    def change(each):
        probes = (replace(p, **values) if p.name == probe_name else p for p in each.probes)
        return replace(each, probes=tuple(probes)) if each.node in nodes else each

    return change


def failing(name, nodes=NODES, failures=3):
    return probe(name, nodes, failures=failures, error="no answer")


def details(nodes, group, service, value):
    def change(each):
        changed = each.service_details | {group: {service: value}}
        return replace(each, service_details=changed) if each.node in nodes else each

    return change


def instance(node, group, **values):
    """Change the services of a group on a node or, without values, omit them."""

    def change(each):
        groups = tuple(
            replace(view, services=tuple(replace(s, **values) for s in view.services if values))
            if (each.node, view.name) == (node, group)
            else view
            for view in each.snapshot.groups
        )
        return replace(each, snapshot=replace(each.snapshot, groups=groups))

    return change


def losses(age_s):
    """Yield each way to remove one piece of evidence, or to make it this old."""
    for name in (name for name in PROBES if not name.startswith("ping")):
        yield probe(name, name="removed")
        yield probe(name, passed_ago_s=age_s + 3 * name.startswith("zookeeper"))
        yield probe(name, passed_ago_s=None)
        yield probe(name, epoch=6)
    for node in NODES:
        yield fields(node, web=WebState())
        yield details([node], "lb", "tryton", ServiceDetails())
        for group in ("crm", "tryton", "lb"):
            yield instance(node, group)
            yield from (instance(node, group, state=state) for state in ("unknown", "stopped"))
    yield fields("n1", databases={})
    yield fields("n1", databases=database(None))
    yield details(["n1"], "crm", "db", ServiceDetails())
    yield details(["n1"], "crm", "db", flushed(age_s))


def test_probes_follow_from_the_configuration():
    assert [target.name for target in PLAN.expected.targets] == PROBES


@pytest.mark.parametrize("node", NODES)
def test_each_piece_of_evidence_is_needed(node):
    assert status(on=node).problems == ()
    assert [n for n, loss in enumerate(losses(8.1)) if not status(loss, on=node).problems] == []
    whole = collected(on=node)
    for peers in (None, *({name: text} for name, text in whole.peer_statuses.items())):
        assert build_status(StatusInputs.from_agent(replace(whole, peer_statuses=peers))).problems


@settings(max_examples=60, deadline=None)
@given(st.data(), st.floats(8.1, 1e6))
def test_any_loss_of_evidence_ends_healthy_on_all_nodes_alike(data, age_s):
    changes = data.draw(st.lists(st.sampled_from(list(losses(age_s))), min_size=1, max_size=4))
    results = [status(*changes, on=node) for node in NODES]
    assert {each.health for each in results} == {"degraded"}
    assert len({frozenset(problem.key for problem in each.problems) for each in results}) == 1
    assert all(problem.remedy for problem in results[0].problems)


@pytest.mark.parametrize(
    ("change", "key", "is_outage"),
    [
        (failing("arp 10.0.0.100", NODES[1:]), "vip_unreachable/crm/10.0.0.100", True),
        (failing(PORT), "port_unreachable/crm/10.0.0.100:5432", True),
        (failing(PORT, ["n3"]), "path_failing/crm/n3", False),
        (failing("check users"), "end_to_end_failing/web/users", True),
        (failing(PROBES[-1]), "zookeeper_server_stopped/10.0.0.13:2181", False),
        (details(NODES, "lb", "tryton", pool("down")), "no_backend/lb/tryton", True),
        (details(["n3"], "lb", "tryton", pool("out")), "no_backend/lb/tryton", False),
        (details(["n1"], "crm", "db", flushed(7, "hung")), "not_committing/crm/db", True),
        (
            details(
                ["n1"],
                "crm",
                "db",
                ServiceDetails(values={**flushed(0).values, "write_error": "x"}),
            ),
            "not_committing/crm/db",
            True,
        ),
        (
            details(["n3"], "crm", "db", ServiceDetails(archive_error="x")),
            "archive_failing/crm/db/n3",
            False,
        ),
        (
            details(["n3"], "crm", "db", ServiceDetails(disk_shortage=Finding("x"))),
            "disk_nearly_full/crm/db/n3",
            False,
        ),
        (
            details(["n3"], "crm", "db", ServiceDetails(unverified_files=Finding("x"))),
            "files_unverified/crm/db/n3",
            False,
        ),
        (instance("n3", "tryton", crashes=3), "service_crashing/tryton/pooler/n3", False),
        (fields("n3", certificates={"/a": NOW}), "certificate_expiring/n3", False),
        (fields("n3", service_certificates={"/a": NOW}), "certificate_expiring/n3", False),
        (
            details(["n3"], "crm", "db", ServiceDetails(certificates={"/a": NOW})),
            "certificate_expiring/n3",
            False,
        ),
        (
            details(["n3"], "crm", "db", ServiceDetails(warning="x")),
            "service_problem/crm/db/n3",
            False,
        ),
        (fields("n3", is_journal_stalled=True), "journal_stalled/n3", False),
        (fields("n3", has_filter_failed=True), "zookeeper_filter_failed/n3", False),
        (fields("n3", web=WebState(is_running=True, is_failing=True)), "alerts_failing/n3", False),
    ],
)
def test_violation_is_the_first_problem_on_every_node(change, key, is_outage):
    for node in NODES:
        first = status(change, on=node).problems[0]
        assert (first.key, first.state, first.is_outage) == (key, "violated", is_outage)


def test_pending_restart_is_a_note():
    found = status(details(["n3"], "crm", "db", ServiceDetails(values={"pending_restart": "x"})))
    [note] = {*found.notes} - {*status().notes}
    assert "crm/db" in note and not found.problems


def test_one_lost_probe_is_no_problem():
    assert not status(failing(PORT, failures=1)).problems


def test_ping_counts_only_if_no_port_answers():
    assert not status(failing("ping 10.0.0.100")).problems
    assert "vip_unreachable" in cluster.codes(status(failing("ping 10.0.0.100"), failing(PORT)))


def test_failure_on_the_only_observer_proves_nothing_if_that_has_lost_the_ring():
    def cut(each):
        peers = tuple(replace(peer, rings_ago=(None, 1)) for peer in each.snapshot.peers)
        return replace(each, snapshot=replace(each.snapshot, peers=peers))

    alone = failing(PORT), probe(PORT, ["n3"], name="removed")
    assert (status(*alone).health, status(*alone, cut).health) == ("failed", "degraded")


def test_disabled_probe_is_named_instead_of_required():
    expected = probe_plan(parse(f'{SAMPLE}[probes]\ndisable = ["{PORT}"]').config).expected
    result = status(failing(PORT), fields("n2", expected=expected))
    assert not result.problems and PORT in render.text(result)
    assert parse(f'{SAMPLE}[probes]\ndisable = ["port 10.0.0.100:1"]').errors


def test_incident_fits_one_screen_and_begins_with_the_headline():
    move = Outage(
        group="crm",
        cause=OutageCause.NODE_FAILURE,
        origin="n3",
        target="n1",
        epoch=7,
        began=0,
        ended=SECOND,
    )
    timeline = fields("n1", timeline=Timeline(now=61 * SECOND, outages=(move,)))
    result = status(timeline, *map(failing, PROBES))
    lines = render.text(result, 100).splitlines()
    assert len(lines) <= 24 and max(map(len, lines)) <= 100
    assert lines[0].startswith("failed") and result.problems[0].code in lines[1]
    assert (result.last_failover.origin, result.last_failover.ago_s) == ("n3", 60)


def test_only_an_agent_that_has_watched_a_failover_gives_its_duration():
    def seen_by(node, began, ended, running_since):
        move = Outage(
            group="crm",
            cause=OutageCause.NODE_FAILURE,
            origin="n3",
            target="n1",
            epoch=7,
            began=began * SECOND,
            ended=ended * SECOND,
        )
        running = (MonotonicPeriod(running_since * SECOND, 99 * SECOND),)
        return fields(node, timeline=Timeline(now=99 * SECOND, outages=(move,), running=running))

    origin, frozen = seen_by("n3", 50, 50, 1), seen_by("n2", 10, 50, 50)
    for blind in (origin, frozen):
        result = status(blind)
        assert (result.last_failover.target, result.last_failover.down_s) == ("n1", None)
        assert "n3 to n1" in render.text(result)
    assert status(origin, frozen, seen_by("n1", 10, 13, 1)).last_failover.down_s == 3


def test_process_that_cannot_be_killed_is_a_problem():
    facts = RestartFacts(escaped={"scheduler/cron": Escaped(4711, "su")})
    [problem] = status(fields("n1", restarts=facts)).problems
    assert problem.code == "kill_unavailable" and "4711" in problem.text


def test_wait_ignores_evidence_from_before_its_start(monkeypatch):
    replies = iter([collected(), collected(failing(PORT))])
    monkeypatch.setattr(client.agent, "status", lambda *_, **__: next(replies))
    assert client.wait_until_healthy(Path(), Path(), client.RETRY_S).health == "failed"


def test_clear_forgets_the_crashes_that_a_driver_has_counted():
    crashed = details(["n3"], "crm", "db", ServiceDetails(crash_times=(1, 2, 3)))
    assert "service_crashing" in cluster.codes(status(crashed))
    assert not status(crashed, instance("n3", "crm", cleared_at=4)).problems


def test_proxy_without_a_vip_must_answer_at_each_node():
    plan = probe_plan(parse(SAMPLE.replace('colocate_with = ["lb"]', "")).config)
    ports = [f"port 10.0.0.1{number}:80" for number in (1, 2, 3)]

    def sent(node, active):
        duties = jobs(node, plan, {"lb": ProbedGroup("", 0, NODES, active)}, NODES)
        return [each.target.name for job in duties for each in job if each.target.group]

    def probed(each):
        new = (ProbeStatus(name=n, group="lb", passed_ago_s=1.0) for n in sent(each.node, NODES))
        return replace(each, probes=(*each.probes, *new))

    assert sent("n1", ("n1", "n2")) == [ports[1]]
    required = fields("n2", expected=plan.expected)
    assert status(required).health == "degraded"
    for count, health in ((0, "healthy"), (1, "degraded"), (3, "failed")):
        assert status(required, probed, *map(failing, ports[:count])).health == health


@pytest.mark.parametrize(
    ("values", "keys"),
    [
        ({}, ["not_recoverable/crm/db"]),
        ({"recoverable_until": NOW, "backup_error": "a gap"}, ["not_recoverable/crm/db"]),
        ({"recoverable_until": NOW}, []),
    ],
)
def test_database_with_backups_needs_a_recoverable_period(values, keys):
    def with_backups(each):
        return replace(each, expected=replace(each.expected, backups=(("crm", "db"),)))

    primary = details(["n1"], "crm", "db", ServiceDetails(values=flushed(0).values | values))
    for node in NODES:
        assert [each.key for each in status(with_backups, primary, on=node).problems] == keys


@pytest.mark.parametrize(
    ("rehearsal", "key"),
    [
        (Rehearsal(start_errors={"crm/db": "x"}), "rehearsal_failed/crm/db/n3"),
        (Rehearsal(start_errors={"hamgr": "x"}), "rehearsal_failed/n3"),
        (Rehearsal(promotion_errors={"crm/db": "x"}), "environment_mismatch/crm/db/n3"),
        (Rehearsal(versions={"crm/db": "11.4"}), "environment_mismatch/crm/db/n3"),
    ],
)
def test_failed_rehearsal_is_a_problem(rehearsal, key):
    primary = fields("n1", rehearsal=Rehearsal(versions={"crm/db": "10.11"}))
    [problem] = status(primary, fields("n3", rehearsal=rehearsal)).problems
    assert (problem.key, problem.is_outage) == (key, False)


def test_filling_disk_is_a_problem():
    [problem] = status(fields("n3", filling_disks={"/var": 3})).problems
    assert (problem.key, problem.is_outage) == ("disk_filling/n3", False)


def test_full_file_system_explains_a_failed_rehearsal():
    rehearsal = Rehearsal(start_errors={"crm/db": "x"})
    problems = status(fields("n3", rehearsal=rehearsal, full_file_systems=("/run",))).problems
    assert {each.cause or each.key for each in problems} == {"file_system_full/n3"}


def in_maintenance(each):
    groups = {g.name: replace(cluster.GROUP, maintenance=Maintenance.ON) for g in SPEC.groups}
    plan = replace(each.snapshot.plan, groups=groups)
    return replace(each, snapshot=replace(each.snapshot, plan=plan))


@pytest.mark.parametrize(
    ("subject", "value", "observed", "state"),
    [
        ("crm/db", flushed(1), "promoted", None),
        ("crm/db", flushed(1, "one query failed"), "failed", None),
        ("crm/db", ServiceDetails(problem="the worker is new"), "unknown", "unknown"),
        ("crm/db", flushed(7, "hung"), "failed", "violated"),
        ("crm/db", flushed(7, "commits wait"), "promoted", "violated"),
        ("crm/db", ServiceDetails(problem="hung before the agent started"), "failed", "violated"),
        ("crm/db", ServiceDetails(values={"write_error": "x"}), "promoted", "violated"),
        ("crm/db", flushed(1), "started", "violated"),
        ("crm/db", flushed(1), "stopped", "violated"),
        ("lb/tryton", pool("up"), "started", None),
        ("lb/tryton", ServiceDetails(), "started", "unknown"),
        ("lb/tryton", pool("down"), "started", "violated"),
        ("lb/tryton", ServiceDetails(problem="hung"), "failed", "violated"),
    ],
)
def test_what_users_need_is_required_in_maintenance(subject, value, observed, state):
    change = details(NODES, *subject.split("/"), replace(value, observed=ObservedState(observed)))
    for node in NODES:
        problems = status(in_maintenance, change, on=node).problems
        assert next((each.state for each in problems if each.subject == subject), None) == state
        assert problems[0].is_outage == (state == "violated")


def test_stopped_primary_in_maintenance_precedes_its_port():
    stopped = details(["n1"], "crm", "db", ServiceDetails(observed=ObservedState.STOPPED))
    assert status(in_maintenance, stopped, failing(PORT)).problems[0].code == "not_committing"


def test_service_that_is_stopped_in_maintenance_is_a_problem():
    stopped = details(["n3"], "tryton", "pooler", ServiceDetails(observed=ObservedState.STOPPED))
    assert "service_problem" not in cluster.codes(status(in_maintenance))
    assert "service_problem" in cluster.codes(status(in_maintenance, stopped))
