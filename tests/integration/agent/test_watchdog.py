"""Tests of the kernel watchdog when the agent, the deadman or a service stop fails.

A FIFO stands in for the device. The `vm` suite tests real devices and real resets.
"""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.integration.agent.machine import Machine
from tests.support.netns import EVENT_TIMEOUT_S, eventually, frozen
from tests.unit.adapters.fake_watchdog import WatchdogFifo

pytestmark = pytest.mark.nightly


ROOT = Path(__file__).parents[3]
TIMEOUT_S = 2
PATCH = "from tests.unit.adapters.fake_watchdog import pretend\npretend()\n"
QUIET_S = TIMEOUT_S
"""The device counts as not fed after this time, which spans eight feeding intervals."""


@pytest.fixture
def dog(machine: Machine):
    made = WatchdogFifo(machine.folder / "dog")
    machine.config.write_text(
        machine.config.read_text()
        .replace(
            "[node.n1]",
            f'[watchdog]\ndevice = "{made.path}"\ntimeout = "{TIMEOUT_S}s"\n\n[node.n1]',
        )
        .replace('vips = ["10.0.0.100/24"]', 'vips = ["10.0.0.100/24"]\nstop_within = "5400ms"')
    )
    yield made
    made.close()


def start(machine: Machine, patch: str = "") -> None:
    machine.start(PATCH + patch, PYTHONPATH=str(ROOT))
    machine.until_active()


def expire_lease(machine: Machine) -> None:
    """Freeze the agent until its lease has expired."""
    send(machine, signal.SIGSTOP)
    eventually(lambda: not machine.has_vip())
    send(machine, signal.SIGCONT)


@pytest.fixture
def with_zk_lease(machine: Machine) -> None:
    """Add an absent voter, so that the agent depends on a ZooKeeper lease, which can expire."""
    machine.config.write_text(
        machine.config.read_text().replace(
            "[group.crm]", '[node.n2]\naddresses = ["10.0.0.99"]\n\n[group.crm]'
        )
    )


def send(machine: Machine, number: signal.Signals, *, deadman: bool = False) -> None:
    """Send a signal to the agent or the deadman. After SIGSTOP, wait until it has stopped."""
    assert machine.agent is not None
    pid = machine.agent.pid
    if deadman:
        (pid,) = (
            int(child)
            for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
            if "deadman" in Path(f"/proc/{child}/cmdline").read_text()
        )
    os.kill(pid, number)
    if number == signal.SIGSTOP:
        eventually(lambda: frozen(pid))


@pytest.mark.affected
def test_device_is_open_while_a_group_is_active_and_closed_at_shutdown(
    machine: Machine, dog: WatchdogFifo
) -> None:
    start(machine)
    dog.until_fed(3)
    status = machine.status()
    assert status["layers"]["crm"][-1] == "watchdog"
    assert status["watchdog"] == {
        "device": str(dog.path),
        "identity": "stand-in",
        "timeout_s": TIMEOUT_S,
        "held": True,
        "error": "",
    }
    shown = machine.hamgr("status", "--verbose", "--run-dir", str(machine.run_dir)).stdout
    assert "lifetime, watchdog" in shown and "stand-in" in shown
    assert machine.stop() == 0
    assert dog.until_closed() == "magic"


def test_device_is_closed_during_maintenance(machine: Machine, dog: WatchdogFifo) -> None:
    start(machine)
    dog.until_fed()
    machine.enter_maintenance()
    assert dog.until_closed() == "magic"
    assert machine.has_vip()
    done = machine.hamgr("maintenance", "off", "--yes", "--run-dir", str(machine.run_dir))
    assert done.returncode == 0, done.stdout + done.stderr
    dog.until_fed()


def test_frozen_agent_stops_feeding_and_cleanup_closes_the_device(
    machine: Machine, dog: WatchdogFifo
) -> None:
    start(machine)
    dog.until_fed()
    send(machine, signal.SIGSTOP)
    dog.drain()
    eventually(lambda: not machine.has_vip())
    assert not dog.receive(QUIET_S), "the deadman must not feed the device"
    machine.kill_all()
    assert dog.until_closed() == "died"
    done = machine.hamgr("agent", "--cleanup", *machine.arguments())
    assert done.returncode == 0, done.stderr
    assert dog.until_closed() == "magic"


