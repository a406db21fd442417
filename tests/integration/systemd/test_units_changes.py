"""State changes that hamgr did not cause are reported once, with their reason."""

import asyncio

import pytest

from hamgr.model.types import ObservedState
from tests.integration.systemd.units import (
    SHORT,
    Driver,
    booted,
    changed,
    driven,
    drop_in,
    kill,
    started,
    stopped,
)
from tests.support.drivers import systemd_services

pytestmark = pytest.mark.nightly


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with booted(tmp_path_factory.mktemp("node")) as made:
        yield made


# ---- Failures


def test_killed_main_process_is_reported(node):
    async def scenario(harness: Driver) -> None:
        await started(harness, "simple")
        await kill(harness, "simple")
        assert await harness.change() == changed(
            "simple", ObservedState.FAILED, "killed by SIGKILL"
        )
        assert (
            await harness.run("monitor", "simple")
        ).reason == "failed (failed): killed by SIGKILL"
        await stopped(harness, "simple")

    driven(node, scenario, "simple")


@pytest.mark.parametrize(
    ("unit", "found", "reason"),
    [
        ("fails", ObservedState.FAILED, "exit status 3"),
        ("ends", ObservedState.STOPPED, "the unit exited: exit status 0"),
    ],
)
def test_exit_of_the_main_process_is_reported(node, unit, found, reason):
    async def scenario(harness: Driver) -> None:
        await started(harness, unit)
        harness.touch(f"end-{unit}.service")
        assert await harness.change() == changed(unit, found, reason)

    driven(node, scenario, unit)


def test_failure_is_reported_before_exec_stop_post_ends(node):
    async def scenario(harness: Driver) -> None:
        await started(harness, "lingers")
        await kill(harness, "lingers")
        assert await harness.change() == changed(
            "lingers", ObservedState.FAILED, "killed by SIGKILL"
        )
        assert await harness.show("ActiveState", "lingers") == "deactivating"
        harness.touch("end-lingers.service")
        await stopped(harness, "lingers")

    driven(node, scenario, "lingers")


def test_restart_by_systemd_is_reported_if_the_dropin_is_overridden(node):
    async def scenario(harness: Driver) -> None:
        await started(harness, "always")
        await kill(harness, "always")
        assert await harness.change() == changed(
            "always", ObservedState.FAILED, "killed by SIGKILL"
        )
        assert await harness.change() == changed(
            "always", ObservedState.STARTED, "started by systemd (Restart=)"
        )
        await stopped(harness, "always")

    overriding = node.root / "etc/systemd/system/always.service.d"
    overriding.mkdir()
    (overriding / "override.conf").write_text("[Service]\nRestart=always\n")
    node.do("systemctl", "daemon-reload")
    driven(node, scenario, "always")
    (overriding / "override.conf").unlink()
    node.do("systemctl", "daemon-reload")


def test_systemd_does_not_restart_a_managed_unit(node):
    async def scenario(harness: Driver) -> None:
        await started(harness, "always")
        await kill(harness, "always")
        assert await harness.change() == changed(
            "always", ObservedState.FAILED, "killed by SIGKILL"
        )
        assert await harness.show("ActiveState", "always") == "failed"
        await stopped(harness, "always")

    driven(node, scenario, "always")


# ---- External jobs


def test_systemctl_commands_are_reported(node):
    async def scenario(harness: Driver) -> None:
        await started(harness, "simple")
        await harness.ctl("stop", "simple.service")
        assert await harness.change() == changed(
            "simple", ObservedState.STOPPED, "stopped by a job from outside hamgr"
        )
        await harness.ctl("start", "simple.service")
        assert await harness.change() == changed(
            "simple", ObservedState.STARTED, "started by a job from outside hamgr"
        )
        await harness.ctl("restart", "simple.service")
        assert await harness.change() == changed(
            "simple", ObservedState.STARTED, "restarted by a job from outside hamgr"
        )
        await kill(harness, "simple")
        assert await harness.change() == changed(
            "simple", ObservedState.FAILED, "killed by SIGKILL"
        )
        await harness.ctl("reset-failed", "simple.service")
        assert (await harness.change()).found is ObservedState.STOPPED

    driven(node, scenario, "simple")


def test_external_stop_that_times_out_is_reported_as_a_failure(node):
    async def scenario(harness: Driver) -> None:
        await started(harness, "stubborn")
        await harness.appears("up-stubborn.service")
        await harness.ctl("stop", "stubborn.service")
        change = await harness.change()
        assert change.found is ObservedState.FAILED
        assert change.reason.startswith("timeout ")
        assert change.reason.endswith(", during a job from outside hamgr")
        await stopped(harness, "stubborn")

    driven(node, scenario, "stubborn")


