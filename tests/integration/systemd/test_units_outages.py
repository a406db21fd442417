"""The systemd driver while the system bus or systemd is down, restarting or hung."""

import asyncio
import os
import signal

import pytest

from hamgr.model.effects import RunService
from hamgr.model.events import Event, ServiceAnswered
from hamgr.model.types import SECOND, ObservedState
from tests.integration.systemd.systemd_node import SystemdNode
from tests.integration.systemd.units import (
    SHORT,
    Driver,
    booted,
    changed,
    driven,
    driver,
    kill,
    main_pid,
    started,
    stopped,
)
from tests.support.drivers import systemd_driver

pytestmark = pytest.mark.nightly


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with booted(tmp_path_factory.mktemp("node")) as made:
        yield made


async def restart_bus(harness: Driver, command: str = "true") -> None:
    """Stop the system bus, run a shell command, and start the bus again."""
    await asyncio.to_thread(
        harness.node.do,
        "sh",
        "-c",
        f"systemctl stop dbus.socket dbus.service && {command} && systemctl start dbus.socket",
    )


def test_changes_during_a_bus_outage_are_reported(node):
    async def scenario(harness: Driver) -> None:
        await started(harness, "simple")
        await started(harness, "once")
        await started(harness, "always")
        await restart_bus(
            harness,
            "systemctl kill --kill-whom=main --signal=KILL simple.service && "
            "systemctl stop once.service && systemctl restart always.service",
        )
        changes = {change.service: change for change in [await harness.change() for _ in range(3)]}
        assert changes["simple"] == changed("simple", ObservedState.FAILED, "killed by SIGKILL")
        assert changes["once"] == changed(
            "once", ObservedState.STOPPED, "stopped while hamgr was disconnected from systemd"
        )
        assert changes["always"] == changed(
            "always", ObservedState.STARTED, "restarted while hamgr was disconnected from systemd"
        )
        await kill(harness, "always")
        assert (await harness.change()).found is ObservedState.FAILED

    driven(node, scenario, "simple", "once", "always")


def test_start_survives_a_restart_of_the_bus(node):
    async def scenario(harness: Driver) -> None:
        harness.begin("start", "slow")
        while await harness.show("ActiveState", "slow") != "activating":
            pass
        await restart_bus(harness)
        harness.touch("go-slow.service")
        answered = await harness.answer()
        assert (answered.ok, answered.found) == (True, ObservedState.STARTED)
        await stopped(harness, "slow")
        (node.inside / "run/go-slow.service").unlink()

    driven(node, scenario, "slow")


def test_start_survives_daemon_reexec(node):
    async def scenario(harness: Driver) -> None:
        harness.begin("start", "hangs")
        while await harness.show("ActiveState", "hangs") != "activating":
            pass
        await harness.ctl("daemon-reexec")
        harness.touch("go-hangs.service")
        answered = await harness.answer()
        assert (answered.ok, answered.found) == (True, ObservedState.STARTED)
        await kill(harness, "hangs")
        assert await harness.change() == changed("hangs", ObservedState.FAILED, "killed by SIGKILL")
        await harness.ctl("daemon-reload")
        await stopped(harness, "hangs")

    driven(node, scenario, "hangs")


def test_failure_during_daemon_reexec_is_reported(node):
    async def scenario(harness: Driver) -> None:
        await started(harness, "simple")
        pid = await main_pid(harness, "simple")
        os.kill(node.leader, signal.SIGSTOP)
        reexec = asyncio.create_task(harness.ctl("daemon-reexec"))
        node.do("kill", "-KILL", pid)
        os.kill(node.leader, signal.SIGCONT)
        await reexec
        assert await harness.change() == changed(
            "simple", ObservedState.FAILED, "killed by SIGKILL"
        )
        await stopped(harness, "simple")

    driven(node, scenario, "simple")


def test_timeout_during_a_bus_outage_names_the_cause(node):
    async def scenario(harness: Driver) -> None:
        await started(harness, "simple")
        await harness.ctl("stop", "dbus.socket", "dbus.service")
        answered = await harness.run("monitor", "simple", within=SHORT)
        assert not answered.ok and answered.found is ObservedState.UNKNOWN
        assert answered.reason == (
            f"no answer in 0.3 s: connection refused at {node.inside}/run/dbus/system_bus_socket: "
            "the system bus is stopped"
        )
        await harness.ctl("start", "dbus.socket")
        await stopped(harness, "simple")

    driven(node, scenario, "simple")


