"""Tests when the hold of a suspended primary's clients begins and ends."""

import asyncio
from unittest.mock import AsyncMock

import pytest

from hamgr.databases.runtime.client_hold import ClientHold

pytestmark = pytest.mark.quick


def test_missing_nft_prevents_a_suspension_but_no_promotion() -> None:
    async def scenario() -> None:
        hold = ClientHold(5432, AsyncMock(side_effect=OSError("missing")))
        assert not await hold.begin((), AsyncMock())
        hold.update(admits_clients=True)
        assert await hold.end() is None

    asyncio.run(scenario())


def test_status_from_before_the_suspension_does_not_end_the_hold() -> None:
    async def scenario() -> None:
        nft = AsyncMock(side_effect=[None, OSError("busy"), None])
        hold = ClientHold(5432, nft)
        with hold.suspending():
            assert await hold.begin((), AsyncMock())
            hold.update(admits_clients=True)
            await hold.end()
            hold.update(admits_clients=False)
        await hold.end()
        assert nft.await_count == 1
        hold.update(admits_clients=True)
        assert await hold.end()
        assert await hold.end() is None
        assert nft.await_count == 3

    asyncio.run(scenario())


def test_worker_cannot_inject_rules() -> None:
    nft = AsyncMock()
    assert not asyncio.run(ClientHold(5432, nft).begin([("::1; flush ruleset", 1)], AsyncMock()))
    nft.assert_not_called()
