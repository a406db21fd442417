"""Tests of the cleanup at startup and of `hamgr agent --cleanup`, with and without maintenance."""

import signal
import socket

import pytest

from hamgr.adapters.net import messages
from hamgr.adapters.net.rtnetlink import Rtnetlink
from tests.integration.agent.machine import Machine
from tests.support.netns import eventually

pytestmark = pytest.mark.nightly


def leave_vip_behind() -> None:
    """Add the VIP as an agent does."""
    request = messages.add_address(
        socket.inet_aton("10.0.0.100"), socket.if_nametoindex("eth0"), 600
    )
    assert Rtnetlink().apply([request]) == [0]


@pytest.mark.parametrize("prefix", [24, 32])
def test_own_address_that_the_file_names_as_a_vip_is_never_removed(
    machine: Machine, prefix: int
) -> None:
    machine.lan.ip("n1", f"address add 10.0.0.100/{prefix} dev eth0")
    try:
        assert machine.start().wait(60) == 78
        assert machine.hamgr("agent", "--cleanup", *machine.arguments()).returncode == 0
        assert machine.lan.has("n1", "10.0.0.100")
    finally:
        machine.lan.ip("n1", "address flush to 10.0.0.100")


def test_cleanup_completes_before_the_first_heartbeat(machine: Machine) -> None:
    machine.lan.call("n1", leave_vip_behind)
    machine.set_demote_script("test -e $(dirname $0)/may-stop")
    machine.start(WATCHDOG_USEC="400000")
    machine.wait_for_notification(
        "STATUS=cannot clean up leftover VIPs and services: crm/app failed to stop"
    )
    for _ in range(2):
        machine.clear_notifications()
        machine.wait_for_notification("WATCHDOG=1")
        # `systemctl start` must fail in the end if a step keeps failing.
        assert not any(line.startswith("EXTEND_TIMEOUT") for line in machine.notifications)
    assert not machine.has_vip()
    status = machine.status()
    assert status["snapshot"] is None
    assert "crm/app failed to stop" in status["process"]["reason"]
    assert "READY=1" not in machine.notifications
    (machine.folder / "may-stop").touch()
    machine.wait_for_notification("READY=1")
    machine.until_active()
    machine.stop()


def test_retried_startup_step_leaks_no_sockets(machine: Machine) -> None:
    """An injected fault makes building the frames fail until the test creates a file."""
    tries, may = machine.folder / "tries", machine.folder / "may-start"
    machine.start(f"""
from pathlib import Path
from hamgr.adapters.net import lan
from hamgr.agent import agent
agent.RETRY_S = 0.01
original = lan.build_templates
async def failing():
    if not Path("{may}").exists():
        with open("{tries}", "a") as file:
            file.write("x")
        raise OSError("no frames")
    return await original()
lan.build_templates = failing
""")

    def tried(times: int) -> int:
        eventually(lambda: tries.exists() and tries.stat().st_size >= times)
        return tries.stat().st_size

    first = tried(2)
    before = machine.sockets()
    tried(first + 5)
    assert machine.sockets() == before
    assert machine.status()["process"]["reason"] == "cannot prepare the VIPs: no frames"
    may.touch()
    machine.until_active()
    machine.stop()


@pytest.mark.affected
def test_cleanup_after_everything_was_killed(machine: Machine) -> None:
    machine.start()
    machine.until_active()
    refused = machine.hamgr("agent", "--cleanup", *machine.arguments())
    assert refused.returncode == 1 and machine.has_vip()
    machine.kill_all()
    before = machine.hooks()
    machine.clear_notifications()
    cleaned = machine.hamgr(
        "agent", "--cleanup", *machine.arguments(), NOTIFY_SOCKET=str(machine.folder / "notify")
    )
    assert cleaned.returncode == 0, cleaned.stderr
    machine.wait_for_notification("EXTEND_TIMEOUT_USEC=10000000")
    assert not machine.has_vip()
    assert machine.hooks() == [*before, "demote"]


