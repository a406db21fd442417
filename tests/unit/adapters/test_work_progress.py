"""A limit ends work that hangs, but not work that advances or waits for a CPU."""

import asyncio
import subprocess
import sys
from types import SimpleNamespace

import pytest

from hamgr.adapters.process import progress
from hamgr.adapters.process.client import CommandRunner
from hamgr.drivers.supervisor import slow_starts
from hamgr.model.types import SECOND

pytestmark = pytest.mark.quick

WORK = {
    "sleeps": ("S", 0, 0),
    "waits for a hung disk": ("D", 0, 0),
    "is frozen": ("T", 0, 0),
    "loops": ("R", 100, 0),
    "only writes its log": ("S", 1, 4096),
    "has a tenth of a core": ("R", 10, 0),
    "writes slowly": ("S", 0, 100_000),
    "waits for a slow disk as another user": ("D", 0, 0),
}
"""The state, and the clock ticks and bytes per second."""
HUNG = list(WORK)[:5]


@pytest.fixture
def clock(work, monkeypatch):
    """Replace the time, and the files in /proc of any process."""
    clock, (state, ticks, traffic) = SimpleNamespace(now=0), WORK[work]

    def read(pid, name):
        if name == "io":
            return f"rchar: {clock.now << 30}\nwrite_bytes: {int(clock.now * traffic)}\n".encode()
        if name.endswith("status"):
            return f"\nvoluntary_ctxt_switches: {clock.now * (work not in HUNG)}".encode()
        used = int(clock.now * ticks)
        return f"7 (a) b) {state} {'0 ' * 10}{used} 0 0 0".encode() if "stat" in name else b""

    monkeypatch.setattr(progress, "_read", read)
    monkeypatch.setattr(progress, "_threads", lambda pid: ["task/7"])
    monkeypatch.setattr(progress, "time", SimpleNamespace(monotonic=lambda: clock.now))
    return clock


@pytest.mark.parametrize("work", WORK)
def test_command_ends_at_its_limit_only_if_it_hangs(work, clock):
    limit = progress.CommandLimit(7, 20)
    while not limit.is_exceeded():
        clock.now += 1
    assert 20 <= clock.now <= 21 if work in HUNG else 190 <= clock.now <= 200


@pytest.mark.parametrize("work", ["sleeps"])
def test_pause_of_the_machine_is_no_stall(work, clock):
    meter = progress.ProgressMeter(lambda: [7])
    clock.now += 1000
    assert meter.stalled_s() < 5


@pytest.mark.parametrize("work", ["sleeps", "loops", "has a tenth of a core"])
def test_start_is_prolonged_only_if_it_does_not_hang(work, clock, tmp_path, monkeypatch):
    (tmp_path / "container").mkdir()
    (tmp_path / "container/cgroup.procs").write_text("7\n")
    reported = [0]

    async def sleep(seconds):
        clock.now += int(seconds)

    async def scenario():
        monkeypatch.setattr(asyncio.get_running_loop(), "time", lambda: clock.now)
        await slow_starts.prolong(
            30 * SECOND, lambda: [tmp_path], lambda: reported.append(clock.now)
        )

    monkeypatch.setattr(asyncio, "sleep", sleep)
    asyncio.run(scenario())
    assert reported[-1] + 30 == (30 if work in HUNG else 300)


def test_real_command_that_hangs_is_ended():
    assert progress.run(["sh", "-c", "echo 1; exit 3"], 5).stdout == "1\n"
    with pytest.raises(subprocess.TimeoutExpired):
        progress.run(["sleep", "600"], 0.3)
    program = [sys.executable, "-m", progress.__name__, "60", "-c", "raise SystemExit(3)"]
    assert subprocess.run(program, check=False).returncode == 3


def test_runner_ends_a_patient_command_that_hangs():
    async def scenario():
        runner, results = CommandRunner(), asyncio.Queue()
        runner.slowness = 2
        runner.start(["sleep", "600"], {}, 0.25, results.put_nowait, is_patient=True)
        result = await results.get()
        await runner.close()
        return result

    assert asyncio.run(scenario()).abort_reason == "no answer in 0.5 s"
