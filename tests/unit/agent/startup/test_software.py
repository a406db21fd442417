"""A node is excluded from an application from the moment at which it reads of a release."""

import asyncio
from types import SimpleNamespace

import pytest

from hamgr.agent.startup import software
from hamgr.app.edits import with_release
from hamgr.config.apps.software import NodeSoftware
from hamgr.config.apps.table import StoredRelease
from hamgr.model.operation import Checkpoint
from hamgr.model.records import ConfigRecord
from tests.unit.config.applications import stored_text, valid

pytestmark = pytest.mark.quick


def test_node_stays_excluded_until_its_program_has_succeeded(monkeypatch):
    text = with_release(stored_text(), "crm", "2", StoredRelease(install="new", revert="old"))
    old, new = (valid(each).application("crm") for each in (stored_text(), text))
    node = SimpleNamespace(software=NodeSoftware(), spared=(), results=[True, False])

    async def program(argv, timeout_s):
        assert guard.excluded
        is_ready = node.results.pop()
        node.software = NodeSoftware(releases=new.stored_releases, is_ready=is_ready)
        return SimpleNamespace(ok=is_ready)

    def operation():
        return SimpleNamespace(operation=SimpleNamespace(checkpoint=Checkpoint(spared=node.spared)))

    async def scenario():
        guard.observe(SimpleNamespace(record=ConfigRecord(revision=2, document=text)))
        await asyncio.sleep(0.01)
        assert [*guard.excluded] == ["crm-app"] and len(node.results) == 2
        node.spared = ("crm/n1",)
        guard.commit([new])
        assert not guard.excluded
        node.spared = ()
        while node.results or guard.excluded:  # noqa: ASYNC110
            await asyncio.sleep(0)

    monkeypatch.setattr(software, "read_software", lambda _: node.software)
    monkeypatch.setattr(software, "run_program", program)
    for name in ("POLL_S", "RETRY_S"):
        monkeypatch.setattr(software, name, 0)
    guard = software.SoftwareGuard("n1", [old], operation, lambda: None)
    asyncio.run(asyncio.wait_for(scenario(), 30))
