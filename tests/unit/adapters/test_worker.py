"""The worker process: results, deadlines, restarts and its end."""

import asyncio
import os
import signal
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from hamgr.adapters.process.client import CommandRunner
from hamgr.adapters.process.worker import (
    RequestFailedError,
    Worker,
    WorkerError,
    WorkerLostError,
    WorkerTimeoutError,
)
from tests.support.worker_handler import Do, Notice

pytestmark = pytest.mark.quick


LONG = 60


@asynccontextmanager
async def running(handler="tests.support.worker_handler:Obedient", **options):
    runner = CommandRunner()
    worker = Worker(runner, "test", handler, event_type=Notice, **options)
    try:
        yield worker, runner
    finally:
        await worker.close()
        await runner.close()


def is_alive(pid):
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][0] != "Z"
    except OSError:
        return False


def test_stuck_and_failing_requests_do_not_affect_others(caplog):
    async def main():
        events = asyncio.Queue()
        async with running(on_event=events.put_nowait) as (worker, _):
            pid = await worker.call(Do("log", "hello"), int, LONG)
            assert "hello" in caplog.messages
            waiting = asyncio.create_task(worker.call(Do("wait"), int, LONG))
            with pytest.raises(WorkerTimeoutError):
                await worker.call(Do("block thread"), int, 0.2)
            with pytest.raises(RequestFailedError, match="no such table"):
                await worker.call(Do("raise", "no such table"), int, LONG)
            with pytest.raises(RequestFailedError):
                await worker.call(Do("pid"), Notice, LONG)
            waiting.cancel()
            assert await events.get() == Notice("cancelled")
            assert await worker.call(Do("pid"), int, LONG) == pid
        assert not is_alive(pid)

    asyncio.run(main())


@pytest.mark.ci
@pytest.mark.parametrize("fault", ["exit", "block loop"])
def test_a_dead_or_hung_worker_fails_its_calls_and_is_replaced(fault):
    async def main():
        lost = []
        async with running(on_lost=lost.append, hang_timeout_s=3) as (worker, _):
            pid = await worker.call(Do("pid"), int, LONG)
            with pytest.raises(WorkerLostError):
                await worker.call(Do(fault), int, LONG)
            assert len(lost) == 1 and not is_alive(pid)
            assert await worker.call(Do("pid"), int, LONG) != pid

    asyncio.run(main())


@pytest.mark.ci
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP])
def test_frozen_worker_of_a_lost_runner_is_replaced_and_gets_the_request(number, monkeypatch):
    monkeypatch.setattr("hamgr.adapters.process.client.REPLY_TIMEOUT_S", 1)

    async def main():
        async with running(hang_timeout_s=1) as (worker, runner):
            pid = await worker.call(Do("pid"), int, LONG)
            os.kill(pid, signal.SIGSTOP)
            runner.for_workers.process.send_signal(number)
            assert await worker.call(Do("pid"), int, LONG, repeatable=True) != pid
            assert not is_alive(pid)

    asyncio.run(main())


@pytest.mark.ci
def test_request_is_repeated_once_and_repeated_crashes_are_reported():
    async def main():
        async with running() as (worker, _):
            for _ in range(2):
                assert not worker.problem
                with pytest.raises(WorkerLostError):
                    await worker.call(Do("exit"), int, LONG, repeatable=True)
            assert worker.problem and not worker.keeps_hanging

    asyncio.run(main())


def test_a_request_is_not_begun_after_its_deadline(tmp_path):
    async def main():
        async with running() as (worker, _):
            pid = await worker.call(Do("pid"), int, LONG)
            os.kill(pid, signal.SIGSTOP)
            with pytest.raises(WorkerTimeoutError):
                await worker.call(Do("touch", str(tmp_path / "late")), int, 0.1)
            os.kill(pid, signal.SIGCONT)
            await worker.call(Do("touch", str(tmp_path / "timely")), int, LONG)

    asyncio.run(main())
    assert [path.name for path in tmp_path.iterdir()] == ["timely"]


def test_an_import_error_is_reported():
    async def main():
        lost = asyncio.Queue()
        async with running("no_such_module:Handler", on_lost=lost.put_nowait) as (worker, _):
            worker.start()
            assert "no_such_module" in await lost.get()
            with pytest.raises(WorkerTimeoutError, match="no_such_module"):
                await worker.call(Do("pid"), int, 0.1)

    asyncio.run(main())


def test_a_frozen_worker_ends_when_the_agent_disconnects_from_the_runner():
    async def main():
        async with running() as (worker, runner):
            pid = await worker.call(Do("pid"), int, LONG)
            os.kill(pid, signal.SIGSTOP)
            await runner.close()
            while is_alive(pid):  # noqa: ASYNC110
                await asyncio.sleep(0.05)

    asyncio.run(main())


def test_call_can_fail_as_soon_as_the_worker_cannot_start():
    async def main():
        async with running("tests.support.missing:Handler") as (worker, _):
            for _ in range(2):  # The second call finds the failure recorded.
                with pytest.raises(WorkerError) as raised:
                    await worker.call(Do("pid"), int, LONG, fail_fast=True)
                assert raised.type is WorkerError

    asyncio.run(main())


def test_replaced_worker_gets_no_further_request():
    async def main():
        async with running() as (worker, _):
            pid = await worker.call(Do("pid"), int, LONG)
            await worker.replace()
            assert await worker.call(Do("pid"), int, LONG, fail_fast=True) != pid
            assert not is_alive(pid)

    asyncio.run(main())


@pytest.mark.ci
def test_a_slow_import_is_not_a_hang_and_a_missing_one_is_not_fatal(tmp_path, monkeypatch):
    (tmp_path / "slow_library.py").write_text("import time\ntime.sleep(5)\n")
    monkeypatch.syspath_prepend(tmp_path)

    async def main():
        handler = "tests.support.worker_handler:Importing"
        async with running(handler, hang_timeout_s=3) as (worker, _):
            assert await worker.call(Do("import"), str, LONG) == "slow_library"

    asyncio.run(main())


def test_workers_of_one_runner_fail_alone_and_outlive_its_other_users():
    async def main():
        async with running() as (first, runner):
            runner.users += 1
            runner.share_modules("no_such_module")
            second = Worker(runner, "other", "tests.support.worker_handler:Obedient")
            pid = await first.call(Do("pid"), int, LONG)
            assert "worker_handler:Obedient\0" in Path(f"/proc/{pid}/cmdline").read_text()  # noqa: ASYNC240
            with pytest.raises(WorkerLostError):
                await second.call(Do("exit"), int, LONG)
            await second.close()
            await runner.close()
            assert await first.call(Do("pid"), int, LONG) == pid
        assert runner.for_workers.process.poll() is not None

    asyncio.run(main())
