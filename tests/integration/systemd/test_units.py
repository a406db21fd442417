"""The systemd driver against a real systemd: starting, stopping and their results."""

import asyncio
import json
import shlex
import sys
from pathlib import Path

import pytest

from hamgr.adapters.process import cgroup, outdated
from hamgr.model.types import MILLISECOND, ObservedState
from tests.integration.systemd.systemd_node import ROOT
from tests.integration.systemd.units import (
    AS_NOBODY,
    SHORT,
    Driver,
    Sessions,
    booted,
    detach,
    driven,
    drop_in,
    install,
)
from tests.support.drivers import systemd_services
from tests.support.netns import eventually

pytestmark = pytest.mark.affected


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with booted(tmp_path_factory.mktemp("node")) as made:
        yield made


# ---- Starting and stopping


@pytest.mark.parametrize("unit", ["simple", "once", "always"])
def test_unit_is_started_monitored_and_stopped(node, unit):
    async def scenario(harness: Driver) -> None:
        result = await harness.run("probe", unit)
        assert (result.ok, result.found, result.reason) == (
            True,
            ObservedState.STOPPED,
            "inactive (dead)",
        )
        result = await harness.run("start", unit)
        assert (result.ok, result.reason, result.found) == (True, "", ObservedState.STARTED)
        assert await harness.show("ActiveState", unit) == "active"
        for action in ("monitor", "probe", "start"):
            result = await harness.run(action, unit)
            assert (result.ok, result.reason, result.found) == (True, "", ObservedState.STARTED)
        result = await harness.run("stop", unit)
        assert (result.ok, result.reason, result.found) == (True, "", ObservedState.STOPPED)
        assert await harness.show("ActiveState", unit) == "inactive"
        result = await harness.run("monitor", unit)
        assert (result.ok, result.reason, result.found) == (
            False,
            "inactive (dead)",
            ObservedState.STOPPED,
        )
        assert (await harness.run("monitor", unit, active=False)).ok
        assert (await harness.run("stop", unit)).ok

    driven(node, scenario, unit)


def test_control_groups_are_known_before_the_units_run(node):
    """The paths must be valid outside the container in which this systemd runs."""

    async def scenario(harness: Driver) -> None:
        for unit, path in zip(("simple", "many@a"), harness.units.control_groups("g"), strict=True):
            procs = Path(str(cgroup.mount_point())) / path / "cgroup.procs"
            assert not procs.exists()
            await harness.run("start", unit)
            assert procs.read_text()
            await harness.run("stop", unit)
        assert harness.units.control_groups("another") == []

    driven(node, scenario, "simple", "many@a")


def test_control_group_of_an_alias_is_that_of_its_unit(node):
    """Otherwise the deadman would kill nothing for a name such as mysql.service."""

    async def scenario(harness: Driver) -> None:
        mount, paths = Path(str(cgroup.mount_point())), harness.units.control_groups("g")
        assert (await harness.run("start", "alias")).ok
        assert [path for path in paths if cgroup.is_populated(mount / path)] == paths[:1]
        assert harness.units.service_control_groups("g", "alias") == paths[:1]
        assert (await harness.run("stop", "alias")).ok

    install(node, {"primary": "ExecStart=/bin/sleep 1000"})
    (node.root / "etc/systemd/system/alias.service").symlink_to("primary.service")
    node.do("systemctl", "daemon-reload")
    driven(node, scenario, "alias")


def test_start_completes_when_the_unit_reports_readiness(node):
    async def scenario(harness: Driver) -> None:
        harness.begin("start", "slow")
        while (
            result := await harness.run_concurrently("probe", "slow")
        ).reason != "activating (start)":
            assert result.found is ObservedState.STOPPED
        assert result.found is ObservedState.FAILED
        harness.touch("go-slow.service")
        assert (await harness.answer()).ok
        assert (await harness.run("stop", "slow")).ok

    driven(node, scenario, "slow")


