"""Commands report an invalid response from the agent and continue without the agent."""

from collections.abc import Sequence
from pathlib import Path

import msgspec
import pytest
from click.testing import CliRunner

from hamgr.cli.main import main
from hamgr.client import zookeeper
from tests.lab import control
from tests.support.fake_agent import Agent
from tests.unit.config.files import GOOD
from tests.unit.status import cluster

pytestmark = pytest.mark.quick


COMMANDS = (["status"], ["doctor"], ["key", "show"], ["config", "diff"])


@pytest.mark.parametrize("command", COMMANDS, ids=" ".join)
@pytest.mark.parametrize(
    ("response", "reason"),
    [
        (msgspec.json.encode({"status": cluster.status()})[:200], "truncated or invalid"),
        (b"rubbish\n", "truncated or invalid"),
        (b"[]\n", "truncated or invalid"),
        (b'{"status": {"node": "n2", "spec": 7}}\n', "another version"),
        (b'{"mood": "good"}\n', "another version"),
    ],
    ids=["truncated", "not-json", "list", "wrong-types", "wrong-fields"],
)
def test_invalid_response_is_reported(
    agent: Agent,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    command: Sequence[str],
    response: bytes,
    reason: str,
) -> None:
    """This can happen after an upgrade, before the agent is restarted."""

    def unavailable(*_: object) -> None:
        raise zookeeper.ZooKeeperUnavailable("cannot query ZooKeeper")

    monkeypatch.setattr(zookeeper, "_with_tree", unavailable)
    file = tmp_path / "hamgr.toml"
    file.write_text(
        GOOD.replace("/etc/hamgr", str(tmp_path)).replace(
            '"10.0.0.11:2181", "10.0.0.12:2181", "10.0.0.13:2181"', '"127.0.0.1:1"'
        )
    )
    file.with_name("cluster.key").write_text("ab" * 32)
    file.with_name("cluster.key").chmod(0o600)
    result = CliRunner().invoke(
        main, [*command, "--run-dir", str(agent(response)), "--config", str(file)]
    )
    assert isinstance(result.exception, SystemExit | None), repr(result.exception)
    assert reason in " ".join(result.output.split())


def test_lab_client_returns_empty_dict_on_truncated_response(agent: Agent) -> None:
    """An injected fault may kill an agent while the lab is querying it."""
    assert control.send_request(agent(b'{"entries": [{"seq'), {"do": "recorder"}) == {}
