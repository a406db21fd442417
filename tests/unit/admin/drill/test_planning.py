"""Which drills are refused, and what is predicted for the others."""

import json
from random import Random

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from hamgr.admin.drill.planning import (
    DrillRefused,
    Observation,
    Request,
    choose_kind,
    plan_drill,
    warnings,
)
from hamgr.admin.drill.runner import DrillRunner
from hamgr.cli.main import main
from hamgr.config.load import cluster_spec, parse
from hamgr.model.drill import DrillKind, DrillReply, Release, Reserve
from hamgr.status.model import (
    ClusterStatus,
    GroupRow,
    Health,
    NodeRow,
    NodeState,
    ProblemCode,
    degraded,
)
from tests.unit.cli.saved_state import healthy_state

pytestmark = pytest.mark.quick


TEXT = """
[cluster]
name = "crm"
zookeeper = ["10.0.0.1", "10.0.0.2", "10.0.0.3"]
key_file = "/key"
[node]
n1.addresses = ["10.0.0.1"]
n2.addresses = ["10.0.0.2"]
n3.addresses = ["10.0.0.3"]
[fence.pdu]
agent = "fence_apc"
nodes = { n1 = "1" }
action = "reboot"
[group.web]
nodes = ["n3", "n2", "n1"]
vips = ["10.0.0.101/24"]
[group.crm]
nodes = ["n1", "n2", "n3"]
vips = ["10.0.0.100/24"]
stop_within = "1s"
[[group.crm.service]]
name = "db"
promote = "/bin/a"
demote = "/bin/b"
monitor = { command = "/bin/c", interval = "20s" }
on_failure = "move"
"""
REQUEST = Request(group="crm", port=5432)


def observation(old="", new="", observer="n3", problems=()):
    config = parse(TEXT.replace(old, new)).config
    groups = (
        GroupRow(name="crm", holder="n1", successor="n2"),
        GroupRow(name="web", holder="n2", successor="n3"),
    )
    status = ClusterStatus(
        source="agent",
        source_detail="",
        cluster="crm",
        node=observer,
        nodes=tuple(
            NodeRow(name=name, state=NodeState.ONLINE, alive=True, voter=True, witness=False)
            for name in config.node
        ),
        groups=groups,
        problems=problems,
        health=Health.HEALTHY,
    )
    return Observation(config, status, healthy_state(spec=cluster_spec(config)))


@pytest.mark.parametrize("kind", DrillKind)
def test_healthy_cluster_gets_a_prediction(kind):
    reminder = degraded(ProblemCode.FENCE_TEST_DUE, "", "")
    plan = plan_drill(kind, REQUEST, observation(problems=(reminder,)))
    stays = kind in (DrillKind.ZOOKEEPER, DrillKind.KILL_SERVICE)
    assert [group.after for group in plan.prediction.groups] == ["n1" if stays else "n2", "n2"]
    assert (plan.predicted_outage_s == 0) == (kind is DrillKind.ZOOKEEPER)
    assert plan.endpoint.address == "10.0.0.100"


@pytest.mark.parametrize(
    ("kind", "asked", "changes"),
    [
        ("zookeeper", REQUEST, {"problems": (degraded(ProblemCode.NODE_OFFLINE, "", ""),)}),
        ("isolate", REQUEST, {"observer": "n1"}),
        ("isolate", REQUEST, {"old": '"reboot"', "new": '"off"'}),
        ("fence", REQUEST._replace(node="n2"), {}),
        ("kill-agent", REQUEST._replace(node="n9"), {}),
        ("kill-agent", REQUEST._replace(group="none"), {}),
        ("kill-service", REQUEST._replace(port=0), {}),
        ("kill-service", REQUEST._replace(service="none"), {}),
        ("kill-service", REQUEST, {"old": '"move"', "new": '"block"'}),
        ("kill-service", REQUEST, {"old": "monitor =", "new": "#"}),
    ],
)
def test_unsafe_drill_is_refused(kind, asked, changes):
    with pytest.raises(DrillRefused):
        plan_drill(DrillKind(kind), asked, observation(**changes))


