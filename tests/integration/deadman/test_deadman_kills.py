"""The deadman kills processes that still run after their stop deadline (rule 14).

These tests use real control groups and processes.
"""

import os
import signal
import subprocess
import time
from uuid import uuid4

import pytest

from hamgr.adapters.deadman import ANSWERS_WITHIN_S
from hamgr.adapters.process import cgroup
from tests.integration.deadman.deadman_host import V4, Agent, Node, wait_for_exit
from tests.support.netns import EVENT_TIMEOUT_S

pytestmark = pytest.mark.ci

AFTER_MS = 300


class Service:
    """A process in a child of the group's control group, as an OCF resource agent may create."""

    def __init__(self) -> None:
        self.group = f"hamgr-test-{uuid4().hex[:8]}"
        self.path = cgroup.mount_point() / self.group
        self.child_path = self.path / "workers"
        self.child_path.mkdir(parents=True)
        self.process = subprocess.Popen(
            ["sh", "-c", 'echo $$ >"$0/cgroup.procs"; exec sleep 600', str(self.child_path)]
        )
        while "populated 1" not in (self.path / "cgroup.events").read_text():
            time.sleep(0.001)

    def killed_at(self) -> int:
        assert self.process.wait(EVENT_TIMEOUT_S) == -signal.SIGKILL
        return time.monotonic_ns()

    def close(self) -> None:
        self.process.kill()
        self.process.wait()
        self.child_path.rmdir()
        self.path.rmdir()


@pytest.fixture
def service():
    running = Service()
    yield running
    running.close()


@pytest.fixture
def armed(service, tmp_path):
    """An agent whose armed group contains `service`, with a deadline that is 500 ms away."""
    with Node() as node:
        agent = Agent(node, tmp_path, f"crm={V4}@eth0").begin()
        try:
            agent.call("kill_rule", "crm", AFTER_MS, service.group)
            agent.call("deadline", 60_000, False)
            agent.call("arm", "crm")
            agent.deadline = agent.call("deadline", 500, False)
            yield agent
        finally:
            agent.close()


@pytest.mark.parametrize("signal_number", [signal.SIGKILL, signal.SIGSTOP])
def test_service_is_killed_after_stop_deadline(armed, service, signal_number):
    armed.signal(signal_number)
    assert service.killed_at() >= armed.deadline + AFTER_MS * 1_000_000


def test_deadman_of_dead_agent_exits_after_stop_deadline(armed, service):
    armed.signal(signal.SIGKILL)
    wait_for_exit(armed.deadman_pid)
    assert time.monotonic_ns() >= armed.deadline + AFTER_MS * 1_000_000
    service.killed_at()


@pytest.mark.parametrize("signal_number", [signal.SIGTERM, signal.SIGUSR1])
def test_orphaned_deadman_kills_services_on_sigterm_but_not_on_sigusr1(
    armed, service, signal_number
):
    """SIGUSR1 means that the sender has already stopped the services.

    After SIGTERM the deadman cannot leave them to a new agent or a cleanup. Their stop timeouts
    start later than the delay of the node that takes over.
    """
    armed.call("kill_rule", "crm", 600_000, service.group)
    armed.call("arm", "crm")
    armed.signal(signal.SIGKILL)
    armed.process.wait(EVENT_TIMEOUT_S)
    os.kill(armed.deadman_pid, signal_number)
    wait_for_exit(armed.deadman_pid)
    if signal_number == signal.SIGTERM:
        service.killed_at()
    assert (service.process.poll() is None) is (signal_number == signal.SIGUSR1)


def test_sigterm_kills_no_service_while_agent_is_alive(armed, service):
    """This happens when an operator or needrestart stops the unit. The agent starts a new one."""
    os.kill(armed.deadman_pid, signal.SIGTERM)
    armed.wait("death")
    assert service.process.poll() is None


def test_agent_logs_killed_control_group_once(armed, service):
    service.killed_at()
    armed.call("close")
    armed.wait("closed")
    assert armed.process.stderr.read().count(service.group) == 1


def test_group_disarmed_before_stop_deadline_is_not_killed(armed, service):
    armed.call("deadline", -1, True)
    armed.wait("event", "DeadlineSet")
    armed.call("disarm", "crm")
    armed.call("block_loop", 2 * AFTER_MS / 1000)
    assert service.process.poll() is None


def test_lease_renewed_before_stop_deadline_prevents_kill(armed, service):
    armed.call("deadline", -1, True)
    armed.wait("event", "DeadlineSet")
    armed.call("deadline", 60_000, True)
    armed.call("block_loop", 2 * AFTER_MS / 1000)
    assert service.process.poll() is None


def test_replacement_deadman_keeps_stop_deadline(armed, service):
    """After expiry the deadline is 0, so only the shared page records when the lease expired."""
    armed.call("kill_rule", "crm", 1500, service.group)
    armed.call("arm", "crm")
    expired_at = armed.call("deadline", -1, True)
    armed.wait("event", "DeadlineSet")
    armed.call("deadline_zero")
    armed.call("block_loop", 1)
    os.kill(armed.deadman_pid, signal.SIGKILL)
    armed.wait("death")
    assert expired_at + 1_500_000_000 <= service.killed_at() < expired_at + 2_400_000_000


def _expire_with_frozen_deadman(agent: Agent, after_ms: int, service: Service) -> int:
    """End the lease as the engine does, while the deadman cannot see it. Return the time."""
    agent.call("deadline", 60_000, True)
    agent.wait("event", "DeadlineSet")
    agent.call("kill_rule", "crm", after_ms, service.group)
    agent.call("arm", "crm")
    os.kill(agent.deadman_pid, signal.SIGSTOP)
    expired_at = time.monotonic_ns()
    agent.call("deadline_zero")
    return expired_at


def test_agent_kills_service_while_deadman_is_frozen(armed, service):
    expired_at = _expire_with_frozen_deadman(armed, AFTER_MS, service)
    delay_s = (service.killed_at() - expired_at) / 1e9
    assert AFTER_MS / 1000 <= delay_s < ANSWERS_WITHIN_S


@pytest.mark.parametrize("command", [("disarm", "crm"), ("deadline", 60_000, False)])
def test_agent_kills_no_service_after_a_stop_or_a_new_lease(armed, service, command):
    _expire_with_frozen_deadman(armed, 1500, service)
    armed.call(*command)
    with pytest.raises(subprocess.TimeoutExpired):
        service.process.wait(2)


def test_replacement_of_frozen_deadman_counts_from_the_expiry(armed, service):
    expired_at = _expire_with_frozen_deadman(armed, 6000, service)
    armed.call("block_loop", 2)
    os.kill(armed.deadman_pid, signal.SIGKILL)
    armed.wait("death")
    armed.call("deadline_zero", True)
    armed.wait("event", "serial=6")
    armed.signal(signal.SIGSTOP)
    assert expired_at + 6_000_000_000 <= service.killed_at() < expired_at + 7_900_000_000
