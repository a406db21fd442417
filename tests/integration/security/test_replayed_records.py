"""Copies of authentic records have no effect, in the same cluster or in a later one."""

import json
import threading
from collections.abc import Callable

import pytest
from kazoo.security import OPEN_ACL_UNSAFE, make_acl

from tests.integration.field.support import WAIT_S, wait_until
from tests.integration.security.intruder import (
    Intruder,
    agent_status,
    apply,
    erase_state,
    holder,
    intruding,
    set_up_again,
    succeed,
    undisturbed,
    wait_rejected,
)
from tests.lab.lab import Lab
from tests.lab.spec import CLIENT, GROUP, address

pytestmark = pytest.mark.nightly


def with_hook(lab: Lab) -> Callable[[str], str]:
    """Return an edit that adds a clone whose start creates the file `marker`."""
    return lambda text: (
        f'{text}\n[group.old]\nmode = "clone"\nnodes = ["n1", "n2", "n3"]\n'
        f'[[group.old.service]]\nname = "old"\nstart = "/usr/bin/touch {lab.directory}/marker"\n'
        'stop = "/usr/bin/true"\n'
    )


def obsolete_configuration(lab: Lab, intruder: Intruder) -> tuple[bytes, int]:
    """Apply a configuration with a hook and then one without. Return the first one's znode."""
    added = apply(lab, with_hook(lab))
    assert added.returncode == 0, added.stdout + added.stderr
    old = intruder.copy("config")
    wait_until((lab.directory / "marker").exists, "the hook has run")
    assert apply(lab).returncode == 0
    (lab.directory / "marker").unlink()
    return old


def assert_hook_is_unknown(lab: Lab, node: str) -> None:
    assert [group["name"] for group in agent_status(lab, node)["spec"]["groups"]] == [GROUP]
    assert not (lab.directory / "marker").exists()


def test_executed_request_cannot_be_submitted_again(lab: Lab, intruder: Intruder) -> None:
    known = {*intruder.zk.get_children(intruder.at("requests"))}
    copies: dict[str, tuple[bytes, int]] = {}
    target = next(node for node in lab.nodes if node != holder(lab))

    def copy_open_request() -> bool:
        for name in {*intruder.zk.get_children(intruder.at("requests"))} - known:
            data, version = intruder.copy(f"requests/{name}")
            if (json.loads(data)["record"] or {}).get("state") == "open":
                copies[f"requests/{name}"] = (data, version)
        return bool(copies)

    # Without permission to write it, the leader cannot answer before the copy is made.
    plan = intruder.at("plan")
    intruder.zk.set_acls(plan, [make_acl("world", "anyone", read=True, admin=True)])
    command = threading.Thread(target=lab.hamgr, args=(target, "standby", target, "--yes"))
    command.start()
    try:
        wait_until(copy_open_request, "the request is stored")
    finally:
        intruder.zk.set_acls(plan, OPEN_ACL_UNSAFE)
        command.join()
    wait_until(lambda: target in intruder.get("plan")["standby"], "the request is executed")
    # An agent that was denied a write needs a few seconds to notice the restored ACL.
    wait_until(lambda: not lab.hamgr(target, "resume", target, "--yes").returncode, "resume works")
    lab.wait_settled()
    ((path, (data, version)),) = copies.items()
    with undisturbed(lab):
        intruder.replay(path, data, version)
        wait_rejected(lab, path, target, repaired=True)
        assert intruder.get("plan")["standby"] == []


def test_earlier_plan_is_rejected_by_a_node_without_state(lab: Lab, intruder: Intruder) -> None:
    old, before = intruder.copy("plan"), holder(lab)
    succeed(lab, before, "switchover", GROUP, "--yes")
    lab.wait_settled()
    active = holder(lab)
    lab.stop_agent(before)
    erase_state(lab, before)
    intruder.replay("plan", *old)
    lab.start_agent(before)
    wait_rejected(lab, "plan")
    snapshot = wait_until(lambda: agent_status(lab, before)["snapshot"], "the agent has started")
    assert snapshot["plan"] is None
    wait_until(lambda: lab.hamgr(active, "rebuild", "--yes").returncode == 0, "rebuild succeeds")
    lab.wait_settled()
    assert holder(lab) == active


def test_replaced_node_does_not_adopt_an_earlier_configuration(
    lab: Lab, intruder: Intruder
) -> None:
    old = obsolete_configuration(lab, intruder)
    revision = intruder.get("config")["revision"]
    node = next(node for node in lab.nodes if node != holder(lab))
    lab.stop_agent(node)
    erase_state(lab, node)
    config = intruder.at("config")
    only_intruder = make_acl("ip", address(CLIENT, 1), all=True)
    intruder.zk.set_acls(config, [only_intruder, make_acl("world", "anyone", read=True)])
    try:
        intruder.put("config", old[0])
        lab.start_agent(node)
        wait_rejected(lab, "config", node, repaired=False)
        assert_hook_is_unknown(lab, node)
    finally:
        intruder.zk.set_acls(config, OPEN_ACL_UNSAFE)
    wait_rejected(lab, "config", node, repaired=True)
    lab.wait_settled(2 * WAIT_S)
    assert_hook_is_unknown(lab, node)
    wait_until(
        lambda: (
            {agent_status(lab, name)["process"]["config_revision"] for name in lab.nodes}
            == {revision}
        ),
        "every node uses the newest revision",
    )


def test_new_cluster_does_not_adopt_the_configuration_of_a_former_one(lab: Lab) -> None:
    with intruding(lab) as intruder:
        lab.wait_settled()
        old = obsolete_configuration(lab, intruder)
        set_up_again(lab, intruder)
        leader = intruder.get("leader")["node"]
        with undisturbed(lab):
            intruder.replay("config", *old)
            wait_rejected(lab, "config", leader, repaired=True)
    for node in lab.nodes:
        assert_hook_is_unknown(lab, node)