@pytest.mark.parametrize("whom", ["bus", "systemd"])
def test_hung_bus_or_systemd_does_not_block_the_event_loop(node, whom):
    async def scenario(harness: Driver) -> None:
        await started(harness, "simple")
        # PID 1 accepts SIGSTOP only from outside its PID namespace.
        freeze = ["kill", "-STOP", await main_pid(harness, "dbus")]
        loop = asyncio.get_running_loop()
        if whom == "bus":
            node.do(*freeze)
        else:
            os.kill(node.leader, signal.SIGSTOP)
        try:
            runs = [harness.begin("monitor", "simple", within=SHORT) for _ in range(100)]
            turns, latest = [], loop.time()
            while harness.answers.qsize() < len(runs):
                await asyncio.sleep(0.001)
                latest, before = loop.time(), latest
                turns.append(latest - before)
        finally:
            os.kill(node.leader, signal.SIGCONT)
            node.do("kill", "-CONT", freeze[-1])
        for _ in runs:
            assert (await harness.answer()).reason == "no answer in 0.3 s: systemd does not answer"
        assert sorted(turns)[len(turns) // 2] < SHORT / SECOND / 10
        await stopped(harness, "simple")

    driven(node, scenario, "simple")


# ---- Without systemd


def test_actions_fail_at_once_without_a_system_bus(tmp_path):
    nowhere = tmp_path / "bus"

    class Nowhere(SystemdNode):
        inside = tmp_path

    async def main() -> None:
        async with driver(Nowhere(tmp_path), "simple") as harness:
            for action in ("start", "stop", "monitor", "probe"):
                answered = await harness.run(action, "simple")
                assert (answered.ok, answered.found) == (False, ObservedState.UNKNOWN)
                assert answered.reason == (
                    f"no system bus at {nowhere.parent}/run/dbus/system_bus_socket: systemd is "
                    "not running on this machine"
                )

    (tmp_path / "run/systemd/system").mkdir(parents=True)
    asyncio.run(main())


def test_first_connection_reports_no_changes(node, tmp_path):
    """The initial state comes from a probe, not from change events."""

    async def main() -> None:
        bus = tmp_path / "bus"
        events: asyncio.Queue[Event] = asyncio.Queue()
        units = systemd_driver(
            {("g", "simple"): "simple.service"},
            events.put_nowait,
            directory=tmp_path,
            address=f"unix:path={bus}",
        )
        await units.start()
        units.run(
            RunService(run=1, group="g", service="simple", action="stop", epoch=1, timeout=SECOND)
        )
        assert (await events.get()).reason.startswith("no system bus at ")
        bus.symlink_to(node.inside / "run/dbus/system_bus_socket")
        while True:
            units.run(
                RunService(
                    run=2, group="g", service="simple", action="probe", epoch=1, timeout=SECOND
                )
            )
            answered = await events.get()
            assert isinstance(answered, ServiceAnswered)
            if answered.ok:
                break
            assert answered.reason.startswith("no system bus at ")
        assert answered.found is ObservedState.STOPPED
        await units.close()
        assert events.empty()

    asyncio.run(main())


def test_bus_address_is_taken_from_the_environment(tmp_path, monkeypatch):
    async def main() -> None:
        events: asyncio.Queue[Event] = asyncio.Queue()
        units = systemd_driver({("g", "app"): "app.service"}, events.put_nowait, directory=tmp_path)
        await units.start()
        units.run(
            RunService(run=1, group="g", service="app", action="probe", epoch=1, timeout=SECOND)
        )
        answered = await events.get()
        await units.close()
        assert answered.reason.startswith(f"no system bus at {tmp_path}/elsewhere: ")

    monkeypatch.setenv("DBUS_SYSTEM_BUS_ADDRESS", f"unix:path={tmp_path}/elsewhere")
    asyncio.run(main())
