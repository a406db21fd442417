"""Tests of a real deadman, controlled by a fake agent in a network namespace.

The addresses have an unlimited lifetime, so only the deadman can remove them.
"""

import os
import re
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

import pytest

from hamgr import deadman
from hamgr.adapters.deadman import ANSWERS_WITHIN_S
from tests.integration.deadman.deadman_host import V4, V6, Agent, Node, wait_for_exit
from tests.support.netns import EVENT_TIMEOUT_S

pytestmark = pytest.mark.ci

DEBIAN_PYTHON = "/usr/bin/python3"
UNIT = Path(deadman.__file__).parents[1] / "systemd/hamgr-deadman@.service"


@pytest.fixture
def node():
    with Node() as namespace:
        yield namespace


@pytest.fixture
def agents(node, tmp_path):
    started = []

    def start(*groups: str, begin: bool = True) -> Agent:
        agent = Agent(node, tmp_path, *(groups or (f"crm={V4}@eth0", f"crm={V6}@eth0")))
        started.append(agent)
        return agent.begin() if begin else agent

    yield start
    for agent in started:
        agent.close()


@pytest.fixture
def armed(node, agents):
    """An agent with two armed addresses and a deadline that is 500 ms away."""
    agent = agents()
    agent.call("deadline", 60_000, False)
    agent.call("arm", "crm")
    node.add(V4)
    node.add(V6)
    agent.deadline = agent.call("deadline", 500, False)
    return agent


def status_kib(process: int, field: str) -> int:
    match = re.search(rf"{field}:\s+(\d+) kB", Path(f"/proc/{process}/status").read_text())
    assert match
    return int(match[1])


def wait_until_removal_finished(agent: Agent) -> None:
    """Wait until the deadman has finished its removal, so that an address can be added again.

    The deadman confirms a new deadline only after it has reported the removal on the same socket.
    """
    agent.call("deadline", 60_000, True)
    agent.wait("event", "DeadlineSet")


def cpu_usage(process: int) -> tuple[int, int]:
    """Return the CPU time of a process in nanoseconds, and the number of times it was scheduled."""
    time_ns, _, times = Path(f"/proc/{process}/schedstat").read_text().split()
    return int(time_ns), int(times)


def assert_idle(agent: Agent, *command) -> None:
    """Run a command, and assert that the deadman wakes only for health checks for 500 ms."""
    before = cpu_usage(agent.deadman_pid)
    agent.call(*command)
    agent.call("block_loop", 0.5)
    time_ns, times = (
        now - then for now, then in zip(cpu_usage(agent.deadman_pid), before, strict=True)
    )
    assert times <= 5
    assert time_ns < 100_000_000


# Deadline expiry


@pytest.mark.parametrize("signal_number", [signal.SIGKILL, signal.SIGSTOP])
def test_vips_are_removed_at_deadline_when_agent_is_killed_or_frozen(node, armed, signal_number):
    armed.signal(signal_number)
    assert node.removed_at(V4) >= armed.deadline
    node.removed_at(V6)
    assert not node.holds(V4)
    assert not node.holds(V6)


def test_vips_are_removed_at_deadline_when_event_loop_is_blocked(node, armed):
    armed.process.stdin.write('["block_loop", 2]\n')
    assert node.removed_at(V4) >= armed.deadline


def test_deadman_of_dead_agent_exits_after_removal(node, armed):
    armed.signal(signal.SIGKILL)
    wait_for_exit(armed.deadman_pid)
    assert time.monotonic_ns() >= armed.deadline
    assert not node.holds(V4)


def test_extended_deadline_postpones_removal(node, armed):
    later = armed.call("deadline", 1500, False)
    armed.signal(signal.SIGSTOP)
    assert node.removed_at(V4) >= later


def test_shortened_deadline_wakes_deadman(node, armed):
    armed.call("deadline", 60_000, False)
    armed.call("facts")
    lowered = armed.call("deadline", 100, False)
    armed.signal(signal.SIGSTOP)
    assert node.removed_at(V4, within=30) >= lowered


