"""A rotation succeeds only after each member of the database has ended its sessions."""

import pytest
from msgspec.structs import replace

from hamgr.admin.operations.revision import valid_config
from hamgr.app import tasks
from hamgr.app.cluster import setup
from hamgr.app.rotate import RotateSecrets
from hamgr.model.types import SECOND
from tests.unit.app.operated_site import OperatedSite

pytestmark = pytest.mark.ci


class Site(OperatedSite):
    lagging = ""
    stopped = ""

    def _amend(self, status):
        status = super()._amend(status)
        if status.node == self.lagging:
            return status
        operation = valid_config(self.record.document).stored.app["crm"].passwords_changed_by
        report = replace(status.apps["crm"], sessions_ended_for=operation)
        report = replace(report, must_end_sessions=status.node == self.stopped)
        return replace(status, apps={"crm": report})


@pytest.fixture
def site(start, monkeypatch):
    monkeypatch.setattr(setup, "SETTLE_S", 1)
    monkeypatch.setattr(setup.SetupActions, "rotate_secrets", lambda _: None)
    return Site(start, monkeypatch)


def test_lagging_member_fails_the_rotation_but_users_are_served(site):
    site.lagging = "n2"
    assert site.cluster.operate(RotateSecrets("crm")).state == "failed"
    assert site.is_served


def test_member_that_catches_up_is_awaited(site):
    def catch_up():
        if site.checkpoint and site.checkpoint.data.get("position", {}).get("failures"):
            site.lagging = ""

    site.lagging = "n2"
    site.cluster.on_save = catch_up
    assert site.cluster.operate(RotateSecrets("crm")).state == "done"
    assert not site.lagging


def test_stopped_member_fails_the_rotation_but_the_others_get_the_password(site):
    site.stopped = "n2"
    result = site.cluster.operate(RotateSecrets("crm"))
    assert result.state == "failed" and "n2" in result.reason
    assert site.sent(tasks.SetPassword) and site.is_served
    site.stopped = ""
    assert site.cluster.operate(RotateSecrets("crm")).state == "done"


def test_node_that_is_down_fails_the_rotation_but_the_others_get_the_password(site):
    site.cluster.crash("n3")
    site.cluster.advance(5 * SECOND)
    result = site.cluster.operate(RotateSecrets("crm"))
    assert result.state == "failed" and "n3" in result.reason
    assert site.sent(tasks.SetPassword) and site.is_served
