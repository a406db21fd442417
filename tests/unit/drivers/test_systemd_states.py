"""Unit states and change detection, with signal sequences recorded from systemd 252."""

import subprocess
import sys
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from hamgr.drivers.systemd import states
from hamgr.drivers.systemd.states import ExitInfo
from hamgr.drivers.systemd.unit_tracker import WatchedUnit
from hamgr.model.types import ObservedState

pytestmark = pytest.mark.quick


FIRST, SECOND = b"first", b"second"
ROOT = Path(__file__).parents[3]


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
def test_active_state_maps_to_service_state(active: str, found: ObservedState) -> None:
    assert states.service_state(active) is found


@pytest.mark.parametrize(
    ("end", "reason"),
    [
        (ExitInfo(), ""),
        (ExitInfo("success", 1, 0), ""),
        (ExitInfo("exit-code", 1, 3), "exit status 3"),
        (ExitInfo("exit-code", 1, 203), "exit status 203: the program cannot be executed"),
        (ExitInfo("exit-code", 0, 0), "a control command such as ExecStartPre= failed"),
        (ExitInfo("exit-code", 2, 15), "a control command such as ExecStartPre= failed"),
        (ExitInfo("signal", 2, 9), "killed by SIGKILL"),
        (ExitInfo("signal", 2, 200), "killed by signal 200"),
        (ExitInfo("core-dump", 3, 6), "killed by SIGABRT, with a core dump"),
        (ExitInfo("oom-kill", 2, 9), "killed by the out-of-memory killer"),
        (ExitInfo("watchdog", 3, 6), "the service's watchdog expired (WatchdogSec=)"),
        (ExitInfo("invented", 1, 1), "invented"),
    ],
)
def test_failure_is_described(end: ExitInfo, reason: str) -> None:
    assert states.describe_failure(end) == reason


def test_unknown_job_result_is_passed_through() -> None:
    assert states.describe_job_result("canceled") == "the job was cancelled"
    assert states.describe_job_result("invented") == "invented"


def unit(active: str = "active", invocation: bytes = FIRST, **more: Any) -> dict[str, Any]:
    """Return the properties of a signal from the Unit interface."""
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
    """Return the properties of a signal from the Service interface, which is sent first."""
    return {"Result": result, "ExecMainCode": code, "ExecMainStatus": status, "NRestarts": restarts}


def changes(*signals: dict[str, Any], before: dict[str, Any] | None = None) -> list[Any]:
    watched = WatchedUnit("x.service")
    watched.update(service() | (before or unit()))
    watched.mark_reported()
    reported = []
    for signal in signals:
        watched.update(signal)
        if "ActiveState" in signal and (change := watched.pop_change()):
            reported.append((change.state, change.reason))
    return reported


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
    ("signals", "reported"),
    [
        (KILLED, [(ObservedState.FAILED, "killed by SIGKILL")]),
        (
            (service("exit-code", 1, 1), unit("deactivating"), unit("failed")),
            [(ObservedState.FAILED, "exit status 1")],
        ),
        (STOP, [(ObservedState.STOPPED, "stopped by a job from outside hamgr")]),
        (RESTART, [(ObservedState.STARTED, "restarted by a job from outside hamgr")]),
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
            [(ObservedState.STOPPED, "the unit exited: exit status 0")],
        ),
        ((unit("inactive"),), [(ObservedState.STOPPED, "the unit exited")]),
        ((unit("maintenance"),), [(ObservedState.FAILED, "the unit is maintenance (x)")]),
    ],
    ids=[
        "killed",
        "slowly",
        "stop",
        "restart",
        "again",
        "unseen",
        "reload",
        "no change",
        "ends",
        "no process",
        "other",
    ],
)
def test_each_change_is_reported_once(
    signals: tuple[dict[str, Any], ...], reported: list[object]
) -> None:
    assert changes(*signals) == reported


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
def test_last_reported_state_is_the_final_state(signals: list[dict[str, Any]]) -> None:
    reported = (
        [(ObservedState.STARTED, ""), *changes(*signals, unit(signals[-1]["ActiveState"]))]
        if signals
        else [(ObservedState.STARTED, "")]
    )
    last = signals[-1]["ActiveState"] if signals else "active"
    assert reported[-1][0] is states.service_state(last)
    for (before, _), (after, reason) in pairwise(reported):
        assert reason
        assert before is not after or "start" in reason


def test_external_start_is_reported() -> None:
    assert changes(
        unit("inactive", SECOND, job=3),
        unit("active", SECOND, job=3),
        unit("active", SECOND),
        before=unit("inactive"),
    ) == [(ObservedState.STARTED, "started by a job from outside hamgr")]


def test_no_change_is_reported_before_the_first_query() -> None:
    watched = WatchedUnit("x.service")
    watched.update(unit("failed"))
    assert watched.pop_change() is None


def test_own_action_suppresses_only_its_own_changes() -> None:
    watched = WatchedUnit("x.service")
    watched.update(unit("inactive"))
    watched.mark_reported()
    watched.own_actions += 1
    watched.record_own_job(4)
    for signal in (unit("inactive", SECOND, job=4), unit("active", SECOND, job=4)):
        watched.update(signal)
        assert watched.pop_change() is None
    watched.update(unit("active", SECOND))
    watched.own_actions -= 1
    watched.mark_reported()
    assert watched.pop_change() is None
    watched.update(service("signal", 2, 9) | unit("failed", SECOND))
    assert watched.pop_change() == (ObservedState.FAILED, "killed by SIGKILL")


def test_dbus_library_is_not_loaded_without_systemd_services() -> None:
    script = (
        "import sys, asyncio\n"
        "import hamgr.cli.main, hamgr.agent.startup.daemon\n"
        "from tests.support.drivers import systemd_driver\n"
        "asyncio.run(systemd_driver({}, print).start())\n"
        "sys.exit('dbus_fast' in sys.modules)"
    )
    assert subprocess.run([sys.executable, "-c", script], check=False, cwd=ROOT).returncode == 0
