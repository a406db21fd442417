"""The first start of an agent after an upgrade."""

import shutil
import subprocess
from pathlib import Path

import pytest

from hamgr.adapters.process import cgroup
from hamgr.adapters.store import DirectoryStore
from hamgr.agent.startup.startup import load_startup_config
from hamgr.agent.startup.upgrade import MARKER, check_upgrade

pytestmark = pytest.mark.quick


EXAMPLE = Path(__file__).parents[4] / "etc/examples/postgresql.toml"


@pytest.fixture
def node(tmp_path, monkeypatch):
    monkeypatch.setattr(cgroup, "mount_point", lambda: tmp_path)
    monkeypatch.setattr(cgroup, "current", lambda: "agent")
    return load_startup_config(EXAMPLE, lambda config: "n1", tmp_path, tmp_path, files=False)


def test_node_starts_although_its_marker_was_never_written(node, tmp_path):
    DirectoryStore(tmp_path).save_revision("cluster", 1)
    check_upgrade(node)


def test_server_of_version_0_2_is_refused_but_a_process_of_a_hook_is_not(node, tmp_path):
    (tmp_path / MARKER).touch()
    processes = tmp_path / "agent/group-crm/cgroup.procs"
    processes.parent.mkdir(parents=True)
    program = shutil.copy("/bin/sh", tmp_path / "postgres")
    with (
        subprocess.Popen([program], stdin=subprocess.PIPE) as server,
        subprocess.Popen(["/bin/sh"], stdin=subprocess.PIPE) as hook,
    ):
        processes.write_text(f"{hook.pid}\n{server.pid}\n")
        with pytest.raises(OSError, match="crm"):
            check_upgrade(node)
        processes.write_text(f"{hook.pid}\n")
        check_upgrade(node)
