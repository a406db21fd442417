"""Tests of the disk worker: order of jobs, retries, and isolation from the event loop."""

import asyncio
import threading

import pytest

from hamgr.agent.disk import DEADLINE_S, DiskWorker
from tests.support.virtual_time import VirtualTimeLoop

pytestmark = pytest.mark.quick


def test_jobs_run_in_order_and_complete_in_the_loop_thread() -> None:
    done: list[tuple[int, bool]] = []
    main = threading.current_thread()

    async def scenario() -> None:
        disk = DiskWorker()
        disk.start()
        for number in range(5):
            disk.submit(
                "keep it",
                lambda: None,
                lambda number=number: done.append((number, threading.current_thread() is main)),
            )
        await disk.call("wait for the rest", lambda: None)
        await disk.close(1)

    asyncio.run(scenario())
    assert done == [(number, True) for number in range(5)]


def test_failed_job_is_retried_before_the_next_job(caplog: pytest.LogCaptureFixture) -> None:
    ran: list[str] = []

    def fails_twice() -> None:
        ran.append("first")
        if len(ran) < 3:
            raise OSError(28, "No space left on device")

    async def scenario() -> None:
        disk = DiskWorker(retry_s=0.001)
        disk.start()
        disk.submit("save the maintenance state of crm", fails_twice)
        await disk.call("go on", lambda: ran.append("second"))
        await disk.close(1)

    asyncio.run(scenario())
    assert ran == ["first", "first", "first", "second"]
    assert [record.message for record in caplog.records] == [
        "cannot save the maintenance state of crm: [Errno 28] No space left on device"
    ]


def test_failed_job_without_retry_does_not_delay_the_next_job() -> None:
    def fails() -> None:
        raise OSError("full")

    async def scenario() -> str:
        disk = DiskWorker(retry_s=3600)
        disk.start()
        disk.submit("write the flight recorder", fails, retry=False)
        result = await disk.call("go on", lambda: "done")
        await disk.close(1)
        return result

    assert asyncio.run(scenario()) == "done"


def test_call_propagates_os_errors() -> None:
    def fails() -> None:
        raise OSError("full")

    async def scenario() -> None:
        disk = DiskWorker()
        disk.start()
        with pytest.raises(OSError, match="full"):
            await disk.call("keep the incarnation", fails)
        await disk.close(1)

    asyncio.run(scenario())


def test_hanging_disk_does_not_block_the_event_loop() -> None:
    hangs = threading.Event()

    async def scenario() -> bool:
        disk = DiskWorker()
        disk.start()
        disk.submit("hang", lambda: hangs.wait(10) and None)
        turned = asyncio.Event()
        asyncio.get_running_loop().call_soon(turned.set)
        await turned.wait()
        still_hanging = not hangs.is_set()
        hangs.set()
        await disk.close(1)
        return still_hanging

    assert asyncio.run(scenario())


def test_call_behind_a_hanging_job_fails_at_its_deadline_and_never_runs() -> None:
    release, ran = threading.Event(), list[str]()

    async def scenario() -> None:
        changes = asyncio.Queue[bool]()
        disk = DiskWorker(deadline_s=0.05, changed=changes.put_nowait)
        disk.submit("save the plan revision", release.wait)
        try:
            with pytest.raises(OSError):
                await disk.call("save the configuration", lambda: ran.append("late"))
            assert await changes.get() is False
            assert disk.problem
        finally:
            release.set()
        await disk.close(60)
        assert changes.get_nowait() is True
        assert changes.empty()
        assert not disk.problem

    asyncio.run(scenario())
    assert ran == []


def test_call_names_a_cause_before_the_current_job_counts_as_hanging() -> None:
    release, loop = threading.Event(), VirtualTimeLoop()

    def stall() -> None:
        loop.now += DEADLINE_S / 2

    async def scenario() -> str:
        disk = DiskWorker()
        loop.call_soon(stall)
        disk.submit("save the plan revision", release.wait)
        try:
            with pytest.raises(OSError) as raised:
                await disk.call("save the configuration", lambda: None)
            assert not disk.problem
        finally:
            release.set()
        return str(raised.value)

    with asyncio.Runner(loop_factory=lambda: loop) as runner:
        assert runner.run(scenario()).rpartition(":")[2].strip()