@pytest.mark.parametrize(
    ("unit", "reason"),
    [
        ("exits", "the unit failed: exit status 7"),
        ("crashes", "the unit failed: killed by SIGSEGV"),
        (
            "late",
            "the unit failed: timeout of the unit exceeded (TimeoutStartSec=, TimeoutStopSec=)",
        ),
        ("silent", "the unit failed: the service did not follow the startup protocol of its Type="),
        ("nowhere", "the unit failed: exit status 203: the program cannot be executed"),
        ("nobody", "the unit failed: exit status 217: unknown user"),
        ("before", "the unit failed: a control command such as ExecStartPre= failed"),
        ("after", "the unit failed: a control command such as ExecStartPre= failed"),
        ("needs", "a required unit failed"),
        ("asserts", "an assertion of the unit was not met (Assert…=)"),
        ("conditional", "a condition of the unit is not met (Condition…=)"),
        ("over", "the unit exited right after starting; a oneshot unit needs RemainAfterExit=yes"),
        (
            "manual",
            "Operation refused, unit manual.service may be requested by dependency only (it is "
            "configured to refuse manual start/stop)",
        ),
        ("missing", "missing.service is not-found"),
        ("wrong", "wrong.service is bad-setting"),
        ("no name", "no name.service is not a valid unit name"),
    ],
)
def test_start_failure_is_explained(node, unit, reason):
    async def scenario(harness: Driver) -> None:
        result = await harness.run("start", unit)
        assert (result.ok, result.reason) == (False, reason)
        result = await harness.run("stop", unit)
        assert result.ok or unit == "no name"

    driven(node, scenario, unit)


def test_start_rate_limit_is_reported(node):
    async def scenario(harness: Driver) -> None:
        assert (await harness.run("start", "often")).reason == "the unit failed: exit status 1"
        assert "StartLimitBurst=" in (await harness.run("start", "often")).reason

    driven(node, scenario, "often")


def test_masked_unit_counts_as_stopped_and_cannot_be_started(node):
    async def scenario(harness: Driver) -> None:
        result = await harness.run("start", "masked")
        assert (result.ok, result.reason) == (False, "masked.service is masked")
        assert (await harness.run("stop", "masked")).ok
        result = await harness.run("probe", "masked")
        assert (result.ok, result.found) == (True, ObservedState.STOPPED)

    (node.root / "etc/systemd/system/masked.service").symlink_to("/dev/null")
    driven(node, scenario, "masked")


def test_unit_can_be_stopped_after_its_file_was_removed(node):
    async def scenario(harness: Driver) -> None:
        assert (await harness.run("start", "gone")).ok
        (node.root / "etc/systemd/system/gone.service").unlink()
        await harness.ctl("daemon-reload")
        assert (await harness.run("monitor", "gone")).ok
        assert (await harness.run("stop", "gone")).ok
        assert (await harness.run("start", "gone")).reason == "gone.service is not-found"

    install(node, {"gone": "ExecStart=/bin/sleep 1000"})
    driven(node, scenario, "gone")


@pytest.mark.parametrize(
    ("unit", "text"),
    [
        ("listens.socket", "[Socket]\nListenStream=/run/listens\nService=simple.service\n"),
        ("gathers.target", "[Unit]\nWants=simple.service\n"),
        ("srv-memory.mount", "[Mount]\nWhat=tmpfs\nWhere=/srv/memory\nType=tmpfs\n"),
    ],
)
def test_other_unit_types_are_supported(node, unit, text):
    async def scenario(harness: Driver) -> None:
        harness.units.configure(systemd_services({("g", unit): unit}))
        await harness.units.start()
        dropin = (node.inside / f"run/systemd/system/{unit}.d/50-hamgr.conf").read_text()
        assert "Before=hamgr.service" in dropin and "Restart" not in dropin
        assert (await harness.run("start", unit)).ok
        assert (await harness.run("monitor", unit)).found is ObservedState.STARTED
        await harness.ctl("stop", unit)
        assert (await harness.change()).reason == "stopped by a job from outside hamgr"
        assert (await harness.run("stop", unit)).ok
        await harness.ctl("stop", "simple.service")

    (node.root / "etc/systemd/system" / unit).write_text(text)
    driven(node, scenario, "simple")


