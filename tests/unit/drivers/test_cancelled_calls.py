"""The thread of a cancelled task overlaps no later call, and a hung one delays no stop."""

import asyncio
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from unittest.mock import AsyncMock, Mock, create_autospec

import pytest

from hamgr.adapters.process.worker_server import abandonable, interrupt, run_blocking
from hamgr.databases.bootstrap.membership import (
    Action,
    BootstrapObservation,
    BootstrapStep,
    ServerPhase,
)
from hamgr.databases.postgresql import server as postgresql
from hamgr.databases.promotion import model
from hamgr.databases.runtime import runtime as base_runtime
from hamgr.databases.runtime.messages import Configure
from hamgr.databases.self_electing import worker as self_electing
from hamgr.drivers.balancer import worker as balancer
from hamgr.drivers.balancer.messages import BalancerAction, Drain

pytestmark = pytest.mark.quick

LIMIT_S = 60


class Call:
    """A blocking function that returns when the test permits it."""

    def __init__(self) -> None:
        self.entered, self.may_return = threading.Event(), threading.Event()

    def __call__(self, *_: object) -> None:
        self.entered.set()
        self.may_return.wait()


@pytest.fixture
def call() -> Iterator[Call]:
    yield (call := Call())
    call.may_return.set()


def run(scenario, call: Call) -> None:
    async def limited() -> None:
        task = asyncio.create_task(scenario)
        done, _ = await asyncio.wait([task], timeout=LIMIT_S)
        call.may_return.set()
        assert done, "the scenario waits for the hung call"
        task.result()

    asyncio.run(limited())


async def until(condition: Callable[[], object]) -> None:
    while not condition():  # noqa: ASYNC110
        await asyncio.sleep(0.001)


async def settle() -> None:
    """Let every task advance as far as it can without a thread or a timer."""
    for _ in range(50):
        await asyncio.sleep(0)


@pytest.mark.parametrize("ending", ["cancel", "timeout", "abandon", "interrupt"])
def test_lock_is_held_until_the_thread_has_ended(call, ending):
    lock, steps = asyncio.Lock(), []

    async def work():
        async with asyncio.timeout(0 if ending == "timeout" else None), lock:
            await run_blocking(call)
            steps.append("continued")

    async def scenario():
        task = asyncio.create_task(abandonable(work()) if ending == "abandon" else work())
        await until(call.entered.is_set)
        if ending == "interrupt":
            await interrupt(task)
        for _ in range(2 if ending in ("cancel", "abandon") else 0):
            task.cancel()
            await settle()
        await settle()
        assert lock.locked()
        assert task.done() == (ending == "abandon")
        call.may_return.set()
        await until(lambda: not lock.locked())
        with pytest.raises(TimeoutError if ending == "timeout" else asyncio.CancelledError):
            await task
        assert not steps

    run(scenario(), call)


def open_runtime(directory: Path, monkeypatch) -> self_electing.SelfElectingRuntime:
    """Return a runtime without a network, whose server the test passes to each method."""
    monkeypatch.setattr(base_runtime, "ReportTransport", Mock())
    monkeypatch.setattr(self_electing.SelfElectingRuntime, "_current_status", Mock())
    monkeypatch.setattr(base_runtime, "exit_worker", pytest.fail)
    configure = Configure(
        cluster="crm",
        name="crm.db",
        node="n1",
        policy=model.Policy(members=("n1",), voters=("n1",)),
        addresses={"n1": ("127.0.0.1",)},
        port=0,
        keys=(),
        state_file=str(directory / "state"),
        cgroup="",
        paused=False,
        settings={},
    )
    return self_electing.SelfElectingRuntime(configure, Mock())


def test_promotion_leaves_no_second_thread_on_the_observers_connection(call, tmp_path, monkeypatch):
    """The periodic observation sees the new primary while the promotion's own is waiting."""
    first, users, overlaps = Call(), [], []
    queries = iter([first, call])

    def observe():
        overlaps.append(bool(users))
        users.append(None)
        next(queries, lambda: None)()
        users.pop()
        return BootstrapObservation(phase=ServerPhase.PRIMARY, transactions="a:1", term=1)

    server = Mock(observe=observe, data=tmp_path, outside_pid=lambda: 0, compare=lambda *_: None)

    async def scenario():
        runtime = open_runtime(tmp_path, monkeypatch)
        periodic = asyncio.create_task(runtime._observe(server))
        await until(first.entered.is_set)
        promotion = asyncio.create_task(runtime._switch_over(server))
        await until(lambda: runtime._observing._waiters)
        first.may_return.set()
        await asyncio.gather(periodic, promotion, until(call.entered.is_set))
        following = asyncio.create_task(runtime._observe(server))
        await until(lambda: runtime._observing._waiters or following.done())
        call.may_return.set()
        await following
        assert overlaps == [False, False, False]

    run(scenario(), call)


