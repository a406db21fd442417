"""`hamgr fence --test`: the request, the output and the exit status."""

import json
from pathlib import Path
from typing import Any

import pytest

from hamgr.cli.fence import fence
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
        "within_s": 60.0,
    }


def test_json_is_one_line(agent: Agent) -> None:
    code, output = run(fence, agent(responses(PASSED)), "n1", "--test", "--json")
    payload = json.loads(output)
    assert (code, payload.pop("seconds") >= 0) == (0, True)
    assert payload == {"schema": 2, **PASSED}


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


def test_conflicting_options_are_rejected(agent: Agent) -> None:
    run_dir = agent(responses(PASSED))
    code, output = run(fence, run_dir, "n1", "--test", "--confirm", "--yes")
    assert code == 2 and "Error: --" in output
    assert not was_contacted(run_dir)
