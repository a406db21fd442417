"""Commands that submit a request: the request, the output and the exit status."""

import json
import os
import pwd
from pathlib import Path
from typing import Any

import click
import pytest
from click.testing import CliRunner

from hamgr.cli.placement import maintenance, resume, standby, switchover
from tests.support.fake_agent import Agent, completed, last_request, lines, run, was_contacted

pytestmark = pytest.mark.quick


PROGRESS = {"progress": "plan 7: n1 hands over to n2"}
DONE = completed("done", "n2 is active")


def test_progress_and_result_are_printed(agent: Agent) -> None:
    run_dir = agent(lines(PROGRESS, DONE))
    assert run(switchover, run_dir, "crm", "--to", "n2", "--yes") == (
        0,
        "  plan 7: n1 hands over to n2\nswitchover crm n2: done: n2 is active (N s)\n",
    )


@pytest.mark.parametrize(
    ("sudo", "name"),
    [
        ("1", pwd.getpwuid(1).pw_name),
        ("4000000000", "4000000000"),
        (None, None),
        ("", None),
        ("me", None),
        ("-1", None),
        ("\u00b2", None),
    ],
)
def test_request_names_the_operator_behind_sudo(
    agent: Agent, monkeypatch: pytest.MonkeyPatch, sudo: str | None, name: str | None
) -> None:
    """An invalid SUDO_UID is ignored."""
    monkeypatch.delenv("SUDO_UID", raising=False)
    if sudo is not None:
        monkeypatch.setenv("SUDO_UID", sudo)
    run_dir = agent(lines(DONE))
    assert run(switchover, run_dir, "crm", "--yes")[0] == 0
    user = name or pwd.getpwuid(os.getuid()).pw_name
    assert last_request(run_dir)["request"]["by"] == f"{user}@{os.uname().nodename}"


def test_refusal_is_printed_with_its_reason(agent: Agent) -> None:
    run_dir = agent(lines(completed("refused", "n9 is not among the group's nodes")))
    assert run(switchover, run_dir, "crm", "--to", "n9", "--yes") == (
        1,
        "switchover crm n9: refused: n9 is not among the group's nodes (N s)\n",
    )


@pytest.mark.parametrize("mode", ["on", "off"])
def test_result_is_titled_like_the_command(agent: Agent, mode: str) -> None:
    code, output = run(maintenance, agent(lines(DONE)), mode, "--group", "crm", "--yes")
    assert (code, output) == (0, f"maintenance {mode} crm: done: n2 is active (N s)\n")


def test_timeout_gives_an_unknown_result(agent: Agent) -> None:
    code, output = run(switchover, agent(lines({"answer": None})), "crm", "--yes")
    assert code == 3
    assert "unknown: no result within 60 s" in output


def test_agent_error_gives_an_unknown_result(agent: Agent) -> None:
    code, output = run(switchover, agent(lines({"error": "not connected"})), "crm", "--yes")
    assert (code, output) == (3, "switchover crm: unknown: not connected (N s)\n")


def test_result_is_unknown_without_agent_and_configuration(tmp_path: Path) -> None:
    code, output = run(switchover, tmp_path, "crm", "--yes")
    assert code == 3
    assert "the agent is not running" in output and "through ZooKeeper" in output
    assert "none.toml" in output


def test_request_falls_back_to_zookeeper_if_the_agent_disconnects(agent: Agent) -> None:
    code, output = run(switchover, agent(lines(PROGRESS)), "crm", "--yes")
    assert code == 3
    assert "before the operation finished; sending the request through ZooKeeper" in output


def test_json_is_one_line(agent: Agent) -> None:
    run_dir = agent(lines(PROGRESS, DONE))
    code, output = run(switchover, run_dir, "crm", "--yes", "--json")
    payload = json.loads(output)
    assert code == 0
    assert payload.pop("seconds") >= 0
    assert payload.pop("id") == last_request(run_dir)["request"]["id"]
    assert payload == {
        "schema": 2,
        "kind": "switchover",
        "group": "crm",
        "node": "",
        "state": "done",
        "reason": "n2 is active",
        "source": "agent",
        "remaining_groups": [],
    }


STAYS = completed("done", "n1 is in standby; crm stays there, no other node can take it")
STAYS["answer"] |= {"kind": "standby", "node": "n1", "remaining_groups": ["crm"]}


def test_standby_exits_with_4_if_a_group_remains(agent: Agent) -> None:
    code, output = run(standby, agent(lines(STAYS)), "n1", "--yes")
    assert code == 4
    assert output == (
        "standby n1: done: n1 is in standby; crm stays there, no other node can take it (N s)\n"
    )


