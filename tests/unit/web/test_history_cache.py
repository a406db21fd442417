"""The cache between the pages and the database."""

import asyncio
import time
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from hamgr.model.event_log import EntryKind
from hamgr.web.dashboard import history
from hamgr.web.monitoring.collector import Collector
from hamgr.web.monitoring.event_log import new_entry
from tests.unit.web.monitoring.restarted_agent import Agent

pytestmark = pytest.mark.quick


def test_only_a_new_incident_replaces_a_cached_report(tmp_path, monkeypatch):
    monkeypatch.setattr(history, "_PAUSE_FACTOR", 1e9)  # As for a large database.
    monkeypatch.setattr(history, "_WAIT_S", 60)
    collector = Collector(Agent(), tmp_path, 1)
    pages = history.ExcerptCache(collector, SimpleNamespace(read=asyncio.to_thread))

    async def shown():
        await collector.poll()
        await asyncio.wrap_future(collector._writing)
        return (await pages.period("7d")).report

    async def main():
        assert await shown() is await shown()
        entry = new_entry(EntryKind.FAILOVER, "crm", time.time() - 6, "moved")
        collector._events.add(replace(entry, ended=entry.began + 1))
        report = await shown()
        assert "moved" in [each.cause for each in report.incidents]
        assert await shown() is report

    asyncio.run(main())
