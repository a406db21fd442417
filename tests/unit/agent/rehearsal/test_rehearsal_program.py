"""The rehearsal's own process, with real files."""

import asyncio
from pathlib import Path

import pytest

from hamgr.agent.rehearsal.program import RehearsalOrder, signature
from hamgr.agent.rehearsal.scheduler import _run_program
from hamgr.drivers.installation import is_missing

pytestmark = pytest.mark.ci

TEXT = """
[cluster]
name = "crm"
zookeeper = ["10.0.0.11:2181"]
key_file = "{0}/key"
[node.n1]
addresses = ["10.0.0.11"]
[group.web]
nodes = ["n1"]
service = [
  {{ name = "good", driver = "hook", start = "/bin/true", stop = "/bin/true" }},
  {{ name = "script", driver = "hook", start = "/bin/sh {0}/start.sh", stop = "/bin/true" }},
  {{ name = "secret", driver = "hook", monitor.command = "/bin/true", secrets.a = "{0}/a" }},
]
job = [{{ name = "job", command = "{0}/job", user = "root" }}]
"""


def test_missing_files_are_found(tmp_path: Path) -> None:
    order = RehearsalOrder("n1", TEXT.format(tmp_path), str(tmp_path / "scratch"), 0)
    outcomes = asyncio.run(_run_program(order))
    assert not outcomes["web/good"].start_error
    assert outcomes["web/good"].files == {"/bin/true": signature("/bin/true")}
    files = {"hamgr": "key", "web/script": "start.sh", "web/secret": "a", "web/job": "job"}
    for subject, name in files.items():
        assert str(tmp_path / name) in outcomes[subject].start_error


def test_file_below_an_empty_mount_point_is_not_missing(tmp_path: Path) -> None:
    assert not is_missing(f"{tmp_path}/bin/server")
    (tmp_path / "data").mkdir()
    assert is_missing(f"{tmp_path}/bin/server")
