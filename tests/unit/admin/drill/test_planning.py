"""Which drills are refused, and what is predicted for the others."""

import json
from random import Random

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from hamgr.admin.drill.planning import (
    DrillOrder,
    DrillRefused,
    ObservedCluster,
    choose_kind,
    plan_drill,
    warnings,
)
from hamgr.admin.drill.runner import DrillRunner
from hamgr.cli.main import main
from hamgr.config.load import cluster_spec, parse
from hamgr.model.drill import DrillKind, DrillReply, Release, Reserve
from hamgr.model.probes import Expectations
from hamgr.model.records import Grant, GroupPlan, MemberRecord, Plan, Voters
from hamgr.model.timing import Timing
from hamgr.model.types import MemberState
from hamgr.status.model import (
    ClusterStatus,
    GroupRow,
    Health,
    NodeRow,
    NodeState,
    ProblemCode,
    degraded,
)
from tests.simulator.hosts.initial_state import InitialState
from tests.simulator.hosts.prediction import InjectedEvent, predict
from tests.unit.status import cluster as agents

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
REQUEST = DrillOrder(group="crm", port=5432)


def observation(old="", new="", observer="n3", problems=(), text=TEXT, **places):
    """Return a healthy cluster. `places` has the holder and the successor of a group."""
    parsed = parse(text.replace(old, new))
    config = parsed.config
    assert config, parsed
    spec = cluster_spec(config)
    places = {"crm": ("n1", "n2"), "web": ("n2", "n3")} | places
    groups = tuple(
        GroupRow(name=each.name, clone=True, active=each.nodes)
        if each.clone
        else GroupRow(
            name=each.name,
            holder=places[each.name][0],
            successor=places[each.name][1],
            active=places[each.name][:1],
        )
        for each in spec.groups
    )
    status = ClusterStatus(
        source="agent",
        source_detail="",
        cluster="crm",
        node=observer,
        zookeeper_connected=True,
        nodes=tuple(
            NodeRow(name=name, state=NodeState.ONLINE, alive=True, voter=True, witness=False)
            for name in config.node
        ),
        groups=groups,
        problems=problems,
        health=Health.HEALTHY,
    )
    voters = tuple(each.name for each in spec.nodes if each.voter)
    return ObservedCluster(config, status, agents.status(agents.snapshot(voters=voters), spec=spec))


@pytest.mark.parametrize("kind", DrillKind)
def test_healthy_cluster_gets_a_prediction(kind):
    reminder = degraded(ProblemCode.FENCE_TEST_DUE, "", "")
    plan = plan_drill(kind, REQUEST, observation(problems=(reminder,)))
    assert {each.level for each in plan.prediction} == {Health.HEALTHY}
    assert any("n2" in each.text for each in plan.prediction) == (kind is not DrillKind.ZOOKEEPER)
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
    pinned = observation('["n3", "n2", "n1"]', '["n2"]', web=("n2", ""))
    assert plan_drill(DrillKind.ISOLATE, REQUEST, pinned)
    with pytest.raises(DrillRefused, match="web"):
        plan_drill(DrillKind.ISOLATE, REQUEST._replace(node="n2"), pinned)


WEB = 'nodes = ["n3", "n2", "n1"]'
ONE_SERVER = TEXT.replace('["10.0.0.1", "10.0.0.2", "10.0.0.3"]', '["10.0.0.1"]')
TWO_VOTERS = {"old": "n3.addresses", "new": "n3.voter = false\nn3.addresses"}
FENCED = ONE_SERVER.replace('{ n1 = "1" }', '{ n1 = "1", n2 = "2", n3 = "3" }')
CLONE = """
[group.app]
nodes = ["n1"]
mode = "clone"
service = [{ name = "server", driver = "systemd", unit = "app.service" }]
"""
CLUSTERS = {
    "healthy": ({}, ""),
    "one server": ({"text": ONE_SERVER}, ""),
    "two voters": (TWO_VOTERS, ""),
    "two voters and one server": ({"text": ONE_SERVER, **TWO_VOTERS}, "isolate"),
    "fencing without ZooKeeper": (
        {"text": FENCED, "old": 'stop_within = "1s"', "new": 'fencing = "required"'},
        "isolate",
    ),
    "last instance of a clone": ({"text": TEXT + CLONE}, "isolate"),
    "colocated without ZooKeeper": (
        {
            "text": ONE_SERVER,
            "old": WEB,
            "new": f'{WEB}\ncolocate_with = ["crm"]',
            "web": ("n1", "n2"),
        },
        "",
    ),
    "colocated group cannot follow": (
        {"old": WEB, "new": 'nodes = ["n1", "n3"]\ncolocate_with = ["crm"]', "web": ("n1", "n3")},
        "isolate switchover kill-service",
    ),
    "successor is occupied": (
        {"old": WEB, "new": f'{WEB}\nanti_colocate_with = ["crm"]'},
        "isolate switchover kill-service",
    ),
    "no successor": ({"crm": ("n1", "")}, "isolate switchover kill-service"),
}
"""The arguments of `observation`, and the drills of crm that are refused."""


