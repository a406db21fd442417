"""`hamgr explain` with and without a node."""

from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from hamgr.cli.main import main
from hamgr.client import agent
from hamgr.control import Timeline
from hamgr.model.heartbeat import REASON_MAX
from hamgr.model.reasons import Code, truncate
from tests.support.dashboard.scenes import SCENES, Scene

pytestmark = pytest.mark.quick


def explain(monkeypatch, scene, *arguments, lines=()):
    def explanation(run_dir, group, node):
        return SimpleNamespace(lines=lines or (f"{group}:{node}",), decision=object())

    monkeypatch.setattr(agent, "explain", explanation)
    monkeypatch.setattr(agent, "status", lambda *_, **__: scene.status(1.9e9, 30, Timeline()))
    result = CliRunner().invoke(main, ["explain", *arguments], catch_exceptions=False)
    assert result.exit_code == 0
    return result.output.splitlines()


def test_node_is_passed_to_the_agent(monkeypatch):
    assert explain(monkeypatch, SCENES["healthy"], "crm", "n3") == ["crm:n3"]


def test_failure_of_the_holder_is_described_if_the_state_is_known(monkeypatch):
    _, prediction, *_ = explain(monkeypatch, SCENES["healthy"], "crm")
    assert "n1" in prediction and "n2" in prediction
    assert explain(monkeypatch, SCENES["isolated"], "crm") == ["crm:"]


def test_reason_that_a_heartbeat_has_shortened_is_shown_in_full(monkeypatch):
    cause = Code.UNFENCED(node="n1", cause=Code.TEXT(detail="ipmi1: " + "no answer, " * 20 + "end"))
    short = truncate(Code.WAITS(cause=cause), REASON_MAX)
    scene = Scene(down=("n1",), waiting={"crm": cause})
    lines = explain(monkeypatch, scene, "crm", lines=(f"n3: {short}", f"n2: {short.cause}"))
    assert all(str(cause) in line for line in lines) and str(cause) not in str(short)
