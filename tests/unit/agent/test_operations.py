"""The agent's supervision of an operation's worker, and what the web token may begin."""

import asyncio
from contextlib import nullcontext
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from hamgr.agent import operations
from hamgr.agent.actions import ActionSubmitter
from hamgr.agent.operations import ATTEMPTS_MAX, OperationSupervisor
from hamgr.agent.requests import RequestSubmitter
from hamgr.control import ActionCommand, CommandError
from hamgr.model.events import RecordRead
from hamgr.model.operation import Checkpoint, Operation, OperationState
from hamgr.model.records import Request
from hamgr.model.types import SECOND, Outcome, RequestKind
from tests.unit.engine.cluster import SPEC, Cluster, settled

pytestmark = pytest.mark.quick


REQUEST = Request(id="r", kind="operation", operation=Operation(name="cluster stop"))
PATH = "requests/r"


@pytest.fixture
def cluster(monkeypatch):
    monkeypatch.setattr(operations, "POLL_S", 0.001)
    cluster = settled(Cluster(SPEC))
    cluster.submit(REQUEST)
    cluster.advance(SECOND)
    return cluster


def supervise(cluster, run, **options):
    async def write(coordinator, *ops):
        assert all(cluster.tree[op.path][1] == op.version for op in ops)
        cluster.tree[PATH] = ops[-1].record, ops[-1].version + 1
        cluster.publish(PATH)
        cluster.advance(SECOND)
        return Outcome.DONE

    supervisor = OperationSupervisor(
        lambda: cluster.engines["n1"],
        None,
        SimpleNamespace(write=write),
        SimpleNamespace(run=run),
        **options,
    )
    supervisor.observe(RecordRead(path=PATH, record=REQUEST, version=0))
    return supervisor


def test_no_worker_starts_before_it_may(cluster):
    refusals = [False] * 3

    async def run(name):
        assert not refusals
        return "exit status 1"

    async def scenario():
        await supervise(cluster, run, may_begin=lambda: not refusals or refusals.pop())._task

    asyncio.run(scenario())


@pytest.mark.parametrize("duration_s", [0, 1000], ids=["crash", "hang"])
def test_operation_fails_if_its_worker_keeps_failing(cluster, monkeypatch, duration_s):
    monkeypatch.setattr(operations, "SILENCE_MAX_S", 0.01)
    runs = []

    def run(name):
        runs.append(bool(cluster.tree[PATH][0].operation.checkpoint.failure))
        return asyncio.sleep(duration_s, "exit status 1")

    async def scenario():
        await supervise(cluster, run)._task

    asyncio.run(scenario())
    assert runs == [False] * ATTEMPTS_MAX + [True] * ATTEMPTS_MAX
    assert cluster.tree[PATH][0].operation_state == "failed"


@pytest.mark.parametrize("field", ["results", "data"])
def test_crashes_with_progress_between_them_do_not_add_up(cluster, field):
    numbers = list(range(3 * ATTEMPTS_MAX))

    async def scenario():
        async def run(name):
            change = (
                {field: {"step": str(numbers.pop())}} if numbers else {"state": OperationState.DONE}
            )
            await supervisor.save(
                name, replace(cluster.tree[PATH][0].operation.checkpoint, **change)
            )
            return "exit status 1"

        supervisor = supervise(cluster, run)
        await supervisor._task

    asyncio.run(scenario())
    last = cluster.tree[PATH][0].operation.checkpoint
    assert last.state == "done" and not last.failure


def test_former_leader_kills_its_worker_and_stores_nothing(cluster):
    async def scenario():
        killed = asyncio.Event()

        async def run(name):
            cluster.disconnect("n1")
            try:
                await asyncio.Future()
            finally:
                killed.set()

        supervisor = supervise(cluster, run)
        await killed.wait()
        with pytest.raises(CommandError):
            await supervisor.save("r", Checkpoint())
        await supervisor.close()

    asyncio.run(scenario())
    assert cluster.tree[PATH][0].operation_state == "running"


@pytest.mark.parametrize("kind", [RequestKind.OPERATION, RequestKind.CANCEL])
@pytest.mark.parametrize(
    ("name", "is_enabled", "is_permitted"),
    [("cluster stop", True, True), ("cluster stop", False, False), ("drill cleanup", True, False)],
)
def test_token_does_not_permit_every_procedure(kind, name, is_enabled, is_permitted):
    cluster, token = settled(Cluster(SPEC)), "t" * 32
    cluster.submit(Request(id="r", kind="operation", operation=Operation(name=name)))
    cluster.advance(SECOND // 10)
    actions = ActionSubmitter(
        "n1",
        lambda: SimpleNamespace(web_token_file="file", web_allows_operations=is_enabled),
        lambda: cluster.engines["n1"],
        SimpleNamespace(call=lambda *_: asyncio.sleep(0, token)),
        lambda request, *_: asyncio.sleep(0, request),
    )
    command = ActionCommand(token=token, id="w", kind=kind, procedure=name, cancels="r")
    with nullcontext() if is_permitted else pytest.raises(CommandError):
        request = asyncio.run(actions.submit(command, print, 1))
        assert request.state == "open"
        assert (
            request.parent == "r" if kind is RequestKind.CANCEL else request.operation.name == name
        )


def test_request_is_refused_at_once_if_zookeeper_has_lost_its_data(cluster, monkeypatch):
    monkeypatch.setattr("hamgr.agent.requests.RETRY_S", 0)
    cluster.disconnect("n1")
    cluster.tree.clear()
    cluster.connect("n1")
    submitter = RequestSubmitter(None, None, engine=lambda: cluster.engines["n1"])
    assert asyncio.run(submitter.submit(REQUEST, print, 60)).operation_state == "refused"


@pytest.mark.parametrize("is_enabled", [False, True])
def test_token_forces_only_a_standby_and_only_with_operations(is_enabled):
    actions = ActionSubmitter(
        "n1",
        lambda: SimpleNamespace(web_token_file="file", web_allows_operations=is_enabled),
        lambda: None,
        SimpleNamespace(call=lambda *_: asyncio.sleep(0, "t" * 32)),
        lambda request, *_: asyncio.sleep(0, request),
    )

    def is_forced(kind):
        command = ActionCommand(token="t" * 32, id="w", kind=kind, force=True)
        return asyncio.run(actions.submit(command, print, 1)).confirmed

    assert not is_forced(RequestKind.MAINTENANCE_OFF)
    with nullcontext() if is_enabled else pytest.raises(CommandError):
        assert is_forced(RequestKind.STANDBY)
