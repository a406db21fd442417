"""Which directories can be a repository, how it is measured, and what the drill compares."""

import os
from pathlib import Path
from unittest.mock import MagicMock, Mock

import pytest

from hamgr.adapters import restic
from hamgr.app.node import drill
from hamgr.app.node.drill import sample_files
from hamgr.app.node.repository import AppRepository, RestorePoint, require_mounted
from hamgr.app.secrets import AppError
from hamgr.model.jobs import JobStatus, Run, RunState, Trigger

pytestmark = pytest.mark.quick


def test_a_directory_of_the_root_file_system_is_no_repository():
    require_mounted("/proc/sys")
    with pytest.raises(AppError):
        require_mounted("/etc")


def test_the_size_of_a_large_backup_can_take_any_time(tmp_path, monkeypatch):
    program = tmp_path / restic.PROGRAM
    program.write_text("""#!/bin/sh\nsleep 0.3; echo '{"total_file_count":2,"total_size":7}'\n""")
    program.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setitem(restic.Restic._execute.__kwdefaults__, "timeout_s", 0.01)
    backup = Mock(repository="/backups", secret_files={}, ca_file="", s3_endpoint="", s3_region="")
    repository = AppRepository(backup, {})
    point = RestorePoint(0, Mock(id="snapshot"))
    assert repository.size(point) == (2, 7)
    assert repository.stored_bytes(point) == 7


def test_the_drill_does_not_follow_links(tmp_path):
    (tmp_path / "file").touch()
    (tmp_path / "link").symlink_to("/etc/passwd")
    assert sample_files(tmp_path) == [Path("file")]


def test_drill_requires_the_file_of_a_row_even_if_production_lacks_it(tmp_path, monkeypatch):
    monkeypatch.setattr(drill, "query_as_owner", lambda *_, **__: "contract.pdf")
    copy = MagicMock(files=tmp_path)
    copy.app.files = str(tmp_path / "production")
    # Without the mount, nothing is known about production's file.
    with pytest.raises(FileNotFoundError):
        drill._find_named_file(copy, "uploads")
    (tmp_path / "production/uploads").mkdir(parents=True)
    with pytest.raises(AppError):
        drill._find_named_file(copy, "uploads")
    (tmp_path / "uploads").mkdir()
    (tmp_path / "uploads/contract.pdf").touch()
    drill._find_named_file(copy, "uploads")


@pytest.mark.parametrize(
    ("state", "has_failed", "waits"),
    [
        (RunState.RUNNING, False, True),
        (RunState.RUNNING, True, False),
        (RunState.QUEUED, False, False),
    ],
)
def test_drill_waits_for_a_long_first_backup_but_not_for_a_failing_one(
    monkeypatch, state, has_failed, waits
):
    backup_s, now = 10 * drill.FIRST_BACKUP_S, [0.0]
    clock = Mock(monotonic=lambda: now[-1], sleep=lambda seconds: now.append(now[-1] + seconds))
    run = Run(id=1, node="n2", trigger=next(iter(Trigger)), state=state)
    job = JobStatus(group="backup", name="files", runs=(run,), failure=run if has_failed else None)
    repository = Mock(part=lambda _: [Mock()] if now[-1] >= backup_s else [])
    monkeypatch.setattr(drill, "time", clock)
    monkeypatch.setattr(drill.agent, "status", lambda _: Mock(jobs=[job]))
    monkeypatch.setattr(AppRepository, "open", lambda *_: repository)
    drill._await_first_backup(Mock(), Mock(group=lambda part: part))
    assert (now[-1] >= backup_s) == waits
