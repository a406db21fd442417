"""The UDP port of database workers, with real sockets on loopback."""

import asyncio
import socket
from contextlib import asynccontextmanager

import pytest
from msgspec.structs import replace

from hamgr.databases.bootstrap.membership import BootstrapReport
from hamgr.databases.promotion.model import Policy
from hamgr.databases.runtime.messages import Configure
from hamgr.databases.runtime.transport import Envelope, ReportTransport
from hamgr.model.codec import WORKER_MESSAGES
from hamgr.model.database.requests import MemberOperation
from hamgr.model.database.summary import MemberSummary, Summary, Traffic
from tests.unit.adapters.transport_pair import free_port, loopback

pytestmark = pytest.mark.quick


OLD, NEW = b"o" * 32, b"n" * 32


class Member:
    def __init__(self, config):
        self.config, self.received, self.executed, self.details = config, [], [], {}
        self.transport = ReportTransport(
            config,
            BootstrapReport,
            lambda *each: self.received.append(each),
            self.send,
            self.execute,
        )

    def configure(self, **changes):
        self.transport.configure(replace(self.config, **changes))

    def send(self):
        self.transport.send(Envelope(BootstrapReport(node=self.config.node), self.details))

    async def execute(self, operation):
        self.executed.append(operation)
        await asyncio.sleep(0.3)  # The caller repeats the request meanwhile.
        return ""

    async def report_until(self, condition):
        while not condition():
            self.send()
            await asyncio.sleep(0.02)


@asynccontextmanager
async def members():
    addresses = {node: (loopback(), loopback()) for node in ("n1", "n2")}
    config = Configure(
        cluster="crm",
        name="db",
        node="n1",
        policy=Policy(members=tuple(addresses), voters=()),
        addresses=addresses,
        port=free_port(addresses["n1"][0]),
        keys=(OLD,),
        state_file="",
        cgroup="",
        paused=False,
        settings={},
    )
    both = [Member(replace(config, node=node)) for node in addresses]
    try:
        async with asyncio.timeout(60):
            yield both
    finally:
        for member in both:
            await member.transport.close()


def test_large_report_needs_one_of_the_keys():
    async def scenario():
        async with members() as (n1, n2):
            n1.details = {"error": "x" * 20_000}
            n1.configure(keys=(OLD, NEW))
            n2.configure(keys=(NEW,))
            await n1.report_until(lambda: "key.n1" in n2.transport.traffic().dropped)
            assert not n2.received
            n2.configure(keys=(NEW, OLD))
            await n1.report_until(lambda: n2.received)
            assert n2.received[0] == (Envelope(BootstrapReport(node="n1"), n1.details), OLD)

    asyncio.run(scenario())


def test_slow_operation_is_executed_once():
    async def scenario():
        async with members() as (n1, n2):
            n1.configure()
            n2.configure()
            assert await n1.transport.operations.call("n2", MemberOperation.RESTART) == ""
            assert n2.executed == [MemberOperation.RESTART]

    asyncio.run(scenario())


def test_occupied_port_is_reported_and_affects_only_its_ring_until_it_is_free():
    async def scenario():
        async with members() as (n1, n2):
            with socket.socket(type=socket.SOCK_DGRAM) as other:
                other.bind((n1.config.addresses["n1"][0], n1.config.port))
                n1.configure()
                n2.configure()
                await n1.report_until(lambda: n2.received)
                assert n1.transport.traffic().bind_error
            await n1.report_until(lambda: not n1.transport.traffic().bind_error)

    asyncio.run(scenario())


def test_worker_of_a_removed_node_raises_no_error():
    async def scenario():
        async with members() as (n1, _):
            n1.configure(addresses={"n2": (loopback(),)})
            n1.send()

    asyncio.run(scenario())


def test_worker_with_another_format_is_incompatible_and_not_lost():
    report = WORKER_MESSAGES.magic + bytes([WORKER_MESSAGES.version + 1]) + bytes(100)

    async def scenario():
        async with members() as (_, n2):
            n2.configure()
            addresses = n2.config.addresses
            for source in (loopback(), addresses["n1"][0]):
                with socket.socket(type=socket.SOCK_DGRAM) as sender:
                    sender.bind((source, 0))
                    sender.sendto(report, (addresses["n2"][0], n2.config.port))
            expected = {"source": 1, "format.n1": 1}
            await n2.report_until(lambda: n2.transport.traffic().dropped == expected)
            silent = Summary(members=(MemberSummary(node="n1", state=None),), obstacle="no quorum")
            summary = silent.with_traffic(n2.transport.traffic())
            assert summary.members[0].problem and not summary.obstacle

    asyncio.run(scenario())


def test_worker_without_its_port_does_not_advise_accepting_a_loss() -> None:
    silent = Summary(obstacle="no quorum", newest="n2")
    assert not silent.with_traffic(Traffic(bind_error="in use")).obstacle
    assert silent.with_traffic(Traffic(bind_error="in use", connected=("n3",))).obstacle
    assert silent.with_traffic(Traffic()).obstacle
