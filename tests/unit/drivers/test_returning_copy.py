"""The order in which the agent runs the programs that let GlusterFS heal a copy."""

import asyncio
from dataclasses import replace
from pathlib import Path
from unittest.mock import AsyncMock, MagicMock

import pytest
from msgspec import json

from hamgr.adapters.process.client import CommandResult
from hamgr.config.load import parse
from hamgr.config.specs import service_configs
from hamgr.drivers.replicated_directory import driver, handles, missed_names, repair, volume
from hamgr.drivers.replicated_directory.copies import Copy, CopyReport, attribute_name
from hamgr.model.topology import ClusterTopology
from tests.support.drivers import driver_context

pytestmark = pytest.mark.quick

CONFIGURATION = """
[cluster]
name = "crm"
zookeeper = ["10.0.0.11:2181", "10.0.0.12:2181", "10.0.0.13:2181"]
key_file = "/etc/hamgr/cluster.key"
[node]
a.addresses = ["10.0.0.11"]
b.addresses = ["10.0.0.12"]
c.addresses = ["10.0.0.13"]
[group.app]
mode = "clone"
nodes = ["a", "b", "c"]
service = [{ name = "files", driver = "replicated-directory", path = "/srv/a", user = "crm" }]
"""


class ReturningNode:
    """The real driver on node a. The others answer each request, and keep a backlog."""

    def __init__(self, directory, comparison):
        self.events = []
        self.online = (*"abc",)
        self.is_other_seeding = False
        self.has_started = asyncio.Event()
        self._comparison = comparison
        self._report = CopyReport()
        self._is_finished = asyncio.Event()
        self._directory = directory

    async def run_until(self, event):
        self._last = event
        context = replace(
            driver_context(MagicMock(), state_dir=self._directory),
            node="a",
            topology=lambda: ClusterTopology(
                nodes=(*"abc",), online=self.online, instances=lambda _: ()
            ),
            attributes=MagicMock(get=self._get, set=self._set),
        )
        context.run_dir.mkdir(exist_ok=True)
        self._description = volume.description_file(context.run_dir, "/srv/a")
        own = driver.ReplicatedDirectoryDriver(context)
        own._run = self._run
        own._watch_disk = own._watch_evictions = own._volfiles.open = AsyncMock()
        own._worker.start = MagicMock()
        own.configure(service_configs(parse(CONFIGURATION).config))
        await own.start()
        await asyncio.wait_for(self._is_finished.wait(), 60)
        await own.close()
        return self.events

    def _note(self, event):
        if event not in self.events:
            self.events.append(event)
        if event == self._last:
            self._is_finished.set()

    def _get(self, node, *_):
        report = CopyReport(
            reached=(*"bc",),
            answered=(self._report.request,),
            has_backlog=True,
            is_seeding=self.is_other_seeding and node == "c",
        )
        return json.encode(report).decode()

    def _set(self, node, name, value, lifetime):
        if name != attribute_name("/srv/a"):
            return
        report = json.decode(value, type=CopyReport)
        if report.request not in ("", self._report.request):
            self._note("all names" if report.requests_all_names else "marks")
        self._report = report

    async def _run(self, *argv, timeout_s=0):
        module, file = argv[-2:]
        if module == repair.__name__:
            self._repair(Path(file))
        elif file == str(self._description) and "--property=PrivateMounts=yes" in argv:
            if module == missed_names.__name__:
                return await self._compare()
            if module == handles.__name__:
                self._note("handles")
        return CommandResult(0)

    def _repair(self, file):
        if not json.decode(file.read_bytes(), type=repair.RepairRequest).awaits_marks:
            self._note("start")
            self.has_started.set()
        copy = Copy(id="a", owner=1, has_joined=True)
        outcome = repair.RepairOutcome(copy=copy, is_running="start" in self.events)
        file.write_bytes(json.encode(outcome))

    async def _compare(self):
        if self._comparison == "hangs":
            self.online = (*"ab",)
            await asyncio.Event().wait()
        await asyncio.sleep(0.1)  # The driver takes several steps meanwhile.
        self._note("names")
        return CommandResult(int(self._comparison == "fails"))


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch):
    for name in ("CHECK_S", "_STEP_S", "_BACKLOG_S"):
        monkeypatch.setattr(driver, name, 0.01)


@pytest.mark.parametrize(
    "comparison, expected",
    [
        ("succeeds", ["marks", "names", "start", "handles"]),
        ("fails", ["marks", "names", "all names", "start", "handles"]),
        ("hangs", ["marks", "start"]),
    ],
)
def test_brick_starts_after_all_marks_unless_another_node_fails(comparison, expected, tmp_path):
    assert asyncio.run(ReturningNode(tmp_path, comparison).run_until(expected[-1])) == expected


def test_backlog_causes_no_scan_until_a_seed_has_ended(tmp_path):
    node = ReturningNode(tmp_path, "succeeds")
    node.is_other_seeding = True

    async def scenario():
        running = asyncio.create_task(node.run_until("handles"))
        await asyncio.wait_for(node.has_started.wait(), 60)
        for _ in range(20):  # The driver looks at the backlogs as often.
            await asyncio.sleep(driver._BACKLOG_S)
        assert "handles" not in node.events
        node.is_other_seeding = False
        await running

    asyncio.run(scenario())