@pytest.mark.parametrize("unit", ["session.service", "session.timer"])
def test_daemon_of_su_stays_in_its_unit(node, unit):
    def groups() -> str:
        command = "for pid in $(pgrep -f '^sleep 1002'); do grep ^0:: /proc/$pid/cgroup; done"
        return node.do("sh", "-c", command)

    async def scenario(harness: Driver) -> None:
        harness.units.configure(systemd_services({("g", unit): unit}))
        await harness.units.start()
        assert (await harness.run("start", unit)).ok
        await asyncio.to_thread(eventually, groups)
        assert groups().endswith("/session.service")
        assert (await harness.run("stop", unit)).ok
        assert not groups()

    daemon = "ExecStart=/bin/su - nobody -s /bin/sh -c 'setsid --fork sleep 1002'"
    install(node, {"session": f"Type=oneshot\nRemainAfterExit=yes\n{daemon}"})
    timer = "[Timer]\nOnActiveSec=1ms\nAccuracySec=1ms\n"
    (node.root / "etc/systemd/system/session.timer").write_text(timer)
    node.do("sh", "-ec", "systemctl daemon-reload; systemctl start session.service")
    eventually(groups)
    assert groups().endswith(".scope"), "without hamgr, logind moves the daemon"
    node.do("systemctl", "stop", "session.service", "session-*.scope")
    eventually(lambda: not groups())
    driven(node, scenario, "simple")
    assert not [*node.inside.glob("run/systemd/system/session.*")]


@pytest.mark.parametrize("action", ["promote", "demote"])
def test_unit_cannot_be_promoted(node, action):
    async def scenario(harness: Driver) -> None:
        result = await harness.run(action, "simple")
        assert not result.ok and f"does not support the action {action}" in result.reason

    driven(node, scenario, "simple")


# ---- Processes in login sessions (rule 14.8)


@pytest.fixture
def sessions(node):
    """The node's sessions, which end after the test."""
    yield Sessions(node)
    node.do("systemctl", "kill", "--signal=KILL", "session-*.scope", check=False)
    eventually(lambda: not node.do("pgrep", "-f", "^sleep 20", check=False))


def install_detaching(node, **programs: str) -> None:
    """Install units that each leave a program running in a session."""
    text = "Type=oneshot\nRemainAfterExit=yes\nExecStart={}"
    install(node, {name: text.format(shlex.join(detach(each))) for name, each in programs.items()})
    node.do("systemctl", "daemon-reload")


def reported(node, unit: str) -> list[str]:
    """Return the process that the status would report for a unit."""
    query = {"watched": {"s": {"cgroups": [], "unit": unit}}}
    (file := node.inside / "run/query.json").write_text(json.dumps(query))
    search = (sys.executable, "-m", outdated.__name__, "/run/query.json")
    node.do("systemd-run", "--wait", "--pipe", f"--setenv=PYTHONPATH={ROOT}", *search)
    return [str(each["pid"]) for each in json.loads(file.read_text())["escaped"].values()]


@pytest.mark.parametrize("unit", ["nested.service", "nested.timer"])
def test_daemon_of_su_without_the_environment_ends_with_its_unit(node, sessions, unit):
    async def scenario(harness: Driver) -> None:
        harness.units.configure(systemd_services({("g", "s"): unit}))
        await harness.units.start()
        assert (await harness.run("start", "s")).ok
        await asyncio.to_thread(sessions.wait_for, 2001)
        assert not await asyncio.to_thread(reported, node, unit)
        assert (await harness.run("stop", "s")).ok
        assert not sessions.daemons(2001)

    timer = "[Timer]\nOnActiveSec=1ms\nAccuracySec=1ms\n"
    (node.root / "etc/systemd/system/nested.timer").write_text(timer)
    install_detaching(node, nested="sleep 2001")
    driven(node, scenario, "simple")