def test_hung_join_delays_the_next_start_but_not_the_stop(call, tmp_path, monkeypatch):
    server = Mock(pid=lambda: 0, outside_pid=lambda: 0, data=tmp_path)
    server.enter = lambda step: run_blocking(call)
    server.start, server.stop = AsyncMock(), AsyncMock()
    server.exit_error = AsyncMock(return_value="")

    async def scenario():
        runtime = open_runtime(tmp_path, monkeypatch)
        await runtime._observe(server)
        join = asyncio.create_task(runtime._run_step(server, BootstrapStep(Action.JOIN)))
        await until(call.entered.is_set)
        with monkeypatch.context() as patch:
            patch.setattr(self_electing.SelfElectingMember, "must_interrupt", True)
            runtime._publish()
        await join
        await runtime._run_step(server, BootstrapStep(Action.STOP))
        server.stop.assert_awaited()
        start = asyncio.create_task(runtime._run_step(server, BootstrapStep(Action.START)))
        await settle()
        server.start.assert_not_awaited()
        call.may_return.set()
        await start
        server.start.assert_awaited()

    run(scenario(), call)


def test_hung_periodic_work_of_postgresql_delays_a_copy_but_not_the_stop(
    call, tmp_path, monkeypatch
):
    for name in ("Postmaster", "Repairs"):
        monkeypatch.setattr(postgresql, name, create_autospec(getattr(postgresql, name)))
    for name in ("ServerFiles", "PeriodicWork", "BackupMonitor", "AccessCheck"):
        monkeypatch.setattr(postgresql, name, Mock())

    async def scenario():
        server = postgresql.PostgresServer(Mock(data=tmp_path), Mock(), Mock())
        server._run_periodically = lambda: run_blocking(call)
        await server._restart_periodic()
        await until(call.entered.is_set)
        await server.perform(model.Stop(clean=False))
        server._postmaster.stop_immediately.assert_awaited()
        copy = asyncio.create_task(server.perform(model.Fetch("n2", keep=False)))
        await settle()
        server._repairs.perform.assert_not_awaited()
        call.may_return.set()
        await copy
        server._repairs.perform.assert_awaited()

    run(scenario(), call)


def open_balancer(reconciler: Mock) -> balancer.BalancerHandler:
    handler = balancer.BalancerHandler(lambda event: None)
    handler._reconciler = reconciler
    return handler


def test_stop_of_a_balancer_follows_its_cancelled_start(call):
    ended = []

    def act(action, timeout_s):
        if action == "start":
            call()
        ended.append(action)

    async def scenario():
        handler = open_balancer(Mock(act=act))
        start = asyncio.create_task(handler.handle(BalancerAction(Mock(), "start", 1)))
        await until(call.entered.is_set)
        start.cancel()
        stop = asyncio.create_task(handler.handle(BalancerAction(Mock(), "stop", 1)))
        await handler.handle(BalancerAction(Mock(), "probe", 1))
        await settle()
        call.may_return.set()
        await stop
        assert ended == ["probe", "start", "stop"]

    run(scenario(), call)


def test_drain_learns_of_its_cancellation(call):
    reconciler = Mock(drain=Mock(side_effect=call))

    async def scenario():
        drain = asyncio.create_task(open_balancer(reconciler).handle(Drain(Mock(), (), 1)))
        await until(call.entered.is_set)
        drain.cancel()
        _, cancelled = reconciler.drain.call_args.args
        await until(cancelled.is_set)

    run(scenario(), call)


def test_consecutive_calls_start_no_further_threads():
    async def threads():
        return {await run_blocking(threading.current_thread) for _ in range(20)}

    # The threads of earlier tests may end their calls meanwhile.
    assert len(asyncio.run(threads())) < 10
