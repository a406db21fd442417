"""Tests of applying a configuration to a real agent, and of restarting after a crash."""

import pytest

from tests.integration.agent.machine import Machine
from tests.support.netns import eventually

pytestmark = pytest.mark.nightly


def test_group_in_maintenance_cannot_be_changed(machine: Machine) -> None:
    machine.start()
    machine.until_active()
    machine.until_applied(1)
    machine.enter_maintenance()
    text, before = machine.config.read_text(), machine.hooks()
    for changed in (text.replace("group.crm", "group.web"), text.replace("100/24", "101/24")):
        machine.config.write_text(changed)
        done = machine.apply()
        assert done.returncode == 2
        assert "group.crm: " in done.stdout and "maintenance" in done.stdout
    machine.config.write_text(text.replace(f'["{machine.folder}/demote"]', '["/bin/true"]'))
    assert machine.apply().returncode == 0, "a command that is used later may change"
    machine.until_applied(2)
    assert machine.has_vip() and machine.hooks() == before


def test_applied_configuration_takes_precedence_over_the_file(machine: Machine) -> None:
    machine.start()
    machine.until_active()
    machine.until_applied(1)
    machine.kill_all()
    text = machine.config.read_text()
    machine.config.write_text(text.replace("100/24", "101/24"))
    machine.start()
    machine.until_active()
    assert not machine.lan.has("n1", "10.0.0.101")
    done = machine.apply()
    assert done.returncode == 0, done.stdout + done.stderr
    assert machine.lan.has("n1", "10.0.0.101") and not machine.has_vip()
    machine.kill_all()
    machine.config.unlink()
    machine.start()
    eventually(lambda: machine.phase() == "active")
    assert machine.lan.has("n1", "10.0.0.101") and not machine.has_vip()
    assert "using the applied configuration" in machine.log()


def test_removed_service_is_stopped_after_a_crash(machine: Machine) -> None:
    """Only the former configuration has the stop command, so it is kept until the stop succeeds."""
    machine.start()
    machine.until_active()
    machine.until_applied(1)
    machine.set_demote_script("sleep 60")
    text = machine.config.read_text()
    machine.config.write_text(text[: text.index("[[group.crm.service]]")])
    done = machine.apply("--timeout", "4")
    assert done.returncode == 0, done.stdout + done.stderr
    assert machine.status()["snapshot"]["has_orphans"]
    eventually(lambda: machine.hooks()[-1:] == ["demote"])
    machine.kill_all()
    machine.set_demote_script(f"echo stopped >> {machine.folder}/hooks")
    machine.start()
    machine.until_active()
    assert machine.hooks()[-1] == "stopped"
    eventually(lambda: 'former":[]' in (machine.state_dir / "configuration.json").read_text())
    machine.kill_all()
    before = machine.hooks()
    machine.start()
    machine.until_active()
    assert machine.hooks() == before, "the removed service is not stopped again"


@pytest.mark.affected
def test_adding_and_removing_a_service_does_not_restart_the_group(machine: Machine) -> None:
    machine.start()
    machine.until_active()
    machine.until_applied(1)
    text, epoch = machine.config.read_text(), machine.hooks()[-1]
    assert epoch.startswith("promote")
    serving = machine.serve_a_client()
    machine.config.write_text(
        text
        + f"""
[[group.crm.service]]
name = "late"
promote = ["/bin/sh", "-c", "echo late >> {machine.folder}/hooks"]
demote = ["/bin/sh", "-c", "echo gone >> {machine.folder}/hooks"]
"""
    )
    assert machine.apply().returncode == 0
    eventually(lambda: machine.hooks()[-1] == "late")
    machine.config.write_text(text)
    assert machine.apply().returncode == 0
    eventually(lambda: machine.hooks()[-1] == "gone")
    assert machine.hooks()[-3:] == [epoch, "late", "gone"]
    assert machine.connections() == 1 and machine.phase() == "active"
    assert serving is not None


def test_new_incarnation_starts_after_a_group_was_removed(machine: Machine) -> None:
    machine.start()
    machine.until_active()
    machine.until_applied(1)
    text = machine.config.read_text()
    start = "group.crm.service"
    machine.config.write_text(
        text
        + '[group.old]\nnodes = ["n1"]\n'
        + text[text.index(f"[[{start}]]") :].replace(start, "group.old.service")
    )
    assert machine.apply().returncode == 0
    machine.config.write_text(text)
    assert machine.apply().returncode == 0
    kept = machine.state_dir / "configuration.json"
    eventually(lambda: "group.old" not in kept.read_text())
    first = machine.status()["snapshot"]["incarnation"]
    machine.declare_dead()
    eventually(lambda: (machine.status()["snapshot"] or {"incarnation": 0})["incarnation"] > first)
    machine.until_active()
    assert "internal error" not in machine.log()