def test_deadman_confirms_deadline(armed):
    armed.call("deadline", 60_000, True)
    assert "serial=5" in armed.wait("event")["event"]


def test_deadline_is_not_confirmed_while_deadman_is_frozen(armed):
    os.kill(armed.deadman_pid, signal.SIGSTOP)
    armed.call("deadline", 60_000, True)
    armed.call("block_loop", 0.3)
    armed.call("facts")
    assert not [line for line in armed.unread if "event" in line]
    os.kill(armed.deadman_pid, signal.SIGCONT)
    assert "serial=5" in armed.wait("event")["event"]


def test_delayed_agent_keeps_deadman_that_has_answered(armed):
    armed.call("confirm_and_block_loop", ANSWERS_WITHIN_S + 0.5)
    armed.wait("event", "serial=2")
    # A killed deadman could not send this confirmation, so its replacement would.
    armed.call("deadline", 60_000, True)
    armed.wait("event", "serial=5")
    facts = armed.call("facts")
    assert (facts["process"], facts["deaths"]) == (armed.deadman_pid, 0)


def test_removal_is_not_repeated_for_each_group_that_is_disarmed(node, agents):
    """The large group makes a removal much more expensive than reading a message."""
    groups = [f"g{at}" for at in range(50)]
    many = [f"crm=10.99.{1 + at // 250}.{1 + at % 250}/16@eth0" for at in range(2000)]
    agent = agents(f"crm={V4}@eth0", *many, *(f"{g}=10.98.0.{g[1:]}/16@eth0" for g in groups))
    agent.call("deadline", 60_000, False)
    for group in ("crm", *groups):
        agent.call("arm", group)
    node.add(V4)
    began = cpu_usage(agent.deadman_pid)[0]
    agent.call("deadline", 0, False)
    node.removed_at(V4)
    agent.call("disarm", groups.pop())  # This waits for the first removal.
    first_ns = cpu_usage(agent.deadman_pid)[0] - began
    for group in groups:
        agent.call("disarm", group)
    assert cpu_usage(agent.deadman_pid)[0] - began < 20 * first_ns


def test_deadman_removes_vips_again_at_next_deadline(node, armed):
    node.removed_at(V4)
    wait_until_removal_finished(armed)
    node.add(V4)
    again = armed.call("deadline", 200, False)
    assert node.removed_at(V4) >= again
    wait_until_removal_finished(armed)
    assert armed.call("facts")["acts"] == 2


def test_vip_added_after_deadline_is_removed_again(node, armed):
    armed.signal(signal.SIGSTOP)
    node.removed_at(V4)
    node.add(V4)
    node.removed_at(V4)


# Disarming and signals


def test_disarmed_group_keeps_its_vip(node, agents):
    other = "10.98.0.100/24"
    agent = agents(f"crm={V4}@eth0", f"web={other}@lo")
    agent.call("deadline", 60_000, False)
    node.add(V4)
    node.add(other, "lo")
    agent.call("arm", "crm")
    agent.call("arm", "web")
    agent.call("disarm", "web")
    agent.call("deadline", 100, False)
    agent.signal(signal.SIGKILL)
    node.removed_at(V4)
    wait_for_exit(agent.deadman_pid)
    assert node.holds(other)


def test_deadman_exits_with_agent_when_no_group_is_armed(node, agents):
    agent = agents()
    node.add(V4)
    agent.call("deadline", 600_000, False)
    agent.signal(signal.SIGKILL)
    wait_for_exit(agent.deadman_pid)
    assert node.holds(V4)


def test_close_removes_armed_vips_immediately(node, armed):
    armed.call("deadline", 600_000, False)
    armed.call("close")
    report = armed.wait("closed")["closed"]
    assert "removal verified" in report and not re.search(r"-\d", report)
    assert not node.holds(V4)


