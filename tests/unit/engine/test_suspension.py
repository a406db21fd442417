"""Tests which stops of a group may suspend its primary (rule 32)."""

import itertools

import pytest

from hamgr.engine.group import LocalGroup
from hamgr.model.effects import DisarmDeadman, RemoveAddresses, RunService
from hamgr.model.events import AddressesRemoved, ServiceAnswered
from hamgr.model.reasons import Code
from hamgr.model.spec import GroupSpec, ServiceSpec
from hamgr.model.types import Cause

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
