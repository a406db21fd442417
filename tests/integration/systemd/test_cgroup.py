"""Where the services of an agent's groups are, also for who cleans up after it."""

import os
import subprocess
import sys
from pathlib import Path
from uuid import uuid4

import pytest

from hamgr.adapters.process import cgroup

pytestmark = [pytest.mark.real, pytest.mark.skipif(os.geteuid() != 0, reason="needs root")]


@pytest.mark.parametrize("below", ["", ".control"], ids=["agent", "ExecStopPost="])
def test_an_agents_control_group_is_the_same_after_its_end(below: str) -> None:
    """systemd runs what comes after a delegated unit's main process in a group below the unit's."""
    mount = cgroup.mount_point()
    assert mount is not None
    unit = mount / f"hamgr-test-{uuid4().hex[:8]}"
    group = unit / below
    group.mkdir(parents=True)
    try:
        asked = subprocess.run(
            [
                "sh",
                "-c",
                'echo $$ >"$0/cgroup.procs"; exec "$@"',
                str(group),
                sys.executable,
                "-c",
                "from hamgr import cgroup; print(cgroup.own())",
            ],
            capture_output=True,
            text=True,
            check=True,
        )
        assert asked.stdout.strip() == unit.name
    finally:
        for path in dict.fromkeys((group, unit)):
            path.rmdir()


FAKE_SYSTEMD = """
import socket, sys
from pathlib import Path
from hamgr import cgroup
directory, scope = map(Path, sys.argv[1:])
(scope / "cgroup.procs").write_text("0")
with socket.socket(socket.AF_UNIX) as private:
    private.bind(str(directory / "private"))
    private.listen()
    print(cgroup.of_units(directory))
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
