"""What systemd's states come to, and which changes are told, by signals as systemd 252 sends."""

import subprocess
import sys
from itertools import pairwise
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from hamgr.drivers.systemd import states
from hamgr.drivers.systemd.states import ExitInfo
from hamgr.drivers.systemd.watched import WatchedUnit
from hamgr.model.types import ObservedState

FIRST, SECOND = b"first", b"second"


@pytest.mark.parametrize(
    ("active", "found"),
    [
        ("active", ObservedState.STARTED),
        ("reloading", ObservedState.STARTED),
        ("refreshing", ObservedState.STARTED),
        ("inactive", ObservedState.STOPPED),
        ("failed", ObservedState.FAILED),
        ("activating", ObservedState.FAILED),
        ("deactivating", ObservedState.FAILED),
        ("maintenance", ObservedState.FAILED),
        ("invented", ObservedState.FAILED),
    ],
)
def test_a_state_comes_to(active: str, found: ObservedState) -> None:
    assert states.service_state(active) is found


@pytest.mark.parametrize(
    ("end", "reason"),
    [
        (ExitInfo(), ""),
        (ExitInfo("success", 1, 0), ""),
        (ExitInfo("exit-code", 1, 3), "exit status 3"),
        (ExitInfo("exit-code", 1, 203), "exit status 203: its program cannot be executed"),
        (ExitInfo("exit-code", 0, 0), "a command like ExecStartPre= failed"),
        (ExitInfo("exit-code", 2, 15), "a command like ExecStartPre= failed"),
        (ExitInfo("signal", 2, 9), "killed by SIGKILL"),
        (ExitInfo("signal", 2, 200), "killed by signal 200"),
        (ExitInfo("core-dump", 3, 6), "killed by SIGABRT, with a core dump"),
        (ExitInfo("oom-kill", 2, 9), "killed since memory was out"),
        (ExitInfo("watchdog", 3, 6), "its watchdog was not fed in time (WatchdogSec=)"),
        (ExitInfo("invented", 1, 1), "invented"),
    ],
)
def test_a_failure_is_told_in_words(end: ExitInfo, reason: str) -> None:
    assert states.describe_failure(end) == reason


def test_every_result_has_words() -> None:
    assert states.describe_job_result("canceled") == "its job was cancelled"
    assert states.describe_job_result("invented") == "invented"


def unit(active: str = "active", invocation: bytes = FIRST, **more: Any) -> dict[str, Any]:
    """The signal of the interface Unit."""
    job = more.pop("job", 0)
    return {
        "ActiveState": active,
        "SubState": "x",
        "InvocationID": invocation,
        "Job": (job, "/job"),
        **more,
    }


def service(
    result: str = "success", code: int = 0, status: int = 0, restarts: int = 0
) -> dict[str, Any]:
    """The signal of the interface Service, which comes first."""
    return {"Result": result, "ExecMainCode": code, "ExecMainStatus": status, "NRestarts": restarts}


def changes(*signals: dict[str, Any], before: dict[str, Any] | None = None) -> list[Any]:
    watched = WatchedUnit("x.service")
    watched.take(service() | (before or unit()))
    watched.settle()
    told = []
    for signal in signals:
        watched.take(signal)
        if "ActiveState" in signal and (change := watched.change()):
            told.append((change.found, change.reason))
    return told


STOP = (
    service(),
    unit(job=7),
    service(),
    unit("deactivating", job=7),
    service(code=2, status=15),
    unit("inactive", job=7),
    unit("inactive"),
)
RESTART = (
    unit(job=8),
    unit("deactivating", job=8),
    service(code=2, status=15),
    unit("inactive", job=8),
    unit("inactive", SECOND, job=8),
    unit("active", SECOND, job=8),
    service(),
    unit("active", SECOND),
)
AGAIN = (
    service("signal", 2, 9, 1),
    unit("activating", job=9),
    service(restarts=1),
    unit("inactive", SECOND, job=9),
    unit("active", SECOND, job=9),
    unit("active", SECOND),
)
KILLED = (service("signal", 2, 9), unit("failed"))


