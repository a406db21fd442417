"""Stop orders and operations (rules 34 and 35), with faults between their steps."""

import pytest
from msgspec.structs import replace

from hamgr.admin.operations.clone_restart import CloneRestart
from hamgr.admin.operations.drill_cleanup import DrillCleanup
from hamgr.admin.operations.groups import (
    RestartGroup,
    StartCluster,
    StartGroup,
    StopCluster,
    StopGroup,
)
from hamgr.model.types import SECOND, CheckState, Role
from hamgr.ports import CheckStatus, ServiceDetails
from hamgr.status.build import build_status
from hamgr.status.inputs import StatusInputs
from tests.unit.admin.operations.outcomes import done
from tests.unit.engine.script_runner import SERVICE_KINDS

pytestmark = pytest.mark.ci


CRM = {
    "groups": "db,app,lb",
    "services": "sql:replica,s:unit",
    "omit": "db:s,app:sql,lb:sql",
    "clone": "lb",
    "colocate_with": "app:db",
}
CLONE = {"groups": "vip,lb", "services": "s:unit", "clone": "lb", "colocate_with": "vip:lb"}


def move(cluster, group, node):
    name = cluster.ask("switchover", group=group, node=node)
    cluster.advance(3 * SECOND)
    assert cluster.request(name).state == "done"
    cluster.lines.clear()


@pytest.mark.parametrize("restarts", [0, 1])
def test_rolling_restart_waits_for_a_balancer_that_reports_no_backends(start, restarts):
    def amend(status):
        is_broken = len(cluster.nodes_logging("RUN stop")) >= restarts
        details = {"lb": {"s": ServiceDetails(values={"backends": "app"})}}
        return replace(status, service_details=details) if is_broken else status

    cluster = start(groups="app,lb", services="s:unit", clone="app")
    cluster.amend_status = amend
    assert cluster.operate(RestartGroup("app")).state == "failed"
    assert len(cluster.nodes_logging("RUN stop")) == restarts


@pytest.mark.parametrize(
    ("broken", "is_cured", "restarted"),
    [
        (["n2", "n3"], False, ["n2", "n3"]),
        (["n2", "n3"], True, ["n2", "n3", "n1"]),
        (["n1", "n2", "n3"], False, ["n1", "n2", "n3"]),
    ],
)
def test_rolling_restart_spares_the_last_instance_that_passes(start, broken, is_cured, restarted):
    def amend(status):
        cured = cluster.nodes_logging("RUN stop") if is_cured else []
        fails = status.node in broken and status.node not in cured
        state = CheckState.FAILING if fails else CheckState.PASSING
        check = CheckStatus(name="c", kind="http", group="app", state=state, selects_backends=True)
        return replace(status, checks=(check,))

    cluster = start(groups="app", services="s:unit", clone="app")
    cluster.amend_status = amend
    inputs = StatusInputs.from_agent(cluster.status(None))
    assert CloneRestart("app").serves(inputs, "n2") == ("n1" in broken)
    cluster.operate(RestartGroup("app"))
    assert cluster.nodes_logging("RUN stop") == restarted


def test_stop_includes_dependents_and_replicas_and_is_never_healthy(start):
    cluster = start(**CRM)
    cluster.latency_by_action["demote"] = SECOND
    done(cluster, StopGroup("db"))
    assert {group for _, group, _ in cluster.running()} == {"lb"}
    order = ["app: stopped (", "RUN demote", "db: stopped (", "RUN stop sql"]
    first = [next(i for i, line in enumerate(cluster.lines) if text in line) for text in order]
    assert first == sorted(first) and not cluster.nodes_logging("VIP add")
    problems = build_status(StatusInputs.from_agent(cluster.status(None))).problems
    about_groups = {each.key for each in problems if each.subject not in cluster.engines}
    assert about_groups == {"group_stopped/db", "group_stopped/app"}
    assert cluster.operate(StartGroup("app")).state == "refused"
    done(cluster, StartGroup("db"))
    assert cluster.nodes_logging("VIP add") == ["n1", "n1"]


@pytest.mark.parametrize("kind", SERVICE_KINDS)
@pytest.mark.parametrize("mode", ["active-passive", "clone"])
def test_every_kind_of_service_stops_and_starts(start, kind, mode):
    cluster = start(services=f"s:{kind}", mode=mode)
    if kind == "monitor_only":
        cluster.roles |= {(node, "crm", "s"): Role.STARTED for node in cluster.engines}
    done(cluster, StopGroup("crm"))
    done(cluster, StartGroup("crm"))


@pytest.mark.parametrize(
    "settings",
    [
        CRM,
        CRM | {"fencing": "required"},
        CRM | {"nodes": "2"},
        CLONE,
        {"groups": "a,b", "anti_colocate_with": "a:b", "services": "s:unit"},
    ],
)
def test_shutdown_moves_and_fences_nothing(start, settings):
    cluster = start(**settings)
    nodes = list(cluster.engines)
    move(cluster, cluster.spec.groups[0].name, nodes[-1])
    before = cluster.running()
    done(cluster, StopCluster())
    cluster.advance(2 * SECOND)
    assert not cluster.nodes_logging("became the leader")
    for action in (cluster.crash, cluster.boot):
        for node in nodes:
            action(node)
            cluster.advance(3 * SECOND)
    assert not cluster.running() and not cluster.tree["plan"][0].fences
    done(cluster, StartCluster())
    assert cluster.running() == before
    assert len(cluster.nodes_logging("VIP add")) == sum(not g.clone for g in cluster.spec.groups)


