"""The lifetime of a driver's workers."""

import asyncio
from unittest.mock import AsyncMock

import pytest

from hamgr.drivers.service_workers import ServiceWorkers

pytestmark = pytest.mark.quick


A, B = ("g", "a"), ("g", "b")


def test_worker_ends_with_its_service_and_is_not_replaced_after_close():
    informed = []

    async def keep_informed(key, worker):
        informed.append(worker)
        await asyncio.Event().wait()

    async def main():
        workers = ServiceWorkers(lambda key: AsyncMock(), keep_informed)
        removed, kept = workers.ensure(A), workers.ensure(B)
        await asyncio.sleep(0)
        workers.retain([B])
        assert workers.get(A) is None and workers.get(B) is workers.ensure(B) is kept
        added = workers.ensure(A)
        await asyncio.sleep(0)
        assert informed == [removed, kept, added]
        assert [each.close.await_count for each in informed] == [1, 0, 0]

        await workers.close()
        assert workers.get(B) is None and workers.ensure(B) is kept
        await asyncio.sleep(0)
        assert [each.close.await_count for each in informed] == [1, 1, 1]

    asyncio.run(main())