def test_stop_spares_other_units_and_the_session_of_a_user_who_copies_the_mark(node, sessions):
    async def scenario(harness: Driver) -> None:
        for unit, number in (("first", 2001), ("second", 2002)):
            assert (await harness.run("start", unit)).ok
            await asyncio.to_thread(sessions.wait_for, number)
        forged = f"echo {sessions.mark(2001)} >/proc/self/timerslack_ns; exec sleep 2004"
        sessions.log_in(f"setsid --fork sleep 2003; {AS_NOBODY} setsid --fork sh -c '{forged}'")
        assert sessions.wait_for(2003) == sessions.wait_for(2004)
        assert (await harness.run("stop", "first")).ok
        assert not sessions.daemons(2001) and not sessions.daemons(2004)
        assert sessions.daemons(2002) and sessions.daemons(2003)
        assert (await harness.run("stop", "second")).ok

    install_detaching(node, first="sleep 2001", second="sleep 2002")
    driven(node, scenario, "first", "second")


def test_probe_finds_the_daemon_of_an_inactive_unit(node, sessions):
    """Otherwise the cleanup would omit the stop. In maintenance, a probe must kill nothing."""

    async def start(harness: Driver) -> None:
        assert (await harness.run("start", "nested")).ok
        await asyncio.to_thread(sessions.wait_for, 2001)
        assert (await harness.run("probe", "nested")).found is ObservedState.STARTED

    async def clean_up(harness: Driver) -> None:
        assert (await harness.run("probe", "nested")).found is ObservedState.FAILED
        assert sessions.daemons(2001)
        assert (await harness.run("stop", "nested")).ok
        assert (await harness.run("probe", "nested")).found is ObservedState.STOPPED

    install_detaching(node, nested="sleep 2001")
    driven(node, start, "nested")
    node.do("systemctl", "stop", "nested.service")
    driven(node, clean_up, "nested")


def test_daemon_from_before_an_upgrade_is_reported_and_the_next_one_is_killed(node, sessions):
    async def scenario(harness: Driver) -> None:
        unmarked = sessions.daemons(2001)
        assert (await harness.run("stop", "older")).ok
        assert await asyncio.to_thread(reported, node, "older.service") == unmarked
        assert (await harness.run("start", "older")).ok
        await asyncio.to_thread(eventually, lambda: len(sessions.daemons(2001)) == 2)
        assert (await harness.run("stop", "older")).ok
        assert sessions.daemons(2001) == unmarked

    drop_in(node, "older").parent.mkdir()
    drop_in(node, "older").write_text("[Service]\nRestart=no\n")
    # systemd would otherwise unload the stopped unit, and read its drop-in again.
    install(node, {"keeps": "ExecStart=/bin/sleep 1000\n[Unit]\nWants=older.service"})
    install_detaching(node, older="sleep 2001")
    node.do("systemctl", "start", "keeps.service", "older.service")
    sessions.wait_for(2001)
    driven(node, scenario, "older")


def test_process_that_drops_the_mark_of_its_parent_is_reported(node, sessions):
    async def scenario(harness: Driver) -> None:
        assert (await harness.run("start", "drops")).ok
        await asyncio.to_thread(sessions.wait_for, 2001)
        assert await asyncio.to_thread(reported, node, "drops.service") == sessions.daemons(2001)
        assert (await harness.run("stop", "drops")).ok

    (node.inside / "run/drops").write_text(
        "(echo 1 >/proc/self/timerslack_ns; exec sleep 2001) &\nwait\n"
    )
    install_detaching(node, drops="sh /run/drops")
    driven(node, scenario, "drops")


# ---- Timeouts and cancellation