@pytest.mark.parametrize("how", ["frozen and resumed", "killed and restarted", "with its deadman"])
def test_agent_resets_connections_to_a_vip_that_expired(machine: Machine, how: str) -> None:
    """The deadman and the kernel remove only the VIP, so the agent must reset the connections.

    It does so when it resumes and finds its lease expired, or at startup. The second voter never
    starts, so the agent depends on a ZooKeeper lease, which can expire.
    """
    text = machine.config.read_text()
    machine.config.write_text(f'{text}[node.n2]\naddresses = ["10.0.0.9"]\n')
    agent = machine.start()
    machine.until_active()
    server_error = machine.serve_a_client()
    if how.startswith("frozen"):
        agent.send_signal(signal.SIGSTOP)
    elif how.startswith("killed"):
        agent.kill()
        agent.wait()
    else:
        machine.kill_all()
    eventually(lambda: not machine.has_vip())
    assert machine.connections() == 1, "only the agent resets connections"
    if how.startswith("frozen"):
        agent.send_signal(signal.SIGCONT)
    else:
        machine.start()
    assert "abort" in server_error()
    machine.until_active()
    assert machine.connections() == 0
    machine.stop()


def test_maintenance_survives_a_cleanup_and_a_restart(machine: Machine) -> None:
    machine.start()
    machine.until_active()
    machine.enter_maintenance()
    machine.kill_all()
    before = machine.hooks()
    cleaned = machine.hamgr("agent", "--cleanup", *machine.arguments())
    assert cleaned.returncode == 0, cleaned.stderr
    assert machine.has_vip()
    machine.start()
    machine.until_active()
    assert machine.hooks() == before
    off = machine.hamgr("maintenance", "off", "--yes", "--run-dir", str(machine.run_dir))
    assert off.returncode == 0, off.stdout + off.stderr
    eventually(
        lambda: machine.status()["layers"]["crm"] == ["deadline", "deadman (child)", "lifetime"]
    )
    machine.stop()
    assert not machine.has_vip()


def test_services_stay_in_maintenance_after_the_vip_was_removed(machine: Machine) -> None:
    """If the agent forgot these services, another node would start a second instance."""
    machine.start()
    machine.until_active()
    machine.enter_maintenance()
    before = machine.hooks()
    machine.lan.ip("n1", "address flush dev eth0 to 10.0.0.100")
    machine.kill_all()
    machine.start()
    eventually(lambda: machine.phase() == "active")
    assert machine.hooks() == before
    off = machine.hamgr("maintenance", "off", "--yes", "--run-dir", str(machine.run_dir))
    assert off.returncode == 0, off.stdout + off.stderr
    machine.until_active()
    assert machine.hooks() == [*before, "demote", "promote 2"]
    machine.stop()


def test_agent_refuses_a_file_that_lacks_a_group_in_maintenance(machine: Machine) -> None:
    """The group must be neither removed nor forgotten when the agent starts from such a file."""
    machine.start()
    machine.until_active()
    machine.enter_maintenance()
    text, before = machine.config.read_text(), machine.hooks()
    machine.config.write_text(text.replace("group.crm", "group.web"))
    machine.kill_all()
    machine.delete_saved_config()
    missing = "group.crm: "
    machine.start()
    assert machine.ends() == 78 and missing in machine.log()
    cleaned = machine.hamgr("agent", "--cleanup", *machine.arguments())
    assert cleaned.returncode == 78 and missing in cleaned.stderr
    machine.config.write_text(text.replace("100/24", "101/24"))
    machine.start()
    assert machine.ends() == 78
    assert "group.crm.vips: " in machine.log()
    assert machine.has_vip() and machine.hooks() == before
    machine.config.write_text(text)
    machine.start()
    machine.until_active()
    assert machine.hooks() == before
    machine.kill_all()
    machine.lan.ip("n1", "address del 10.0.0.100/32 dev eth0")
    machine.config.write_text(text.replace("100/24", "101/24"))
    machine.delete_saved_config()
    machine.start()
    machine.wait_for_notification("READY=1")
