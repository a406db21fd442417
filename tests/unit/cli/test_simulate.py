"""Tests of `hamgr simulate`: its output for saved states, and reading and saving a state.

The expected output is in predictions/. Run with HAMGR_REWRITE=1 to regenerate it, and review the
diff.
"""

import json
import os
from pathlib import Path
from typing import Any

import msgspec
import pytest
from click.testing import CliRunner, Result
from msgspec.structs import replace

from hamgr.admin import initial_state as initial_state
from hamgr.cli.main import main
from hamgr.model.heartbeat import GroupReport
from hamgr.model.records import FenceRecord, GroupPlan, Voters
from hamgr.model.spec import GroupSpec, ServiceSpec
from hamgr.model.timing import timing_for_interval
from hamgr.model.types import SECOND, Maintenance, MemberState
from hamgr.simulation.prediction import InjectedEvent, predict
from hamgr.status.initial_state import IneligibleNode, InitialState
from tests.unit.cli.saved_state import grant, healthy_state, members
from tests.unit.status import cluster

pytestmark = pytest.mark.quick


PREDICTIONS = Path(__file__).parent / "predictions"


def planned(state: InitialState, **group: Any) -> InitialState:
    """Return a copy of the state with changes to the plan of the group `crm`."""
    changed = replace(state.plan.groups["crm"], **group)
    groups = {**state.plan.groups, "crm": changed}
    return replace(state, plan=replace(state.plan, groups=groups))


ONE_DOWN = planned(healthy_state(), successor=grant("n3", 8))
ONE_DOWN = replace(
    ONE_DOWN,
    up=("n1", "n3"),
    leader="n1",
    active={"crm": ("n1",), "web": ("n3",)},
    members=members(("n1", "n2", "n3"), n2=MemberState.DEAD),
    plan=replace(
        ONE_DOWN.plan,
        groups={
            **ONE_DOWN.plan.groups,
            "web": GroupPlan(holder=grant("n3", 5), successor=grant("n1", 6), max_epoch=6),
        },
    ),
)
SPEC = healthy_state().spec
BALANCED = replace(
    healthy_state(),
    spec=replace(
        SPEC,
        groups=(
            *SPEC.groups,
            GroupSpec(
                name="lb",
                nodes=("n1", "n2", "n3"),
                clone=True,
                has_addresses=False,
                services=(ServiceSpec(name="proxy", actions=("start", "stop")),),
            ),
        ),
    ),
    active={**healthy_state().active, "lb": ("n1", "n2", "n3")},
)
DRAINED = planned(healthy_state(), successor=None)
DRAINED = replace(
    DRAINED,
    plan=replace(
        DRAINED.plan,
        standby=("n1", "n2"),
        groups={**DRAINED.plan.groups, "web": GroupPlan(holder=grant("n3", 5), max_epoch=5)},
    ),
    active={"crm": ("n1",), "web": ("n3",)},
    spec=replace(SPEC, groups=(replace(SPEC.groups[0], nodes=("n1", "n2")), SPEC.groups[1])),
)
FENCED = replace(
    healthy_state(),
    plan=replace(
        healthy_state().plan, fences={"n3": FenceRecord(incarnation=6, generation=1, count=1)}
    ),
)
CASES: dict[str, tuple[InitialState, str, int]] = {
    "holder_crashes": (healthy_state(), "--crash n1", 1),
    "holder_crashes_with_clone": (BALANCED, "--crash n1", 1),
    "no_events_with_holder_in_standby": (DRAINED, "", 0),
    "idle_node_crashes": (healthy_state(), "--crash n3", 0),
    "holder_crashes_after_earlier_fence": (FENCED, "--crash n1", 1),
    "holder_is_isolated": (healthy_state(), "--isolate n1", 1),
    "zookeeper_down_then_crash": (healthy_state(), "--zookeeper-down --then --crash n1", 1),
    "two_crash_one_after_the_other": (healthy_state(), "--crash n1 --then --crash n2", 2),
    "two_crash_at_once": (healthy_state(), "--crash n1 --crash n2", 2),
    "holder_to_standby": (healthy_state(), "--standby n1", 1),
    "standby_without_zookeeper": (healthy_state(), "--zookeeper-down --standby n1", 0),
    "holder_is_stopped": (healthy_state(), "--stop n1", 1),
    "two_nodes_holder_crashes": (healthy_state(2), "--crash n1", 1),
    "two_nodes_zookeeper_down": (healthy_state(2), "--zookeeper-down --crash n1", 2),
    "in_maintenance": (
        planned(healthy_state(), maintenance=Maintenance.ON, successor=None),
        "--crash n1",
        2,
    ),
    "successor_ineligible": (
        replace(
            planned(healthy_state(), successor=grant("n3", 8)),
            ineligible=(
                IneligibleNode(group="crm", node="n2", failed=True, reason="a service failed here"),
            ),
        ),
        "--crash n1 --then --crash n3",
        2,
    ),
    "one_is_down_already": (ONE_DOWN, "--crash n3", 2),
    "without_zookeeper_already": (replace(healthy_state(), zookeeper=False), "--crash n2", 1),
    "no_events": (healthy_state(), "", 0),
    "cannot_be_reproduced": (
        replace(healthy_state(), active={"crm": ("n3",), "web": ("n2",)}),
        "",
        3,
    ),
}


