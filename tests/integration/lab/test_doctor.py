"""Test `hamgr doctor` on healthy and broken lab clusters."""

import json
from collections.abc import Iterator
from typing import Any

import pytest

from tests.integration.lab.harness import running_lab
from tests.integration.lab.services import wait
from tests.lab.lab import Lab

pytestmark = pytest.mark.nightly


LOCAL, CUT, SERVERLESS = "n1", "n3", "n2"
LOSS_PERCENT = 30
"""High enough that 100 heartbeats reliably reveal the loss on each ring."""


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    with running_lab("doc", secure=True) as lab:
        yield lab


def doctor(lab: Lab, node: str = LOCAL) -> tuple[int, dict[str, Any]]:
    result = lab.hamgr(node, "doctor", "--json")
    assert result.returncode < 4, result.stdout + result.stderr
    return result.returncode, json.loads(result.stdout)


def findings(report: dict[str, Any], severity: str) -> set[tuple[str, str]]:
    return {
        (finding["check"], finding["where"])
        for finding in report["findings"]
        if finding["severity"] == severity
    }


@pytest.mark.timeout(600)
def test_doctor_reports_exactly_the_injected_faults(lab: Lab) -> None:
    lab.hamgr(LOCAL, "status", "--wait", "60")
    for node in lab.nodes:
        code, report = doctor(lab, node)
        assert (code, findings(report, "fault"), findings(report, "unknown")) == (1, set(), set())
        assert ("fsync", "10.77.1.11:2281") in findings(report, "warning"), "the lab disables fsync"
        assert ("requirements", "cluster") in findings(report, "ok")
    try:
        lab.lose(LOSS_PERCENT)
        lab.cut(CUT, ring=2)
        lab.zookeeper_down(SERVERLESS)
        expected = {
            ("requirements", "ring_down/2"),
            ("requirements", "zookeeper_server_stopped/10.77.1.12:2281"),
            ("servers", "10.77.1.12:2281"),
            ("loss", "n2, ring 1"),
            ("loss", "n2, ring 2"),
            ("loss", "n3, ring 1"),
        }
        # On a busy machine, one run of the command with its TLS handshakes takes most of a minute.
        wait(
            lambda: findings(doctor(lab)[1], "fault") - _election_findings(lab) == expected,
            within_s=180,
        )
        assert doctor(lab)[0] == 2
        output = lab.hamgr(LOCAL, "doctor").stdout
        assert "FAULT  requirements: ring_down/2: " in output
    finally:
        lab.heal()


def test_doctor_detects_arp_ignore(lab: Lab) -> None:
    (link,) = {where for check, where in findings(doctor(lab)[1], "ok") if check == "arp"}
    setting = f"net.ipv4.conf.{link}.arp_ignore"
    lab.output(LOCAL, ["sysctl", "-qw", f"{setting}=8"])
    try:
        assert ("arp", link) in findings(doctor(lab)[1], "fault")
        assert f"`sysctl {setting}=1`" in " ".join(lab.hamgr(LOCAL, "doctor").stdout.split())
    finally:
        lab.output(LOCAL, ["sysctl", "-qw", f"{setting}=0"])


def test_doctor_runs_remaining_checks_without_agent(lab: Lab) -> None:
    lab.wait_settled()
    lab.stop_agent(CUT)
    try:
        code, report = doctor(lab, CUT)
        assert (code, report["node"], report["agent"]) == (3, CUT, False)
        assert findings(report, "fault") == set()
        assert {check for check, _ in findings(report, "unknown")} == {
            "configuration in use",
            "requirements",
            "key in use",
            "key on all nodes",
            "rings",
            "loss",
            "wall clock",
            "connected",
            "real time",
            "deadman",
        }
        assert ("servers", "10.77.1.11:2281") in findings(report, "ok")
        code, report = doctor(lab)
        faults = {
            item for item in findings(report, "fault") if item[0] != "loss"
        }  # The loss statistics cover the last minute and include earlier tests.
        assert code == 2 and ("requirements", f"node_offline/{CUT}") in faults
    finally:
        lab.start_agent(CUT)
        lab.wait_settled()


def test_doctor_reports_zookeeper_server_without_quorum(lab: Lab) -> None:
    lab.wait_settled()
    try:
        for name in ("n2", "n3"):
            lab.zookeeper_down(name)
        wait(
            lambda: (
                {("servers", "10.77.1.11:2281"), ("leader", "ensemble")}
                <= findings(doctor(lab)[1], "fault")
            )
        )
        assert doctor(lab)[0] == 2
    finally:
        lab.zookeeper_up()
    lab.wait_settled()


def _election_findings(lab: Lab) -> set[tuple[str, str]]:
    """Return the findings that a ZooKeeper election can cause briefly. Tests ignore them."""
    return (
        {("connected", node) for node in lab.nodes}
        | {("leader", "ensemble"), ("requirements", "zookeeper_unavailable")}
        | {("servers", f"10.77.1.1{number}:2281") for number in (1, 3)}
    )
