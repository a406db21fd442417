"""The supervisor of a run, with real processes."""

import os
import pwd
import subprocess
import sys
import time
from pathlib import Path

import pytest

from hamgr.agent.jobs import supervisor
from hamgr.agent.jobs.supervisor import PERMIT, REPORT, SPEC, read, write

pytestmark = pytest.mark.quick


def start(directory, script, permit_s=600, **changes):
    spec = {
        "command": ["/bin/sh", "-c", script],
        "user": pwd.getpwuid(os.geteuid()).pw_name,
        "stdin": "input",
        "is_confined": True,
        "cgroup": "",
        "mark": 0,
        "environment": {"KEY": "hunter2"},
        "secrets": ["hunter2"],
    }
    write(directory / SPEC, spec | changes)
    write(directory / PERMIT, time.monotonic() + permit_s)
    code = f"import {supervisor.__name__} as s; s.STOP_S = 0.2; s._SEARCH_S = 0.02; s.main()"
    return subprocess.Popen([sys.executable, "-c", code, directory], stdout=subprocess.PIPE)


def test_the_report_has_the_status_and_the_output_without_secrets(tmp_path):
    script = 'echo "hamgr-value got=$(cat)"; printf "%65533s$KEY\\n" x; echo "bad $KEY"; exit 3'
    output, _ = start(tmp_path, script).communicate()
    report = read(tmp_path / REPORT)
    assert (report["state"], report["values"]) == ("failed", {"got": "input"})
    assert report["message"].endswith("3") and report["output"] == "bad ***"
    assert b"hun" not in output and not (tmp_path / SPEC).exists()


@pytest.mark.ci
def test_an_expired_permit_kills_a_daemon_while_the_output_is_blocked(tmp_path):
    script = "trap '' TERM; (setsid sleep 100 & echo $!); exec head -c 999999 /dev/urandom"
    with start(tmp_path, script) as process:
        daemon = Path("/proc", process.stdout.readline().decode().strip())
        assert daemon.exists()
        write(tmp_path / PERMIT, time.monotonic())
        process.wait()
    assert not daemon.exists() and read(tmp_path / REPORT)["state"] == "interrupted"


@pytest.mark.parametrize(
    ("program", "is_confined", "state"),
    [
        ("docker run app", True, "failed"),
        ("docker run app", False, "succeeded"),
        ("podman run app", True, "succeeded"),
    ],
)
def test_a_run_that_waits_for_another_manager_fails(tmp_path, program, is_confined, state):
    # The program counts its own steps, so that a busy machine delays it with the supervisor.
    steps = "for step in {1..40}; do sleep 0.01; done"
    script = f"exec -a '{program}' bash -c '{steps}'"
    start(tmp_path, "", command=["bash", "-c", script], is_confined=is_confined).communicate()
    assert read(tmp_path / REPORT)["state"] == state


def test_a_late_start_runs_nothing(tmp_path):
    start(tmp_path, f"touch {tmp_path}/ran", permit_s=0).communicate()
    assert not (tmp_path / "ran").exists()


def test_an_unforeseen_error_fails_the_run(tmp_path):
    start(tmp_path, "true", permit_s=60, stdin=None).communicate()
    assert read(tmp_path / REPORT)["state"] == "failed"


def test_an_unknown_user_fails_the_run(tmp_path):
    start(tmp_path, "true", user="no-such-user").communicate()
    assert read(tmp_path / REPORT)["state"] == "failed"
