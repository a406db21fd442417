"""Tests of attribute replication through a real ZooKeeper server."""

import asyncio
import uuid
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager
from typing import Any

import pytest
from kazoo.client import KazooClient
from kazoo.security import make_acl

from hamgr.adapters.attributes.replication import CLUSTER_RECORD
from hamgr.adapters.attributes.store import CLUSTER, Lifetime
from hamgr.adapters.zookeeper import shared_records
from tests.integration.zookeeper.acls import PROTECTED_ACL, set_cluster_acls
from tests.support.access import NO_LOGIN, access, as_user, async_client, read_acls
from tests.support.coordinator import TIMEOUT_S, async_test, outage
from tests.support.coordinator import Node as Coordinator
from tests.support.zookeeper import Server, ensemble
from tests.unit.adapters.attributes.fakes import GIVEN, Disk, Node

pytestmark = pytest.mark.nightly


REBOOT, FOREVER = Lifetime.REBOOT, Lifetime.FOREVER


@pytest.fixture(scope="module")
def server() -> Iterator[Server]:
    with ensemble() as (started,):
        yield started


class AttributeNode(Node):
    """A node's attributes, connected to ZooKeeper."""

    def __init__(
        self, name: str, server: Server, cluster: str, disk: Disk | None = None, **options: Any
    ) -> None:
        super().__init__(name, disk)
        self.record_read, self.reads = asyncio.Event(), 0
        self.coordinator = Coordinator(cluster, [server.host], name, attributes=self, **options)
        self.publish = self.coordinator.zk.attributes_changed

    def read(self, name: str, data: bytes | None) -> None:
        """Process a record and wake the waiting test."""
        super().read(name, data)
        self.reads += 1
        self.record_read.set()

    async def until(self, condition: Callable[[], object]) -> None:
        """Wait until `condition` is true, checking it after each record that is read."""
        async with asyncio.timeout(TIMEOUT_S):
            while not condition():
                self.record_read.clear()
                await self.record_read.wait()

    async def wait_for_value(
        self, node: str, name: str, value: str | None, lifetime: Lifetime = REBOOT
    ) -> None:
        await self.until(lambda: self.get(node, name, lifetime) == value)

    async def wait_until_written(self) -> None:
        """Wait until all local updates have been written to ZooKeeper."""
        await self.until(lambda: not self._pending)

    async def version(self, record: str) -> int:
        _, stat = await self.coordinator.zk.tree.read(f"attributes/{record}")
        return int(stat.version)


@asynccontextmanager
async def attribute_nodes(
    server: Server, *names: str, cluster: str = "", **options: Any
) -> AsyncIterator[list[AttributeNode]]:
    cluster = cluster or uuid.uuid4().hex
    nodes = [AttributeNode(name, server, cluster, **options) for name in names]
    try:
        for node in nodes:
            await node.coordinator.zk.start()
            await node.coordinator.change(up=True)
        yield nodes
    finally:
        for node in nodes:
            await node.coordinator.zk.close(2)


@pytest.mark.affected
@async_test
async def test_updates_are_replicated_and_batched_into_one_write(server: Server) -> None:
    async with attribute_nodes(server, "n1", "n2") as (n1, n2):
        for number in range(50):
            n1.set("n2", f"a{number}", "1", REBOOT)
        n1.set(CLUSTER, "info", "n1", FOREVER)
        await n2.wait_for_value("n2", "a49", "1")
        await n2.wait_for_value(CLUSTER, "info", "n1", FOREVER)
        assert len(n2.of("n2")) == 50
        await n1.until(lambda: n1._records["n2"].boot == "n2.monday")
        assert await n1.version("n2") == 1, "n1 creates the record and n2 adds its boot id"
        assert await n1.version(CLUSTER_RECORD) == 0
        for number in range(50):
            n2.set("n2", f"a{number}", None, REBOOT)
        await n1.wait_for_value("n2", "a49", None)
        assert await n1.version("n2") == 2


@pytest.mark.affected
@async_test
async def test_concurrent_updates_are_not_lost(server: Server) -> None:
    async with attribute_nodes(server, *GIVEN) as nodes:
        for number in range(20):
            for node in nodes:
                node.set("n1", f"{node.coordinator.zk._presence._node}-{number}", "1", FOREVER)
            await asyncio.sleep(0.01)  # Let some writes overlap with the updates.
        for node in nodes:
            await node.until(lambda node=node: len(node.of("n1")) == 61)  # type: ignore[misc]


