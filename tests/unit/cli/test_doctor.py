"""The output and exit status of `hamgr doctor`. For the checks, see tests/unit/admin/doctor."""

import json
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest
from click.testing import CliRunner, Result
from msgspec.structs import replace

from hamgr.admin.doctor.facts import Clock, Disk, Facts, Missing
from hamgr.admin.doctor.finding import DoctorFinding, FindingSeverity
from hamgr.admin.doctor.registry import examine
from hamgr.cli import doctor
from hamgr.cli.main import main
from tests.unit.admin.doctor.healthy_facts import agent, facts
from tests.unit.config.files import GOOD

pytestmark = pytest.mark.quick


AGENT = agent()
TEXT = """\
doctor on n2, cluster crm, agent pid 812

FAULT  state directory: /S: only 4 KiB are free,
    so the agent cannot restart
    remedy: free some space
NOTE  clock rate: clock: not synchronised

fault: 1 fault, 1 note, 1 ok"""


def run(monkeypatch: pytest.MonkeyPatch, collected: Facts, *args: str) -> Result:
    monkeypatch.setattr(
        "hamgr.admin.doctor.collect.gather.collect_facts", lambda config, agent: collected
    )
    return CliRunner().invoke(main, ["doctor", *args])


def test_findings_are_listed_worst_first_with_their_remedies() -> None:
    findings = [
        DoctorFinding(severity=FindingSeverity.OK, check="key file", where="/K", what="valid"),
        DoctorFinding(
            severity=FindingSeverity.NOTE,
            check="clock rate",
            where="clock",
            what="not synchronised",
        ),
        DoctorFinding(
            severity=FindingSeverity.FAULT,
            check="state directory",
            where="/S",
            what="only 4 KiB are free, so the agent cannot restart",
            remedy="free some space",
        ),
    ]
    assert doctor.render(facts(), findings, FindingSeverity.FAULT, False, width=50).plain == TEXT
    full = doctor.render(facts(), findings, FindingSeverity.FAULT, True).plain
    assert full.index("FAULT") < full.index("NOTE") < full.index("OK  key file: /K: valid")


def test_identical_findings_are_merged(monkeypatch: pytest.MonkeyPatch) -> None:
    lines = run(monkeypatch, facts(agent=Missing("it is down"))).output.splitlines()
    assert lines[0] == "doctor on n2, without an agent: it is down"
    [line] = [line for line in lines if line.startswith("UNKNOWN")]
    assert "rings, loss, connected" in line and line.endswith("it is down")


@pytest.mark.parametrize(
    ("changes", "status", "overall"),
    [
        ({}, 0, "ok"),
        ({"clock": Clock(slew=0.0, synchronised=False)}, 0, "note"),
        ({"disk": Disk(path="S", free=9 << 20)}, 1, "warning"),
        ({"disk": Disk(path="S", free=0), "agent": Missing("none")}, 2, "fault"),
        ({"disk": Disk(path="S", free=9 << 20), "agent": Missing("none")}, 3, "unknown"),
    ],
)
def test_exit_status_and_json(
    monkeypatch: pytest.MonkeyPatch, changes: dict[str, Any], status: int, overall: str
) -> None:
    collected = facts(**changes)
    result = run(monkeypatch, collected, "--json")
    payload = json.loads(result.output)
    assert (result.exit_code, payload["result"]) == (status, overall)
    assert (payload["schema"], payload["node"], payload["cluster"]) == (2, "n2", "crm")
    assert payload["agent"] is ("agent" not in changes)
    assert payload["findings"] == msgspec.to_builtins(examine(collected))
    assert run(monkeypatch, collected).output.splitlines()[-1].startswith(f"{overall}: ")
    assert {*doctor.EXIT} == {*FindingSeverity}


@pytest.mark.ci
def test_agents_configuration_file_overrides_the_option(
    tmp_path: Path, agent: Callable[[bytes], Path]
) -> None:
    config, other = tmp_path / "hamgr.toml", tmp_path / "other.toml"
    text = GOOD.replace("/etc/hamgr/cluster.key", str(tmp_path / "key"))
    config.write_text(re.sub(r"10\.0\.0\.(\d+):2181", r"127.0.0.\1:1", text))
    other.write_text("[cluster]\n")
    response = {
        "status": replace(
            AGENT, process=replace(AGENT.process, config=str(config), state_dir=str(tmp_path))
        )
    }
    run_dir = agent(msgspec.json.encode(response) + b"\n")
    result = CliRunner().invoke(
        main, ["doctor", "--json", "--run-dir", str(run_dir), "--config", str(other)]
    )
    payload = json.loads(result.output)
    severities = {finding["where"]: finding["severity"] for finding in payload["findings"]}
    assert result.exit_code == 2, "there is no key file"
    assert severities[str(config)] == "ok" and str(other) not in severities
    assert severities[str(tmp_path / "key")] == "fault" and severities[str(tmp_path)] == "ok"


def test_skipped_checks_are_reported_without_agent_and_configuration(tmp_path: Path) -> None:
    result = CliRunner().invoke(
        main, ["doctor", "--run-dir", str(tmp_path), "--config", str(tmp_path / "none.toml")]
    )
    assert result.exit_code == 2
    assert f"FAULT  configuration: {tmp_path}/none.toml" in result.output
    assert f"not checked: {tmp_path}/none.toml" in result.output
    assert "not checked: the agent is not running" in result.output
