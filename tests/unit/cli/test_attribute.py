"""`hamgr attribute`: the request, the output and the exit status."""

import json
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from hamgr.cli.main import main
from hamgr.client import agent as client
from hamgr.client.agent import AgentDown, AgentRefused

pytestmark = pytest.mark.quick


ATTRIBUTES = (
    {"name": "disk", "value": "ssd", "kept": "config"},
    {"name": "master-db", "value": "100\x1b[2J", "kept": "reboot"},
)


class Agent:
    """Replaces the call to the control socket and records the requests."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.requests: list[dict[str, Any]] = []
        self.response: Any = {"attributes": ATTRIBUTES}
        monkeypatch.setattr(client, "call", self.call)

    def call(self, run_dir: Path, request: dict[str, Any]) -> Any:
        self.requests.append(request)
        if isinstance(self.response, Exception):
            raise self.response
        return self.response


@pytest.fixture
def agent(monkeypatch: pytest.MonkeyPatch) -> Agent:
    return Agent(monkeypatch)


def run(*args: str) -> tuple[int, str, str]:
    result = CliRunner().invoke(main, ["attribute", *args])
    return result.exit_code, result.stdout, result.stderr


@pytest.mark.parametrize(
    "args, printed",
    [
        (
            ["n1"],
            "NAME       VALUE    LIFETIME\ndisk       ssd      config\n"
            "master-db  100\N{REPLACEMENT CHARACTER}[2J  reboot\n",
        ),
        (["n1", "disk"], "ssd\n"),
    ],
)
def test_attributes_are_printed(agent: Agent, args: list[str], printed: str) -> None:
    assert run(*args) == (0, printed, "")
    assert agent.requests == [{"do": "attributes", "node": "n1"}]


def test_json(agent: Agent) -> None:
    code, out, _ = run("n1", "--json")
    assert (code, json.loads(out)) == (0, {"schema": 2, "node": "n1", "attributes": [*ATTRIBUTES]})
    assert json.loads(run("n1", "disk", "--json")[1])["attributes"] == [ATTRIBUTES[0]]


@pytest.mark.parametrize(
    "args, expected",
    [
        (["n1", "disk", "hdd"], {"node": "n1", "name": "disk", "value": "hdd", "reboot": False}),
        (["n1", "disk", ""], {"node": "n1", "name": "disk", "value": "", "reboot": False}),
        (
            ["n1", "disk", "1", "--reboot"],
            {"node": "n1", "name": "disk", "value": "1", "reboot": True},
        ),
        (
            ["n1", "disk", "--delete"],
            {"node": "n1", "name": "disk", "value": None, "reboot": False},
        ),
        (["@cluster", "x", "1"], {"node": "", "name": "x", "value": "1", "reboot": False}),
    ],
)
def test_set_and_delete(agent: Agent, args: list[str], expected: dict[str, Any]) -> None:
    assert run(*args) == (0, "", "")
    assert agent.requests == [{"do": "attributes", **expected}]


@pytest.mark.parametrize(
    "response, args, code, error",
    [
        (AgentRefused("no node is named 'n9'"), ["n9"], 1, "refused: no node is named 'n9'\n"),
        (AgentDown("the agent has died"), ["n1"], 3, "error: the agent has died\n"),
        ({"attributes": []}, ["n1", "disk"], 1, "n1 has no attribute disk\n"),
    ],
)
def test_errors_go_to_stderr(
    agent: Agent, response: Any, args: list[str], code: int, error: str
) -> None:
    agent.response = response
    assert run(*args) == (code, "", error)


@pytest.mark.parametrize(
    "args", [["n1", "--delete"], ["n1", "disk", "x", "--delete"], ["n1", "disk", "--reboot"], []]
)
def test_invalid_arguments_are_rejected(agent: Agent, args: list[str]) -> None:
    assert run(*args)[0] == 64 and agent.requests == []
