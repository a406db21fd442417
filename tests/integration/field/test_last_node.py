"""The last surviving node runs alone, and the others return, as the manual describes it."""

import json
import re
import shlex
from pathlib import Path

import pytest

from tests.integration.field.support import active_nodes, cluster_status, field_lab, wait_until
from tests.lab.lab import Lab
from tests.lab.spec import CLIENT, VIP

pytestmark = pytest.mark.nightly


PAGE = Path(__file__).parents[3] / "docs/how-to/recover-last-node.md"
START, STATUS, FINISH, FINAL_STATUS, HISTORY = (
    shlex.split(line)[1:] for line in re.findall(r"^    (hamgr .*)$", PAGE.read_text(), re.M)
)
LOST = ("n2", "n3")


def attempt(lab: Lab, command: list[str], node: str = "n1") -> dict:
    result = lab.hamgr(node, *command, "--yes", "--json")
    assert result.stdout, result.stderr
    return json.loads(result.stdout)


def succeed(lab: Lab, command: list[str], node: str = "n1") -> None:
    answer = attempt(lab, command, node)
    assert answer["state"] == "done", answer


def snapshot(lab: Lab, node: str) -> dict:
    return wait_until(lambda: (lab.nodes[node].status() or {}).get("snapshot"), f"{node} runs")


def epoch(lab: Lab, node: str) -> int:
    return snapshot(lab, node)["groups"][0]["epoch"]


def wait_active(lab: Lab, *nodes: str) -> None:
    wait_until(lambda: active_nodes(lab, "app") == list(nodes), f"app is active on {nodes}")


def problems(lab: Lab, node: str) -> dict[str, str]:
    return {
        problem["code"]: f"{problem['text']}; {problem['remedy']}"
        for problem in cluster_status(lab, node)["problems"]
    }


def wait_yielded(lab: Lab, *nodes: str) -> None:
    for node in nodes:
        wait_until(lambda node=node: "recovery" in problems(lab, node), f"{node} yields")


def wait_zookeeper(lab: Lab) -> None:
    for node in lab.nodes.values():
        node.wait_zookeeper()


def finish(lab: Lab) -> None:
    """Finish the recovery as soon as the survivor has reconnected to ZooKeeper."""
    wait_zookeeper(lab)
    answer = wait_until(
        lambda: (result := attempt(lab, FINISH))["state"] != "refused" and result, "the finish"
    )
    assert answer["state"] == "done", answer
    lab.wait_settled(60)


@pytest.mark.affected
def test_survivor_runs_alone_and_keeps_its_group_while_the_others_return():
    with field_lab("last") as lab:
        assert attempt(lab, START)["state"] == "refused", "the cluster is intact"
        wait_until(lambda: attempt(lab, ["switchover", "app"])["state"] == "done", "a switchover")
        before = max(epoch(lab, node) for node in lab.nodes)
        lab.crash(*LOST)
        wait_until(lambda: "hamgr recover" in problems(lab, "n1").get("no_quorum", ""), "the hint")
        assert active_nodes(lab, "app") == []
        assert attempt(lab, START[:-2])["state"] == "refused", "n3 is not confirmed"
        assert lab.hamgr("n1", *START).returncode != 0, "nobody has confirmed the warning"
        lab.output(CLIENT, ["ip", "address", "add", f"{VIP}/32", "dev", "ring1"])
        answer = attempt(lab, START)
        assert answer["state"] == "refused" and VIP in answer["reason"]
        lab.output(CLIENT, ["ip", "address", "del", f"{VIP}/32", "dev", "ring1"])

        succeed(lab, START)
        with lab.probe() as client:
            assert client.wait_served(60) == "n1"
        assert lab.hamgr("n1", *STATUS).returncode == 1 and "recovery" in problems(lab, "n1")
        assert attempt(lab, FINISH)["state"] == "refused"
        first = epoch(lab, "n1")
        assert first > before

        lab.kill_agent("n1")
        wait_until(lambda: lab.nodes["n1"].agent_pid() is None, "the agent has ended")
        lab.start_agent("n1")
        wait_active(lab, "n1")
        second = epoch(lab, "n1")
        assert second > first
        assert "RECOVERING" in lab.hamgr("n1", "history", "--local", "--json").stdout

        with lab.watch() as watcher:
            lab.boot(*LOST)
            wait_yielded(lab, *LOST)
            finish(lab)
            assert [tenure.node for tenure in watcher.tenures(VIP)] == ["n1"]
        assert epoch(lab, "n1") == second
        wait_until(lambda: lab.hamgr("n2", *FINAL_STATUS).returncode == 0, "the status is healthy")
        assert "n2, n3" in lab.hamgr("n2", *HISTORY, "-n", "100").stdout
        assert snapshot(lab, "n2")["voters"] == ["n1", "n2", "n3"]
        lab.crash("n1")
        wait_until(lambda: active_nodes(lab, "app"), "the group fails over")


def test_majority_that_returned_unseen_yields_to_the_survivor_for_good():
    with field_lab("unseen") as lab:
        lab.crash("n1", *LOST)
        lab.boot("n1")
        snapshot(lab, "n1")
        succeed(lab, START)
        wait_active(lab, "n1")
        held = epoch(lab, "n1")

        lab.isolate("n1")
        lab.boot(*LOST)
        wait_until(lambda: len(active_nodes(lab, "app")) == 2, "the documented split brain", 120)
        lab.heal_network()
        wait_active(lab, "n1")
        wait_yielded(lab, *LOST)

        lab.isolate("n1")
        for node in LOST:
            lab.stop_agent(node)
            lab.start_agent(node)
        for node in LOST:
            wait_until(
                lambda node=node: snapshot(lab, node)["zookeeper_reason"][0] == "ZK_PLAN_OUTDATED",
                f"{node} refuses the old plan",
            )
        assert active_nodes(lab, "app") == ["n1"]
        lab.heal_network()
        finish(lab)
        assert epoch(lab, "n1") == held


def test_others_rebuild_if_the_survivor_is_lost_and_it_rejoins_later():
    with field_lab("lost") as lab:
        lab.crash(*LOST)
        wait_until(lambda: "no_quorum" in problems(lab, "n1"), "n1 is alone")
        wait_until(lambda: attempt(lab, START)["state"] == "done", "the recovery starts")
        wait_active(lab, "n1")
        held = epoch(lab, "n1")
        lab.boot(*LOST)
        wait_yielded(lab, *LOST)
        lab.crash("n1")
        rebuild = ["rebuild", "--down", "n1"]
        wait_until(lambda: attempt(lab, rebuild, "n2")["state"] == "done", "the rebuild")
        (holder,) = wait_until(lambda: active_nodes(lab, "app"), "the group starts")
        assert epoch(lab, holder) > held
        with lab.watch() as watcher:
            lab.boot("n1")
            lab.wait_settled(90)
            assert [tenure.node for tenure in watcher.tenures(VIP)] == [holder]
