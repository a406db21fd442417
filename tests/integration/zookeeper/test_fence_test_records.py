"""Fence test records in a real ZooKeeper."""

import asyncio
import uuid
from collections.abc import Iterator

import pytest

from hamgr.adapters.fence import FenceTestRecords
from hamgr.ports import FenceTestRecord
from tests.support.coordinator import TIMEOUT_S, Node
from tests.support.zookeeper import Server, ensemble
from tests.unit.adapters.fence_test_records import EARLIER, TEST

pytestmark = pytest.mark.nightly


@pytest.fixture(scope="module")
def server() -> Iterator[Server]:
    with ensemble() as (started,):
        yield started


class Follower(FenceTestRecords):
    """A node's fence test records, connected to ZooKeeper."""

    def __init__(self, name: str, server: Server, cluster: str) -> None:
        super().__init__({"n1": "a", "n2": "a"})
        self.record_read = asyncio.Event()
        self.node = Node(cluster, [server.host], name, fence_tests=self)
        self.publish = self.node.zk.fence_tests_changed

    def read(self, name: str, data: bytes | None) -> None:
        """Process a record and wake the waiting test."""
        super().read(name, data)
        self.record_read.set()

    async def wait_for_test(self, node: str, test: FenceTestRecord) -> None:
        """Wait until `test` is the last known test of `node`."""
        async with asyncio.timeout(TIMEOUT_S):
            while self.last().get(node) != test:
                self.record_read.clear()
                await self.record_read.wait()


@pytest.mark.affected
def test_successful_fence_test_is_replicated_to_all_nodes(server: Server) -> None:
    async def run() -> None:
        cluster = uuid.uuid4().hex
        n1, n2 = (Follower(name, server, cluster) for name in ("n1", "n2"))
        try:
            await n1.node.zk.start()
            await n1.node.change(up=True)
            assert await n1.passed("n2", EARLIER)
            await n2.node.zk.start()
            await n2.wait_for_test("n2", EARLIER)
            assert await n2.passed("n2", TEST)
            await n1.wait_for_test("n2", TEST)
            assert (await n1.node.zk.tree.fence_tests())["n2"].by == "n2"
        finally:
            for follower in (n1, n2):
                await follower.node.zk.close(1.0)

    asyncio.run(run())
