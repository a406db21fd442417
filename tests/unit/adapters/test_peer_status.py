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
