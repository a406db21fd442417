"""Locating the control groups of the agent, of hooks and of systemd units."""

import asyncio
import subprocess
import sys
from pathlib import Path
from uuid import uuid4

import pytest

from hamgr.adapters.process import cgroup
from tests.unit.drivers.hook_driver import driver, hook_service

pytestmark = pytest.mark.affected


def test_only_starting_commands_run_in_the_control_group_of_their_group() -> None:
    """A stop command in that control group would be killed together with the service."""
    mount = cgroup.mount_point()
    assert mount is not None
    parent = mount / f"hamgr-test-{uuid4().hex[:8]}"
    parent.mkdir()

    async def main() -> None:
        async with driver("cat /proc/self/cgroup", parent) as harness:
            assert f"0::/{parent.name}/group-g" in (await harness.run()).reason.split(" / ")
            harness.hooks.configure([hook_service("app", stop=harness.command)])
            assert parent.name not in (await harness.run("stop")).reason

    try:
        asyncio.run(main())
    finally:
        (parent / "group-g").rmdir()
        parent.rmdir()


@pytest.mark.parametrize("below", ["", ".control"], ids=["agent", "ExecStopPost="])
def test_agent_control_group_is_the_same_in_exec_stop_post(below: str) -> None:
    """systemd runs ExecStopPost= of a delegated unit in a child of the unit's control group."""
    mount = cgroup.mount_point()
    assert mount is not None
    unit = mount / f"hamgr-test-{uuid4().hex[:8]}"
    group = unit / below
    group.mkdir(parents=True)
    try:
        result = subprocess.run(
            [
                "sh",
                "-c",
                'echo $$ >"$0/cgroup.procs"; exec "$@"',
                str(group),
                sys.executable,
                "-c",
                "from hamgr.adapters.process import cgroup; print(cgroup.current())",
            ],
            capture_output=True,
            text=True,
            check=True,
        )
        assert result.stdout.strip() == unit.name
    finally:
        for path in dict.fromkeys((group, unit)):
            path.rmdir()


FAKE_SYSTEMD = """
import socket, sys
from pathlib import Path
from hamgr.adapters.process import cgroup
directory, scope = map(Path, sys.argv[1:])
(scope / "cgroup.procs").write_text("0")
with socket.socket(socket.AF_UNIX) as private:
    private.bind(str(directory / "private"))
    private.listen()
    print(cgroup.systemd_root(directory))
"""


@pytest.mark.parametrize("same_namespace", [True, False], ids=["ordinary host", "container"])
def test_unit_control_groups_are_found_next_to_init_scope(
    tmp_path: Path, same_namespace: bool
) -> None:
    """On an ordinary host, systemd runs in /init.scope, directly below the root control group."""
    mount = cgroup.mount_point()
    assert mount is not None
    root = mount / f"hamgr-test-{uuid4().hex[:8]}"
    scope = root / "init.scope"
    scope.mkdir(parents=True)
    try:
        result = subprocess.run(
            [
                "sh",
                "-c",
                'echo $$ >"$0/cgroup.procs"; exec "$@"',
                str(root),
                *(["unshare", "--cgroup"] if same_namespace else []),
                sys.executable,
                "-c",
                FAKE_SYSTEMD,
                str(tmp_path),
                str(scope),
            ],
            capture_output=True,
            text=True,
            check=True,
        )
        assert result.stdout.strip() == ("" if same_namespace else root.name)
    finally:
        scope.rmdir()
        root.rmdir()
