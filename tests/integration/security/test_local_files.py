"""Passwords stay out of ZooKeeper, and root runs nothing that another user could change."""

from pathlib import Path

import pytest

from tests.integration.field.support import wait_until
from tests.integration.security.intruder import Intruder, apply, holder, succeed
from tests.lab.lab import Lab

pytestmark = pytest.mark.nightly


PASSWORD = "correct-horse-battery"
GROUP = '\n[group.extra]\nnodes = ["n1", "n2", "n3"]\nstop_within = "0s"\n'
SERVICE = f'{GROUP}[[group.extra.service]]\nname = "extra"\n'
DUMMY = f'{SERVICE}driver = "ocf"\nagent = "ocf:pacemaker:Dummy"\n'


def subtree(intruder: Intruder, path: str = "") -> bytes:
    """Return the data of all znodes at and below a path."""
    children = intruder.zk.get_children(intruder.at(path))
    below = (subtree(intruder, f"{path}/{name}".lstrip("/")) for name in children)
    return (intruder.copy(path)[0] or b"") + b"".join(below)


def test_password_of_a_resource_agent_is_not_published(lab: Lab, intruder: Intruder) -> None:
    inline = apply(lab, lambda text: f'{text}{DUMMY}parameters = {{ passwd = "{PASSWORD}" }}\n')
    assert inline.returncode != 0 and PASSWORD not in inline.stdout + inline.stderr
    file = lab.directory / "password"
    file.touch(0o600)
    file.write_text(PASSWORD)
    state = f'parameters = {{ state = "{lab.directory}/dummy" }}\n'
    applied = apply(lab, lambda text: f'{text}{DUMMY}{state}secrets = {{ passwd = "{file}" }}\n')
    try:
        assert applied.returncode == 0, applied.stdout + applied.stderr
        wait_until((lab.directory / "dummy").exists, "the service has started")
        assert PASSWORD.encode() not in subtree(intruder)
        assert PASSWORD not in applied.stdout + str(lab.recorders(0))
        for node in lab.nodes.values():
            saved = [path for path in node.state_dir.rglob("*") if path.is_file()]
            assert not [path for path in saved if PASSWORD.encode() in path.read_bytes()]
    finally:
        assert apply(lab).returncode == 0


@pytest.mark.usefixtures("intruder")
def test_world_writable_hook_and_configuration_are_refused(lab: Lab) -> None:
    hook, marker = lab.directory / "writable", lab.directory / "writable-has-run"
    hook.write_text(f"#!/bin/sh\ntouch {marker}\n")
    hook.chmod(0o777)
    result = apply(lab, lambda text: f'{text}{SERVICE}start = "{hook}"\nstop = "{hook}"\n')
    assert result.returncode != 0 and str(hook) in result.stdout + result.stderr
    assert not marker.exists()
    file: Path = lab.directory / "writable.toml"
    file.write_text(lab.nodes["n1"].configuration.read_text())
    succeed(lab, holder(lab), "config", "check", str(file))
    file.chmod(0o666)
    assert lab.hamgr(holder(lab), "config", "check", str(file)).returncode != 0
