"""Tests of a real agent's lifecycle: startup, shutdown, signals, bugs and new incarnations."""

import signal
from pathlib import Path

import pytest

from hamgr.agent.recorder import read
from hamgr.model.reasons import Code
from tests.integration.agent.machine import Machine
from tests.support.netns import eventually

pytestmark = pytest.mark.nightly


@pytest.mark.affected
def test_startup_and_graceful_shutdown(machine: Machine) -> None:
    machine.start(WATCHDOG_USEC="400000")
    machine.wait_for_notification("READY=1")
    machine.until_active()
    machine.wait_for_notification("STATUS=leader; ")
    machine.wait_for_notification("WATCHDOG=1")
    assert machine.hooks() == ["demote", "promote 1"]
    status = machine.status()
    assert status["layers"] == {"crm": ["deadline", "deadman (child)", "lifetime"]}
    assert status["process"]["deadman_alive"] and status["process"]["watchdog_s"] == 0.4
    assert machine.stop() == 0
    machine.wait_for_notification("STOPPING=1")
    assert not machine.has_vip()
    assert machine.hooks() == ["demote", "promote 1", "demote"]
    assert not (machine.run_dir / "control.sock").exists()


def test_status_works_with_and_without_the_agent(machine: Machine) -> None:
    machine.start(NOTIFY_SOCKET="")
    machine.until_active()
    shown = machine.hamgr("status", "-v", "--wait", "60", "--run-dir", str(machine.run_dir))
    assert shown.returncode == 0, shown.stdout
    assert "deadline, deadman, lifetime" in shown.stdout, "without systemd it outlives the agent"
    assert "10.0.0.100" in shown.stdout and "n1" in shown.stdout
    machine.stop()
    later = machine.hamgr(
        "status", "--run-dir", str(machine.run_dir), "--config", str(machine.config)
    )
    assert later.returncode == 2, later.stdout + later.stderr
    assert "ZooKeeper" in later.stdout and "left" in later.stdout


@pytest.mark.parametrize("bug", ["Engine._stop", "Engine._decide"])
def test_engine_bug_stops_all_exclusive_services(machine: Machine, bug: str) -> None:
    """The test injects a failing assertion, because no input can trigger one."""
    name = bug.partition(".")[2]
    machine.start(f"""
import os
from hamgr.engine.engine import Engine
original = Engine.{name}
def failing(self, *arguments):
    assert not os.path.exists("{machine.folder}/wrong"), "a bug"
    return original(self, *arguments)
Engine.{name} = failing
""")
    machine.until_active()
    (machine.folder / "wrong").touch()
    assert machine.agent is not None
    if name == "_stop":
        machine.agent.terminate()
    assert machine.ends() == 70
    assert not machine.has_vip()
    assert machine.hooks()[-1] == "demote"
    assert "AssertionError: a bug" in machine.log()


@pytest.mark.affected
def test_node_declared_dead_starts_a_new_incarnation(machine: Machine) -> None:
    machine.start()
    machine.until_active()
    first = machine.status()["snapshot"]["incarnation"]
    machine.declare_dead()

    def has_new_incarnation() -> bool:
        snapshot = machine.status()["snapshot"]
        return snapshot is not None and snapshot["incarnation"] > first

    eventually(has_new_incarnation)
    machine.until_active()
    assert machine.hooks().count("demote") >= 2, "a cleanup runs before each incarnation"
    machine.stop()


def test_second_signal_forces_the_exit(machine: Machine) -> None:
    machine.set_demote_script("test -e $(dirname $0)/slow && sleep 60; exit 0")
    agent = machine.start()
    machine.until_active()
    (machine.folder / "slow").touch()
    agent.terminate()
    eventually(lambda: machine.hooks()[-1] == "demote")
    agent.send_signal(signal.SIGINT)
    assert machine.ends() == 1, "the service may still run"
    assert not machine.has_vip()


def test_commands_use_zookeeper_when_no_agent_is_reachable(machine: Machine) -> None:
    machine.start()
    machine.until_active()
    elsewhere = ("--run-dir", str(machine.folder / "none"), "--config", str(machine.config))
    refused = machine.hamgr("switchover", "erp", "--yes", *elsewhere)
    assert refused.returncode == 1, refused.stderr
    assert "ZooKeeper" in refused.stdout and "erp" in refused.stdout
    done = machine.hamgr("maintenance", "on", "--yes", *elsewhere)
    assert done.returncode == 0, done.stdout + done.stderr
    history = machine.hamgr("history", "--config", str(machine.config))
    assert history.returncode == 0, history.stderr
    lines = [line for line in history.stdout.splitlines() if "crm" in line]
    assert any("n1" in line and "epoch 1" in line for line in lines)
    assert any("maintenance" in line for line in lines)


