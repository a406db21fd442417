"""The fence adapter with custom commands, including ones that fail, hang or print secrets."""

import asyncio
import os
import threading
from pathlib import Path

import pytest

from hamgr.adapters.fence.devices import ABORTED
from hamgr.adapters.process.client import SUMMARY_CHARS_MAX
from hamgr.adapters.process.masking import MASK, masked
from hamgr.adapters.process.runner import TAIL_MAX
from hamgr.model.events import DeviceAnswered
from hamgr.model.reasons import CUT_MARK
from hamgr.model.types import MILLISECOND, SECOND, Power
from tests.support.processes import running
from tests.unit.adapters.fencing import (
    Asked,
    FixedSecret,
    dies,
    once,
    run_scenario,
    scripted,
    written,
)

pytestmark = pytest.mark.quick


SECRET = "tr0ub4dor \\&3'"


# Results


@pytest.mark.parametrize(
    ("action", "code", "ok", "power"),
    [
        ("off", 0, True, Power.UNKNOWN),
        ("on", 0, True, Power.UNKNOWN),
        ("monitor", 0, True, Power.UNKNOWN),
        ("off", 1, False, Power.UNKNOWN),
        ("off", 2, False, Power.UNKNOWN),
        ("monitor", 2, False, Power.UNKNOWN),
        ("status", 0, True, Power.ON),
        ("status", 2, True, Power.OFF),
        ("status", 1, False, Power.UNKNOWN),
        ("status", 127, False, Power.UNKNOWN),
    ],
)
def test_exit_statuses_follow_the_fence_agent_api(
    action: str, code: int, ok: bool, power: Power
) -> None:
    answer = once(scripted(f"exit {code}"), action)
    assert (answer.ok, answer.power) == (ok, power)


@pytest.mark.parametrize(
    ("script", "reason"),
    [
        ("echo Status: OFF; exit 2", "Status: OFF"),
        (
            "echo '2026-11-28 00:04:05,496 ERROR: Connection timed out' >&2; echo; echo; exit 1",
            "exit status 1: Connection timed out",
        ),
        ("echo bad plug; echo ---; exit 1", "exit status 1: bad plug"),
        ("printf 'a\\tb\\033[1m'; exit 1", "exit status 1: a b [1m"),
        ("kill -KILL $$", "killed by SIGKILL"),
        ("exit 1", "exit status 1"),
    ],
)
def test_reason_is_the_last_meaningful_output_line(script: str, reason: str) -> None:
    assert once(scripted(script), "status").reason == reason


def test_missing_program_is_reported_with_a_remedy() -> None:
    device = scripted("", command=(), agent="fence_of_nobody")
    assert once(device).reason == (
        "cannot run /usr/sbin/fence_of_nobody: No such file or directory; "
        "install its package (Debian: fence-agents)"
    )


def test_unknown_device_or_node_gets_a_failed_answer() -> None:
    async def then(devices: Asked) -> None:
        assert (await devices.ask(device="gone")).reason == (
            "no such fence device is configured on this node"
        )
        answer = await devices.ask(node="n9")
        assert not answer.ok and answer.reason == "fence device d is not configured for n9"

    run_scenario(then, scripted("exit 0"))


# Input


def test_command_receives_options_on_stdin_and_the_action_in_its_environment(
    tmp_path: Path,
) -> None:
    device = scripted(
        f"env > {tmp_path}/env; cat > {tmp_path}/told",
        options={"ip": "10.0.0.9"},
        secrets={"password": FixedSecret(SECRET)},
    )
    assert once(device, "status").ok
    run_actions = (tmp_path / "told").read_text().splitlines()
    assert run_actions[0] == "action=status"
    assert sorted(run_actions[1:]) == [
        "ip=10.0.0.9",
        "nodename=n1",
        f"password={SECRET}",
        "plug=3",
        "port=3",
    ]
    found = dict(
        line.partition("=")[::2]
        for line in (tmp_path / "env").read_text().splitlines()
        if line.startswith("HAMGR_")
    )
    assert found == {
        "HAMGR_FENCE_ACTION": "status",
        "HAMGR_FENCE_DEVICE": "d",
        "HAMGR_FENCE_NODE": "n1",
        "HAMGR_FENCE_PLUG": "3",
        "HAMGR_FENCE_TIMEOUT": "60",
    }


