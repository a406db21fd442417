"""Test a cluster whose ZooKeeper requires TLS and SASL and protects the records with ACLs."""

import json
import time
from collections.abc import Iterator

import pytest

from tests.integration.lab.harness import (
    EVICTED,
    RELEASED,
    Harness,
    assert_took_over,
    other_node,
    run_operation,
    running_lab,
)
from tests.lab import secure_zookeeper
from tests.lab.config_text import FILE
from tests.lab.lab import Lab
from tests.lab.spec import CLIENT, GROUP
from tests.support import certificates

pytestmark = pytest.mark.nightly


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    with running_lab("sec", secure=True) as lab:
        yield lab


def test_failover_and_switchover_work_with_secure_zookeeper(harness: Harness) -> None:
    holder, successor, since = (
        harness.client.served_by,
        harness.plan["successor"]["node"],
        time.monotonic_ns(),
    )
    harness.lab.crash(holder)
    assert harness.wait_moved_from(holder) == successor
    assert_took_over(harness, successor, holder, since, EVICTED)
    harness.lab.heal()
    crashed = harness.finish()
    assert crashed.nodes == [holder, successor]
    assert crashed.outage().ms < harness.max_failover_ms
    with harness.lab.probe() as client:
        client.wait_served(10, by=[successor])
        third, again = other_node(harness, holder, successor), time.monotonic_ns()
        run_operation(harness, third, "switchover", GROUP, "--to", third)
        moved = harness._replace(client=client)
        assert moved.wait_moved_from(successor) == third
        assert_took_over(moved, third, successor, again, RELEASED)
        assert moved.finish().outage().ms < harness.max_jitter_ms
    assert harness.shared() == 0


def test_commands_use_zookeeper_when_agent_is_down(harness: Harness) -> None:
    holder = harness.client.served_by
    node = other_node(harness, holder)
    harness.lab.stop_agent(node)
    result = harness.lab.hamgr(node, "status", "--json")
    status = json.loads(result.stdout)
    assert (result.returncode, status["source"], status["groups"][0]["holder"]) == (
        1,
        "zookeeper",
        holder,
    )
    target = other_node(harness, holder, node)
    answer = run_operation(harness, node, "switchover", GROUP, "--to", target)
    assert answer["source"] == "zookeeper"
    assert harness.wait_moved_from(holder) == target
    assert f"{holder} is handing over to {target}" in harness.lab.hamgr(node, "history").stdout


def test_doctor_checks_zookeeper_over_tls(harness: Harness) -> None:
    report = json.loads(harness.lab.hamgr("n1", "doctor", "--json").stdout)
    findings = {(finding["check"], finding["severity"]) for finding in report["findings"]}
    assert {severity for check, severity in findings if check in ("servers", "leader")} == {"ok"}
    assert "fault" not in {severity for _, severity in findings}


def test_configuration_with_missing_password_file_is_rejected(harness: Harness) -> None:
    file = harness.lab.directory / "elsewhere.toml"
    text = (harness.lab.directory / FILE).read_text()
    file.write_text(text.replace(secure_zookeeper.PASSWORD, "nowhere"))
    result = harness.lab.hamgr("n1", "config", "apply", "--yes", str(file))
    assert result.returncode != 0
    assert "nowhere: " in result.stdout + result.stderr
    assert "No such file or directory" in result.stdout + result.stderr


def test_wrong_password_is_reported_and_moves_nothing(harness: Harness) -> None:
    holder = harness.client.served_by
    node = other_node(harness, holder)
    lab = harness.lab
    file = lab.directory / secure_zookeeper.PASSWORD
    original = file.read_text()
    lab.stop_agent(node)
    file.write_text("guess\n")
    try:
        lab.nodes[node].start_agent()
        lab.nodes[node].wait_agent()
        lab.nodes[node].wait(
            lambda: zookeeper_error(lab, node) != "", 15, "reports no ZooKeeper error", "agent"
        )
        result = lab.hamgr(node, "status", "--verbose")
        assert f"{node} cannot use ZooKeeper (10.77.1.1" in result.stdout
        assert "rejects the login of user hamgr" in result.stdout
        lab.kill_agent(node)  # A clean shutdown would keep trying to reach ZooKeeper.
        result = lab.hamgr(node, "status", "--json")
        status = json.loads(result.stdout)
        assert (result.returncode, status["source"]) == (3, "nothing")
        assert any(
            "rejects the login of user hamgr" in problem["text"] for problem in status["problems"]
        )
    finally:
        file.write_text(original)
    lab.start_agent(node)
    lab.wait_settled()
    assert harness.finish().nodes == [holder]


def zookeeper_error(lab: Lab, node: str) -> str:
    status = lab.nodes[node].status()
    return status["zookeeper_error"] if status is not None else ""


def test_zookeeper_listens_only_on_tls_and_secrets_are_private(harness: Harness) -> None:
    for name in harness.lab.spec.servers:
        listening = harness.lab.output(name, ["ss", "-Hltn"]).split()
        assert any(field.endswith(f":{secure_zookeeper.PORT}") for field in listening)
        assert not any(field.endswith(":2181") for field in listening)
    private = [
        path
        for path in harness.lab.directory.rglob("*")
        if path.suffix in (".key", ".password") or "store" in path.name or path.name == "jaas.conf"
    ]
    assert len(private) == 1 + 1 + 2 + 3 + 1, "cluster key, password, 2 keys, 3 stores, users"
    assert [str(path) for path in private if path.stat().st_mode & 0o77] == []
    assert f"{certificates.CA}.pem" in (harness.lab.directory / FILE).read_text()
    assert CLIENT in harness.lab.spec.hosts