def test_drill_is_refused_if_another_group_would_not_survive():
    config, status, state = observation('["n3", "n2", "n1"]', '["n2"]')
    groups = state.plan.groups | {"web": replace(state.plan.groups["web"], successor=None)}
    pinned = Observation(config, status, replace(state, plan=replace(state.plan, groups=groups)))
    assert plan_drill(DrillKind.ISOLATE, REQUEST, pinned)
    with pytest.raises(DrillRefused, match="web"):
        plan_drill(DrillKind.ISOLATE, REQUEST._replace(node="n2"), pinned)


def test_random_choice_is_repeatable_and_avoids_refused_drills():
    def choices(cluster):
        rng = Random(7)
        return [choose_kind([*DrillKind], Request("crm"), cluster, rng) for _ in range(40)]

    assert choices(observation()) == choices(observation())
    assert {*choices(observation())} == {*DrillKind} - {DrillKind.KILL_SERVICE}
    assert {*choices(observation(observer="n1"))} == {DrillKind.SWITCHOVER, DrillKind.ZOOKEEPER}


@pytest.mark.parametrize(
    ("asked", "chosen"),
    [(DrillKind.ZOOKEEPER, DrillKind.ZOOKEEPER), (DrillKind.ISOLATE, DrillKind.SWITCHOVER)],
)
def test_group_leaves_the_observer_only_if_the_chosen_drills_need_that(asked, chosen):
    assert choose_kind([asked], REQUEST, observation(observer="n1"), Random(0)) is chosen


BALANCER = """colocate_with = ["lb"]
[group.lb]
nodes = ["n1", "n2", "n3"]
mode = "clone"
[[group.lb.service]]
name = "proxy"
driver = "haproxy"
listen = "0.0.0.0:80"
backends = { group = "app", port = 8000 }
[group.app]
nodes = ["n1", "n2", "n3"]
mode = "clone"
service = [{ name = "server", driver = "systemd", unit = "app.service" }]
[group.crm]
"""


def test_group_behind_a_balancer_is_probed_through_the_vip_of_the_balancer():
    config, status, state = observation("[group.crm]\n", BALANCER)
    clones = tuple(GroupRow(name=name, clone=True) for name in ("lb", "app"))
    cluster = Observation(config, replace(status, groups=status.groups + clones), state)
    plan = plan_drill(DrillKind.KILL_SERVICE, Request("app", port=80), cluster)
    assert (plan.endpoint.address, plan.fault.node) == ("10.0.0.101", "n2")


@pytest.mark.parametrize(
    ("kind", "changes", "later"),
    [
        (DrillKind.KILL_AGENT, {"watchdog": {"device": "/dev/watchdog"}}, ()),
        (DrillKind.KILL_SERVICE, {"on_failure": "fence"}, ()),
        (DrillKind.SWITCHOVER, {}, (DrillKind.ISOLATE,)),
    ],
)
def test_possible_restart_of_a_node_adds_a_warning(kind, changes, later):
    plan = plan_drill(kind, REQUEST, observation())
    config = plan.observation.config
    crm = config.group["crm"]
    service = replace(crm.service[0], on_failure=changes.get("on_failure", "move"))
    config = replace(
        config,
        watchdog=replace(config.watchdog, **changes.get("watchdog", {})),
        group={"crm": replace(crm, service=(service,))},
    )
    changed = plan._replace(observation=plan.observation._replace(config=config))
    assert len([*warnings(changed, later)]) == len([*warnings(plan)]) + 1


def test_dry_run_reports_the_refusal_of_a_node_and_releases_the_others(monkeypatch):
    steps = []

    def call(runner, node, step):
        steps.append(type(step))
        return DrillReply(error="nft is missing" if len(steps) == 2 else "")

    monkeypatch.setattr(DrillRunner, "_call", call)
    monkeypatch.setattr("hamgr.cli.drill.read_observation", lambda run_dir: observation())
    assert CliRunner().invoke(main, "drill isolate crm --dry-run").exit_code == 1
    assert steps == [Reserve, Reserve, Release]


def test_dry_run_prints_the_prediction_as_json(monkeypatch):
    monkeypatch.setattr(DrillRunner, "_call", lambda *_: DrillReply())
    monkeypatch.setattr("hamgr.cli.drill.read_observation", lambda run_dir: observation())
    arguments = "drill isolate crm --duration 20 --port 1 --load 5 --max-outage 1s --dry-run --json"
    document = json.loads(CliRunner().invoke(main, arguments, catch_exceptions=False).stdout)
    assert document["fault"]["duration_s"] == 20 and document["predicted_outage_s"] > 0