def test_json_lists_the_remaining_groups(agent: Agent) -> None:
    code, output = run(standby, agent(lines(STAYS)), "n1", "--yes", "--json")
    assert (code, json.loads(output)["remaining_groups"]) == (4, ["crm"])


@pytest.mark.parametrize(
    ("command", "argv", "expected"),
    [
        (switchover, ["crm", "--to", "n2"], {"kind": "switchover", "group": "crm", "node": "n2"}),
        (standby, ["n2"], {"kind": "standby", "group": "", "node": "n2"}),
        (resume, ["n2"], {"kind": "resume", "group": "", "node": "n2"}),
        (maintenance, ["off", "--stopped-on", "n3"], {"stopped_on": ["n3"], "confirmed": False}),
        (maintenance, ["on"], {"kind": "maintenance-on", "group": "", "confirmed": False}),
        (
            maintenance,
            ["off", "--group", "crm", "--holder-is-down"],
            {"kind": "maintenance-off", "group": "crm", "confirmed": True},
        ),
    ],
)
def test_request_fields(
    agent: Agent, command: click.Command, argv: list[str], expected: dict[str, Any]
) -> None:
    run_dir = agent(lines(DONE))
    assert run(command, run_dir, *argv, "--yes")[0] == 0
    request = last_request(run_dir)["request"]
    assert {key: request[key] for key in expected} == expected
    assert "@" in request["by"]


@pytest.mark.parametrize(
    ("command", "argv", "warning"),
    [
        (switchover, ["crm"], "crm will be stopped and then started on its successor"),
        (standby, ["n2"], "All groups on n2 will be moved"),
        (maintenance, ["on"], "Failover of all groups is disabled"),
        (maintenance, ["off", "--holder-is-down"], "active on two nodes"),
    ],
)
def test_disruptive_command_requires_confirmation(
    agent: Agent, command: click.Command, argv: list[str], warning: str
) -> None:
    run_dir = agent(lines(DONE))
    code, output = run(command, run_dir, *argv)
    assert code == 1
    assert warning in output and "use --yes" in output
    assert not was_contacted(run_dir)


@pytest.mark.usefixtures("interactive")
@pytest.mark.parametrize(("back", "warns"), [("n1", True), ("", False)])
def test_switchover_warns_about_failback(agent: Agent, back: str, warns: bool) -> None:
    run_dir = agent(
        lines(
            {
                "explanation": {
                    "lines": [],
                    "now": [],
                    "decision": None,
                    "goes_back": back,
                    "failback_s": 5,
                }
            }
        )
    )
    code, output = run(switchover, run_dir, "crm", "--to", "n2")  # The prompt gets no input.
    assert code == 1
    assert last_request(run_dir) == {"do": "explain", "group": "crm", "node": "n2"}
    assert ("Failback will return it to n1 after 5.0 s" in output) == warns


@pytest.mark.usefixtures("interactive")
def test_switchover_warns_about_an_unresolved_problem(agent: Agent) -> None:
    run_dir = agent(
        lines(
            {
                "explanation": {
                    "lines": [],
                    "now": [],
                    "decision": None,
                    "problem": "report failed: exit status 1",
                }
            }
        )
    )
    code, output = run(switchover, run_dir, "crm")
    assert code == 1
    assert "unresolved problem: report failed: exit status 1." in output


def test_json_output_stays_valid_if_confirmation_is_impossible(agent: Agent) -> None:
    run_dir = agent(lines(DONE))
    result = CliRunner().invoke(switchover, ["crm", "--json", "--run-dir", str(run_dir)])
    assert result.exit_code == 1
    assert "crm will be stopped" in result.stderr
    payload = json.loads(result.stdout)
    assert (payload["state"], payload["source"]) == ("refused", "nothing")
    assert "use --yes" in payload["reason"]
    assert not was_contacted(run_dir)


def test_holder_is_down_is_rejected_with_maintenance_on(agent: Agent) -> None:
    run_dir = agent(lines(DONE))
    code, output = run(maintenance, run_dir, "on", "--holder-is-down", "--yes")
    assert code != 0
    assert "--holder-is-down is valid only with `maintenance off`" in output
    assert not was_contacted(run_dir)


@pytest.mark.parametrize(("command", "argv"), [(resume, ["n2"]), (maintenance, ["off"])])
def test_harmless_command_needs_no_confirmation(
    agent: Agent, command: click.Command, argv: list[str]
) -> None:
    assert run(command, agent(lines(DONE)), *argv)[0] == 0
