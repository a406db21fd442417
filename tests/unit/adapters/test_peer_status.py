"""The transfer of an agent's status in parts."""

import asyncio
import os

from hamgr.adapters import peer_status
from hamgr.adapters.peer_status import PeerStatusExchange
from hamgr.model.heartbeat import BODY_MAX


def connect(status, deliver):
    """Return an exchange whose peer n2 serves `status`. `deliver` filters the parts."""
    soon = asyncio.get_running_loop().call_soon

    def to_client(to, body, ring):
        assert len(body) <= BODY_MAX
        for copy in deliver(body):
            soon(client.receive, "n2", copy, 0)

    server = PeerStatusExchange(to_client)
    client = PeerStatusExchange(lambda to, body, ring: soon(server.receive, "n1", body, 0))
    server.serve(lambda: status)
    return client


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

    def first_only(body):
        seen.append(body)
        return seen[:1]

    async def main():
        client = connect(b"healthy", first_only)
        assert [await client.fetch(["n2"]) for _ in range(2)] == [{"n2": b"healthy"}, {}]

    asyncio.run(main())