def simulate(*arguments: str) -> Result:
    return CliRunner().invoke(main, ["simulate", *arguments])


@pytest.fixture
def saved(tmp_path: Path) -> Path:
    file = tmp_path / "state.json"
    initial_state.save(healthy_state(), file)
    return file


@pytest.mark.parametrize("name", CASES)
def test_output_matches_expected_file(name: str, tmp_path: Path) -> None:
    state, arguments, status = CASES[name]
    file, expected = tmp_path / "state.json", PREDICTIONS / f"{name}.txt"
    initial_state.save(state, file)
    run = simulate("--from", str(file), *arguments.split())
    text = f"$ hamgr simulate {arguments}".rstrip() + f"\n{run.output}"
    if os.environ.get("HAMGR_REWRITE"):
        expected.parent.mkdir(exist_ok=True)
        expected.write_text(text)
    assert text == expected.read_text()
    assert run.exit_code == status


def test_every_expected_file_has_a_case() -> None:
    assert {path.stem for path in PREDICTIONS.iterdir()} == {*CASES}


def test_json_output_contains_results_and_steps(saved: Path) -> None:
    run = simulate("--from", str(saved), "--crash", "n1", "--json")
    output = json.loads(run.output)
    assert run.exit_code == 1
    assert (output["schema"], output["result"], output["differences"]) == (2, "moves", [])
    assert output["stages"][0]["events"] == [{"kind": "crash", "node": "n1"}]
    crm, web = output["groups"]
    assert (crm["before"], crm["after"], crm["successor"]) == ("n1", "n2", "n3")
    assert 2400 < crm["downtime_ms"] < 3000
    assert web["downtime_ms"] == 0
    steps = [(step["kind"], step["nodes"]) for step in output["stages"][0]["steps"]]
    assert ("suspected", ["n2", "n3"]) in steps


@pytest.mark.parametrize(
    ("old", "new", "reason"),
    [
        ('"revision": 31', '"revision": "x"', "Expected `int`, got `str` - at `plan.revision`"),
        ('"zookeeper": true,', "", "missing required field `zookeeper`"),
        ('"leader"', '"leeder"', "unknown field `leeder`"),
        (
            '"node": "n1"',
            '"node": "n9"',
            "`plan.groups.crm` names n9, which is not in `spec.nodes`",
        ),
        (
            '"lease": 280000000',
            '"lease": 380000000',
            "failure_timeout`: ",
        ),
        ('"schema": 2', '"schema": 7', "has schema 7, but this version of hamgr reads schema 2"),
        ("{", "[", "Expected `object`, got `array`"),
    ],
)
def test_invalid_state_file_error_names_the_key(
    saved: Path, old: str, new: str, reason: str
) -> None:
    saved.write_text(saved.read_text().replace(old, new))
    run = simulate("--from", str(saved), "--crash", "n1")
    assert run.exit_code == 3
    assert reason in run.stderr
    assert str(saved) in run.stderr
    assert "save" in run.stderr


