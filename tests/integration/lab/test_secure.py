"""A cluster whose ZooKeeper wants certificates, a user and its password, and lets nobody else
write."""

import json
import os
import sys
import time
from collections.abc import Iterator

import pytest

from hamgr.lab import certificates, secured
from hamgr.lab.document import FILE
from hamgr.lab.lab import Lab
from hamgr.lab.spec import CLIENT, GROUP
from tests.integration.lab.harness import (
    EVICTED,
    MAX_FAILOVER_MS,
    MAX_JITTER_MS,
    RELEASED,
    Harness,
    assert_took_over,
    other_node,
    run_operation,
    running_lab,
)

pytestmark = [
    pytest.mark.lab,
    pytest.mark.long,
    pytest.mark.skipif(os.geteuid() != 0, reason="needs root"),
]

UNAUTHENTICATED = """
import json, sys
from kazoo.client import KazooClient
from kazoo.exceptions import NoAuthError
from kazoo.security import OPEN_ACL_UNSAFE
hosts, files, root = sys.argv[1:]
zk = KazooClient(hosts=hosts, use_ssl=True, ca=f"{files}/ca.pem", certfile=f"{files}/client.pem",
                 keyfile=f"{files}/client.key")
zk.start()
def below(path):
    return [path, *(one for name in zk.get_children(path) for one in below(f"{path}/{name}"))]
def outcome(what, *words):
    try:
        what(*words)
        return "done"
    except NoAuthError:
        return "denied"
said = {}
for path in below(root):
    said[path] = [outcome(zk.set, path, b"{}"), outcome(zk.create, f"{path}/intruder", b"{}"),
                  outcome(zk.set_acls, path, OPEN_ACL_UNSAFE)]
    if not zk.get_children(path):
        said[path].append(outcome(zk.delete, path))
zk.stop()
print(json.dumps(said))
"""


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    with running_lab("sec", secure=True) as whole:
        yield whole


def test_a_crash_and_a_switchover_go_as_they_do_elsewhere(harness: Harness) -> None:
    owner, successor, since = (
        harness.client.served_by,
        harness.plan["successor"]["node"],
        time.monotonic_ns(),
    )
    harness.lab.crash(owner)
    assert harness.wait_moved_from(owner) == successor
    assert_took_over(harness, successor, owner, since, EVICTED)
    harness.lab.heal()
    crashed = harness.finish()
    assert crashed.nodes == [owner, successor]
    assert crashed.outage().ms < MAX_FAILOVER_MS
    with harness.lab.probe() as client:
        client.wait_served(10, by=[successor])
        third, again = other_node(harness, owner, successor), time.monotonic_ns()
        run_operation(harness, third, "switchover", GROUP, "--to", third)
        moved = harness._replace(client=client)
        assert moved.wait_moved_from(successor) == third
        assert_took_over(moved, third, successor, again, RELEASED)
        assert moved.finish().outage().ms < MAX_JITTER_MS
    assert harness.shared() == 0


def test_commands_go_to_zookeeper_themselves_when_the_agent_is_down(harness: Harness) -> None:
    owner = harness.client.served_by
    node = other_node(harness, owner)
    harness.lab.stop_agent(node)
    done = harness.lab.hamgr(node, "status", "--json")
    survey = json.loads(done.stdout)
    assert (done.returncode, survey["source"], survey["groups"][0]["holder"]) == (
        1,
        "zookeeper",
        owner,
    )
    target = other_node(harness, owner, node)
    answer = run_operation(harness, node, "switchover", GROUP, "--to", target)
    assert answer["source"] == "zookeeper"
    assert harness.wait_moved_from(owner) == target
    assert f"{owner} is handing over to {target}" in harness.lab.hamgr(node, "history").stdout


def test_the_doctor_asks_zookeepers_servers_by_tls(harness: Harness) -> None:
    told = json.loads(harness.lab.hamgr("n1", "doctor", "--json").stdout)
    found = {(one["check"], one["severity"]) for one in told["findings"]}
    assert {severity for check, severity in found if check in ("servers", "leader")} == {"ok"}
    assert "fault" not in {severity for _, severity in found}


def test_who_has_no_user_reads_every_record_and_writes_none(harness: Harness) -> None:
    lab = harness.lab
    hosts = f"10.77.1.11:{secured.PORT}"
    said = json.loads(
        lab.output(
            "n1", [sys.executable, "-c", UNAUTHENTICATED, hosts, str(lab.directory), "/hamgr"]
        )
    )
    root = f"/hamgr/{lab.spec.name}"
    assert set(said) >= {
        root,
        f"{root}/plan",
        f"{root}/leader",
        f"{root}/members/n1",
        f"{root}/sessions/n2",
        f"{root}/history/1",
    }
    assert {path: words for path, words in said.items() if set(words) != {"denied"}} == {}
    assert len(said[f"{root}/plan"]) == 4, "written to, put below, opened and deleted"


def test_a_document_whose_files_are_missing_is_not_applied(harness: Harness) -> None:
    file = harness.lab.directory / "elsewhere.toml"
    text = (harness.lab.directory / FILE).read_text()
    file.write_text(text.replace(secured.PASSWORD, "nowhere"))
    done = harness.lab.hamgr("n1", "config", "apply", "--yes", str(file))
    assert done.returncode != 0
    assert "zookeeper.password_file: " in done.stdout + done.stderr
    assert "nowhere: cannot be read: No such file or directory" in done.stdout + done.stderr


def test_an_agent_with_a_wrong_password_says_so_and_nothing_moves(harness: Harness) -> None:
    owner = harness.client.served_by
    node = other_node(harness, owner)
    lab = harness.lab
    file = lab.directory / secured.PASSWORD
    right = file.read_text()
    lab.stop_agent(node)
    file.write_text("guess\n")
    try:
        lab.nodes[node].start_agent()
        lab.nodes[node].wait_agent()
        lab.nodes[node].wait(lambda: refusal(lab, node) != "", 15, "is let in", "agent")
        done = lab.hamgr(node, "status")
        assert "ZooKeeper rejects this node (10.77.1.1" in done.stdout
        assert "does not let user hamgr in: password_file must hold" in done.stdout
        lab.kill_agent(node)  # in order it would try to leave for a while
        done = lab.hamgr(node, "status", "--json")
        asked = json.loads(done.stdout)
        assert (done.returncode, asked["source"]) == (3, "nothing")
        assert any("does not let user hamgr in" in problem["text"] for problem in asked["problems"])
    finally:
        file.write_text(right)
    lab.start_agent(node)
    lab.wait_settled()
    assert harness.finish().nodes == [owner]


def refusal(lab: Lab, node: str) -> str:
    status = lab.nodes[node].status()
    return status["zookeeper_error"] if status is not None else ""


def test_nothing_listens_without_tls_and_secrets_are_root_s(harness: Harness) -> None:
    for name in harness.lab.spec.servers:
        listening = harness.lab.output(name, ["ss", "-Hltn"]).split()
        assert any(word.endswith(f":{secured.PORT}") for word in listening)
        assert not any(word.endswith(":2181") for word in listening)
    private = [
        path
        for path in harness.lab.directory.rglob("*")
        if path.suffix in (".key", ".password") or "store" in path.name or path.name == "jaas.conf"
    ]
    assert len(private) == 1 + 1 + 5 + 3 + 1, "cluster key, password, 5 keys, 3 stores, users"
    assert [str(path) for path in private if path.stat().st_mode & 0o77] == []
    assert f"{certificates.CA}.pem" in (harness.lab.directory / FILE).read_text()
    assert CLIENT in harness.lab.spec.hosts