def test_sigterm_removes_armed_vips_immediately(node, agents):
    agent = agents()
    agent.call("deadline", 600_000, False)
    agent.call("arm", "crm")
    node.add(V4)
    os.kill(agent.deadman_pid, signal.SIGTERM)
    node.removed_at(V4)


def test_sigint_and_sighup_are_ignored(node, armed):
    os.kill(armed.deadman_pid, signal.SIGINT)
    os.kill(armed.deadman_pid, signal.SIGHUP)
    armed.call("deadline", 60_000, True)
    armed.wait("event", "serial=5")
    assert node.holds(V4)


# Verification of the removal


def test_vip_with_other_prefix_is_removed_without_the_rest_of_its_subnet(node, agents):
    agent = agents(f"crm={V4}@eth0")
    agent.call("deadline", 60_000, False)
    secondary = "10.99.0.101/25"
    node.add("10.99.0.100/25")
    node.add(secondary)
    agent.call("arm", "crm")
    agent.call("deadline", 50, False)
    node.removed_at(V4)
    assert "removal verified" in wait_for_removal_report(agent)
    assert not node.holds(V4)
    assert node.holds(secondary)


def test_equal_address_on_another_interface_is_kept(node, agents):
    """A VIP is identified by address and interface. A real server of a balancer has it on lo."""
    agent = agents(f"crm={V4}@eth0")
    agent.call("deadline", 60_000, False)
    node.add(V4)
    node.add("10.99.0.100/32", "lo")
    agent.call("arm", "crm")
    agent.call("deadline", 50, False)
    assert "removal verified" in wait_for_removal_report(agent)
    assert "10.99.0.100" not in node.ip("node", "address show dev eth0")
    assert "10.99.0.100" in node.ip("node", "address show dev lo")


def test_removal_is_verified_when_interface_was_deleted(node, agents):
    agent = agents(f"crm={V4}@eth0")
    agent.call("deadline", 60_000, False)
    agent.call("arm", "crm")
    node.add(V4)
    node.ip("node", "link del eth0")
    agent.call("deadline", 10, False)
    assert "removal verified" in wait_for_removal_report(agent)


def wait_for_removal_report(agent: Agent) -> str:
    until = time.monotonic() + EVENT_TIMEOUT_S
    while time.monotonic() < until:
        if act := agent.call("facts")["last_act"]:
            return act
        agent.call("block_loop", 0.01)
    raise AssertionError("the deadman did not report a removal")


def test_hundreds_of_vips_are_removed_together(node, agents):
    addresses = [f"10.97.{number // 200}.{number % 200 + 1}/32" for number in range(300)]
    agent = agents(*(f"crm={address}@eth0" for address in addresses))
    agent.call("deadline", 60_000, False)
    agent.call("arm", "crm")
    batch = "".join(f"addr add {address} dev eth0\n" for address in addresses)
    subprocess.run(
        ["ip", "-n", node.namespace("node"), "-batch", "-"], input=batch, text=True, check=True
    )
    agent.call("deadline", 10, False)
    assert "removal verified" in wait_for_removal_report(agent)
    assert "10.97." not in node.ip("node", "address show")


# Failure of the deadman


def test_killed_deadman_is_replaced_with_same_state(node, armed):
    armed.call("deadline", 60_000, False)
    os.kill(armed.deadman_pid, signal.SIGKILL)
    assert str(armed.deadman_pid) in armed.wait("death")["death"]
    armed.call("deadline", 60_000, True)
    armed.wait("event", "serial=5")
    facts = armed.call("facts")
    assert facts["alive"]
    assert facts["deaths"] == 1
    assert facts["process"] != armed.deadman_pid
    armed.adopt(facts["process"])
    deadline = armed.call("deadline", 50, False)
    armed.signal(signal.SIGKILL)
    assert node.removed_at(V4) >= deadline


# The run lock


def test_second_agent_cannot_use_same_run_directory(agents):
    first = agents()
    second = agents(begin=False)
    _, error = second.process.communicate(timeout=EVENT_TIMEOUT_S)
    assert second.process.returncode != 0
    assert f"process {first.process.pid}" in error