def test_slow_cleanup_feeds_the_device(machine: Machine, dog: WatchdogFifo) -> None:
    start(machine)
    dog.until_fed()
    machine.kill_all()
    assert dog.until_closed() == "died"
    go = machine.folder / "go"
    machine.set_demote_script(f"until test -e {go}; do sleep 0.05; done")
    cleanup = machine.lan.start(
        "n1",
        sys.executable,
        "-m",
        "hamgr",
        "agent",
        "--cleanup",
        *machine.arguments(),
        stderr=subprocess.DEVNULL,
    )
    dog.until_fed(3)
    go.touch()
    assert dog.until_closed() == "magic"
    assert cleanup.wait(EVENT_TIMEOUT_S) == 0


def test_failed_cleanup_leaves_the_device_running(machine: Machine, dog: WatchdogFifo) -> None:
    start(machine)
    machine.kill_all()
    assert dog.until_closed() == "died"
    machine.set_demote_script("exit 1")
    assert machine.hamgr("agent", "--cleanup", *machine.arguments()).returncode != 0
    dog.drain()
    assert b"V" not in dog.received


def test_hanging_stop_after_lease_expiry_ends_the_feeding(
    machine: Machine, dog: WatchdogFifo, with_zk_lease: None
) -> None:
    start(machine)
    dog.until_fed()
    machine.set_demote_script("exec sleep 1000000")
    expire_lease(machine)
    eventually(lambda: machine.hooks()[-1] == "demote" and machine.phase() == "stopping")
    dog.drain()
    assert not dog.receive(QUIET_S)
    assert machine.status()["watchdog"]["held"], "the device must stay open"


def test_timely_stop_after_lease_expiry_closes_the_device(
    machine: Machine, dog: WatchdogFifo, with_zk_lease: None
) -> None:
    start(machine)
    dog.until_fed()
    expire_lease(machine)
    assert dog.until_closed() == "magic"
    dog.until_fed()


def test_frozen_deadman_does_not_end_the_feeding(machine: Machine, dog: WatchdogFifo) -> None:
    start(machine)
    send(machine, signal.SIGSTOP, deadman=True)
    dog.until_fed(6)
    send(machine, signal.SIGCONT, deadman=True)  # Otherwise the shutdown would wait for it.
    assert machine.stop() == 0
    assert dog.until_closed() == "magic"


@pytest.mark.parametrize(("demote", "end"), [("exit 0", "magic"), ("exit 1", "died")])
def test_bug_resets_the_machine_only_if_the_cleanup_fails(
    machine: Machine, dog: WatchdogFifo, demote: str, end: str
) -> None:
    start(
        machine,
        f"""
import os
from hamgr.engine.engine import Engine
original = Engine._decide
def failing(self, *arguments):
    assert not os.path.exists("{machine.folder}/wrong"), "a bug"
    return original(self, *arguments)
Engine._decide = failing
""",
    )
    dog.until_fed()
    machine.set_demote_script(demote)
    (machine.folder / "wrong").touch()
    assert machine.ends() == 70
    assert dog.until_closed() == end


def test_device_follows_the_applied_configuration(machine: Machine, dog: WatchdogFifo) -> None:
    with_it = machine.config.read_text()
    without = with_it.replace(f'device = "{dog.path}"\ntimeout = "{TIMEOUT_S}s"\n', "")
    machine.config.write_text(without)
    start(machine)
    machine.until_applied(1)
    assert machine.status()["watchdog"]["device"] == ""
    machine.config.write_text(with_it)
    done = machine.apply()
    assert done.returncode == 0, done.stdout + done.stderr
    dog.until_fed()
    machine.config.write_text(without)
    done = machine.apply()
    assert done.returncode == 0, done.stdout + done.stderr
    assert dog.until_closed() == "magic"
    assert machine.phase() == "active"


def test_startup_closes_a_device_that_was_left_open(machine: Machine, dog: WatchdogFifo) -> None:
    start(machine)
    dog.until_fed()
    machine.kill_all()
    assert dog.until_closed() == "died"
    machine.start(PATCH, PYTHONPATH=str(ROOT))
    assert dog.until_closed() == "magic"
    machine.until_active()
    dog.until_fed()
