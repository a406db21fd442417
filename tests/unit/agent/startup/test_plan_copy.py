"""A single node's copy of the plan (rule 28.11), with the real engine."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from hamgr.adapters.recovery_state import load_plan_copy, save_plan_copy
from hamgr.agent.disk import DiskWorker
from hamgr.agent.startup import plan_copy
from hamgr.agent.startup.plan_copy import PlanCopy
from hamgr.engine.engine import Engine
from hamgr.engine.inspect import self_contained_plan
from hamgr.model.operation import Operation
from hamgr.model.records import Request
from hamgr.model.types import SECOND, RequestKind
from tests.unit.engine.cluster import SPEC, Cluster, settled

pytestmark = pytest.mark.quick

GROUPS = tuple(replace(group, nodes=("n1",)) for group in SPEC.groups)
ALONE = replace(SPEC, nodes=SPEC.nodes[:1], groups=GROUPS)


@pytest.fixture
def cluster(monkeypatch):
    for name in ("POLL_S", "SETTLE_S", "REPAIR_AFTER_S"):
        monkeypatch.setattr(plan_copy, name, 0.001)
    monkeypatch.setattr(plan_copy, "run_program", AsyncMock(return_value=Mock()))
    return settled(Cluster(ALONE))


async def until(condition):
    async with asyncio.timeout(30):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.001)


@pytest.mark.parametrize(
    "order",
    [
        Request(id="r", kind=RequestKind.OPERATION, operation=Operation(name="cluster stop")),
        Request(id="r", kind=RequestKind.MAINTENANCE_ON),
    ],
)
def test_copy_is_removed_before_it_is_outdated(cluster, tmp_path, order):
    async def scenario():
        copy = PlanCopy(tmp_path, lambda: cluster.engines["n1"], DiskWorker())
        task = asyncio.create_task(copy.run())
        await until(lambda: load_plan_copy(tmp_path))
        cluster.submit(order)
        cluster.advance(SECOND)
        assert not copy.is_removed()
        await until(copy.is_removed)
        assert load_plan_copy(tmp_path) is None
        task.cancel()

    asyncio.run(scenario())
    assert not plan_copy.run_program.called


def test_agent_without_records_keeps_the_copy_and_asks_for_the_repair(cluster, tmp_path):
    plan = self_contained_plan(cluster.engines["n1"])
    save_plan_copy(tmp_path, plan)
    engine = Engine(ALONE, "n1", 2, 0, known_cluster="old", known_revision=plan.revision)

    async def scenario():
        copy = PlanCopy(tmp_path, lambda: engine, DiskWorker())
        copy.remove_if_outdated()
        task = asyncio.create_task(copy.run())
        await until(lambda: plan_copy.run_program.call_count > 1)
        task.cancel()

    asyncio.run(scenario())
    assert load_plan_copy(tmp_path) == plan


def test_larger_cluster_has_no_copy():
    assert self_contained_plan(settled(Cluster(SPEC)).engines["n1"]) is None
