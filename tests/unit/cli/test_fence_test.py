"""`hamgr fence --test`: the request, the output and the exit status."""

import json
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from hamgr.cli.fence import fence
from hamgr.cli.screen import NOT_INTERACTIVE
from tests.support.fake_agent import Agent, last_request, lines, run, was_contacted

pytestmark = pytest.mark.quick


PROGRESS = {"progress": "ipmi-n1: n1 is on (0.26 s)"}
DEVICE = {
    "device": "ipmi-n1",
    "level": 1,
    "state": "passed",
    "power": "on",
    "detail": "n1 is on",
    "took_s": 0.256,
}
PASSED = {
    "node": "n1",
    "by": "n2",
    "state": "passed",
    "reason": "",
    "devices": [DEVICE],
    "recorded": True,
}
FAILED = {**PASSED, "state": "failed", "reason": "ipmi-n1: timed out", "recorded": False}
CYCLE = {
    "off_s": 0.362,
    "back_s": 6.62,
    "groups": [
        {"group": "crm", "node": "n2", "after_s": 0.43, "outage_s": 0.37},
        {"group": "app", "node": "", "after_s": None, "outage_s": None},
    ],
}


def responses(result: dict[str, Any]) -> bytes:
    return lines(PROGRESS, {"answer": result})


@pytest.mark.parametrize(
    ("result", "status", "summary"),
    [
        (PASSED, 0, "passed: tested from n2"),
        (
            {**PASSED, "recorded": False},
            0,
            "passed: tested from n2; the result is not stored in ZooKeeper yet "
            "(see `hamgr status`)",
        ),
        (FAILED, 1, "failed: ipmi-n1: timed out; tested from n2"),
        ({**FAILED, "state": "unknown"}, 3, "unknown: ipmi-n1: timed out; tested from n2"),
    ],
)
def test_output_has_a_line_per_device_and_a_summary(
    agent: Agent, result: dict[str, Any], status: int, summary: str
) -> None:
    run_dir = agent(responses(result))
    assert run(fence, run_dir, "n1", "--test") == (
        status,
        f"  ipmi-n1: n1 is on (0.26 s)\nfence --test n1: {summary} (N s)\n",
    )
    assert last_request(run_dir) == {
        "do": "fence-test",
        "node": "n1",
        "cycle": None,
        "within_s": 60.0,
    }


def test_json_is_one_line(agent: Agent) -> None:
    code, output = run(
        fence, agent(responses({**PASSED, "cycle": CYCLE})), "n1", "--test", "--json"
    )
    payload = json.loads(output)
    assert (code, payload.pop("seconds") >= 0) == (0, True)
    assert payload == {"schema": 2, **PASSED, "cycle": CYCLE}


@pytest.mark.parametrize("as_json", [(), ("--json",)])
def test_test_that_cannot_run_is_unknown_rather_than_failed(
    agent: Agent, as_json: tuple[str, ...]
) -> None:
    code, output = run(
        fence, agent(lines({"error": "n1 cannot fence itself"})), "n1", "--test", *as_json
    )
    assert code == 3
    if as_json:
        payload = json.loads(output)
        assert (payload["state"], payload["reason"]) == ("unknown", "n1 cannot fence itself")
    else:
        assert output == "fence --test n1: unknown: n1 cannot fence itself (N s)\n"


def test_no_fallback_to_zookeeper_without_an_agent(tmp_path: Path) -> None:
    code, output = run(fence, tmp_path, "n1", "--test")
    assert code == 3 and "the agent is not running" in output and "ZooKeeper" not in output


def test_agent_that_disconnects_is_reported(agent: Agent) -> None:
    code, output = run(fence, agent(lines(PROGRESS)), "n1", "--test")
    assert code == 3 and "before the operation finished" in output


def test_cycle_prints_a_timeline(agent: Agent) -> None:
    result = {**PASSED, "cycle": CYCLE, "state": "unknown", "reason": "app is not running"}
    run_dir = agent(responses(result))
    code, output = run(fence, run_dir, "n1", "--test", "--cycle", "--yes")
    assert code == 3
    assert (
        output
        == """\
  ipmi-n1: n1 is on (0.26 s)
EVENT             AFTER   OUTAGE
n1 confirmed off  362 ms
crm active on n2  430 ms  370 ms
app active        -       -
n1 online again   6.6 s
fence --test --cycle n1: unknown: app is not running; tested from n2 (N s)
"""
    )
    request = last_request(run_dir)
    assert (request["cycle"]["kind"], request["cycle"]["node"], request["within_s"]) == (
        "fence",
        "n1",
        600.0,
    )
    assert "@" in request["cycle"]["by"]


def test_timeout_option_overrides_the_cycle_default(agent: Agent) -> None:
    run_dir = agent(responses(PASSED))
    run(fence, run_dir, "n1", "--test", "--cycle", "--yes", "--timeout", "60")
    assert last_request(run_dir)["within_s"] == 60.0


@pytest.mark.usefixtures("interactive")
@pytest.mark.parametrize(("typed", "expected"), [("y\nn1\n", 0), ("y\nn2\n", 1), ("n\n", 1)])
def test_cycle_requires_typing_the_node_name(agent: Agent, typed: str, expected: int) -> None:
    run_dir = agent(responses(PASSED))
    code, output = run(fence, run_dir, "n1", "--test", "--cycle", typed=typed)
    assert code == expected, output
    assert "n1 will be powered off" in output
    assert was_contacted(run_dir) == (expected == 0)


def test_cycle_is_refused_without_a_terminal(agent: Agent) -> None:
    run_dir = agent(responses(PASSED))
    invocation = CliRunner().invoke(
        fence, ["n1", "--test", "--cycle", "--json", "--run-dir", str(run_dir)]
    )
    assert invocation.exit_code == 1 and not was_contacted(run_dir)
    payload = json.loads(invocation.stdout)
    assert (payload["state"], payload["reason"]) == ("refused", NOT_INTERACTIVE)


@pytest.mark.parametrize("options", [["--cycle"], ["--test", "--confirm"]])
def test_conflicting_options_are_rejected(agent: Agent, options: list[str]) -> None:
    run_dir = agent(responses(PASSED))
    code, output = run(fence, run_dir, "n1", *options, "--yes")
    assert code == 2 and "Error: --" in output
    assert not was_contacted(run_dir)
