"""The role that the endpoints and Consul report."""

import pytest
from msgspec.structs import replace

from hamgr.engine import inspect
from hamgr.model.records import Request
from hamgr.model.spec import MANDATORY, ConstraintSpec
from hamgr.model.types import SECOND, CheckState, Maintenance, ObservedState, Phase
from hamgr.ports import CheckStatus, ServiceDetails
from hamgr.status.build import build_status
from hamgr.status.inputs import StatusInputs
from hamgr.status.model import ServiceRow
from hamgr.web.monitoring.roles import is_usable_replica, local_role
from tests.support.limitations import expect, known_limitation
from tests.unit.engine.cluster import Cluster, settled
from tests.unit.engine.script_runner import _spec
from tests.unit.status.cluster import on_holder

pytestmark = pytest.mark.quick


@pytest.mark.parametrize("clone", [False, True])
@pytest.mark.parametrize(
    ("node", "state", "maintenance", "serves"),
    [
        ("n2", "started", True, True),
        ("n2", "blocked", False, False),
        ("n2", "failed", True, False),
        pytest.param("n2", "failed", False, True, id="new service"),
        ("n1", "blocked", False, True),
    ],
)
def test_active_group_has_no_role_while_a_required_local_service_is_down(
    node: str, state: str, maintenance: bool, serves: bool, clone: bool
) -> None:
    agent = on_holder()
    view = replace(agent.snapshot.groups[0], maintenance=maintenance)
    agent = replace(agent, snapshot=replace(agent.snapshot, groups=(view,)))
    status = build_status(StatusInputs.from_agent(agent))
    services = (ServiceRow(name="db", node=node, role="active", state=state),)
    status = replace(status, groups=(replace(status.groups[0], services=services, clone=clone),))
    assert (local_role(agent, status, "crm", agent.timeline.now).role != "none") == serves


@pytest.mark.parametrize(
    ("score", "failing", "result"),
    [(MANDATORY, ["n2"], "none"), (MANDATORY, ["n2", "n3"], "clone"), (10, ["n2"], "clone")],
)
def test_clone_leaves_if_a_group_that_it_needs_fails_here_alone(score, failing, result) -> None:
    agent = on_holder()
    status = build_status(StatusInputs.from_agent(agent))
    group = replace(agent.spec.groups[0], colocate_with=(ConstraintSpec("data", score),))
    agent = replace(
        agent,
        spec=replace(agent.spec, groups=(group,)),
        service_details={"data": {"pooler": ServiceDetails(fails_requests=True)}},
    )
    poolers = [ServiceRow(name="pooler", node=n, state="started", problem="down") for n in failing]
    servers = replace(status.groups[0], services=(), clone=True, active=("n2", "n3"))
    groups = (servers, replace(servers, name="data", services=tuple(poolers)))
    role = local_role(agent, replace(status, groups=groups), "crm", agent.timeline.now)
    assert role.role == result


def role_with(role, state, details, checks=(), delay=0):
    agent = on_holder()
    view = agent.snapshot.groups[0]
    view = replace(view, up=False, phase=Phase.INACTIVE) if role == "replica" else view
    status = build_status(StatusInputs.from_agent(agent))
    snapshot = replace(agent.snapshot, groups=(view,))
    agent = replace(
        agent, snapshot=snapshot, service_details={"crm": {"db": details}}, checks=checks
    )
    services = (ServiceRow(name="db", node="n2", role=role, state=state),)
    row = replace(status.groups[0], services=services, maintenance=Maintenance.ON)
    return local_role(agent, replace(status, groups=(row,)), "crm", agent.timeline.now + delay)


@pytest.mark.parametrize(
    ("role", "state", "observed", "result"),
    [
        ("primary", "promoted", "promoted", "primary"),
        ("primary", "promoted", "unknown", "primary"),
        ("primary", "promoted", "started", "none"),
        ("active", "started", "started", "primary"),
        ("active", "started", "stopped", "none"),
        ("replica", "started", "unknown", "replica"),
        ("replica", "started", "promoted", "none"),
        ("replica", "started", "failed", "none"),
        pytest.param("replica", "unknown", "started", "replica", id="restarted agent"),
    ],
)
def test_role_in_maintenance_follows_the_observed_state(role, state, observed, result):
    assert role_with(role, state, ServiceDetails(observed=ObservedState(observed))).role == result


@pytest.mark.parametrize(("group", "result"), [("crm", "none"), ("other", "primary")])
def test_role_in_maintenance_follows_the_checks(group, result):
    check = CheckStatus(name="up", kind="tcp", group=group, service="db", state=CheckState.FAILING)
    assert role_with("active", "started", ServiceDetails(), (check,)).role == result


@pytest.mark.parametrize("serves_reads", [False, True])
@pytest.mark.parametrize("has_lease", [False, True])
def test_replica_without_a_primary_is_usable_while_it_has_a_lease(serves_reads, has_lease):
    details = ServiceDetails(problem="waiting", serves_reads=serves_reads)
    role = role_with("replica", "started", details, delay=0 if has_lease else 10**12)
    assert is_usable_replica(role, None) == (serves_reads and has_lease)


@pytest.mark.parametrize(
    ("settings", "node", "observed", "result"),
    [
        ({"services": "s:unit"}, "n1", "unknown", "primary"),
        ({"services": "s:replica"}, "n1", "unknown", "primary"),
        ({"services": "s:replica"}, "n2", "started", "replica"),
        pytest.param(
            {"services": "s:replica"}, "n2", "unknown", "replica", marks=known_limitation("L14")
        ),
        ({"services": "s:unit", "mode": "clone"}, "n2", "started", "clone"),
        ({"services": "s:unit", "mode": "clone"}, "n2", "unknown", "clone"),
        ({"services": "s:unit", "mode": "clone"}, "n2", "stopped", "none"),
    ],
)
def test_role_after_an_agent_restart_in_maintenance(settings, node, observed, result):
    cluster = settled(Cluster(_spec(**settings)))
    cluster.submit(Request(id="r", kind="maintenance-on"))
    cluster.advance(2 * SECOND)
    cluster.boot(node)
    cluster.advance(3 * SECOND)
    agent = replace(
        on_holder(),
        node=node,
        spec=cluster.spec,
        snapshot=inspect.snapshot(cluster.engines[node], cluster.now),
        service_details={"crm": {"s": ServiceDetails(observed=ObservedState(observed))}},
    )
    status = build_status(StatusInputs.from_agent(agent))
    assert status.groups[0].in_maintenance
    assert "node_ineligible" not in {each.code for each in status.problems}
    if observed == "started":
        assert [row.state for row in status.groups[0].services if row.node == node] == ["started"]
    role = local_role(agent, status, "crm", agent.timeline.now)
    expect(role.role == result, f"the role is {result}")