@async_test
async def test_joining_node_reads_existing_attributes_and_keeps_them(server: Server) -> None:
    cluster = uuid.uuid4().hex
    async with attribute_nodes(server, "n1", cluster=cluster) as (n1,):
        n1.set("n1", "kept", "1", FOREVER)
        await n1.wait_until_written()
    async with attribute_nodes(server, "n2", cluster=cluster) as (n2,):
        await n2.wait_for_value("n1", "kept", "1", FOREVER)
        assert n2.merged("n1", None) is None


@outage(1)
async def test_updates_during_outage_are_written_afterwards(servers: list[Server]) -> None:
    (server,) = servers
    async with attribute_nodes(server, "n1", "n2", session_timeout_s=2.0, deadline_s=1.0) as (
        n1,
        n2,
    ):
        n1.set("n1", "before", "1", REBOOT)
        await n2.wait_for_value("n1", "before", "1")
        server.kill()
        await n1.coordinator.change(up=False)
        for number in range(9):
            n1.set("n2", "meanwhile", str(number), REBOOT)
            n2.set("n1", "too", str(number), REBOOT)
        assert n1.get("n2", "meanwhile", REBOOT) == "8", "local reads must not wait for ZooKeeper"
        server.start()
        await n2.wait_for_value("n2", "meanwhile", "8")
        await n1.wait_for_value("n1", "too", "8")
        assert n1.get("n1", "before", REBOOT) == "1"
        assert await n1.version("n1") == 1, "expected one write before the outage and one after"


@async_test
async def test_manually_deleted_record_is_restored(server: Server) -> None:
    cluster = uuid.uuid4().hex
    async with attribute_nodes(server, "n1", "n2", cluster=cluster) as (n1, n2):
        n1.set("n1", "kept", "1", FOREVER)
        await n2.wait_for_value("n1", "kept", "1", FOREVER)
        client = KazooClient(server.host)
        await asyncio.to_thread(client.start)
        before = n2.reads
        await asyncio.to_thread(client.delete, f"/hamgr/{cluster}/attributes/n1")
        # The record may be restored before n2 sees the deletion.
        await n2.until(lambda: n2.reads > before)
        await n2.wait_for_value("n1", "kept", "1", FOREVER)
        await asyncio.to_thread(client.stop)
        await asyncio.to_thread(client.close)


def test_attributes_have_acls_and_denied_updates_are_retried(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shared_records, "DENIED_S", 0.2)
    cluster = uuid.uuid4().hex

    async def run(server: Server) -> None:
        async with attribute_nodes(server, "n1", cluster=cluster, access=access(server)) as (n1,):
            n1.set("n1", "a", "1", Lifetime.FOREVER)
            await n1.wait_until_written()
            async with attribute_nodes(
                server, "n2", cluster=cluster, access=access(server, **NO_LOGIN)
            ) as (n2,):
                n2.set("n1", "b", "2", Lifetime.FOREVER)
                n2.set("n2", "c", "3", Lifetime.REBOOT)
                async with async_client(server, **as_user(server)) as zk:
                    acls = await asyncio.to_thread(read_acls, zk, f"/hamgr/{cluster}/attributes")
                    assert {
                        path: acl for path, acl in acls.items() if set(acl) != PROTECTED_ACL
                    } == {}
                    await asyncio.sleep(0.5)  # Allow two retries.
                    assert n2.get("n2", "c", Lifetime.REBOOT) == "3"
                    assert n1.get("n1", "b", Lifetime.FOREVER) is None
                    await asyncio.to_thread(
                        set_cluster_acls, zk, cluster, [make_acl("world", "anyone", all=True)]
                    )
                await n2.wait_for_value("n1", "a", "1", Lifetime.FOREVER)
                await n1.wait_for_value("n1", "b", "2", Lifetime.FOREVER)
                await n1.until(lambda: n1._records.get("n2"))

    with ensemble(secure=True) as (server,):
        asyncio.run(run(server))
    assert len([record for record in caplog.records if "'root'" in record.message]) == 1