def test_device_without_plugs_receives_no_plug_option(tmp_path: Path) -> None:
    assert once(scripted(f"cat > {tmp_path}/told", plugs={"n1": ""})).ok
    assert (tmp_path / "told").read_text() == "action=off\nnodename=n1\n"


# Secrets


@pytest.mark.parametrize(
    "form",
    [
        'echo "login failed for $PW"',
        'printf "cmd -P %q" "$PW"',
        'echo "Basic $(printf %s "$PW" | base64)"',
        'python3 -c "import sys; print(None, sys.argv[1:])" "$PW"',
        'python3 -c "import sys, urllib.parse as u; print(u.urlencode({1: sys.argv[1]}))" "$PW"',
    ],
)
def test_a_secret_in_an_error_is_hidden(form: str) -> None:
    script = f"PW=$(sed -n 's/^password=//p'); {form}; exit 1"
    device = scripted(
        "", command=("/bin/bash", "-c", script), secrets={"password": FixedSecret(SECRET)}
    )
    answer = once(device)
    assert not answer.ok
    assert (
        MASK in answer.reason and "tr0ub4" not in answer.reason and "dHIwdWI0" not in answer.reason
    )


def test_secret_at_the_start_of_truncated_output_is_hidden() -> None:
    script = (
        "PW=$(sed -n 's/^password=//p'); printf '%s' \"$PW\"; head -c 4090 /dev/zero | "
        "tr '\\0' a; exit 1"
    )
    answer = once(scripted(script, secrets={"password": FixedSecret(SECRET)}))
    assert answer.reason == "exit status 1: " + CUT_MARK + "a" * (SUMMARY_CHARS_MAX - len(CUT_MARK))


@pytest.mark.parametrize("offset", range(-len(SECRET), 3 * len(SECRET)))
def test_no_part_of_a_secret_near_the_start_of_truncated_output_is_shown(offset: int) -> None:
    """Blank lines are omitted from a summary, so the start of the output can appear in it."""
    start = " " * offset + SECRET[max(0, -offset) :]
    assert masked(start.ljust(TAIL_MAX, "\n"), (SECRET,)).strip() in ("", MASK)


def test_no_secret_appears_in_arguments_or_environment(tmp_path: Path) -> None:
    script = f"cat /proc/$$/cmdline /proc/$$/environ > {tmp_path}/seen; cat > {tmp_path}/told"
    assert once(scripted(script, secrets={"password": FixedSecret(SECRET)})).ok
    assert SECRET in (tmp_path / "told").read_text()
    assert SECRET not in (tmp_path / "seen").read_text()


def test_secrets_are_cached_before_they_are_needed(tmp_path: Path) -> None:
    file = tmp_path / "password"
    file.write_text("first")
    device = scripted(f"cat >> {tmp_path}/told", secrets={"password": file.read_text})

    async def then(devices: Asked) -> None:
        file.unlink()
        assert (await devices.ask()).ok
        assert devices.devices.read_secrets() != ()
        assert (await devices.ask()).ok, "what was read before stays"
        file.write_text("second")
        assert devices.devices.read_secrets() == ()
        assert (await devices.ask()).ok
        run_actions = (tmp_path / "told").read_text().splitlines()
        assert [line for line in run_actions if line.startswith("password")] == [
            "password=first",
            "password=first",
            "password=second",
        ]

    run_scenario(then, device)


def test_a_secret_that_could_not_be_read_is_tried_again_when_it_is_needed(tmp_path: Path) -> None:
    file = tmp_path / "password"
    device = scripted("exit 0", secrets={"password": file.read_text})

    async def then(devices: Asked) -> None:
        answer = await devices.ask()
        assert not answer.ok
        assert answer.reason.startswith("fence device d: password: ") and str(file) in answer.reason
        file.write_text("there")
        assert (await devices.ask()).ok

    run_scenario(then, device)


