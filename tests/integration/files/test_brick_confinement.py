"""A brick runs as root, and follows a symbolic link that has the name of a file to be created.

An application on two nodes gets there by a race: one creates the link after the other has found the
name missing. A client that remembers missing names always wins that race. Loopback nodes have no
systemd, so test_cluster.py tests the sandbox of the brick's unit.
"""

import os
from pathlib import Path

import pytest
from msgspec.structs import replace

from hamgr.drivers.replicated_directory import volume as volumes
from tests.integration.files.loopback import running_volume

pytestmark = pytest.mark.nightly


def test_brick_cannot_leave_its_namespace_through_proc(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(volumes, "CACHE_S", 600)
    targets = {"direct": f"{tmp_path}/direct", "proc": f"/proc/{os.getpid()}/root{tmp_path}/proc"}
    with running_volume(("brick",)) as (n1, n2, _):
        for node in (n1, n2):
            node.volume = replace(node.volume, single_client=True)
            node.start("mount")
            node.wait_connected()
        for name, target in targets.items():
            assert not (n2.mount / name).exists()
            (n1.mount / name).symlink_to(target)
            # Without root's rights, only a brick can create the target.
            n2.run(f"runuser -u {n2.volume.user} -- touch {n2.volume.path}/{name} || true")
    assert os.listdir(tmp_path) == ["direct"]
