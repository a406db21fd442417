"""Tests of the lab's commands that need no privileges. See also tests/integration/lab."""

import os
from pathlib import Path

import pytest
from click.testing import CliRunner

from tests.lab import demo
from tests.lab.cli import lab
from tests.lab.spec import LabError

pytestmark = pytest.mark.quick


@pytest.mark.parametrize("interval, reason", [("1ms", "at least 5ms"), ("11s", "at most 10s")])
def test_up_rejects_an_invalid_interval(
    monkeypatch: pytest.MonkeyPatch, interval: str, reason: str
) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 1)  # Never start a real lab.
    ended = CliRunner().invoke(lab, ["up", "--interval", interval])
    assert (ended.exit_code, ended.output) == (1, f"Error: interval must be {reason}\n")


@pytest.mark.parametrize("more", ["", "\nlast lines of a log"], ids=["in a line", "with a log"])
def test_failed_demo_reports_the_error_and_removes_old_results(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, more: str
) -> None:
    """The error with a log is injected, because starting a lab requires root."""
    reason = "lab demo7: not within 30 s: n1: the deadman is not running"

    def unsettled(*_: object) -> None:
        raise LabError(reason + more)

    if more:
        monkeypatch.setattr(demo, "run", unsettled)
    else:
        reason = (
            "the lab must run as root to create network namespaces; "
            "run `python -m tests.lab demo --simulated` instead"
        )
        monkeypatch.setattr(os, "geteuid", lambda: 1)
    file = tmp_path / "demo.json"
    file.write_text('{"ok": true}')
    ended = CliRunner().invoke(lab, ["demo", "--json", str(file)])
    assert ended.exit_code == 1
    assert ended.output == f"{more}\ndemo: FAILED  {reason}\n".lstrip("\n")
    assert not file.exists()


@pytest.mark.parametrize("argv", [["--bogus"], ["fault", "crash"], ["up", "--nodes", "many"]])
def test_usage_error_has_the_exit_status_of_hamgr(argv: list[str]) -> None:
    assert CliRunner().invoke(lab, argv).exit_code == 64
