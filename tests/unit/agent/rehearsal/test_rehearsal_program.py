"""The rehearsal's own process, with real files."""

import asyncio
import sys
import time
from pathlib import Path

import pytest

from hamgr.agent.reconfigure import config_test
from hamgr.agent.rehearsal.program import RehearsalOrder, rehearse, signature
from hamgr.agent.rehearsal.scheduler import _run_program
from hamgr.drivers.installation import command_error, is_missing

pytestmark = pytest.mark.ci

EXAMPLE = "etc/examples/postgresql.toml"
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


def test_code_is_imported_before_the_change_of_user(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The database's user cannot read a checkout below /root."""
    module, imported = "hamgr.databases.postgresql.rehearsal", []

    def run_as(_user: str, _test: object) -> config_test.Examination:
        imported.append(module in sys.modules)
        return config_test.Examination([])

    monkeypatch.delitem(sys.modules, module, raising=False)
    monkeypatch.setattr(config_test, "run_as", run_as)
    rehearse(Path(__file__).parents[4].joinpath(EXAMPLE).read_text(), "n1", tmp_path)
    assert imported == [True]


def test_file_below_an_empty_mount_point_is_not_missing(tmp_path: Path) -> None:
    assert not is_missing(f"{tmp_path}/bin/server")
    (tmp_path / "data").mkdir()
    assert is_missing(f"{tmp_path}/bin/server")


@pytest.mark.parametrize(
    ("text", "is_broken"),
    [
        ("#!/bin/sh\nif true; then secret\n", True),
        ("#!/bin/sh\nsecret=(a b)\n", True),
        ("#!/usr/bin/env bash\necho secret )\n", True),
        ("#!/bin/bash\nshopt -s extglob\na=(b); ls !(c); touch $0.ran; exit 2\n", False),
        ("#!/bin/sh\n'''exec' python3 \"$0\"\n' '''\nprint(1)\n", False),
        ("#!/bin/sh\nexit\n(\0", False),
    ],
)
def test_script_is_read_but_not_run(tmp_path: Path, text: str, is_broken: bool) -> None:
    (tmp_path / "job").write_text(text)
    error = command_error([str(tmp_path / "job")])
    assert bool(error) is is_broken and "secret" not in str(error)
    assert not (tmp_path / "job.ran").exists()


def test_file_that_changes_during_a_rehearsal_is_not_taken_for_rehearsed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    lock = tmp_path / "postmaster.pid"

    def run_as(_user: str, _test: object) -> config_test.Examination:
        time.sleep(0.02)  # The times of files lag by up to a clock tick.
        lock.touch()
        return config_test.Examination([], files=[str(lock)])

    monkeypatch.setattr(config_test, "run_as", run_as)
    outcomes = rehearse(TEXT.format(tmp_path), "n1", tmp_path)
    assert outcomes["web/good"].files[str(lock)] != signature(str(lock))
