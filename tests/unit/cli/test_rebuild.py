"""`hamgr rebuild`."""

import json
from typing import Any

import pytest
from click.testing import CliRunner

from hamgr.cli.rebuild import rebuild
from tests.support.fake_agent import Agent, last_request, lines, was_contacted

pytestmark = pytest.mark.quick


@pytest.mark.parametrize(
    ("response", "code", "state"),
    [
        ({"answer": "rebuilt"}, 0, "done"),
        ({"error": "n3 is reachable"}, 1, "refused"),
        ({"progress": "writing"}, 3, "unknown"),
    ],
)
def test_result(agent: Agent, response: dict[str, Any], code: int, state: str) -> None:
    run_dir = agent(lines(response))
    args = ["--down", "n3", "--yes", "--json", "--run-dir", str(run_dir)]
    result = CliRunner().invoke(rebuild, args)
    assert (result.exit_code, json.loads(result.output)["state"]) == (code, state)
    assert last_request(run_dir) == {"do": "rebuild", "down": ["n3"]}


def test_rebuild_requires_confirmation(agent: Agent) -> None:
    run_dir = agent(lines({"answer": "rebuilt"}))
    assert CliRunner().invoke(rebuild, ["--run-dir", str(run_dir)]).exit_code == 1
    assert not was_contacted(run_dir)
