"""What the status derives from the other agents' own status."""

import pytest
from msgspec.structs import replace

from hamgr.agent.status import encode_for_peers
from hamgr.model.heartbeat import REASON_MAX, GroupReport
from hamgr.model.reasons import CUT_MARK, Code, truncate
from hamgr.model.records import Leader
from hamgr.model.snapshot import ServiceView
from hamgr.model.spec import ServiceSpec
from hamgr.model.types import SECOND
from hamgr.ports import CheckStatus, ServiceDetails
from hamgr.status.model import Health, ProblemCode
from tests.unit.status import cluster

pytestmark = pytest.mark.quick


GROUP = replace(cluster.SPEC.groups[0], services=(ServiceSpec(name="db", promotable=True),))
SPEC = replace(cluster.SPEC, groups=(GROUP,))
REPLICA = cluster.group(services=(ServiceView(name="db", state="started"),))
PRIMARY = cluster.group(phase="active", services=(ServiceView(name="db", state="promoted"),))
PRESENT = tuple(replace(vip, present=True) for vip in cluster.VIPS)


def status(view=PRIMARY, peers=None, silent="", **of_n1):
    n1 = cluster.status(cluster.snapshot(groups=(view,)), **{"addresses": PRESENT, **of_n1})
    n3 = cluster.status(cluster.snapshot(groups=()))
    texts = {
        node: encode_for_peers(replace(own, node=node)).decode()
        for node, own in (("n1", n1), ("n3", n3))
        if node != silent
    }
    local = cluster.snapshot(groups=(REPLICA,), **({"peers": peers} if peers else {}))
    return cluster.from_agent(cluster.status(local, spec=SPEC, peer_statuses=texts))


def codes(result):
    return [problem.code for problem in result.problems]


def test_rows_show_the_role_and_details_on_each_node():
    result = status(service_details={"crm": {"db": ServiceDetails(values={"timeline": 4})}})
    rows = [(row.node, row.role, row.details) for row in result.groups[0].services]
    assert rows == [("n1", "primary", {"timeline": 4}), ("n2", "replica", {})]
    assert result.health is Health.HEALTHY


def test_problems_that_only_a_peer_knows_are_not_healthy():
    stalled = ServiceDetails(problem="no WAL arrives", not_replicating=True)
    unknown = CheckStatus(name="web", kind="tcp", state="unknown")
    slow = replace(PRIMARY, services=(ServiceView(name="db", state="promoted", failed_monitors=1),))
    assert codes(status(service_details={"crm": {"db": stalled}})) == [ProblemCode.NOT_REPLICATING]
    assert codes(status(checks=(unknown,))) == [ProblemCode.CHECK_FAILING]
    assert codes(status(slow)) == [ProblemCode.SERVICE_PROBLEM]
    assert codes(status(addresses=cluster.VIPS)) == [ProblemCode.VIP_MISSING] * 2
    assert codes(status(silent="n3")) == [ProblemCode.NODE_STATUS_MISSING]


def test_a_restarted_service_is_not_healthy_until_a_monitor_succeeds():
    restarted = ServiceView(name="db", state="promoted", failures=1, is_unverified=True)
    assert codes(status(replace(PRIMARY, services=(restarted,)))) == [ProblemCode.SERVICE_PROBLEM]
    assert not codes(status(replace(PRIMARY, services=(replace(restarted, is_unverified=False),))))


def test_a_shortened_reason_is_marked_and_replaced_by_the_full_one():
    reason = Code.TEXT(detail="no interface has an address in the subnet; " * 5)
    short = truncate(reason, REASON_MAX)
    report = GroupReport("crm", 7, 0, False, True, reason=short)
    peers = (cluster.peer("n1", reports=(report,)), cluster.peer("n3"))
    [problem] = status(replace(PRIMARY, ineligible_reason=reason), peers).problems
    assert str(short).endswith(CUT_MARK) and str(reason) in problem.text


def test_an_isolated_node_makes_no_claims_about_the_others():
    silent = tuple(cluster.peer(node, last_seen_ago=9 * SECOND) for node in ("n1", "n3"))
    view = cluster.snapshot(peers=silent, zookeeper=False, lease="expired")
    found = codes(cluster.from_agent(cluster.status(view), {}))
    assert found[0] is ProblemCode.ISOLATED
    assert {ProblemCode.GROUP_NOT_RUNNING, ProblemCode.NODE_OFFLINE}.isdisjoint(found)


def test_isolated_former_leader_names_no_leader():
    silent = tuple(cluster.peer(node, last_seen_ago=9 * SECOND) for node in ("n1", "n3"))
    view = cluster.snapshot(zookeeper=False, leader=Leader(term=3, node="n2", incarnation=2))
    connected, isolated = (
        cluster.from_agent(cluster.status(each), {})
        for each in (view, replace(view, peers=silent, lease="expired"))
    )
    assert (connected.leader, isolated.leader) == ("n2", None)
    assert not any(node.is_leader for node in isolated.nodes)
    code = ProblemCode.ZOOKEEPER_UNAVAILABLE
    assert cluster.texts(isolated, code) != cluster.texts(connected, code)
