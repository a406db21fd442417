"""The watchdog for real: Debian's kernel in a virtual machine, its driver, an agent; and resets.

What a reset is cannot be shown otherwise. `make watchdog-test` runs it, and prints what happened.
"""

import pytest

from tests.integration.vm.kit import CannotBeHad, kit
from tests.integration.vm.node import Node, zookeeper

pytestmark = [pytest.mark.slow, pytest.mark.vm, pytest.mark.timeout(1500)]

RESET_S = 60
"""Far above the timeout: what is waited for is an event."""
DRIVERS = {"softdog": (20,), "i6300esb": (8, "i6300esb")}
"""Software, and the emulation of a chip of Intel's; each with its timeout in seconds, and the
device that qemu must have. A Python in there may need 10 s to start, and a clean-up is one."""


OTHER = '[node.n2]\naddresses = ["10.0.2.16"]\n'
"""A voter that never comes: n1 lives on its claim in ZooKeeper, not on a majority of one."""


@pytest.fixture
def made_of():
    try:
        return kit()
    except CannotBeHad as reason:
        pytest.skip(f"no virtual machine: {reason}")


@pytest.fixture
def server(made_of, tmp_path):
    with zookeeper(tmp_path / "zookeeper") as running:
        yield running


@pytest.fixture
def nodes(made_of, server, tmp_path):
    running = []

    def boot(driver: str, another: str = "") -> Node:
        running.append(
            Node(made_of, tmp_path, server[0], driver, *DRIVERS[driver], another=another)
        )
        return running[-1]

    yield boot
    for node in running:
        node.close()


def reset(node: Node) -> str:
    """Wait until the machine is reset by its watchdog, and has booted again; return its boot id."""
    node.guest.wait_for_notification("RESET", RESET_S)
    node.say("the machine is reset")
    return node.booted()


def test_softdog(nodes) -> None:
    node = nodes("softdog")
    boot = node.booted()

    node.start()
    node.signal("TERM")
    node.until_gone()
    assert node.state() == "inactive"
    node.say("stopped in order; " + node.tail())

    node.start()
    node.signal("KILL", switch=True)
    assert node.state() == "active"
    node.cleanup()
    assert node.state() == "inactive"
    node.say("killed, and cleaned up; " + node.tail())
    node.outlives_a_timeout(boot)

    node.start()
    node.signal("STOP")
    node.until_without_address()
    second = reset(node)
    assert second != boot

    node.start()
    node.guest.run("touch /run/hang")
    node.signal("TERM")
    node.signal("TERM")
    node.until_gone()
    node.say("stopped in a hurry, its service could not be; " + node.tail())
    assert reset(node) not in (boot, second)


def test_hardware(nodes) -> None:
    node = nodes("i6300esb")
    boot = node.booted()

    node.start()
    node.say("hamgr status says:\n" + node.status())
    node.signal("STOP", switch=True)
    node.until_without_address()
    assert node.guest.wait_for_notification("WATCHDOG", RESET_S)["data"] == {"action": "reset"}
    second = reset(node)
    assert second != boot

    node.start()
    node.guest.send("echo c >/proc/sysrq-trigger")
    node.say("the kernel crashes, and is set to halt then")
    assert node.guest.wait_for_notification("WATCHDOG", RESET_S)["data"] == {"action": "reset"}
    assert reset(node) not in (boot, second)


def test_a_stop_that_hangs_after_the_lease_was_lost(nodes, server) -> None:
    node = nodes("i6300esb", OTHER)
    boot = node.booted()

    node.start()
    node.guest.run("touch /run/hang")
    server[1].kill()
    node.say("ZooKeeper is killed, and with it goes the lease; the service will not stop")
    node.guest.until("grep -q 'lease ran out' /run/log")
    node.say("the lease is lost")
    assert node.guest.wait_for_notification("WATCHDOG", RESET_S)["data"] == {"action": "reset"}
    assert reset(node) != boot