def is_refused(kind, cluster):
    try:
        plan_drill(DrillKind(kind), REQUEST, cluster)
    except DrillRefused:
        return True
    return False


@pytest.mark.parametrize("name", CLUSTERS)
def test_drill_is_refused_if_a_group_could_stay_down(name):
    arguments, refused = CLUSTERS[name]
    expected = refused.replace("isolate", "isolate kill-agent fence").split()
    cluster = observation(**arguments)
    assert {kind for kind in DrillKind if is_refused(kind, cluster)} == {*expected}


def initial_state(cluster):
    def grant(node, epoch):
        return Grant(node=node, incarnation=1, generation=1, epoch=epoch) if node else None

    spec, rows = cluster.agent.spec, cluster.status.groups
    groups = {
        row.name: GroupPlan(
            holder=grant(row.holder, 1), successor=grant(row.successor, 2), max_epoch=2
        )
        for row in rows
        if not row.clone
    }
    voters = Voters(number=1, names=cluster.agent.snapshot.voters)
    return InitialState(
        spec=spec,
        plan=Plan(revision=1, by="n2", voters=voters, times=Timing(), groups=groups),
        leader="n2",
        up=tuple(cluster.config.node),
        members={
            name: MemberRecord(incarnation=1, generation=1, by=name, state=MemberState.ONLINE)
            for name in cluster.config.node
        },
        active={row.name: row.active for row in rows},
        zookeeper=True,
        servers=spec.servers,
    )


@pytest.mark.parametrize("name", [name for name in CLUSTERS if not CLUSTERS[name][1]])
def test_engine_survives_the_isolation_that_a_drill_permits(name):
    state = initial_state(observation(**CLUSTERS[name][0]))
    prediction = predict(state, [[InjectedEvent(kind="isolate", node="n1")]])
    assert not prediction.error and all(group.after for group in prediction.groups)


def test_zookeeper_drill_is_refused_if_a_lease_depends_on_zookeeper():
    cluster = observation()
    first, *others = cluster.status.nodes
    nodes = (replace(first, state=NodeState.ZK_LEASE), *others)
    assert is_refused("zookeeper", cluster._replace(status=replace(cluster.status, nodes=nodes)))


@pytest.mark.parametrize("active", [(), ("n1",)])
def test_drill_is_refused_if_a_group_does_not_run_as_planned(active):
    cluster = observation()
    groups = tuple(
        replace(row, active=active) if row.name == "web" else row for row in cluster.status.groups
    )
    assert is_refused("zookeeper", cluster._replace(status=replace(cluster.status, groups=groups)))


def test_drill_is_refused_while_a_request_is_in_progress():
    cluster = observation()
    status = replace(cluster.status, requests=("standby n2",))
    assert is_refused("zookeeper", cluster._replace(status=status))


def test_drill_is_refused_if_the_state_of_a_database_is_unknown():
    cluster = observation()
    agent = replace(cluster.agent, expected=Expectations(databases=(("crm", "db"),)))
    assert is_refused("isolate", cluster._replace(agent=agent))
    assert is_refused("kill-service", cluster._replace(agent=agent))


def test_service_that_has_its_node_fenced_counts_as_the_loss_of_the_node():
    text = (TEXT + CLONE).replace('{ n1 = "1" }', '{ n1 = "1", n2 = "2", n3 = "3" }')
    assert not is_refused("kill-service", observation(text=text))
    assert is_refused("kill-service", observation('"move"', '"fence"', text=text))


def test_random_choice_is_repeatable_and_avoids_refused_drills():
    def choices(cluster):
        rng = Random(7)
        return [choose_kind([*DrillKind], DrillOrder("crm"), cluster, rng) for _ in range(40)]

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
    cluster = observation("[group.crm]\n", BALANCER)
    plan = plan_drill(DrillKind.KILL_SERVICE, DrillOrder("app", port=80), cluster)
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
    assert document["fault"]["duration_s"] == 20 and document["prediction"]


def test_database_without_a_vip_is_probed_through_the_users_of_its_pooler():
    database = TEXT[: TEXT.index("[group.crm]")] + (
        '[[group.web.service]]\nname = "pooler"\ndriver = "pgbouncer"\ndatabase_group = "crm"\n'
        'secrets.crm = "/password"\n[group.crm]\nnodes = ["n1", "n2", "n3"]\n'
        'service = [{ name = "db", driver = "postgresql", promotable = true }]\n'
    )
    plan = plan_drill(DrillKind.SWITCHOVER, REQUEST, observation(text=database))
    assert (plan.fault.group, plan.endpoint[0]) == ("crm", "10.0.0.101")
