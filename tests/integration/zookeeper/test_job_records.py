"""The records of jobs in a real ZooKeeper."""

import asyncio

import pytest

from hamgr.agent.jobs.records import JobRecords
from hamgr.drivers.settings import JobConfig
from hamgr.model.jobs import JobHistory
from tests.support.coordinator import TIMEOUT_S, Node
from tests.support.zookeeper import ensemble

pytestmark = pytest.mark.nightly


KEPT, REMOVED = (JobConfig(group="crm", name=name, command=()) for name in "ab")


def test_record_of_a_removed_job_is_deleted_and_can_return(monkeypatch):
    monkeypatch.setattr("hamgr.agent.jobs.records.KEPT_S", 0)
    writer, reader = JobRecords(), JobRecords()

    async def wait_read(*times):
        async with asyncio.timeout(TIMEOUT_S):
            while (reader.history(KEPT).since, reader.history(REMOVED).since) != times:  # noqa: ASYNC110
                await asyncio.sleep(0.02)

    async def run(host):
        nodes = Node("crm", [host], "n1", jobs=writer), Node("crm", [host], "n2", jobs=reader)
        writer.publish = nodes[0].zk.jobs_changed
        try:
            for node in nodes:
                await node.zk.start()
                await node.change(up=True)
            for since in (1, 2):
                for records in (writer, reader):
                    records.configure([KEPT, REMOVED])
                for job in (KEPT, REMOVED):
                    writer.add(job, JobHistory(since=since))
                await wait_read(1, since)
                for records in (writer, reader):
                    records.configure([KEPT])
                await wait_read(1, 0)
        finally:
            for node in nodes:
                await node.zk.close(1.0)

    with ensemble() as (server,):
        asyncio.run(run(server.host))
