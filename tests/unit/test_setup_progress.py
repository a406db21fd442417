"""The setup and the demo keep printing while one of their steps is silent."""

import os
import shutil
import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
INTERVAL_S = 0.05
SILENT = "until [ -e finish ]; do sleep 0.02; done"
"""Shell code that prints nothing until the test creates the file."""
pytestmark = [pytest.mark.quick, pytest.mark.timeout(60)]


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    shutil.copytree(ROOT / ".ci", tmp_path / ".ci")
    shutil.copy(ROOT / "Makefile", tmp_path)
    return tmp_path


def program(path: Path, code: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"#!/bin/sh\n{code}\n")
    path.chmod(0o755)


@contextmanager
def running(checkout: Path, command: str) -> Iterator[subprocess.Popen[str]]:
    with subprocess.Popen(
        ["bash", "-c", command],
        cwd=checkout,
        env={"PATH": os.environ["PATH"], "PROGRESS_SECONDS": str(INTERVAL_S)},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,
    ) as process:
        try:
            yield process
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


def read(process: subprocess.Popen[str], count: int) -> list[str]:
    assert process.stdout
    return [process.stdout.readline() for _ in range(count)]


@pytest.mark.parametrize("status", [0, 3])
def test_silent_step_of_the_setup_is_reported_and_keeps_its_result(
    checkout: Path, status: int
) -> None:
    program(checkout / "build/simulator/bin/pip", "")
    program(checkout / "build/simulator/bin/python", f"{SILENT}; echo details; exit {status}")
    with running(checkout, "PYTHON=true .ci/setup --simulator") as process:
        assert all("build/simulator" in line for line in read(process, 4))
        (checkout / "finish").touch()
        output, _ = process.communicate()
    assert bool(process.returncode) == ("details" in output) == bool(status)


@pytest.mark.parametrize("status", [0, 3])
def test_silent_stage_of_the_demo_is_reported_and_keeps_its_result(
    checkout: Path, status: int
) -> None:
    program(checkout / ".ci/setup", "")
    program(checkout / "build/demo/bin/python", f"echo booting ...; {SILENT}; exit {status}")
    with running(checkout, "make demo-lab") as process:
        while "booting" not in (line := read(process, 1)[0]):
            assert line
        assert all("booting" in line for line in read(process, 3))
        (checkout / "finish").touch()
        process.communicate()
    assert bool(process.returncode) == bool(status)


def test_line_that_arrives_in_parts_stays_whole(checkout: Path) -> None:
    command = f"(printf 'first '; {SILENT}; echo part; printf last) | .ci/progress"
    with running(checkout, command) as process:
        read(process, 3)
        (checkout / "finish").touch()
        assert process.stdout
        lines = process.stdout.read().splitlines()
    assert "first part" in lines
    assert lines[-1] == "last"


def test_prompt_stays_the_last_line_until_ctrl_c(checkout: Path) -> None:
    program(checkout / "serve", f"trap 'echo removed; exit' INT; echo Press Ctrl-C; {SILENT}")
    with running(checkout, "exec env --default-signal=INT ./serve > >(.ci/progress)") as process:
        while "Press" not in (line := read(process, 1)[0]):
            assert line
        time.sleep(10 * INTERVAL_S)
        os.killpg(process.pid, signal.SIGINT)
        assert read(process, 2) == ["removed\n", ""]
