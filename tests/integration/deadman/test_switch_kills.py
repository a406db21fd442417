"""The dead-man's switch kills what has outlived the time by which it should have stopped (rule 14).

Control groups and processes here are real.
"""

import os
import signal
import subprocess
import time
from uuid import uuid4

import pytest

from hamgr.adapters.process import cgroup
from tests.integration.deadman.switch_host import Agent, Node
from tests.integration.deadman.test_switch import V4, ended
from tests.support.netns import PATIENCE_S

pytestmark = pytest.mark.real

AFTER_MS = 300


class Service:
    """A process in a control group below that of its group, as an agent of OCF may leave one."""

    def __init__(self) -> None:
        self.group = f"hamgr-test-{uuid4().hex[:8]}"
        self.path = cgroup.mount_point() / self.group
        self.below = self.path / "workers"
        self.below.mkdir(parents=True)
        self.process = subprocess.Popen(
            ["sh", "-c", 'echo $$ >"$0/cgroup.procs"; exec sleep 600', str(self.below)]
        )
        while "populated 1" not in (self.path / "cgroup.events").read_text():
            time.sleep(0.001)

    def killed_at(self) -> int:
        assert self.process.wait(PATIENCE_S) == -signal.SIGKILL
        return time.monotonic_ns()

    def close(self) -> None:
        self.process.kill()
        self.process.wait()
        self.below.rmdir()
        self.path.rmdir()


@pytest.fixture
def service():
    made = Service()
    yield made
    made.close()


@pytest.fixture
def armed(service, tmp_path):
    """An agent whose group has an address and that service, half a second before its deadline."""
    with Node() as node:
        agent = Agent(node, tmp_path, f"crm={V4}@eth0").begin()
        try:
            agent.ask("promise", "crm", AFTER_MS, service.group)
            agent.ask("deadline", 60_000, False)
            agent.ask("arm", "crm")
            agent.deadline = agent.ask("deadline", 500, False)
            yield agent
        finally:
            agent.close()


@pytest.mark.parametrize("how", [signal.SIGKILL, signal.SIGSTOP])
def test_what_still_runs_when_its_time_is_over_is_killed(armed, service, how):
    armed.signal(how)
    assert service.killed_at() >= armed.deadline + AFTER_MS * 1_000_000


def test_the_switch_of_a_dead_agent_waits_for_that_time_and_exits_then(armed, service):
    armed.signal(signal.SIGKILL)
    ended(armed.switch)
    assert time.monotonic_ns() >= armed.deadline + AFTER_MS * 1_000_000
    service.killed_at()


@pytest.mark.parametrize("order", [signal.SIGTERM, signal.SIGUSR1])
def test_told_to_end_it_kills_at_once_unless_who_says_so_has_cleaned_up(armed, service, order):
    """The next agent, or a clean-up, counts from when it began: later than who takes over does."""
    armed.ask("promise", "crm", 600_000, service.group)
    armed.ask("arm", "crm")
    armed.signal(signal.SIGKILL)
    armed.process.wait(PATIENCE_S)
    os.kill(armed.switch, order)
    ended(armed.switch)
    if order == signal.SIGTERM:
        service.killed_at()
    assert (service.process.poll() is None) is (order == signal.SIGUSR1)


def test_a_switch_that_is_restarted_beside_its_agent_kills_nothing(armed, service):
    """systemctl stop hamgr-deadman@…, or needrestart: the agent starts another one."""
    os.kill(armed.switch, signal.SIGTERM)
    armed.wait("death")
    assert service.process.poll() is None


def test_a_living_agent_is_told_which_control_group_that_was(armed, service):
    service.killed_at()
    armed.ask("close")
    armed.wait("closed")
    assert (
        armed.process.stderr.read().count(
            f"after its lease: the dead-man's switch killed {service.group}"
        )
        == 1
    )


def test_what_has_stopped_in_time_is_left_alone_whatever_runs_there_later(armed, service):
    armed.ask("deadline", -1, True)
    armed.wait("event", "DeadlineSet")
    armed.ask("disarm", "crm")
    armed.ask("overrun", 2 * AFTER_MS / 1000)
    assert service.process.poll() is None


def test_a_lease_that_comes_back_in_time_saves_it(armed, service):
    armed.ask("deadline", -1, True)
    armed.wait("event", "DeadlineSet")
    armed.ask("deadline", 60_000, True)
    armed.ask("overrun", 2 * AFTER_MS / 1000)
    assert service.process.poll() is None


def test_a_switch_that_dies_as_it_waits_has_the_next_one_kill_in_time(armed, service):
    """A lapse hands the deadline 0 over: only the page knows when that was."""
    armed.ask("promise", "crm", 1500, service.group)
    armed.ask("arm", "crm")
    lapsed = armed.ask("deadline", -1, True)
    armed.wait("event", "DeadlineSet")
    armed.ask("deadline_zero")
    armed.ask("overrun", 1)
    os.kill(armed.switch, signal.SIGKILL)
    armed.wait("death")
    assert lapsed + 1_500_000_000 <= service.killed_at() < lapsed + 2_400_000_000
