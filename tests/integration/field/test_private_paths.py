"""The lab gives each node its own copy of chosen files and directories."""

from pathlib import Path

import pytest

from tests.integration.field.support import field_lab

pytestmark = pytest.mark.nightly


def test_each_node_sees_only_its_own_copy(tmp_path):
    hosts = Path("/etc/hosts").read_text()
    paths = ("/etc/hosts", str(tmp_path))
    with field_lab("private", agents=False, zookeeper=False, private_paths=paths) as lab:
        lab.output("n1", ["touch", str(tmp_path / "data")])
        assert (lab.nodes["n1"].private.copy_of(tmp_path) / "data").exists()
        assert lab.output("n2", ["ls", str(tmp_path)]) == ""
        assert lab.output("n2", ["getent", "hosts", "n3"]).split() == ["10.77.1.13", "n3"]
    assert list(tmp_path.iterdir()) == []
    assert Path("/etc/hosts").read_text() == hosts
