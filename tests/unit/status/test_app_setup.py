"""Faults of an application that no running group shows."""

import hashlib
import shutil

import pytest
from msgspec.structs import replace

from hamgr import programs
from hamgr.app.node.package_changes import changed_code
from hamgr.control import Timeline
from hamgr.model.probes import ExpectedApplication
from hamgr.ports import AppReport
from hamgr.status.app_setup import _common_problems
from hamgr.status.build import build_status
from hamgr.status.inputs import StatusInputs
from hamgr.status.model import Health
from tests.support.dashboard.scenes import SCENES
from tests.support.limitations import expect, known_limitation
from tests.unit.config.applications import MINIMAL, stored_text, valid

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


@pytest.mark.skipif(not shutil.which("dpkg"), reason="needs dpkg")
@pytest.mark.parametrize("name", ["core", pytest.param("plugin", marks=known_limitation("L356"))])
def test_damaged_code_of_an_idle_node_is_reported(name, tmp_path, monkeypatch):
    (tmp_path / name).write_text("code")
    core = tmp_path / "core"
    core.write_text("code")
    (tmp_path / "status").write_text("Package: crm\nStatus: install ok installed\nVersion: 1\n")
    (tmp_path / "info").mkdir()
    (tmp_path / "info/crm.list").write_text(f"{core}\n")
    digest = hashlib.md5(b"code", usedforsecurity=False).hexdigest()
    (tmp_path / "info/crm.md5sums").write_text(f"{digest}  {core.relative_to('/')}\n")
    environment = {**programs.CLEAN_ENVIRONMENT, "DPKG_ADMINDIR": str(tmp_path)}
    monkeypatch.setattr(programs, "CLEAN_ENVIRONMENT", environment)
    profile = f'single_server = true\npackages = ["crm"]\n{MINIMAL}'
    app = valid(stored_text(profile=profile)).applications["crm"]

    def is_reported(active, idle):
        reports = {"n1": AppReport(changed_code=active), "n2": AppReport(changed_code=idle)}
        return any(_common_problems(None, "crm", reports))

    intact = changed_code(app)
    (tmp_path / name).write_text("damage")
    assert not is_reported(changed_code(app), changed_code(app))
    expect(is_reported(intact, changed_code(app)), "the damage is reported")
    core.unlink()
    assert is_reported(intact, changed_code(app))
