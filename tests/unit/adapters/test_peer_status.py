"""The transfer of an agent's status in parts."""

import asyncio
import os

import pytest

from hamgr.adapters import peer_status
from hamgr.adapters.peer_status import PeerStatusExchange
from tests.support.channels import Network

pytestmark = pytest.mark.quick


def connect(status, deliver):
    """Return an exchange whose peer n2 serves `status`. `deliver` filters the datagrams of n2."""
    network = Network()

    def passes(datagram):
        for data in deliver(datagram.data) if datagram.sender == "n2" else ():
            network.deliver(datagram._replace(data=data))
        return datagram.sender == "n1"

    network.passes = passes
    PeerStatusExchange(network.start("n2")).serve(lambda: status)
    return PeerStatusExchange(network.start("n1"))


def test_a_large_status_survives_loss_duplication_and_garbage(monkeypatch):
    monkeypatch.setattr(peer_status, "PEER_STATUS_TIMEOUT_S", 60)
    status, seen = os.urandom(20_000), []

    def unreliable(body):
        seen.append(body)
        return [] if len(seen) == 3 else [b"\xc1", body, body]

    async def main():
        assert await connect(status, unreliable).fetch(["n2"]) == {"n2": status}

    asyncio.run(main())


def test_a_replayed_part_is_not_accepted():
    seen = []

    def first_transfer_only(body):
        seen.append(body)
        return seen[:3]  # The challenge, a new stamp and the only part.

    async def main():
        client = connect(b"healthy", first_transfer_only)
        assert [await client.fetch(["n2"]) for _ in range(2)] == [{"n2": b"healthy"}, {}]

    asyncio.run(main())


def test_only_changes_are_transferred_while_both_have_the_previous_status(monkeypatch):
    monkeypatch.setattr(peer_status, "PEER_STATUS_TIMEOUT_S", 60)
    monkeypatch.setattr(peer_status, "LOAD_MAX", float("inf"))
    network = Network()
    constant = os.urandom(10_000)

    async def transferred_bytes(client, server):
        status = os.urandom(20) + constant
        sizes = []
        server.serve(lambda: status)
        network.passes = lambda datagram: sizes.append(len(datagram.data)) or True
        assert await client.fetch(["n2"]) == {"n2": status}
        return sum(sizes)

    async def main():
        client = PeerStatusExchange(network.start("n1"))
        server = PeerStatusExchange(network.start("n2"))
        assert await transferred_bytes(client, server) > len(constant)
        assert await transferred_bytes(client, server) < len(constant) / 4

        with monkeypatch.context() as patch:
            patch.setattr(peer_status, "PARTS_MAX", 1)
            server.serve(lambda: os.urandom(5000))
            assert not await client.fetch(["n2"])
        assert await transferred_bytes(client, server) > len(constant)

        server = PeerStatusExchange(network.start("n2"))
        assert await transferred_bytes(client, server) > len(constant)
        client = PeerStatusExchange(network.start("n1"))
        assert await transferred_bytes(client, server) > len(constant)
        assert await transferred_bytes(client, server) < len(constant) / 4

    asyncio.run(main())
