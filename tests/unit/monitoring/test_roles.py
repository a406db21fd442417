"""The role that the endpoints and Consul report."""

import pytest
from msgspec.structs import replace

from hamgr.monitoring.roles import local_role
from hamgr.status.build import build_status
from hamgr.status.inputs import StatusInputs
from hamgr.status.model import ServiceRow
from tests.unit.status.cluster import on_holder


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