@pytest.mark.parametrize(
    ("signals", "told"),
    [
        (KILLED, [(ObservedState.FAILED, "killed by SIGKILL")]),
        (
            (service("exit-code", 1, 1), unit("deactivating"), unit("failed")),
            [(ObservedState.FAILED, "exit status 1")],
        ),
        (STOP, [(ObservedState.STOPPED, "stopped by somebody else")]),
        (RESTART, [(ObservedState.STARTED, "restarted by somebody else")]),
        (
            (*KILLED, unit("activating"), *AGAIN),
            [
                (ObservedState.FAILED, "killed by SIGKILL"),
                (ObservedState.STARTED, "started by systemd (Restart=)"),
            ],
        ),
        (AGAIN, [(ObservedState.STARTED, "restarted by systemd (Restart=)")]),
        (
            (unit(job=5), unit("reloading", job=5), unit("active", job=5), unit(), *KILLED),
            [(ObservedState.FAILED, "killed by SIGKILL")],
        ),
        ((unit(), unit()), []),
        (
            (service(code=1), unit("inactive")),
            [(ObservedState.STOPPED, "it ended by itself: exit status 0")],
        ),
        ((unit("inactive"),), [(ObservedState.STOPPED, "it ended by itself")]),
        ((unit("maintenance"),), [(ObservedState.FAILED, "it is maintenance (x)")]),
    ],
    ids=[
        "killed",
        "slowly",
        "stop",
        "restart",
        "again",
        "unseen",
        "reload",
        "calm",
        "ends",
        "no process",
        "other",
    ],
)
def test_each_change_is_told_once(signals: tuple[dict[str, Any], ...], told: list[object]) -> None:
    assert changes(*signals) == told


STATES = ("active", "inactive", "failed", "activating", "deactivating", "reloading")


@given(
    st.lists(
        st.builds(
            unit,
            st.sampled_from(STATES),
            st.sampled_from((FIRST, SECOND)),
            job=st.sampled_from((0, 0, 5, 6)),
        )
    )
)
def test_what_was_told_last_is_so_whatever_happened(signals: list[dict[str, Any]]) -> None:
    told = (
        [(ObservedState.STARTED, ""), *changes(*signals, unit(signals[-1]["ActiveState"]))]
        if signals
        else [(ObservedState.STARTED, "")]
    )
    last = signals[-1]["ActiveState"] if signals else "active"
    assert told[-1][0] is states.service_state(last)
    for (before, _), (after, reason) in pairwise(told):
        assert reason
        assert before is not after or "start" in reason


def test_a_start_by_somebody_else_is_told() -> None:
    assert changes(
        unit("inactive", SECOND, job=3),
        unit("active", SECOND, job=3),
        unit("active", SECOND),
        before=unit("inactive"),
    ) == [(ObservedState.STARTED, "started by somebody else")]


def test_nothing_is_told_of_a_unit_that_was_never_looked_at() -> None:
    watched = WatchedUnit("x.service")
    watched.take(unit("failed"))
    assert watched.change() is None


def test_our_own_action_accounts_for_its_changes_and_for_no_later_one() -> None:
    watched = WatchedUnit("x.service")
    watched.take(unit("inactive"))
    watched.settle()
    watched.ours += 1
    watched.queued(4)
    for signal in (unit("inactive", SECOND, job=4), unit("active", SECOND, job=4)):
        watched.take(signal)
        assert watched.change() is None
    watched.take(unit("active", SECOND))
    watched.ours -= 1
    watched.settle()
    assert watched.change() is None
    watched.take(service("signal", 2, 9) | unit("failed", SECOND))
    assert watched.change() == (ObservedState.FAILED, "killed by SIGKILL")


def test_who_has_no_systemd_services_does_not_load_the_library() -> None:
    script = (
        "import sys, asyncio\n"
        "import hamgr.cli.main, hamgr.daemon.daemon\n"
        "from hamgr.drivers.systemd import Units\n"
        "asyncio.run(Units({}, print).start())\n"
        "sys.exit('dbus_fast' in sys.modules)"
    )
    assert subprocess.run([sys.executable, "-c", script], check=False).returncode == 0