@pytest.mark.parametrize("by", ["timeout", "cancel"])
def test_aborted_stop_continues_and_its_end_is_reported(node, by):
    async def scenario(harness: Driver) -> None:
        await started(harness, "dawdles")
        await harness.appears("up-dawdles.service")
        run = harness.begin("stop", "dawdles", within=SHORT if by == "timeout" else 100 * SHORT)
        while await harness.show("ActiveState", "dawdles") != "deactivating":
            pass
        if by == "cancel":
            harness.units.cancel(run)
        answered = await harness.answer()
        assert (answered.ok, answered.reason) == (
            False,
            {
                "timeout": "no answer in 0.3 s: the unit is deactivating (stop-sigterm)",
                "cancel": "cancelled",
            }[by],
        )
        assert (await harness.run("probe", "dawdles")).found is ObservedState.FAILED
        harness.touch("end-dawdles.service")
        assert await harness.change() == changed(
            "dawdles", ObservedState.STOPPED, "stopped by a job that hamgr had stopped waiting for"
        )
        for name in ("end", "up"):
            (node.inside / f"run/{name}-dawdles.service").unlink()

    driven(node, scenario, "dawdles")


def test_own_actions_cause_no_change_events(node):
    async def scenario(harness: Driver) -> None:
        for _ in range(3):
            await started(harness, "simple")
            await stopped(harness, "simple")
        assert not (await harness.run("start", "exits")).ok
        await started(harness, "simple")
        await kill(harness, "simple")
        assert (await harness.change()).found is ObservedState.FAILED

    driven(node, scenario, "simple", "exits")


def test_change_is_reported_for_every_service_of_a_unit(node):
    async def scenario(harness: Driver) -> None:
        harness.units.configure(
            systemd_services({("g", "a"): "simple.service", ("h", "b"): "simple.service"})
        )
        await started(harness, "a")
        await kill(harness, "simple")
        changes = [await harness.change(), await harness.change()]
        assert {(change.group, change.service) for change in changes} == {("g", "a"), ("h", "b")}
        await stopped(harness, "a")

    driven(node, scenario, "simple")


def test_changes_are_detected_without_polling(node, monkeypatch):
    async def scenario(harness: Driver) -> None:
        await started(harness, "simple")
        bus = harness.units._systemd.bus
        calls: list[str] = []
        monkeypatch.setattr(type(bus), "call", lambda self, member, *_, **__: calls.append(member))
        await harness.ctl("start", "once.service")
        await kill(harness, "simple")
        assert (await harness.change()).reason == "killed by SIGKILL"
        assert calls == []
        monkeypatch.undo()
        await harness.ctl("stop", "once.service")

    driven(node, scenario, "simple")


# ---- Drop-ins


def test_dropin_exists_while_the_driver_runs(node):
    async def scenario(harness: Driver) -> None:
        assert drop_in(node, "always").stat().st_mode & 0o777 == 0o644
        await started(harness, "always")
        assert await harness.show("Restart", "always") == "no"
        assert "hamgr.service" in await harness.show("Before", "always")
        await stopped(harness, "always")

    driven(node, scenario, "always")
    assert not drop_in(node, "always").exists()


def test_running_unit_keeps_its_dropin_after_close(node):
    async def scenario(harness: Driver) -> None:
        await started(harness, "always")

    driven(node, scenario, "always")
    assert drop_in(node, "always").exists()

    async def again(harness: Driver) -> None:
        assert (await harness.run("probe", "always")).found is ObservedState.STARTED
        await stopped(harness, "always")

    driven(node, again, "always")


def test_dropin_applies_to_an_already_loaded_unit(node):
    async def scenario(harness: Driver) -> None:
        assert await harness.show("Restart", "always") == "no"
        assert (await harness.run("probe", "always")).found is ObservedState.STARTED
        await stopped(harness, "always")

    node.do("systemctl", "start", "always.service")
    assert node.do("systemctl", "show", "--value", "-p", "Restart", "always.service") == "always"
    driven(node, scenario, "always")


def test_unit_removed_from_the_configuration_is_released(node):
    async def scenario(harness: Driver) -> None:
        await started(harness, "always")
        harness.units.configure(systemd_services({("g", "simple"): "simple.service"}))
        await harness.units.start()
        await asyncio.gather(*harness.units._releases)
        assert not drop_in(node, "always").exists() and drop_in(node, "simple").exists()
        assert await harness.show("Restart", "always") == "always"
        await harness.ctl("stop", "always.service")
        assert (await harness.run("start", "always")).reason == "the service is not configured"
        await started(harness, "simple")
        await stopped(harness, "simple")

    driven(node, scenario, "always")


@pytest.mark.parametrize(("how", "final_state"), [("stop", "inactive"), ("restart", "active")])
def test_stop_does_not_deadlock_while_the_agent_unit_is_stopping(node, how, final_state):
    async def scenario(harness: Driver) -> None:
        await harness.ctl("start", "hamgr.service")
        for unit in ("simple", "always"):
            await started(harness, unit)
        await harness.ctl(how, "--no-block", "hamgr.service")
        for unit in ("simple", "always"):
            await stopped(harness, unit)
        assert await harness.show("ActiveState", "hamgr") == "deactivating"
        harness.touch("end-hamgr.service")
        while await harness.show("ActiveState", "hamgr") != final_state:
            pass
        await harness.ctl("stop", "hamgr.service")
        (node.inside / "run/end-hamgr.service").unlink()

    driven(node, scenario, "simple", "always")
