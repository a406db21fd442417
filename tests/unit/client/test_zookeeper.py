"""Commands that read ZooKeeper directly, tested with an in-memory tree."""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import click
import msgspec
import pytest
from click.testing import CliRunner

from hamgr.adapters.zookeeper import Tree
from hamgr.cli.apply import diff
from hamgr.cli.history import history
from hamgr.cli.status import status
from hamgr.client import zookeeper
from hamgr.config.load import cluster_spec, parse
from hamgr.model.records import ConfigRecord
from tests.support.records import Unsigned, tree
from tests.unit.config.files import GOOD

pytestmark = pytest.mark.quick


CONFIG = parse(GOOD).config
NEWER = b'{"format": 999, "revision": 9}'
Store = Callable[..., None]


@pytest.fixture
def store(monkeypatch: pytest.MonkeyPatch) -> Store:
    """Return a function that makes the fake ZooKeeper hold the given records."""

    def set_records(**records: bytes) -> None:
        @asynccontextmanager
        async def connected(*_: Any, **__: Any) -> AsyncIterator[Tree]:
            yield tree(**records)

        monkeypatch.setattr(zookeeper, "connected", connected)
        monkeypatch.setattr(zookeeper, "read_keys", lambda path: ())

    return set_records


@pytest.mark.parametrize(
    ("config", "reason"), [(NEWER, "upgrade hamgr"), (Unsigned(b"rubbish"), "not signed")]
)
def test_unreadable_record_is_distinguished_from_a_missing_one(
    store: Store, tmp_path: Path, config: bytes, reason: str
) -> None:
    store(config=config)
    file = tmp_path / "hamgr.toml"
    file.write_text(GOOD)
    args = [str(file), "--run-dir", str(tmp_path), "--config", str(file)]
    result = CliRunner().invoke(diff, args)
    assert result.exit_code == 3
    assert "the ZooKeeper record 'config' is ignored" in result.output and reason in result.output
    assert "holds no configuration" not in result.output
    store()
    assert "holds no configuration" in CliRunner().invoke(diff, args).output


def test_unreadable_configuration_is_not_overwritten(store: Store) -> None:
    assert CONFIG is not None
    store(config=NEWER)
    with pytest.raises(zookeeper.ZooKeeperUnavailable, match="upgrade hamgr"):
        zookeeper.write_config(CONFIG, ConfigRecord(revision=10, document=GOOD))


@pytest.mark.parametrize("session", [b"", b"[]", b'{"macs": 7}', b'{"macs": null}'], ids=str)
def test_status_tolerates_a_session_record_without_macs(
    store: Store, tmp_path: Path, session: bytes
) -> None:
    store(sessions__n1=session)
    file = tmp_path / "hamgr.toml"
    file.write_text(GOOD)
    result = CliRunner().invoke(status, ["-v", "--run-dir", str(tmp_path), "--config", str(file)])
    assert result.exit_code == 2, result.output
    assert "ZooKeeper, because the agent is not running" in result.output


ESCAPE = "\x1b]0;owned\x07\x1b[2J\x9b1m"


def record(**fields: Any) -> bytes:
    return msgspec.json.encode(fields)


@pytest.mark.parametrize("command", [status, history, diff], ids=["status", "history", "diff"])
def test_escape_sequences_from_zookeeper_do_not_reach_the_terminal(
    store: Store, tmp_path: Path, command: click.Command
) -> None:
    """Records quote the output of services, and root runs the commands."""
    assert CONFIG is not None
    group = {"reason": f"why {ESCAPE}"}
    store(
        plan=record(
            revision=9,
            by="n1",
            groups={"crm": group},
            voters={"number": 1, "names": ["n1", "n2", "n3"]},
            times=cluster_spec(CONFIG).timing,
        ),
        config=record(revision=7, document=GOOD, digest="", applied_by=f"root {ESCAPE}"),
        history__7=record(revision=7, by="n1", lines=[f"it moved {ESCAPE}"]),
    )
    file = tmp_path / "hamgr.toml"
    file.write_text(GOOD)
    args = ["--config", str(file), *(() if command is history else ("--run-dir", str(tmp_path)))]
    args += ["--verbose"] if command is status else []
    result = CliRunner().invoke(command, [*([str(file)] if command is diff else []), *args])
    assert "owned" in result.output
    assert [char for char in result.output if not char.isprintable() and char != "\n"] == []
