"""Tests of SIGHUP, which reloads keys and secrets and only checks the configuration file."""

import json
import signal

import pytest

from tests.integration.agent.machine import Machine
from tests.support.netns import eventually

pytestmark = pytest.mark.nightly


MATCHES = "matches the configuration in use"


def test_sighup_checks_the_file_without_applying_it(machine: Machine) -> None:
    agent = machine.start()
    machine.until_active()
    machine.wait_for_notification("READY=1")
    machine.clear_notifications()
    text = machine.config.read_text()
    machine.config.write_text(text.replace("crm", "erp"))
    agent.send_signal(signal.SIGHUP)
    machine.wait_for_notification("RELOADING=1")
    machine.wait_for_notification("MONOTONIC_USEC=")
    machine.wait_for_notification("READY=1")
    assert "differs from the configuration in use" in machine.log()
    assert machine.phase() == "active"
    machine.config.write_text("[cluster]\n")
    agent.send_signal(signal.SIGHUP)
    eventually(lambda: "the configuration in use is not affected" in machine.log())
    machine.stop()


def test_sighup_reloads_the_keys(machine: Machine) -> None:
    agent = machine.start()
    machine.until_active()
    (old,) = machine.status()["keys"]["n1"]
    (machine.folder / "key").write_text(f"{'00' * 32}\n{'11' * 32}\n")
    agent.send_signal(signal.SIGHUP)
    eventually(lambda: len(machine.status()["keys"]["n1"]) == 2)
    _, new = machine.status()["keys"]["n1"]
    eventually(lambda: f"signing with key {old}, also accepting {new}" in machine.log())
    (machine.folder / "key").chmod(0o640)
    agent.send_signal(signal.SIGHUP)
    eventually(lambda: "keeping the current keys" in machine.log())
    eventually(lambda: machine.log().rstrip().endswith(MATCHES))
    assert machine.status()["keys"]["n1"] == [old, new]
    assert machine.phase() == "active"
    machine.stop()


def test_keys_are_reloaded_while_startup_is_blocked(machine: Machine) -> None:
    """systemd is not notified of this reload, because READY=1 would end the startup."""
    machine.set_demote_script("exit 1")
    agent = machine.start()
    machine.wait_for_notification("STATUS=cannot clean up")
    machine.clear_notifications()
    (machine.folder / "key").write_text("11" * 32 + "\n")
    (old,) = machine.status()["keys"]["n1"]
    agent.send_signal(signal.SIGHUP)
    eventually(lambda: machine.status()["keys"]["n1"] != [old])
    machine.set_demote_script("exit 0")
    machine.wait_for_notification("READY=1")
    assert not any(line.startswith("RELOADING") for line in machine.notifications)
    machine.stop()


DEVICE = """
[fence.pdu]
command = "/bin/true"
nodes = ["n1"]
secrets = {{ password = "{folder}/password" }}
"""


def test_sighup_reloads_fence_device_secrets(machine: Machine) -> None:
    secret = machine.folder / "password"
    secret.write_text("secret")
    secret.chmod(0o600)
    machine.config.write_text(machine.config.read_text() + DEVICE.format(folder=machine.folder))
    agent = machine.start()
    machine.until_active()
    machine.until_applied(1)
    agent.send_signal(signal.SIGHUP)
    eventually(lambda: MATCHES in machine.log())
    assert str(secret) not in machine.log()
    secret.chmod(0o640)
    agent.send_signal(signal.SIGHUP)
    eventually(lambda: str(secret) in machine.log())
    assert machine.phase() == "active"
    machine.stop()


def test_fence_devices_follow_the_applied_configuration(machine: Machine) -> None:
    """The warning about an unsafe secret file shows whether the agent knows the device."""
    secret, text = machine.folder / "password", machine.config.read_text()
    secret.write_text("secret")
    secret.chmod(0o600)
    agent = machine.start()
    machine.until_active()
    machine.until_applied(1)
    machine.config.write_text(text + DEVICE.format(folder=machine.folder))
    done = machine.apply()
    assert done.returncode == 0, done.stdout + done.stderr
    assert "pdu" in done.stdout
    machine.until_applied(2)
    secret.chmod(0o640)
    agent.send_signal(signal.SIGHUP)
    eventually(lambda: str(secret) in machine.log())
    machine.config.write_text(text)
    assert machine.apply().returncode == 0
    kept = machine.state_dir / "configuration.json"
    eventually(
        lambda: (
            '"revision":3' in kept.read_text().replace(" ", "")
            and not json.loads(kept.read_text())["former"]
        )
    )
    warnings, reloads = machine.log().count(str(secret)), machine.log().count(MATCHES)
    agent.send_signal(signal.SIGHUP)
    eventually(lambda: machine.log().count(MATCHES) > reloads)
    assert machine.log().count(str(secret)) == warnings
    assert machine.phase() == "active"
    machine.stop()