@pytest.mark.parametrize("by", ["timeout", "cancel"])
def test_aborted_start_is_not_reported_as_stopped(node, by):
    async def scenario(harness: Driver) -> None:
        run = harness.begin("start", "hangs", within=SHORT if by == "timeout" else 60 * SHORT)
        while await harness.show("ActiveState", "hangs") != "activating":
            pass
        if by == "cancel":
            harness.units.cancel(run)
        result = await harness.answer()
        timeout = "no answer in 0.3 s: the unit is activating (start)"
        assert (result.ok, result.reason) == (False, timeout if by == "timeout" else "cancelled")
        result = await harness.run("probe", "hangs")
        assert (result.found, result.reason) == (ObservedState.FAILED, "activating (start)")
        assert "hangs.service" not in await harness.ctl("list-jobs")
        assert (await harness.run("stop", "hangs")).ok
        assert await harness.show("ActiveState", "hangs") == "inactive"

    driven(node, scenario, "hangs")


def test_aborted_start_does_not_run_after_its_dependency_is_ready(node):
    async def scenario(harness: Driver) -> None:
        harness.begin("start", "hangs")
        while await harness.show("ActiveState", "hangs") != "activating":
            pass
        assert not (await harness.run_concurrently("start", "behind", within=SHORT)).ok
        harness.touch("go-hangs.service")
        assert (await harness.answer()).ok
        assert await harness.show("ActiveState", "behind") == "inactive"
        assert "behind.service" not in await harness.ctl("list-jobs")
        assert (await harness.run("stop", "hangs")).ok
        (node.inside / "run/go-hangs.service").unlink()

    driven(node, scenario, "hangs", "behind")


def test_stop_that_needs_sigkill_succeeds(node):
    async def scenario(harness: Driver) -> None:
        assert (await harness.run("start", "stubborn")).ok
        await harness.appears("up-stubborn.service")
        result = await harness.run("stop", "stubborn")
        assert (result.ok, result.found) == (True, ObservedState.STOPPED)
        assert await harness.show("Result", "stubborn") == "timeout"

    driven(node, scenario, "stubborn")


def test_stop_fails_while_processes_remain(node):
    async def scenario(harness: Driver) -> None:
        assert (await harness.run("start", "leaves")).ok
        await harness.appears("up-leaves.service")
        result = await harness.run("stop", "leaves")
        assert not result.ok and result.found is ObservedState.FAILED
        assert "is inactive (dead), but its control group still contains" in result.reason
        assert (await harness.run("probe", "leaves")).found is ObservedState.FAILED
        await harness.ctl("kill", "--kill-whom=all", "leaves.service")
        while not (result := await harness.run("stop", "leaves")).ok:
            pass
        assert result.found is ObservedState.STOPPED

    driven(node, scenario, "leaves")


def test_concurrent_actions_each_get_one_result(node):
    names = [f"many@{number}" for number in range(40)]

    async def scenario(harness: Driver) -> None:
        for action, state in (("start", ObservedState.STARTED), ("stop", ObservedState.STOPPED)):
            for name in names:
                harness.begin(action, name)
            result = [await harness.answer() for _ in names]
            assert {answer.service for answer in result} == {*names}
            assert all(answer.ok and answer.found is state for answer in result)

    driven(node, scenario, *names)


def test_close_fails_running_actions(node):
    async def scenario(harness: Driver) -> None:
        harness.begin("start", "hangs")
        while await harness.show("ActiveState", "hangs") != "activating":
            pass
        await harness.units.close()
        result = await harness.answer()
        assert (result.ok, result.reason) == (False, "the agent is stopping")
        assert "hangs.service" not in await harness.ctl("list-jobs")
        await harness.ctl("stop", "hangs.service")

    driven(node, scenario, "hangs")


def test_cancelling_a_finished_action_has_no_effect(node):
    async def scenario(harness: Driver) -> None:
        result = await harness.run("probe", "simple")
        harness.units.cancel(result.run)
        harness.units.cancel(99)
        assert (await harness.run("probe", "simple", within=500 * MILLISECOND)).ok

    driven(node, scenario, "simple")