def test_no_garbage_is_collected_while_a_group_starts(machine: Machine) -> None:
    machine.start()
    machine.until_active()
    collections = machine.status()["process"]["collections"]
    machine.stop()
    at = {
        fields["reason"][0]: entry.at
        for entry in read(machine.state_dir)
        for name, fields in entry.effects
        if name == "Log" and fields["group"] == "crm"
    }
    starts, active = at[Code.STARTING.name], at[Code.ACTIVE.name]
    assert collections, "startup ends with a collection"
    assert not [(began, ended) for began, ended in collections if began < active and ended > starts]


def test_systemd_watchdog_is_fed_during_a_slow_cleanup(
    machine: Machine,
) -> None:
    machine.start(WATCHDOG_USEC="400000")
    machine.until_active()
    # The second demote (the engine's) is fast. The third (the cleanup's) blocks.
    machine.set_demote_script("""cd $(dirname $0)
while test $(grep -c demote hooks) -gt 2 -a ! -e may-stop; do sleep 0.05; done""")
    machine.declare_dead()
    eventually(lambda: machine.status()["snapshot"] is None and len(machine.hooks()) == 4)
    machine.clear_notifications()
    machine.wait_for_notification("WATCHDOG=1")
    assert machine.status()["snapshot"] is None
    (machine.folder / "may-stop").touch()
    machine.until_active()
    machine.stop()


@pytest.mark.parametrize(
    ("lost", "step"),
    [
        ("demote", "clean up leftover VIPs and services"),
        ("monitor", "end the previous incarnation"),
    ],
)
def test_lost_action_result_ends_the_agent(machine: Machine, lost: str, step: str) -> None:
    """An injected bug drops one kind of action, so a startup step would wait forever."""
    text = machine.config.read_text()
    machine.config.write_text(f"""{text}
demote_timeout = "1s"
promote_timeout = "1s"
monitor = {{ command = "/bin/true", interval = "100ms", timeout = "1s" }}
""")
    if lost == "demote":
        (machine.folder / "wrong").touch()
    machine.start(
        f"""
from pathlib import Path
from hamgr.agent import agent
from hamgr.drivers.hook import HookDriver
run_incarnation = agent.Agent._run_incarnation
def with_short_timeout(self, above):
    agent.GRACE = agent.SECOND  # Not earlier: starting the adapters can take longer.
    return run_incarnation(self, above)
agent.Agent._run_incarnation = with_short_timeout
original = HookDriver.run
def dropping(self, effect):
    if effect.action == "{lost}" and Path("{machine.folder}/wrong").exists():
        Path("{machine.folder}/lost").touch()
    else:
        original(self, effect)
HookDriver.run = dropping
""",
        WATCHDOG_USEC="400000",
    )
    if lost == "monitor":
        machine.until_active()
        (machine.folder / "wrong").touch()
        eventually((machine.folder / "lost").exists)
        machine.declare_dead()
    machine.wait_for_notification("EXTEND_TIMEOUT_USEC=10000000")
    assert machine.ends() == 70
    assert f"StepTimeoutError('cannot {step}: timed out after 2 s')" in machine.log()
    assert not machine.has_vip()


def test_local_history_shows_the_recorded_events(machine: Machine) -> None:
    machine.start()
    machine.until_active()
    machine.stop()
    history = machine.hamgr("history", "--local", "--state-dir", str(machine.state_dir))
    assert history.returncode == 0, history.stderr
    lines = history.stdout.splitlines()
    assert any(f"crm: {Code.ACTIVE(epoch=1)}" in line for line in lines)
    assert any("SIGTERM" in line for line in lines)


def test_fence_action_is_aborted_when_its_incarnation_ends(machine: Machine) -> None:
    """The injected code starts a fence action that never ends when the first VIP is added."""
    text = machine.config.read_text()
    pid = machine.folder / "pid"
    machine.config.write_text(f"""{text}
[fence.slow]
command = ["/bin/sh", "-c", "echo $$ > {pid}; exec sleep 1000"]
nodes = ["n1"]
""")
    machine.start("""
from hamgr.agent.dispatch import Dispatcher
from hamgr.model.effects import AddAddresses, RunDevice
original = Dispatcher.perform
injected = []
def perform(self, effect):
    original(self, effect)
    if isinstance(effect, AddAddresses) and not injected:
        injected.append(RunDevice(run=1, device="slow", node="n1", action="monitor",
                                  timeout=1000 * 10**9))
        original(self, injected[0])
Dispatcher.perform = perform
""")
    machine.until_active()
    eventually(lambda: pid.exists() and pid.read_text().endswith("\n"))
    number = int(pid.read_text())
    first = machine.status()["snapshot"]["incarnation"]
    machine.declare_dead()
    eventually(lambda: (machine.status()["snapshot"] or {"incarnation": 0})["incarnation"] > first)
    assert not Path(f"/proc/{number}").exists()
    machine.until_active()
    machine.stop()