@pytest.mark.parametrize(
    "arguments",
    ["--crash n9", "--then --crash n1", "--crash n1 --then", "--crash n1 --then --then --crash n2"],
)
def test_invalid_command_line_is_a_usage_error(saved: Path, arguments: str) -> None:
    assert simulate("--from", str(saved), *arguments.split()).exit_code == 64


def test_exit_status_is_3_without_agent_and_configuration(tmp_path: Path) -> None:
    run = simulate("--run-dir", str(tmp_path), "--config", str(tmp_path / "none.toml"))
    assert run.exit_code == 3
    assert "the agent is not running" in run.stderr
    assert "cannot query ZooKeeper" in run.stderr


def test_initial_state_is_built_from_agent_status(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    peer = cluster.peer("n1", reports=(GroupReport("crm", 7, 0, False, True),))
    status = cluster.status(cluster.snapshot(peers=(peer, cluster.peer("n3", last_seen_ago=None))))
    text = """
        [cluster]
        name = "crm"
        zookeeper = ["10.0.0.1:2181", "10.0.0.2:2181", "zk.example:2181"]
        key_file = "/etc/hamgr/cluster.key"
        [node.n1]
        addresses = ["10.0.0.1"]
        [node.n2]
        addresses = ["10.0.0.2"]
        [group.crm]
        nodes = ["n1", "n2"]
        vips = ["10.0.0.100/24"]
    """
    monkeypatch.setattr(initial_state.agent, "status", lambda run_dir: status)
    response = {"applied": None, "own": {"revision": 1, "document": text}, "refused": ""}
    monkeypatch.setattr(initial_state.agent, "call", lambda run_dir, request: response)
    state = initial_state.read_live(tmp_path, tmp_path)
    assert state.up == ("n1", "n2")
    assert state.active == {"crm": ("n1",)}
    assert state.leader == "n1"
    assert state.servers == ("n1", "n2", "")
    assert [(item.node, item.failed) for item in state.ineligible] == [("n1", False)]
    file = tmp_path / "state.json"
    initial_state.save(state, file)
    assert initial_state.load_saved(file) == state


def test_prediction_is_deterministic() -> None:
    stages = [[InjectedEvent(kind="isolate", node="n2")], [InjectedEvent(kind="crash", node="n1")]]
    assert msgspec.json.encode(predict(healthy_state(), stages)) == msgspec.json.encode(
        predict(healthy_state(), stages)
    )


@pytest.mark.parametrize("nodes", [2, 3, 5, 7, 9])
def test_initial_state_is_reproduced_for_each_cluster_size(nodes: int) -> None:
    state = healthy_state(nodes)
    voters = tuple(node.name for node in state.spec.nodes)[:7]
    spec = replace(
        state.spec,
        nodes=tuple(replace(node, voter=node.name in voters) for node in state.spec.nodes),
    )
    state = replace(
        state, spec=spec, plan=replace(state.plan, voters=Voters(number=1, names=voters))
    )
    seen = predict(state, [[InjectedEvent(kind="crash", node="n1")]])
    assert (seen.differences, seen.error) == ((), "")
    assert seen.groups[0].after == "n2"


@pytest.mark.parametrize("leader", ["n1", "n3"])
def test_any_leader_is_reproduced_with_a_long_interval(leader: str) -> None:
    state = healthy_state(leader=leader)
    times = replace(timing_for_interval(SECOND), lease_ttl=20 * SECOND)
    plan = replace(state.plan, times=times)
    prediction = predict(replace(state, plan=plan), ())
    assert (prediction.error, prediction.differences) == ("", ())
