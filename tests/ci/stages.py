"""Runs a command as a stage of CI or of the nightly run, with its output in a file."""

import os
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path
from typing import NamedTuple

from tests.ci.suites import ROOT

_LOWER_PRIORITY = 'echo 10 2>/dev/null >/proc/self/autogroup; exec nice -n 10 "$@"'
"""With automatic grouping, a nice value counts only within a session (sched(7))."""
_INTERRUPTIBLE = ("env", "--default-signal=INT")
"""A shell's background job ignores SIGINT, and a stage would inherit that."""
_INTERRUPT_GRACE_S = 120
_SELECTING_VARIABLES = (
    *("MAKEFLAGS", "PYTEST_ADDOPTS", "SUITE", "PLACE", "RELEASE"),
    *("DATABASE", "MODE", "SOAK", "FUZZ", "DATAGRAMS"),
)
"""If a stage inherited one of these, it could pass after running only a part of its tests."""


class Stage(NamedTuple):
    """A shell command that runs in the repository's root."""

    name: str
    command: str
    budget_s: float = 0
    """The expected duration. Exceeding it is no failure, because the machine may be slow."""
    is_background: bool = False
    """Whether it yields the CPU to the clusters, whose leases depend on it."""


class Result(NamedTuple):
    """A stage that has ended."""

    stage: Stage
    has_passed: bool
    seconds: float
    log: Path

    def __str__(self) -> str:
        budget = f" of {minutes(self.stage.budget_s)}" if self.stage.budget_s else ""
        verdict = "passed" if self.has_passed else "FAILED"
        return f"{self.stage.name:<24} {verdict}  {minutes(self.seconds)}{budget}"


def minutes(seconds: float) -> str:
    """Return a duration as M:SS."""
    whole = round(seconds)
    return f"{whole // 60:2}:{whole % 60:02}"


def say(text: str) -> None:
    """Print a line at once. Lines of different threads are not mixed."""
    sys.stdout.write(f"{text}\n")
    sys.stdout.flush()


def interruption() -> threading.Event:
    """Return an event that SIGINT, SIGTERM and SIGHUP set from now on."""
    event = threading.Event()
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda *_: event.set())
    return event


def run(stage: Stage, logs: Path, interrupted: threading.Event) -> Result:
    """Run a stage until it ends or `interrupted` is set, which makes it fail."""
    logs.mkdir(parents=True, exist_ok=True)
    log, began = logs / f"{stage.name}.log", time.monotonic()
    prefix = ("sh", "-c", _LOWER_PRIORITY, "sh") if stage.is_background else ()
    environment = {k: v for k, v in os.environ.items() if k not in _SELECTING_VARIABLES}
    with (
        log.open("w") as output,
        subprocess.Popen(
            [*_INTERRUPTIBLE, *prefix, "bash", "-euo", "pipefail", "-c", stage.command],
            cwd=ROOT,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            start_new_session=True,
        ) as process,
    ):
        while process.poll() is None:
            if interrupted.wait(0.1):
                _interrupt(process)
    has_passed = process.returncode == 0 and not interrupted.is_set()
    return Result(stage, has_passed, time.monotonic() - began, log)


def _interrupt(process: subprocess.Popen[bytes]) -> None:
    """End a stage as Ctrl-C would, so that its fixtures remove their clusters."""
    os.killpg(process.pid, signal.SIGINT)
    try:
        process.wait(_INTERRUPT_GRACE_S)
    except subprocess.TimeoutExpired:
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()
