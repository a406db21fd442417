"""The hook driver with real processes: their environment, results and termination."""

import asyncio
import os
import signal
import stat
import sys
import time
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from hamgr.adapters.process import client as runs
from hamgr.model.events import Event, ServiceAnswered, ServiceScored
from hamgr.model.types import MILLISECOND
from tests.support.processes import running
from tests.unit.drivers.hook_driver import LONG, STUBBORN, Driver, dies, driver, once, written

pytestmark = pytest.mark.quick


def hooked(script: str | tuple[str, ...], scenario: Callable[[Driver], Awaitable[None]]) -> None:
    async def main() -> None:
        async with driver(script) as harness:
            await scenario(harness)

    asyncio.run(main())


# ---- Results


def test_success_reports_the_last_output_lines() -> None:
    result = once("echo first; echo second")
    assert result == ServiceAnswered(
        run=1, group="g", service="app", action="promote", ok=True, reason="first / second"
    )


@pytest.mark.parametrize(
    ("script", "reason"),
    [
        ("exit 3", "exit status 3"),
        (
            "echo starting; echo no such table >&2; exit 3",
            "exit status 3: starting / no such table",
        ),
        ("echo /bin/db: no such table /; exit 3", "exit status 3: /bin/db: no such table /"),
        ("kill -SEGV $$", "killed by SIGSEGV"),
        ("kill -37 $$", "killed by signal 37"),
        (
            ("/nonexistent/promote", "x"),
            "cannot run /nonexistent/promote: No such file or directory",
        ),
        (("/etc",), "cannot run /etc: Permission denied"),
        ("printf '\\377\\376'; exit 1", "exit status 1: \ufffd\ufffd"),
    ],
)
def test_failure_reports_status_and_output(script: str | tuple[str, ...], reason: str) -> None:
    result = once(script)
    assert (result.ok, result.reason) == (False, reason)


def test_program_with_a_null_byte_fails_and_is_quoted() -> None:
    result = once(("/bin/sh\0", "x"))
    assert not result.ok and "'/bin/sh\\x00'" in result.reason


def test_invalid_executable_is_reported(tmp_path: Path) -> None:
    script = tmp_path / "promote"
    script.write_bytes(b"\x00\x01")
    script.chmod(script.stat().st_mode | stat.S_IXUSR)
    assert once((str(script),)).reason == f"cannot run {script}: Exec format error"


@pytest.mark.ci
def test_node_is_ineligible_until_the_command_is_installed(tmp_path: Path) -> None:
    async def scenario(harness: Driver) -> None:
        async def score() -> int:
            event = await asyncio.wait_for(harness.events.get(), 30)
            assert isinstance(event, ServiceScored) and event.service == "app"
            return event.score

        assert await score() < 0
        (tmp_path / "promote").symlink_to("/bin/true")
        while await score() < 0:
            pass

    hooked((str(tmp_path / "promote"),), scenario)


def test_action_without_a_command_succeeds() -> None:
    async def scenario(driver: Driver) -> None:
        for action in ("demote", "monitor"):
            result = await driver.run(action)
            assert (result.action, result.ok, result.reason) == (action, True, "")

    hooked("exit 1", scenario)


def test_score_is_posted_before_the_monitor_result() -> None:
    async def main() -> list[Event]:
        async with driver("echo score=100") as harness:
            harness.start("monitor", service="db")
            return [await asyncio.wait_for(harness.events.get(), 30) for _ in range(2)]

    scored, answered = asyncio.run(main())
    assert isinstance(scored, ServiceScored) and scored.score == 100
    assert isinstance(answered, ServiceAnswered) and answered.ok


def test_long_output_is_truncated_to_its_end() -> None:
    result = once("yes noise | head -100000; echo last line; exit 1")
    assert result.reason.endswith("noise / last line") and len(result.reason) < 400


def test_concurrent_actions_each_get_one_result() -> None:
    async def scenario(driver: Driver) -> None:
        runs = [driver.start() for _ in range(40)]
        assert sorted([(await driver.answer()).run for _ in runs]) == runs
        assert driver.events.empty()

    hooked("sleep 0.1", scenario)


# ---- Environment


