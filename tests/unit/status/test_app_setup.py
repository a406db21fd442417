"""Faults of an application that no running group shows."""

from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from hamgr.control import Timeline
from hamgr.model.errors import Finding
from hamgr.model.probes import ExpectedApplication
from hamgr.ports import AppReport
from hamgr.status.app_setup import app_setup_findings
from hamgr.status.build import build_status
from hamgr.status.inputs import StatusInputs
from hamgr.status.model import Health, ProblemCode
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


def test_each_problem_has_its_own_alert_key():
    faults = (Finding("one", "remedy"), Finding("two", "remedy"))
    report = AppReport(stray_data=("/a",), problems=faults, needs_restart=True)
    agents = {node: Mock(apps={"crm": replace(report, code_checksum=node)}) for node in "ab"}
    found = app_setup_findings(Mock(agents=agents, expected=Mock(applications=())))
    # Each node has stray data and two faults. The settings and the code concern both.
    assert len({each.key for each in found}) == 2 * 3 + 2


@pytest.mark.parametrize("must_end_sessions", [False, True])
def test_member_that_has_not_confirmed_a_rotation_is_not_healthy(must_end_sessions):
    agent = SCENES["app"].status(1.9e9, 30, Timeline())
    agent = replace(agent, apps={"crm": AppReport(must_end_sessions=must_end_sessions)})
    problems = build_status(StatusInputs.from_agent(agent)).problems
    assert any(each.code is ProblemCode.APP_SETUP for each in problems) == must_end_sessions
