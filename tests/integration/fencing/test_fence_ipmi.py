"""Test Debian's fence_ipmilan and ipmitool against an emulated BMC.

The fenced machine is a cgroup with one process. The BMC runs in its own network namespace.
"""

from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractContextManager
from pathlib import Path

import pytest

from hamgr.adapters.fence import Device
from hamgr.model.events import DeviceAnswered
from hamgr.model.types import SECOND, Power
from tests.support import bmc
from tests.support.netns import Segment
from tests.unit.adapters.fencing import Asked, FixedSecret, run_scenario

pytestmark = pytest.mark.affected
PASSWORD = "c0rrect-h0rse"
USER = "hamgr"
Scenario = Callable[[Asked], Awaitable[None]]


class Rack:
    """A machine, its BMC, and a node that sends requests to the BMC."""

    def __init__(self, lan: Segment, folder: Path) -> None:
        self.lan, self.folder = lan, folder
        self.machine = bmc.machine()
        self.password_file = folder / "password"
        self.password_file.write_text(PASSWORD + "\n")

    def board(self, *ignored: str) -> AbstractContextManager["bmc.BmcProcess"]:
        start = self.machine.joined(self.lan.namespace("board"), ["sleep", "10000"])
        return bmc.listening(
            self.lan.namespace("board"),
            self.lan.address("board"),
            USER,
            self.password_file,
            self.machine,
            start,
            ignored,
        )

    def run_scenario(self, scenario: Scenario, password: str = PASSWORD, **options: str) -> None:
        """Run the scenario `then` in the node's network namespace."""
        device = Device(
            name="d",
            agent="fence_ipmilan",
            plugs={"n1": ""},
            options={
                "ip": self.lan.address("board"),
                "username": USER,
                "lanplus": "1",
                "cipher": "3",
                "power_wait": "0",
                **options,
            },
            secrets={"password": FixedSecret(password)},
        )
        self.lan.call("n2", run_scenario, scenario, device)


@pytest.fixture
def rack(tmp_path: Path) -> Iterator[Rack]:
    with Segment("n2", "board") as lan:
        fixture = Rack(lan, tmp_path)
        try:
            yield fixture
        finally:
            fixture.machine.remove()


def test_power_off_status_and_power_on(rack: Rack) -> None:
    async def scenario(devices: Asked) -> None:
        assert rack.machine.populated is False
        assert (await devices.ask("on")).ok
        assert rack.machine.populated
        assert (await devices.ask("status")).power is Power.ON
        before = rack.machine.pids()
        off = await devices.ask("off")
        assert (off.ok, off.reason) == (True, "Success: Powered OFF")
        assert not rack.machine.populated, "the processes must have exited"
        assert (await devices.ask("status")).power is Power.OFF
        assert rack.machine.populated is False
        assert (await devices.ask("on")).ok
        assert rack.machine.populated and not {*before} & {*rack.machine.pids()}

    with rack.board() as board:
        rack.run_scenario(scenario)
        assert board.orders() == ["on", "off", "on"]


def test_monitor_and_status_do_not_change_the_power_state(rack: Rack) -> None:
    async def scenario(devices: Asked) -> None:
        monitor = await devices.ask("monitor")
        assert (monitor.ok, monitor.power, monitor.reason) == (True, Power.UNKNOWN, "")
        assert (await devices.ask("status")).power is Power.OFF

    with rack.board() as board:
        rack.run_scenario(scenario)
        assert board.orders() == []


def test_power_off_succeeds_if_the_machine_is_already_off(rack: Rack) -> None:
    async def scenario(devices: Asked) -> None:
        off = await devices.ask("off")
        assert (off.ok, off.reason) == (True, "Success: Already OFF")

    with rack.board():
        rack.run_scenario(scenario)


def test_power_off_fails_if_the_bmc_ignores_it(rack: Rack) -> None:
    async def scenario(devices: Asked) -> None:
        assert (await devices.ask("on")).ok
        off = await devices.ask("off")
        assert not off.ok and off.reason.startswith("exit status 1: ") and "OFF" in off.reason
        assert (await devices.ask("status")).power is Power.ON

    with rack.board("off"):
        rack.run_scenario(scenario, power_timeout="1")
        assert rack.machine.populated


def test_wrong_password_fails_without_revealing_the_password(rack: Rack) -> None:
    answers: list[DeviceAnswered] = []

    async def scenario(devices: Asked) -> None:
        answers.append(await devices.ask("status"))
        answer = answers[0]
        assert (answer.ok, answer.power) == (False, Power.UNKNOWN)
        assert answer.reason == (
            "exit status 1: Failed: Unable to obtain correct plug status or plug is not available"
        )

    with rack.board():
        rack.run_scenario(scenario, password="wr0ng-but-secret", login_timeout="1")


def test_unreachable_bmc_causes_a_timeout(rack: Rack) -> None:
    """The timeout must kill both the fence agent and its ipmitool child process."""

    async def scenario(devices: Asked) -> None:
        answer = await devices.ask("off", within=2 * SECOND)
        assert (answer.ok, answer.power) == (False, Power.UNKNOWN)
        assert answer.reason.startswith("no answer in 2 s")

    with rack.board() as board:
        rack.lan.unplug("board")
        rack.run_scenario(scenario, login_timeout="60", shell_timeout="60")
        assert "ipmitool" not in _programs(rack.lan, "n2")
        assert board.orders() == []


def _programs(lan: Segment, machine: str) -> list[str]:
    pids = lan.run("n2", "ip", "netns", "pids", lan.namespace(machine)).split()
    return [
        Path(f"/proc/{pid}/comm").read_text().strip()
        for pid in pids
        if Path(f"/proc/{pid}/comm").exists()
    ]
