"""Journal entries in the status of a node whose agent is down.

tests/integration/systemd/test_systemd_agent.py reads a real journal.
"""

import json
import sys
import threading
import types
from pathlib import Path

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from hamgr.cli import render
from hamgr.cli.status import status as command
from hamgr.client.journal import recent_logs
from hamgr.status.model import JournalEntry
from tests.support.fake_agent import Agent
from tests.unit.status import cluster

pytestmark = pytest.mark.quick


ENTRIES = (
    JournalEntry(
        time="2026-11-23T11:03:58.420+00:00",
        level="warning",
        by="hamgr",
        text="crm: n1: blocked\x1b[2J",
    ),
    JournalEntry(time="2026-11-23T11:03:59.001+00:00", level="", by="systemd", text="Failed\nmore"),
)


def test_entries_follow_the_health_with_one_line_each() -> None:
    status = replace(cluster.without_agent(records=None), recent_logs=ENTRIES)
    health, entries = render.text(status).split("\n\n")
    assert entries.splitlines() == [
        "recent journal entries of the local agent:",
        "  2026-11-23T11:03:58.420+00:00  warning  hamgr    crm: n1: blocked\ufffd[2J",
        "  2026-11-23T11:03:59.001+00:00  -        systemd  Failed",
    ]
    assert health.startswith("unknown:")


def test_result_is_empty_without_library_or_journal(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    assert recent_logs(tmp_path) == () == recent_logs(tmp_path / "none")
    monkeypatch.setitem(sys.modules, "systemd.journal", None)
    assert recent_logs() == ()


def test_hanging_journal_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    release = threading.Event()

    def hang(path: str | None) -> None:
        release.wait()
        raise OSError

    monkeypatch.setitem(sys.modules, "systemd.journal", types.SimpleNamespace(Reader=hang))
    try:
        assert recent_logs(timeout_s=0.05) == ()
    finally:
        release.set()


@pytest.mark.parametrize(
    ("agent_down", "default_run_dir"), [(True, True), (True, False), (False, True)]
)
def test_journal_is_read_only_if_the_system_agent_is_down(
    monkeypatch: pytest.MonkeyPatch,
    agent: Agent,
    tmp_path: Path,
    agent_down: bool,
    default_run_dir: bool,
) -> None:
    monkeypatch.setattr("hamgr.client.status.recent_logs", lambda: ENTRIES)
    run_dir = tmp_path / "none" if agent_down else agent(b'{"error": "too many"}\n')
    if default_run_dir:
        monkeypatch.setattr("hamgr.client.status.RUN_DIR", run_dir)
    result = CliRunner().invoke(
        command, ["--run-dir", str(run_dir), "--json", "--config", str(tmp_path / "none.toml")]
    )
    writers = [entry["by"] for entry in json.loads(result.output)["recent_logs"]]
    assert writers == (["hamgr", "systemd"] if agent_down and default_run_dir else [])