def test_environment_describes_the_action() -> None:
    result = once("env | grep ^HAMGR_ | sort | tr '\\n' ' ' | cut -c 1-280")
    assert result.reason.split() == [
        "HAMGR_ACTION=promote",
        "HAMGR_CLUSTER=crm",
        "HAMGR_DEADLINE=60",
        "HAMGR_EPOCH=42",
        "HAMGR_FROM=n2",
        "HAMGR_GROUP=g",
        "HAMGR_NODE=n1",
        "HAMGR_PLANNED=1",
        "HAMGR_REASON=switchover",
        "HAMGR_ROLE=active",
        "HAMGR_SERVICE=app",
        "HAMGR_TO=n1",
    ]


def test_variables_meant_for_the_agent_are_removed(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in (
        "NOTIFY_SOCKET",
        "WATCHDOG_USEC",
        "WATCHDOG_PID",
        "LISTEN_FDS",
        "HAMGR_NODE",
        "CREDENTIALS_DIRECTORY",
    ):
        monkeypatch.setenv(name, "the agent's")
    monkeypatch.setenv("SITE", "kept")
    result = once("env | grep -c 'the agent'; echo $SITE")
    assert result.reason == "0 / kept"


def test_no_file_descriptor_is_inherited() -> None:
    reading, writing = os.pipe()
    os.set_inheritable(reading, True)
    try:
        # Descriptor 3 is the directory that ls is reading.
        assert (
            once("ls /proc/self/fd | tr '\\n' ' '; readlink /proc/$$/fd/0").reason
            == "0 1 2 3 /dev/null"
        )
    finally:
        os.close(reading)
        os.close(writing)


def test_hook_runs_in_its_own_session() -> None:
    result = once("cut -d' ' -f1,5,6 /proc/$$/stat")
    pid, group, session = result.reason.split()
    assert pid == group == session != str(os.getsid(0))


# ---- Termination


@pytest.mark.ci
@pytest.mark.parametrize("by", ["timeout", "cancel"])
def test_hook_that_ignores_sigterm_is_killed_with_its_children(tmp_path: Path, by: str) -> None:
    async def scenario(driver: Driver) -> None:
        run = driver.start(timeout=500 * MILLISECOND if by == "timeout" else LONG)
        pids = [int(await written(tmp_path / name)) for name in ("child", "grandchild")]
        assert all(map(running, pids))
        if by == "cancel":
            driver.hooks.cancel(run)
        result = await driver.answer()
        assert (result.ok, result.reason) == (
            False,
            "no answer in 0.5 s" if by == "timeout" else "cancelled",
        )
        for pid in pids:
            await dies(pid)

    hooked(STUBBORN.format(tmp_path), scenario)


def test_children_are_killed_when_the_hook_exits_on_sigterm(tmp_path: Path) -> None:

    async def scenario(driver: Driver) -> None:
        driver.start(timeout=500 * MILLISECOND)
        pid = int(await written(tmp_path / "grandchild"))
        assert not (await driver.answer()).ok
        await dies(pid)

    hooked(STUBBORN.replace("trap '' TERM", "", 1).format(tmp_path), scenario)


def test_output_after_sigterm_is_reported(tmp_path: Path) -> None:
    result = once(
        "trap 'echo gave up cleanly; exit 1' TERM; sleep 1000 & wait", timeout=200 * MILLISECOND
    )
    assert (result.ok, result.reason) == (False, "no answer in 0.2 s: gave up cleanly")


def test_timeout_fails_even_if_the_hook_then_exits_with_0() -> None:
    assert not once("trap 'exit 0' TERM; sleep 1000 & wait", timeout=200 * MILLISECOND).ok


def test_daemon_started_by_a_hook_keeps_running(tmp_path: Path) -> None:
    """The runner keeps reading the daemon's output, so that its writes do not block."""

    async def scenario(driver: Driver) -> None:
        assert (await driver.run()).ok
        pid = int(await written(tmp_path / "service"))
        try:
            (tmp_path / "go").touch()
            await written(tmp_path / "wrote")
            assert running(pid)
        finally:
            os.kill(pid, signal.SIGKILL)

    hooked(
        f"""
        (while ! test -e {tmp_path}/go; do sleep 0.05; done; head -c 200000 /dev/zero &&
         echo yes >{tmp_path}/wrote; exec sleep 1000) &
        echo $! >{tmp_path}/service""",
        scenario,
    )


def test_timeout_applies_to_a_hook_with_endless_output() -> None:
    assert once("yes", timeout=300 * MILLISECOND).reason.startswith("no answer in 0.3 s")


def test_cancelling_a_finished_action_has_no_effect() -> None:
    async def scenario(driver: Driver) -> None:
        await driver.run()
        driver.hooks.cancel(1)
        driver.hooks.cancel(99)
        assert (await driver.run()).ok and driver.events.empty()

    hooked("exit 0", scenario)


def test_close_kills_running_hooks(tmp_path: Path) -> None:
    async def scenario(driver: Driver) -> None:
        driver.start()
        pids = [int(await written(tmp_path / name)) for name in ("child", "grandchild")]
        await driver.hooks.close()
        assert (await driver.answer()).reason == "the agent is stopping"
        for pid in pids:
            await dies(pid)

    hooked(STUBBORN.format(tmp_path), scenario)


def test_hooks_are_killed_when_the_agent_is_killed(tmp_path: Path) -> None:
    agent = f"""
import asyncio
from tests.unit.drivers.hook_driver import STUBBORN, driver
async def main():
    async with driver(STUBBORN.format({str(tmp_path)!r})) as harness:
        await harness.run()
asyncio.run(main())
"""

    async def main() -> None:
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-c", agent, cwd=Path(__file__).parents[3]
        )
        pids = [int(await written(tmp_path / name)) for name in ("child", "grandchild")]
        process.kill()
        await process.wait()
        for pid in pids:
            await dies(pid)

    asyncio.run(main())