def test_new_agent_stops_armed_deadman_of_previous_agent(node, armed, agents):
    armed.call("deadline", 600_000, False)
    armed.signal(signal.SIGKILL)
    second = agents(begin=False)
    assert second.wait("ready")["old"] == armed.deadman_pid
    assert not node.holds(V4)


def test_frozen_deadman_does_not_block_next_agent(armed, agents):
    os.kill(armed.deadman_pid, signal.SIGSTOP)
    armed.signal(signal.SIGKILL)
    assert agents(begin=False).wait("ready")["old"] == armed.deadman_pid


# Resource usage


def test_deadman_is_small_and_imports_only_standard_library(armed):
    facts = armed.call("facts")
    assert status_kib(armed.deadman_pid, "VmRSS") <= 16 * 1024
    if facts["memory"] == "locked":
        assert status_kib(armed.deadman_pid, "VmLck") > 8 * 1024
    modules = subprocess.run(
        [
            sys.executable,
            *deadman.OPTIONS,
            "-c",
            f"import sys, runpy; runpy.run_path({deadman.__file__!r}); print(*sys.modules)",
        ],
        check=True,
        capture_output=True,
        text=True,
        env=deadman.ENVIRONMENT,
    ).stdout.split()
    assert "asyncio" not in modules
    assert not [name for name in modules if name.startswith(("hamgr", "msgspec", "site"))]


@pytest.fixture
def unit_deadman(tmp_path):
    """A deadman started with its unit's command and Debian's Python: (pid, ready message)."""
    [command] = re.findall(r"^ExecStart=(.+)", UNIT.read_text(), re.MULTILINE)
    command = command.replace("/opt/hamgr/bin/python3", DEBIAN_PYTHON)
    command = command.replace("/opt/hamgr/libexec/hamgr/deadman.py", deadman.__file__)
    agent_end, deadman_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    agent_end.settimeout(EVENT_TIMEOUT_S)
    with agent_end, (tmp_path / "page").open("wb+") as page, (tmp_path / "lock").open("wb") as lock:
        page.truncate(deadman.PAGE)
        with deadman_end:
            process = subprocess.Popen(
                command.split(), stdin=deadman_end, env={**os.environ, "PYTHONPATH": "/nowhere"}
            )
        try:
            socket.send_fds(agent_end, [deadman.HELLO], [page.fileno(), lock.fileno()])
            yield process.pid, agent_end.recv(deadman.LARGEST).decode()
        finally:
            process.kill()
            process.wait()


def test_memory_and_environment_with_unit_command(unit_deadman):
    """The documented limit is 16 MiB. The margin allows for other builds of Python and libc."""
    process, ready = unit_deadman
    assert ready.endswith("\tlocked"), "the deadman could not lock its memory"
    assert status_kib(process, "VmLck") > 8 * 1024
    assert status_kib(process, "VmRSS") <= 15 * 1024
    environment = dict(
        line.split("=", 1)
        for line in Path(f"/proc/{process}/environ").read_text().split("\0")
        if line
    )
    assert environment == deadman.ENVIRONMENT


def test_deadman_runs_with_realtime_priority_if_permitted(armed):
    permitted = subprocess.run(["chrt", "--fifo", str(deadman.PRIORITY), "true"], check=False)
    if permitted.returncode != 0:
        assert os.sched_getscheduler(armed.deadman_pid) == os.SCHED_OTHER
        return
    assert os.sched_getscheduler(armed.deadman_pid) == os.SCHED_FIFO
    assert os.sched_getparam(armed.deadman_pid).sched_priority == deadman.PRIORITY


def test_extending_deadline_does_not_wake_deadman(armed):
    armed.call("deadline", 60_000, True)
    armed.wait("event")
    assert_idle(armed, "deadlines", 10_000)


def test_deadman_sleeps_while_no_group_is_armed(agents):
    agent = agents()
    agent.call("deadline", 10, True)
    agent.wait("event")
    assert_idle(agent, "facts")
