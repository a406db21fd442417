"""Tests that blocked server code neither stops the worker nor overlaps the next action."""

import asyncio
import threading

import pytest

from hamgr.databases.runtime.server_thread import ServerThread

pytestmark = pytest.mark.quick


def test_cancellation_waits_for_blocked_work_while_the_event_loop_runs() -> None:
    entered, disk = threading.Event(), threading.Event()

    async def work() -> None:
        entered.set()
        disk.wait(30)
        await asyncio.Event().wait()

    async def scenario() -> None:
        task = asyncio.create_task(ServerThread().run(work()))
        await asyncio.to_thread(entered.wait)
        task.cancel()
        assert not (await asyncio.wait([task], timeout=0.05))[0]
        disk.set()
        await asyncio.wait([task], timeout=30)
        assert task.cancelled()

    asyncio.run(scenario())