def test_dead_runner_fails_its_hooks_and_is_replaced() -> None:
    async def scenario(driver: Driver) -> None:
        driver.start()
        assert driver.hooks.context.runner.process is not None
        driver.hooks.context.runner.process.kill()
        result = await driver.answer()
        assert (result.ok, result.reason) == (False, "the command runner died")
        assert (await driver.run(within=100 * MILLISECOND)).reason == "no answer in 0.1 s"

    hooked("sleep 5", scenario)


@pytest.mark.parametrize("victim", ["$PPID", "$$"])
def test_killed_runner_or_command_does_not_fail_a_monitor(tmp_path: Path, victim: str) -> None:
    async def scenario(harness: Driver) -> None:
        harness.start("monitor", service="db")
        assert (await harness.answer()).ok

    hooked(f"mkdir {tmp_path}/once || exit 0; sleep 0.2; kill -KILL {victim}; sleep 5", scenario)


@pytest.mark.ci
def test_stalled_agent_does_not_declare_the_runner_hung(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Regression: healthy replicas were restarted when a frozen agent resumed."""
    monkeypatch.setattr(runs, "REPLY_TIMEOUT_S", 0.5)

    async def scenario(driver: Driver) -> None:
        for _ in range(5):
            driver.start(timeout=200 * MILLISECOND)
        asyncio.get_running_loop().call_soon(time.sleep, 1.5)
        assert [(await driver.answer()).reason for _ in range(5)] == [""] * 5

    hooked("exit 0", scenario)


def test_runner_ignores_sigterm() -> None:
    """systemd may signal the whole unit, and the agent must still be able to demote."""

    async def scenario(driver: Driver) -> None:
        assert driver.hooks.context.runner.process is not None
        assert (await driver.run()).ok
        driver.hooks.context.runner.process.send_signal(signal.SIGTERM)
        assert (await driver.run()).ok
        assert driver.hooks.context.runner.process.poll() is None

    hooked("exit 0", scenario)


def fork_ten_times() -> None:
    for _ in range(10):
        if (pid := os.fork()) == 0:
            os._exit(0)
        os.waitpid(pid, 0)


def test_starting_a_hook_is_cheaper_than_forking_the_agent() -> None:
    """A fork would copy the agent's page tables and stall its event loop."""

    async def scenario(driver: Driver) -> None:
        ballast = bytearray(200 << 20)
        ballast[::4096] = b"x" * len(ballast[::4096])
        started = time.thread_time_ns()
        for _ in range(10):
            driver.start()
        spent = time.thread_time_ns() - started
        fork_ten_times()
        forked = time.thread_time_ns() - started - spent
        for _ in range(10):
            assert (await driver.answer()).ok
        assert spent < forked / 2, f"{spent / 1e7:.2f} ms, a fork {forked / 1e7:.2f} ms"
        assert ballast

    hooked("exit 0", scenario)
