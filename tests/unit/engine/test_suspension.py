"""Tests which stops of a group may suspend its primary, and where it resumes (rule 32)."""

import itertools

import pytest
from msgspec.structs import replace

from hamgr.engine.group import LocalGroup
from hamgr.model.effects import DisarmDeadman, RemoveAddresses, RunService
from hamgr.model.events import AddressesRemoved, ServiceAnswered, ServiceScored
from hamgr.model.reasons import Code
from hamgr.model.spec import GroupSpec, ServiceSpec
from hamgr.model.types import MILLISECOND, SECOND, Cause
from tests.unit.engine.cluster import NODES, SPEC, Cluster, active, copied

pytestmark = pytest.mark.quick


@pytest.mark.parametrize(
    ("code", "is_synchronous", "fencing", "expected"),
    [
        (Code.LEASE_LOST, True, False, True),
        (Code.LEASE_LOST, False, False, False),
        (Code.LEASE_LOST, True, True, False),
        (Code.HANDOVER, True, False, False),
    ],
)
def test_only_a_lost_lease_suspends_and_other_services_stop(
    code: Code, is_synchronous: bool, fencing: bool, expected: bool
) -> None:
    db = ServiceSpec(name="db", promotable=True, suspendable=True, tolerates_overlap=is_synchronous)
    services = (db, ServiceSpec(name="app"))
    spec = GroupSpec(name="g", nodes=("n1",), services=services, fencing_required=fencing)
    group = LocalGroup(spec, itertools.count(1).__next__)
    group.adopt(1, 1)
    removal = RemoveAddresses(group="g", epoch=1, keep_connections=expected)
    assert removal in group.stop(Cause(code()), 2)
    effects = group.addresses_removed(AddressesRemoved(group="g", epoch=1, ok=True), 3)
    for name, suspend in (("app", False), ("db", expected)):
        [run] = effects
        assert isinstance(run, RunService) and (run.service, run.suspend) == (name, suspend)
        answer = ServiceAnswered(run=run.run, group="g", service=name, action=run.action, ok=True)
        effects = group.service_answered(answer, 4)
    assert DisarmDeadman(group="g") in effects


@pytest.mark.ci
def test_primary_resumes_whichever_node_is_heard_first_after_an_interruption() -> None:
    group = GroupSpec(name="g", nodes=NODES, services=(ServiceSpec(name="db", promotable=True),))
    interrupted = Cluster(replace(SPEC, groups=(group,)))
    interval = interrupted.spec.timing.interval
    for node in NODES:
        interrupted.boot(node)
    interrupted.advance(3 * SECOND)
    assert active(interrupted) == ["n1"]
    interrupted.cuts |= set(itertools.permutations(NODES, 2))
    for node in NODES:
        interrupted.disconnect(node)
    interrupted.advance(SECOND)
    interrupted.deliver("n1", ServiceScored(group="g", service="db", score=1, resumable=True))
    for phase in range(0, interval, interval // 4):
        cluster = copied(interrupted)
        cluster.advance(phase)
        # A heartbeat takes up to an interval to be due, so n1 can be heard that much later.
        cluster.cuts = {("n1", "n2"), ("n1", "n3")}
        cluster.after(interval + 5 * MILLISECOND, cluster.cuts.clear)
        cluster.connect("n2")
        cluster.advance(2 * interval)
        cluster.connect("n1")
        cluster.connect("n3")
        cluster.advance(3 * SECOND)
        assert active(cluster) == ["n1"], "\n".join(cluster.lines[-40:])
