"""The limits on what a repository returns, and the age of a proven restore."""

import asyncio
import gzip
from unittest.mock import Mock

import pytest

from hamgr.databases.backup import programs
from hamgr.databases.backup.driver import ExtraRuns
from hamgr.databases.postgresql.pgbackrest import repository
from hamgr.databases.runtime.system import ServerError
from hamgr.model.database.backups import LAST_PROVEN_RESTORE, RECOVERABLE_FROM
from hamgr.model.jobs import JobStatus, Run, RunState, Trigger
from hamgr.options.times import format_time

pytestmark = pytest.mark.quick


@pytest.mark.parametrize(("start", "is_proven"), [(100, True), (300, False), (None, False)])
def test_drill_proves_only_the_period_in_which_it_began(start, is_proven):
    run = Run(
        id=1,
        node="n1",
        trigger=Trigger.REQUEST,
        state=RunState.SUCCEEDED,
        started_at=200,
        ended_at=400,
    )
    job = JobStatus(group="g", name="job", runs=(run,), last_success=run)
    runs = ExtraRuns(Mock(job=lambda *_: job), ("g", "db"))
    details = runs.update({RECOVERABLE_FROM: format_time(start)} if start else {})
    assert (LAST_PROVEN_RESTORE in details) is is_proven


def test_long_listing_is_refused(monkeypatch):
    monkeypatch.setattr(programs, "OUTPUT_BYTES_MAX", 1000)
    with pytest.raises(ServerError):
        asyncio.run(repository.execute("head", "-c", "50M", "/dev/zero"))


def test_unpacked_file_cannot_fill_the_directory(tmp_path, monkeypatch):
    monkeypatch.setattr(repository, "FILE_BYTES_MAX", 10_000)
    (tmp_path / "stored").write_bytes(gzip.compress(bytes(1 << 20)))
    source = repository.Repository(Mock(), tmp_path, "stanza")
    source.command = ["sh", "-c", f"cat {tmp_path}/stored"]
    with pytest.raises(ServerError):
        asyncio.run(source.fetch(Mock(db=[Mock()]), "name.gz", tmp_path / "file"))
    assert 0 < (tmp_path / "file").stat().st_size <= 20_000