def test_action_fails_at_its_timeout_if_reading_a_secret_hangs() -> None:
    hangs, release = threading.Event(), threading.Event()

    def read() -> str:
        if hangs.is_set():
            release.wait()
        raise OSError("no such file")

    async def then(devices: Asked) -> None:
        hangs.set()
        try:
            assert not (await devices.ask(within=SECOND // 10)).ok
        finally:
            release.set()

    run_scenario(then, scripted("exit 0", secrets={"password": read}))


# Timeouts and delays


@pytest.mark.ci
def test_hung_command_is_killed_with_its_children(tmp_path: Path) -> None:
    device = scripted(f"trap '' TERM; sleep 1000 & echo $! > {tmp_path}/child; wait; wait")

    async def then(devices: Asked) -> None:
        answer = await devices.ask(within=SECOND)
        assert (answer.ok, answer.power) == (False, Power.UNKNOWN)
        assert answer.reason == "no answer in 1 s"
        await dies(int((tmp_path / "child").read_text()))

    run_scenario(then, device)


@pytest.mark.ci
def test_success_after_the_timeout_is_a_failure() -> None:
    """The command exits with 0 after it has been signalled, so its result is unreliable."""
    for action in ("off", "status"):
        answer = once(scripted("trap 'exit 0' TERM; sleep 1000 & wait"), action, SECOND // 2)
        assert (answer.ok, answer.power) == (False, Power.UNKNOWN)
        assert answer.reason.startswith("no answer in 0.5 s")


def test_background_children_are_killed_when_the_command_exits(tmp_path: Path) -> None:
    device = scripted(f"sleep 1000 & echo $! > {tmp_path}/child")

    async def then(devices: Asked) -> None:
        assert (await devices.ask()).ok
        await dies(int((tmp_path / "child").read_text()))

    run_scenario(then, device)


def test_the_delay_is_not_part_of_the_timeout(tmp_path: Path) -> None:
    device = scripted(f"date +%s%N >> {tmp_path}/at")

    async def then(devices: Asked) -> None:
        loop = asyncio.get_running_loop()
        begun = loop.time()
        run = devices.start(
            delay=300 * MILLISECOND, delay_max=100 * MILLISECOND, timeout=30 * SECOND
        )
        assert not (tmp_path / "at").exists()
        assert (await devices.answer(run)).ok
        assert loop.time() - begun >= 0.3

    run_scenario(then, device)


def test_random_delay_is_drawn_for_each_action(monkeypatch: pytest.MonkeyPatch) -> None:
    drawn: list[tuple[int, int]] = []

    def draw(low: int, high: int) -> int:
        drawn.append((low, high))
        return 0

    monkeypatch.setattr("hamgr.adapters.fence.devices.random.randint", draw)

    async def then(devices: Asked) -> None:
        for _ in range(2):
            assert (await devices.answer(devices.start(delay_max=SECOND))).ok

    run_scenario(then, scripted("exit 0"))
    assert drawn == [(0, SECOND), (0, SECOND)]


# Queueing


def test_device_runs_one_action_at_a_time(tmp_path: Path) -> None:
    """The first action blocks until it is released, and the others follow in order."""
    device = scripted(
        f'echo "+$HAMGR_FENCE_NODE" >> {tmp_path}/log; '
        f"while [ $HAMGR_FENCE_ACTION = off -a ! -e {tmp_path}/go ]; do sleep 0.02; "
        f'done; echo "-$HAMGR_FENCE_NODE" >> {tmp_path}/log'
    )
    other = scripted(f"touch {tmp_path}/other", name="other")

    async def then(devices: Asked) -> None:
        runs = [
            devices.start("off", "n1"),
            devices.start("status", "n2"),
            devices.start("status", "n1"),
        ]
        assert (await devices.ask(device="other")).ok, "another device does not wait"
        assert await written(tmp_path / "log") == "+n1\n"
        assert devices.answers[0].run == 4
        (tmp_path / "go").touch()
        for run in runs:
            await devices.answer(run)
        assert [answer.run for answer in devices.answers[1:]] == runs
        assert (tmp_path / "log").read_text().split() == ["+n1", "-n1", "+n2", "-n2", "+n1", "-n1"]

    run_scenario(then, device, other)


def test_a_delay_keeps_no_other_node_waiting() -> None:
    async def then(devices: Asked) -> None:
        delayed = devices.start("off", "n1", delay=1000 * SECOND)
        assert (await devices.ask("off", "n2")).ok
        ((_, timer),) = devices.devices._delayed.values()
        devices.devices.abort_all()
        assert timer.cancelled()
        assert (await devices.answer(delayed)).reason == ABORTED

    run_scenario(then, scripted("exit 0"))


def test_only_actions_that_have_not_started_can_be_cancelled(tmp_path: Path) -> None:
    """Delayed and queued actions are cancelled. A running action continues."""
    device = scripted(
        f'echo "$HAMGR_FENCE_NODE" >> {tmp_path}/log; '
        f"while [ ! -e {tmp_path}/go ]; do sleep 0.02; done"
    )

    async def then(devices: Asked) -> None:
        begun, waits = devices.start("off", "n1"), devices.start("off", "n2")
        delayed = devices.start("off", "n2", delay=1000 * SECOND)
        await written(tmp_path / "log")
        for run in (begun, waits, delayed, 4):
            devices.devices.cancel(run)
        assert (await devices.answer(waits)).cancelled
        assert (await devices.answer(delayed)).cancelled
        (tmp_path / "go").touch()
        answer = await devices.answer(begun)
        assert answer.ok and not answer.cancelled
        assert (await devices.ask("off", "n1")).ok, "the next is done"
        assert (tmp_path / "log").read_text().split() == ["n1", "n1"]

    run_scenario(then, device)


def test_each_aborted_action_is_answered_once(tmp_path: Path) -> None:
    device = scripted(
        f"[ $HAMGR_FENCE_ACTION = status ] || {{ echo $$ >> {tmp_path}/pid; sleep 1000; }}"
    )

    async def then(devices: Asked) -> None:
        runs = [
            devices.start("off", "n1"),
            devices.start("off", "n2"),
            devices.start("off", "n1", delay=1000 * SECOND),
        ]
        pid = int(await written(tmp_path / "pid"))
        devices.devices.abort_all()
        answers = [await devices.answer(run) for run in runs]
        assert [answer.ok for answer in answers] == [False, False, False]
        await dies(pid)
        assert (await devices.ask("status")).ok, "it can be asked again"
        assert len(devices.answers) == 4
        assert (tmp_path / "pid").read_text() == f"{pid}\n", "the others were never begun"

    run_scenario(then, device)


def test_closing_the_adapter_kills_running_commands(tmp_path: Path) -> None:
    async def run_actions() -> tuple[list[DeviceAnswered], int]:
        devices = Asked(scripted(f"echo $$ > {tmp_path}/pid; sleep 1000"))
        await devices.devices.start()
        devices.start("off", "n1")
        devices.start("off", "n2")
        pid = int(await written(tmp_path / "pid"))
        await devices.devices.close()
        return devices.answers, pid

    answers, pid = asyncio.run(run_actions())
    assert sorted(answer.run for answer in answers) == [1, 2]
    assert not any(answer.ok for answer in answers)
    assert not running(pid)


def test_new_settings_apply_from_the_next_action(tmp_path: Path) -> None:
    async def then(devices: Asked) -> None:
        assert (await devices.ask()).ok
        devices.devices.configure([scripted("exit 1"), scripted("exit 0", name="new")])
        await devices.devices.start()
        assert not (await devices.ask()).ok
        assert (await devices.ask(device="new")).ok
        devices.devices.configure([])
        assert not (await devices.ask(device="new")).ok

    run_scenario(then, scripted("exit 0"))


def test_a_node_without_devices_has_no_process_for_them() -> None:
    async def then(devices: Asked) -> None:
        assert devices.devices._runs.process is None

    run_scenario(then)


def test_a_runner_that_dies_is_started_again() -> None:
    async def then(devices: Asked) -> None:
        run = devices.start()
        process = devices.devices._runs.process
        assert process is not None
        os.kill(process.pid, 9)
        answer = await devices.answer(run)
        assert not answer.ok and answer.reason == "the command runner died"
        devices.devices.configure([scripted("exit 0")])
        assert (await devices.ask()).ok

    run_scenario(then, scripted("sleep 1000"))
