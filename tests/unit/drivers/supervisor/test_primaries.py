"""When a service with `restart_with_primary` is restarted."""

from types import SimpleNamespace

import pytest

from hamgr.drivers.supervisor.primaries import PrimaryRestarts, working_primary
from hamgr.model.database.state import State
from hamgr.model.database.summary import OPERATION, RESTART_ORDERED, MemberSummary, Summary
from hamgr.model.topology import Instance
from hamgr.model.types import ServiceAction

pytestmark = pytest.mark.quick


def primary(epoch, details=None):
    member = MemberSummary(node="n1", state=State.PRIMARY, details=details or {})
    return working_primary(Instance(node="n1", up=True, epoch=epoch), [Summary(members=(member,))])


@pytest.mark.parametrize(
    "at_start, later, is_restarted",
    [
        (primary(1), [primary(1), None, primary(1)], False),
        (primary(1), [None, primary(2)], True),
        (None, [primary(1)], True),
        (primary(1), [primary(1, {OPERATION: "restart", RESTART_ORDERED: "5"})], False),
        (primary(1), [primary(1, {RESTART_ORDERED: "5"})], True),
        (primary(1, {RESTART_ORDERED: "5"}), [primary(1)], False),
    ],
)
def test_a_later_working_primary_restarts_the_service(at_start, later, is_restarted):
    seen, events = [at_start], []
    checks = SimpleNamespace(primary_of=lambda group: seen[-1], is_service_up=lambda *_: True)
    restarts = PrimaryRestarts(checks, events.append)
    restarts.configure([SimpleNamespace(key=("cron", "cron"), restart_with_primary="db")])
    restarts.begin(SimpleNamespace(group="cron", service="cron", action=ServiceAction.START))
    for each in later:
        seen.append(each)
        restarts.compare()
    assert [event.needs_restart for event in events] == [True] * is_restarted
