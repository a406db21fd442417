"""A retry that becomes due while the agent stalls beyond its lease (protocol rule 4.3)."""

import pytest
from msgspec.structs import replace

from hamgr.engine.group import Lifecycle
from hamgr.model.effects import AddAddresses, RunService
from hamgr.model.events import Tick
from hamgr.model.spec import ServiceSpec
from hamgr.model.types import MILLISECOND, SECOND, ServiceAction
from tests.unit.engine.cluster import SPEC, Cluster

pytestmark = pytest.mark.quick


SERVICE = ServiceSpec(name="app", actions=("start", "stop"), max_restarts=0)


@pytest.mark.parametrize("step", ["add_vips", "start"])
def test_failed_step_is_not_retried_without_a_lease(step: str) -> None:
    spec = replace(SPEC.groups[0], nodes=("n1",), services=(SERVICE,))
    cluster = Cluster(replace(SPEC, groups=(spec,)))
    cluster.failing["n1", step] = 1
    for node in SPEC.nodes:
        cluster.boot(node.name)
    cluster.advance(500 * MILLISECOND)
    engine = cluster.engines["n1"]
    assert engine.controller.groups["crm"].local.state is Lifecycle.STARTING
    for effect in engine.handle(Tick(), cluster.now + 60 * SECOND):
        assert not isinstance(effect, AddAddresses)
        assert not (isinstance(effect, RunService) and effect.action == ServiceAction.START)
