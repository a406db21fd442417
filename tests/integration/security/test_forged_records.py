"""Records that were written without the cluster key have no effect, and are reported."""

import json

import pytest
from kazoo.security import OPEN_ACL_UNSAFE, make_acl

from hamgr.config.keys import new_key
from tests.integration.field.support import active_nodes, cluster_status, wait_until
from tests.integration.security.intruder import (
    Intruder,
    agent_status,
    apply,
    holder,
    succeed,
    undisturbed,
    wait_rejected,
)
from tests.lab.config_text import KEY
from tests.lab.lab import Lab
from tests.lab.spec import CLIENT, GROUP, address

pytestmark = pytest.mark.nightly


HUGE = 2**62 - 2


def rejection_texts(lab: Lab, node: str) -> str:
    status = cluster_status(lab, node)
    assert status["health"] == "degraded"
    return "\n".join(
        f"{problem['text']}; {problem['remedy']}"
        for problem in status["problems"]
        if problem["code"] == "record_rejected"
    )


@pytest.mark.affected
def test_forged_requests_are_reported_and_removed(lab: Lab, intruder: Intruder) -> None:
    with undisturbed(lab) as active:
        incarnation = intruder.get(f"members/{active}")["incarnation"]
        fence = {"id": "f", "kind": "fence", "node": active, "incarnation": incarnation}
        intruder.put("requests/empty", None)
        intruder.put("requests/plain", json.dumps(fence).encode())
        intruder.forge("requests/fence", fence)
        intruder.forge("requests/move", {"id": "m", "kind": "switchover", "group": GROUP})
        for name in ("empty", "plain", "fence", "move"):
            wait_rejected(lab, f"requests/{name}", active, repaired=True)
            assert not intruder.exists(f"requests/{name}")
        assert "requests/empty" in rejection_texts(lab, active)


def test_command_with_another_key_changes_nothing(lab: Lab, intruder: Intruder) -> None:
    key, file = lab.directory / "own.key", lab.directory / "own.toml"
    new_key(key)
    text = lab.nodes["n1"].configuration.read_text()
    file.write_text(text.replace(str(lab.directory / KEY), str(key)))
    with undisturbed(lab):
        result = lab.hamgr(
            CLIENT, "maintenance", "on", "--yes", "--run-dir", "/nonexistent", "--config", str(file)
        )
        assert result.returncode == 3 and "key" in result.stdout + result.stderr
        assert intruder.get("plan")["groups"][GROUP]["maintenance"] == "off"


def test_forged_plan_starts_nothing_and_rebuild_replaces_it(lab: Lab, intruder: Intruder) -> None:
    with undisturbed(lab) as active:
        plan = intruder.get("plan")
        group = plan["groups"][GROUP]
        group["holder"], group["successor"] = group["successor"], None
        plan["voters"]["names"] = []
        intruder.forge("plan", plan | {"revision": HUGE})
        wait_rejected(lab, "plan")
        assert "'plan'" in rejection_texts(lab, active)
        succeed(lab, active, "rebuild", "--yes")
        assert intruder.get("plan")["revision"] < 2**32
    succeed(lab, active, "switchover", GROUP, "--yes")
    assert holder(lab) != active


@pytest.mark.parametrize(
    ("path", "data"), [("leader", b"junk"), ("", None)], ids=["leader", "root"]
)
def test_rebuild_replaces_a_damaged_record(
    lab: Lab, intruder: Intruder, path: str, data: bytes | None
) -> None:
    with undisturbed(lab) as active:
        intruder.put(path, data)
        wait_rejected(lab, path)
        succeed(lab, active, "rebuild", "--yes")
    assert all(path not in agent_status(lab, node)["rejected_records"] for node in lab.nodes)


def test_rebuild_removes_records_that_name_an_unknown_key(lab: Lab, intruder: Intruder) -> None:
    """Agents leave such records alone, because a peer may have a key that they lack."""
    with undisturbed(lab) as active:
        config = intruder.get("config")
        paths = ("config", f"members/{active}", "requests/key")
        for path in paths:
            intruder.forge(path, {}, key="00000000")
            wait_rejected(lab, path, active, repaired=False)
        succeed(lab, active, "rebuild", "--yes")
        wait_until(lambda: intruder.exists("config") and intruder.get("config"), "config is back")
        wait_until(lambda: intruder.exists(f"members/{active}"), "the member record is back")
        assert intruder.get("config")["document"] == config["document"]
        assert not intruder.exists("requests/key")


