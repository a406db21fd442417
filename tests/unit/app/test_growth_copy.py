"""A growth ends its copy if the first node's database cannot restart without the new nodes."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from hamgr.admin.operations.execution import OperationError
from hamgr.app.cluster import members
from hamgr.databases.bootstrap.membership import ServerPhase, summarize
from tests.unit.databases.promotion import member_reports

pytestmark = pytest.mark.quick


@pytest.mark.parametrize(
    ("phase", "peer", "ends_s"),
    [
        (ServerPhase.OUTSIDE, ServerPhase.OUTSIDE, range(10, 30)),
        (ServerPhase.OUTSIDE, ServerPhase.UNKNOWN, range(60, 180)),
        (ServerPhase.PRIMARY, ServerPhase.UNKNOWN, range(600, 610)),
    ],
)
def test_copy_awaits_an_absent_node_only_while_users_are_served(phase, peer, ends_s, monkeypatch):
    first = member_reports.member(
        member_reports.report("n1", phase), member_reports.report("n2", peer)
    )
    first.pinned_to = "n1"
    first.decide(0)
    inputs = Mock(agents={"n1": Mock(databases={"crm-db": {"db": summarize(first, {}, 0)}})})
    inputs.expected.databases = [("crm-db", "db")]
    clock = SimpleNamespace(now=0, monotonic=lambda: clock.now)
    config = Mock(node=["n3"], stored=Mock(pinned_to="n1", copy_only=("n2", "n3")))
    monkeypatch.setattr(members, "time", clock)
    monkeypatch.setattr(members.MemberActions, "_config", lambda _: config)

    def poll(obstacle, _):
        while obstacle(inputs):
            clock.now += 1

    with pytest.raises(OperationError):
        members.MemberActions(Mock(poll=poll, timeout_s=600)).await_copies()
    assert clock.now in ends_s
