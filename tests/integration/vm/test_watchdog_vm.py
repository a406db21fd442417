"""Test that real watchdog drivers reset a virtual machine. Run pytest with -s to see progress."""

import pytest

from tests.integration.vm.kit import kit
from tests.integration.vm.node import Node, zookeeper

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(3000)]

RESET_S = 200
"""How long to wait for a reset; more than twice any watchdog timeout used here."""
DRIVERS = {"softdog": (90,), "i6300esb": (8, "i6300esb")}
"""The timeout in seconds and the QEMU device of each driver. The softdog timeout must cover `hamgr
agent --cleanup`, which takes more than 20 s in the VM if the host is busy.
"""


OTHER = '[node.n2]\naddresses = ["10.0.2.16"]\n'
"""A second voter that never joins, so that n1 depends on its ZooKeeper lease."""


@pytest.fixture
def boot_files():
    return kit()


@pytest.fixture
def server(boot_files, tmp_path):
    with zookeeper(tmp_path / "zookeeper") as running:
        yield running


@pytest.fixture
def nodes(boot_files, server, tmp_path):
    running = []

    def boot(driver: str, extra_config: str = "") -> Node:
        running.append(
            Node(
                boot_files, tmp_path, server[0], driver, *DRIVERS[driver], extra_config=extra_config
            )
        )
        return running[-1]

    yield boot
    for node in running:
        node.close()


def reset(node: Node) -> str:
    """Wait until the VM has been reset and has booted again. Return the new boot ID."""
    node.guest.wait_for_event("RESET", RESET_S)
    node.log("the machine is reset")
    return node.booted()


def test_softdog(nodes) -> None:
    node = nodes("softdog")
    boot = node.booted()

    node.start()
    node.signal("TERM")
    node.wait_exited()
    assert node.state() == "inactive"
    node.log("clean shutdown; " + node.tail())

    node.start()
    node.signal("KILL", deadman=True)
    assert node.state() == "active"
    node.cleanup()
    assert node.state() == "inactive"
    node.log("killed, and cleaned up; " + node.tail())
    node.assert_no_reset(boot)

    node.start()
    node.signal("STOP")
    node.wait_vip_expired()
    second = reset(node)
    assert second != boot

    node.start()
    node.guest.run("touch /run/hang")
    node.signal("TERM")
    node.signal("TERM")
    node.wait_exited()
    node.log("forced shutdown with the service still running; " + node.tail())
    assert reset(node) not in (boot, second)


def test_hardware(nodes) -> None:
    node = nodes("i6300esb")
    boot = node.booted()

    node.start()
    node.log("hamgr status:\n" + node.status())
    node.signal("STOP", deadman=True)
    node.wait_vip_expired()
    assert node.guest.wait_for_event("WATCHDOG", RESET_S)["data"] == {"action": "reset"}
    second = reset(node)
    assert second != boot

    node.start()
    node.guest.send("echo c >/proc/sysrq-trigger")
    node.log("kernel panic triggered, with automatic reboot disabled")
    assert node.guest.wait_for_event("WATCHDOG", RESET_S)["data"] == {"action": "reset"}
    assert reset(node) not in (boot, second)


@pytest.mark.affected("Fencing")
def test_watchdog_resets_the_node_if_a_stop_hangs_after_lease_expiry(nodes, server) -> None:
    node = nodes("i6300esb", OTHER)
    boot = node.booted()

    node.start()
    node.guest.run("touch /run/hang")
    server[1].kill()
    node.log("ZooKeeper killed; the lease will expire and the stop will hang")
    node.guest.until("grep -q 'lease ended' /run/log")
    node.log("the lease is lost")
    assert node.guest.wait_for_event("WATCHDOG", RESET_S)["data"] == {"action": "reset"}
    assert reset(node) != boot