def test_plan_that_is_hidden_from_the_holder_yields_no_second_holder(
    lab: Lab, intruder: Intruder
) -> None:
    active = holder(lab)
    successor = intruder.get("plan")["groups"][GROUP]["successor"]
    succeed(lab, active, "maintenance", "on", "--yes")
    readers = [host for host in (*lab.nodes, CLIENT) if host != active]
    intruder.zk.set_acls(
        intruder.at("plan"), [make_acl("ip", address(host, 1), all=True) for host in readers]
    )
    try:
        plan = intruder.get("plan")
        epoch = plan["groups"][GROUP]["max_epoch"] + 1
        plan["groups"][GROUP].update(
            holder=successor | {"epoch": epoch}, max_epoch=epoch, maintenance="off"
        )
        intruder.forge("plan", plan | {"revision": plan["revision"] + 1})
        wait_rejected(lab, "plan", *(node for node in lab.nodes if node != active))
        assert active_nodes(lab, GROUP) == [active]
    finally:
        intruder.zk.set_acls(intruder.at("plan"), OPEN_ACL_UNSAFE)
    succeed(lab, successor["node"], "rebuild", "--yes")
    wait_until(lambda: agent_status(lab, active)["snapshot"]["zookeeper"], "the plan is readable")
    succeed(lab, active, "maintenance", "off", "--yes")
    assert holder(lab) == active


def test_forged_member_records_are_replaced_by_their_nodes(lab: Lab, intruder: Intruder) -> None:
    with undisturbed(lab) as active:
        for node in lab.nodes:
            path, file = f"members/{node}", lab.nodes[node].state_dir / "incarnation.json"
            member, saved = intruder.get(path), file.read_text()
            change = {"state": "dead"} if node == active else {"incarnation": HUGE + 1}
            intruder.forge(path, member | change)
            wait_rejected(lab, path, node, repaired=True)
            assert (intruder.get(path), file.read_text()) == (member, saved)
        intruder.forge("members/n9", member)
        wait_until(lambda: not intruder.exists("members/n9"), "the unknown member is removed")


def test_deleted_member_and_leader_records_are_written_again(lab: Lab, intruder: Intruder) -> None:
    with undisturbed(lab):
        paths = ("leader", *(f"members/{node}" for node in lab.nodes))
        for path in paths:
            intruder.zk.delete(intruder.at(path))
        wait_until(lambda: all(map(intruder.exists, paths)), "the records are back")


def test_forged_configuration_does_not_affect_the_revision(lab: Lab, intruder: Intruder) -> None:
    with undisturbed(lab):
        config, leader = intruder.get("config"), intruder.get("leader")["node"]
        document = config["document"].replace('"5s"', '"6s"')
        intruder.forge("config", config | {"revision": HUGE, "document": document})
        wait_rejected(lab, "config", leader, repaired=True)
        assert intruder.get("config")["document"] == config["document"]
        changed = apply(lab, lambda text: text.replace('interval = "5s"', 'interval = "7s"'))
        assert changed.returncode == 0, changed.stdout
        assert intruder.get("config")["revision"] == config["revision"] + 1
        assert apply(lab).returncode == 0


def test_forged_attributes_and_fence_tests_are_not_used(lab: Lab, intruder: Intruder) -> None:
    with undisturbed(lab):
        succeed(lab, "n1", "attribute", "n1", "rack", "a")
        wait_until(lambda: intruder.exists("attributes/n1"), "the attribute is stored")
        record = intruder.get("attributes/n1")
        record["forever"]["rack"], record["by"]["forever"]["rack"] = "$(id)", [2**58, "n1"]
        intruder.forge("attributes/n1", record)
        intruder.forge("fence-tests/n1", {"at": "2026-01-01T00:00:00+00:00", "by": "n2"})
        wait_rejected(lab, "attributes/n1", "n2", repaired=True)
        wait_rejected(lab, "fence-tests/n1", "n2", repaired=True)
        wait_until(lambda: intruder.exists("attributes/n1"), "the attributes are restored")
        assert intruder.get("attributes/n1")["forever"] == {"rack": "a"}
        assert "$(id)" not in succeed(lab, "n2", "attribute", "n1")
        assert agent_status(lab, "n2")["fence_tests"].get("n1") is None


def test_forged_history_is_not_shown(lab: Lab, intruder: Intruder) -> None:
    intruder.forge("history/999999999999", {"revision": 1, "by": "n1", "lines": ["FORGED"]})
    output = succeed(lab, "n1", "history", "--last", "1")
    assert "plan" in output and "FORGED" not in output
    intruder.zk.delete(intruder.at("history/999999999999"))
