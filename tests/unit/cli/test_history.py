"""`hamgr history --local`, tested with real flight recorder files.

The integration tests of the agent cover the history in ZooKeeper.
"""

import json
from pathlib import Path

import pytest
from click.testing import CliRunner

from hamgr.agent.recorder import Recorder
from hamgr.cli.history import history
from hamgr.client import zookeeper
from hamgr.model.effects import Log, SetDeadline
from hamgr.model.events import Tick, ZooKeeperChanged
from hamgr.model.reasons import Code, Reason
from tests.unit.config.files import GOOD

pytestmark = pytest.mark.quick


@pytest.fixture
def recorded(tmp_path: Path) -> Path:
    recorder = Recorder(tmp_path)
    recorder.open()
    recorder.record(1_000, Tick(), [SetDeadline(deadline=9, serial=1)])
    recorder.record(
        2_000,
        ZooKeeperChanged(connected=True),
        [
            Log(reason=Code.ZOOKEEPER_UP(), node="n1"),
            Log(reason=Code.ACTIVE(epoch=3), group="crm", node="n1"),
        ],
    )
    recorder.write(recorder.take_block(3_000))
    return tmp_path


def output_lines(directory: Path, *argv: str) -> list[str]:
    result = CliRunner().invoke(history, ["--local", "--state-dir", str(directory), *argv])
    assert result.exit_code == 0, result.output
    return result.output.splitlines()


def test_log_entries_have_a_timestamp_and_a_message(recorded: Path) -> None:
    lines = [line.partition("  ") for line in output_lines(recorded)]
    assert [text for _, _, text in lines] == [
        f"n1: {Code.ZOOKEEPER_UP()}",
        f"crm: n1: {Code.ACTIVE(epoch=3)}",
    ]
    assert all(len(time) == len("2026-11-23T09:36:22.848+00:00") for time, _, _ in lines)


def test_json_includes_the_monotonic_time_and_the_fields(recorded: Path) -> None:
    entry = json.loads(output_lines(recorded, "--json")[-1])
    assert entry["schema"] == 2
    assert entry["monotonic_ns"] == 2_000
    assert (entry["group"], entry["facts"]["epoch"]) == ("crm", 3)


def test_all_shows_every_event_with_its_effects(recorded: Path) -> None:
    assert [line.partition("  ")[2] for line in output_lines(recorded, "--all")] == [
        "Tick -> SetDeadline",
        "ZooKeeperChanged -> Log, Log",
    ]


def test_last_limits_the_number_of_entries(recorded: Path) -> None:
    assert len(output_lines(recorded, "--last", "1")) == 1


def test_unknown_reason_code_is_shown_with_its_values(recorded: Path) -> None:
    for path in recorded.iterdir():
        path.unlink()
    recorder = Recorder(recorded)
    recorder.open()
    recorder.record(1, Tick(), [Log(reason=Reason("FROM_THE_FUTURE", (3,)))])
    recorder.write(recorder.take_block(2))
    assert "FROM_THE_FUTURE: 3" in output_lines(recorded)[0]


def test_empty_recorder_is_an_error(tmp_path: Path) -> None:
    result = CliRunner().invoke(history, ["--local", "--state-dir", str(tmp_path)])
    assert result.exit_code == 3
    assert "no flight recorder data" in result.output


def test_all_requires_local() -> None:
    result = CliRunner().invoke(history, ["--all"])
    assert result.exit_code != 0
    assert "--all requires --local" in result.output


def test_zookeeper_failure_suggests_the_local_history(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def down(*_: object) -> None:
        raise zookeeper.ZooKeeperUnavailable("cannot query ZooKeeper")

    monkeypatch.setattr(zookeeper, "read_history", down)
    (tmp_path / "hamgr.toml").write_text(GOOD)
    result = CliRunner().invoke(history, ["--config", str(tmp_path / "hamgr.toml")])
    assert result.exit_code == 3
    assert "cannot query ZooKeeper; use `hamgr history --local`" in result.output
