"""Faults of an application that no running group shows."""

import pytest
from msgspec.structs import replace

from hamgr.control import Timeline
from hamgr.model.probes import ExpectedApplication
from hamgr.ports import AppReport
from hamgr.status.build import build_status
from hamgr.status.inputs import StatusInputs
from hamgr.status.model import Health
from tests.support.dashboard.scenes import SCENES

pytestmark = pytest.mark.quick


@pytest.mark.parametrize("is_returned", [False, True])
def test_database_that_is_not_given_back_is_an_outage(is_returned):
    agent = SCENES["app"].status(1.9e9, 30, Timeline())
    app = ExpectedApplication(
        name="old",
        url="",
        is_installed=False,
        groups=("old-db",),
        parts={"database": ("old-db",)},
        returning_to=agent.node,
    )
    report = AppReport(is_unfinished=True, is_returned=is_returned)
    expected = replace(agent.expected, applications=(app,))
    agent = replace(agent, expected=expected, apps={"old": report})
    status = build_status(StatusInputs.from_agent(agent))
    health = Health.DEGRADED if is_returned else Health.FAILED
    assert status.health is status.applications[0].health is health
    assert any(each.is_outage and not each.is_planned for each in status.problems) != is_returned