def test_start_waits_for_the_former_primary(start):
    cluster = start(**CRM)
    done(cluster, StopGroup("db"))
    cluster.condition("n1", "db", "recovering")
    cluster.after(5 * SECOND, lambda: cluster.condition("n1", "db", ""))
    done(cluster, StartGroup("db"))
    assert cluster.nodes_logging("RUN promote") == ["n1"]


def test_order_that_ends_during_the_stop_leaves_no_preference(start):
    cluster = start(services="sql:replica")
    cluster.latency_by_action["demote"] = SECOND
    cluster.ask("stop", group="crm")
    cluster.advance(SECOND // 2)
    cluster.ask("start", group="crm")
    cluster.advance(2 * SECOND)
    assert [*cluster.running().values()].count(Role.PROMOTED) == 1
    assert not cluster.tree["plan"][0].groups["crm"].last_holder


def test_cluster_start_needs_force_for_a_missing_node_and_keeps_earlier_stops(start):
    cluster = start(**CRM)
    done(cluster, StopGroup("app"))
    assert not cluster.nodes_logging("RUN demote")
    done(cluster, StopCluster())
    cluster.crash("n1")
    assert cluster.operate(StartCluster()).state == "failed" and not cluster.running()
    done(cluster, StartCluster(force=True))
    assert {group for _, group, _ in cluster.running()} == {"db", "lb"}


@pytest.mark.ci
@pytest.mark.parametrize("group", ["app", "lb"])
def test_failed_stop_is_not_reported_as_done(start, group):
    cluster = start(**CRM)
    cluster.failing["n1", "stop"] = 1000
    assert cluster.operate(StopGroup(group)).state == "failed"


def test_each_node_restarts_once_although_every_step_is_repeated(start):
    cluster = start(**CLONE)
    cluster.on_save = lambda: cluster.saved % 2
    done(cluster, RestartGroup("lb"))
    assert cluster.nodes_logging("lb: restarting") == ["n1", "n2", "n3"]


@pytest.mark.parametrize("at", range(1, 12, 2))
@pytest.mark.parametrize("group", ["db", "lb"])
def test_restart_survives_the_leader(start, group, at):
    cluster = start(**CRM)

    def crash():
        if cluster.saved == at + 1:
            cluster.crash("n1")
            cluster.after(4 * SECOND, lambda: cluster.boot("n1"))
        return cluster.saved == at + 1

    cluster.on_save = crash
    done(cluster, RestartGroup(group))
    cluster.advance(6 * SECOND)
    assert len(cluster.running()) == 7 and [*cluster.running().values()].count(Role.PROMOTED) == 1
    stops = cluster.nodes_logging("RUN stop sql" if group == "db" else "lb: restarting")
    assert stops.count("n2") == stops.count("n3") == 1


@pytest.mark.parametrize("at", (2, 4, 6, 9))
@pytest.mark.parametrize("force", [False, True])
def test_cancelled_restart_leaves_nothing_stopped(start, at, force):
    cluster = start(**CRM)
    before, name = cluster.running(), f"r{cluster.now}"
    cluster.on_save = lambda: (
        cluster.saved == at and cluster.ask("cancel", parent=name, confirmed=force)
    )
    assert cluster.operate(RestartGroup("db")).state == "cancelled"
    cluster.advance(3 * SECOND)
    assert cluster.running() == before
    assert cluster.request(cluster.ask("stop", group="db", parent=name)).state == "refused"


def test_rolling_restart_ends_at_the_first_failure(start):
    cluster = start(**CRM)
    cluster.failing["n2", "start"] = 1000
    assert cluster.operate(RestartGroup("lb")).state == "failed"
    assert cluster.nodes_logging("lb: restarting") == ["n1", "n2"]


@pytest.mark.parametrize(
    "obstacle",
    [
        lambda cluster: cluster.ask("maintenance-on", group="app"),
        lambda cluster: cluster.ask("operation", operation=StopCluster().as_operation(1)),
        lambda cluster: cluster.disconnect("n3"),
        lambda cluster: cluster.crash("n3"),
    ],
)
def test_refused_restart_stops_nothing(start, obstacle):
    cluster = start(**CRM)
    obstacle(cluster)
    cluster.advance(SECOND)
    assert cluster.operate(RestartGroup("db")).state == "refused"
    assert not cluster.nodes_logging("VIP remove")


@pytest.mark.ci
def test_result_outlasts_later_requests(start):
    cluster = start(**CRM)
    name = cluster.operate(StopGroup("lb")).id
    for _ in range(20):
        cluster.ask("clear")
    assert cluster.request(name).state == "done"


def test_drill_cleanup_resumes_a_fenced_node(start):
    cluster = start(fencing="required", standby_after_fencing="n1")
    cluster.after(SECOND, lambda: cluster.ask("fence", node="n1"))
    cluster.devices.boot_time = 3 * SECOND
    done(cluster, DrillCleanup("crm", "n1", "", resume=True))
    plan = cluster.tree["plan"][0]
    assert "n1" in plan.fences and not plan.standby


@pytest.mark.parametrize("fails", [False, True])
def test_standby_waits_for_clones_and_replicas(start, fails):
    cluster = start(**CRM)
    cluster.latency_by_action["stop"] = 2 * SECOND
    cluster.failing["n3", "stop:s"] = 1000 * fails
    name = cluster.ask("standby", node="n3")
    cluster.advance(SECOND)
    assert cluster.request(name).state == "open"
    cluster.advance(2 * SECOND)
    answer = cluster.request(name)
    assert (answer.state, answer.remaining_groups) == ("done", ("lb",) * fails)
