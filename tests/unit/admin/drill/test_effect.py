"""A drill passes only if the status shows that its fault had an effect."""

import pytest

from hamgr.admin.drill.runner import _shows
from hamgr.model.drill import DrillFault, DrillKind
from hamgr.status.model import ClusterStatus, GroupRow, Health, ServiceRow

pytestmark = pytest.mark.quick


FAULT = DrillFault(kind=DrillKind.KILL_SERVICE, group="crm", node="n1", service="db")


def status(epoch=7, state="promoted", error_age_s=None):
    service = ServiceRow(name="db", node="n1", state=state, last_error_age_s=error_age_s)
    group = GroupRow(name="crm", epoch=epoch, services=(service,))
    return ClusterStatus(
        source="agent", source_detail="", cluster="crm", groups=(group,), health=Health.HEALTHY
    )


@pytest.mark.parametrize(
    ("changes", "is_shown"),
    [
        ({}, False),
        ({"error_age_s": 60}, False),
        ({"error_age_s": 1}, True),
        ({"state": "starting"}, True),
        ({"epoch": 8, "state": "started"}, True),
    ],
)
def test_killed_service_shows_as_an_error_a_restart_or_a_failover(changes, is_shown):
    assert _shows(FAULT, status(), status(**changes), elapsed_s=5) is is_shown
