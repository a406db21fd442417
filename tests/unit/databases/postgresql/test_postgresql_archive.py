"""Tests how much WAL the members retain for the archive, and when they report a gap."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from hamgr.databases.postgresql.archive import Archiver
from hamgr.databases.postgresql.archive_state import ARCHIVED
from hamgr.databases.postgresql.layout import Layout
from hamgr.databases.postgresql.repairs import Repairs
from hamgr.databases.postgresql.settings import PostgresqlSettings
from hamgr.databases.postgresql.volumes import MB
from hamgr.databases.promotion.model import Fetch

pytestmark = pytest.mark.quick


@pytest.mark.parametrize("cause", ["dropped", "inherited"])
def test_slots_retain_no_more_than_the_budget(tmp_path, cause):
    layout = Layout(tmp_path, tmp_path / "main", tmp_path, tmp_path, None)
    status = layout.data / "pg_wal/archive_status"
    status.mkdir(parents=True)
    files = Mock(layout=layout, settings=PostgresqlSettings(archive_budget="4MB"))
    files.service.name = "db"
    archiver = Archiver(files)
    if cause == "dropped":
        for number in range(10, 20):
            (status / f"00000002{number:016X}.ready").touch()
    else:
        (status.parent / "00000002.history").write_text("1\t0/500000\treason\n")
        archiver.state.merge({f"{ARCHIVED}:1": 2 * MB})
    session = Mock(query=AsyncMock(return_value=[(f"00000002{20:016X}", MB, 0, True)]))
    asyncio.run(archiver.check_primary(session))
    assert archiver.keep_from == (20 if cause == "dropped" else 16) * MB


@pytest.mark.parametrize(("is_ambiguous", "archives"), [(True, True), (True, False), (False, True)])
def test_primary_reports_a_gap_after_a_shared_timeline(
    tmp_path, monkeypatch, is_ambiguous, archives
):
    def archiver(node):
        layout = Layout(tmp_path, tmp_path / node, tmp_path, tmp_path, None)
        (layout.wal / "archive_status").mkdir(parents=True)
        files = Mock(layout=layout, settings=PostgresqlSettings())
        files.service.name = "db"
        return files, Archiver(files)

    monkeypatch.setattr("hamgr.databases.postgresql.rebuild.fetch", AsyncMock())
    (files, returning), (_, primary) = archiver("n1"), archiver("n2")
    returning.state.merge({f"{ARCHIVED}:2": MB} if archives else {})
    asyncio.run(Repairs(files, returning).perform(Fetch("n2", is_ambiguous=is_ambiguous)))
    primary.state.receive("n1", returning.state.report())
    session = Mock(query=AsyncMock(return_value=[(f"00000002{20:016X}", MB, 0, False)]))
    asyncio.run(primary.check_primary(session))
    assert bool(primary.problem) is (is_ambiguous and archives)
