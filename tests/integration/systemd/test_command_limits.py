"""Commands do not inherit the agent's scheduling, limits or signal settings."""

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.nightly


AGENT = """
import contextlib, os, resource, signal, sys
from hamgr.adapters.runtime.realtime import become_realtime
from tests.unit.drivers.hook_driver import once
with contextlib.suppress(PermissionError):
    os.setpriority(os.PRIO_PROCESS, 0, -5)
os.umask(0o077)
for limit in (resource.RLIMIT_RTPRIO, resource.RLIMIT_MEMLOCK, resource.RLIMIT_NOFILE):
    hard = resource.getrlimit(limit)[1]
    resource.setrlimit(limit, (hard, hard))
    if limit != resource.RLIMIT_NOFILE:
        with contextlib.suppress(ValueError):
            resource.setrlimit(limit, (41, 41) if limit == resource.RLIMIT_RTPRIO else (-1, -1))
for ignored in (signal.SIGQUIT, signal.SIGUSR1):
    signal.signal(ignored, signal.SIG_IGN)
signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGCHLD, signal.SIGALRM, signal.SIGTERM})
open("/proc/self/oom_score_adj", "w").write("300")
become_realtime()
with contextlib.suppress(PermissionError):  # without SCHED_RESET_ON_FORK
    os.sched_setscheduler(0, os.SCHED_RR, os.sched_param(1))
result = once(f"exec >{sys.argv[1]}; chrt -p $$; ps -o ni= -p $$; cat /proc/$$/oom_score_adj;"
              "umask; cat /proc/self/status /proc/self/limits")
assert result.ok, result.reason
"""
"""An agent with raised priorities and limits and unusual signal settings. Its OOM score is raised,
because lowering it would need CAP_SYS_RESOURCE.
"""
LIBC = 1 << 31 | 1 << 32
"""Signals 32 and 33 belong to the C library (signal(7)). Children of make(1) ignore them."""
USUAL = {"Max realtime priority": 0, "Max locked memory": 8 << 20, "Max open files": 1024}


@pytest.fixture(scope="module")
def output(tmp_path_factory: pytest.TempPathFactory) -> list[str]:
    """The output of a hook that prints its own process attributes."""
    file = tmp_path_factory.mktemp("hook") / "seen"
    process = subprocess.run(
        [sys.executable, "-c", AGENT, str(file)],
        check=False,
        cwd=Path(__file__).parents[3],
        capture_output=True,
        text=True,
    )
    assert process.returncode == 0, process.stderr
    return file.read_text().splitlines()


def test_scheduling_oom_score_and_umask_are_reset(output: list[str]) -> None:
    assert output[0].endswith("SCHED_OTHER") and output[1].endswith(": 0")
    assert [line.strip() for line in output[2:5]] == ["0", "0", "0022"]


def test_signals_and_memory_locks_are_reset(output: list[str]) -> None:
    fields = dict(line.split(":", 1) for line in output[5:] if ":" in line)
    assert {name: int(fields[name], 16) & ~LIBC for name in ("SigBlk", "SigIgn")} == {
        "SigBlk": 0,
        "SigIgn": 0,
    }
    assert fields["VmLck"].split() == ["0", "kB"]


def test_soft_limits_are_reset_and_hard_limits_kept(output: list[str]) -> None:
    limits = {line[:26].strip(): line[26:].split() for line in output if line.startswith("Max ")}
    assert limits["Max realtime timeout"][:2] == ["unlimited", "unlimited"]
    assert int(limits["Max open files"][1]) > 1024, "the test needs a higher hard limit"
    for name, usual in USUAL.items():
        soft, hard = limits[name][:2]
        assert int(soft) == (usual if hard == "unlimited" else min(usual, int(hard)))
