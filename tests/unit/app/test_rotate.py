"""A rotation succeeds only after each running member of the database has ended its sessions."""

import pytest
from msgspec.structs import replace

from hamgr.admin.operations.revision import valid_config
from hamgr.app.cluster import setup
from hamgr.app.rotate import RotateSecrets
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


def test_stopped_member_is_named_but_not_awaited(site):
    site.stopped = "n2"
    result = site.cluster.operate(RotateSecrets("crm"))
    assert result.state == "done" and "n2" in result.reason
