"""`hamgr fence` and `hamgr fence --confirm`."""

import json

import pytest

from hamgr.cli.fence import fence
from hamgr.cli.screen import NOT_INTERACTIVE
from tests.support.fake_agent import Agent, completed, last_request, lines, run, was_contacted

pytestmark = pytest.mark.quick


DONE = lines(completed("done", "n1 was fenced"))


def test_fence_submits_a_fence_request(agent: Agent) -> None:
    run_dir = agent(DONE)
    assert run(fence, run_dir, "n1", "--yes") == (0, "fence n1: done: n1 was fenced (N s)\n")
    request = last_request(run_dir)["request"]
    assert (request["kind"], request["node"]) == ("fence", "n1")


def test_confirm_submits_a_down_request(agent: Agent) -> None:
    run_dir = agent(lines(completed("refused", "n1 is reachable")))
    assert run(fence, run_dir, "n1", "--confirm", "--yes") == (
        1,
        "fence --confirm n1: refused: n1 is reachable (N s)\n",
    )
    assert last_request(run_dir)["request"]["kind"] == "down"


@pytest.mark.usefixtures("interactive")
@pytest.mark.parametrize(("typed", "expected"), [("y\nn1\n", 0), ("y\nn2\n", 1), ("n\n", 1)])
def test_confirm_requires_typing_the_node_name(agent: Agent, typed: str, expected: int) -> None:
    run_dir = agent(DONE)
    code, output = run(fence, run_dir, "n1", "--confirm", typed=typed)
    assert code == expected, output
    assert "Check its power state" in output
    assert was_contacted(run_dir) == (expected == 0)


def test_confirm_is_refused_without_a_terminal(agent: Agent) -> None:
    code, output = run(fence, agent(DONE), "n1", "--confirm", "--json")
    assert (code, json.loads(output.splitlines()[-1])["reason"]) == (1, NOT_INTERACTIVE)
