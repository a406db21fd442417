"""What status, alerts and the manual say about an application."""

import dataclasses
import re
from pathlib import Path

import pytest
from msgspec.structs import replace

from hamgr.cli import render
from hamgr.config.apps.stored import with_stored
from hamgr.config.apps.table import INITIALIZING, RUNNING, StoredChange
from hamgr.control import Outage, OutageCause, Timeline
from hamgr.model.reasons import Code
from hamgr.model.records import StopOrder
from hamgr.model.retention import SHRINKAGE
from hamgr.model.types import SECOND
from hamgr.options.times import format_time
from hamgr.status.applications import application_rows
from hamgr.status.build import build_status
from hamgr.status.causes import by_cause
from hamgr.status.inputs import StatusInputs
from hamgr.status.model import ProblemCode, degraded
from hamgr.web.dashboard.cluster import DashboardView
from hamgr.web.monitoring.alerts.policy import AlertPolicy
from hamgr.web.monitoring.collector import PollResult
from tests.support.dashboard.scenes import SCENES, application_document

pytestmark = pytest.mark.quick

NOW = 1.9e9
PAGE = Path(__file__).parents[3] / "docs/reference/status.md"
PARTS = ["address", "proxy", "servers", "scheduler", "files", "database", "backups"]


def observe(scene=SCENES["app"], timeline=None, **changes):
    agent = dataclasses.replace(scene, **changes).status(NOW, 30, timeline or Timeline())
    status = build_status(StatusInputs.from_agent(agent))
    return PollResult(time=NOW, status=status, agent=agent, samples={})


def unhealthy_parts(row):
    return {part.name: part.health for part in row.parts if part.health != "healthy"}


def test_status_begins_with_the_application_and_lists_only_other_groups():
    other = '[group.mail]\nnodes = ["n1", "n2"]\nvips = ["10.0.0.102/24"]\n'
    status = observe(document=application_document() + other).status
    first, *lines = render.text(status).splitlines()
    assert first == "crm: served at https://crm.example.com"
    assert [line.split()[0] for line in lines[: len(PARTS)]] == PARTS
    assert "mail" in render.text(status) and "crm-" not in render.text(status)
    assert "crm-db" in render.text(status, verbose=True)


@pytest.mark.parametrize(
    ("faults", "health", "is_served", "parts"),
    [
        ({}, "healthy", True, {}),
        ({"backup_error": "gone"}, "degraded", True, {"backups": "degraded"}),
        ({"lagging": ("n3",)}, "degraded", True, {"database": "degraded"}),
        ({"commit_error": "no space"}, "failed", False, {"database": "failed"}),
        ({"crashed": {"crm-app": "exit 1"}}, "failed", False, {"servers": "failed"}),
        ({"waiting": {"crm-jobs": Code.PLAN_MISSED()}}, "failed", True, {"scheduler": "failed"}),
        ({"probe_errors": {"check crm-users": "HTTP status 500"}}, "failed", False, {}),
        ({"probe_errors": {"check crm-users": ""}}, "unknown", False, {}),
        ({"down": ("n1", "n3")}, "unknown", False, dict.fromkeys(PARTS, "unknown")),
    ],
)
def test_application_is_served_only_with_evidence_and_the_faulty_part_is_named(
    faults, health, is_served, parts
):
    seen = observe(**faults)
    [row] = seen.status.applications
    assert (row.health, row.text.startswith("served")) == (health, is_served)
    assert unhealthy_parts(row) == parts
    assert len(by_cause(seen.status.problems)) == bool(faults)
    headline = DashboardView(seen, NOW).headline
    assert (headline.level == "healthy") == (not faults)
    assert row.text in headline.text or "down" in faults


@pytest.mark.parametrize(
    ("faults", "codes"),
    [
        ({"files_age_s": 400}, {"not_recoverable"}),
        ({"lacks_files_period": True}, {"not_recoverable"}),
        ({"files_interval_s": 600, "files_age_s": 700}, {"not_recoverable"}),
        ({"files_interval_s": 3600}, {"not_recoverable"}),
        ({"files_error": "no space"}, {"not_recoverable", "job_failed"}),
    ],
)
def test_files_without_a_recent_backup_raise_the_alert(faults, codes):
    status = observe(**faults).status
    assert {each.code for each in status.problems} == codes and len(by_cause(status.problems)) == 1
    [row] = status.applications
    assert row.text.startswith("served") and unhealthy_parts(row) == {"backups": "degraded"}


def test_slow_scans_that_keep_their_longer_interval_are_only_noted():
    status = observe(files_interval_s=600, files_age_s=500).status
    assert not status.problems
    assert len(status.notes) == len(observe().status.notes) + 1


@pytest.mark.parametrize(("files_age_s", "age_s"), [(5, 21), (200, 200)])
def test_period_is_that_of_both_database_and_files(files_age_s, age_s):
    [database] = (g for g in observe(files_age_s=files_age_s).status.groups if g.name == "crm-db")
    details = database.services[0].details
    period = [details["recoverable_from"], details["recoverable_until"]]
    assert period == [format_time(NOW - 12 * 86400), format_time(NOW - age_s)]


@pytest.mark.parametrize(("group", "name"), [("crm-backup", "files"), ("crm-db", "db-backup")])
def test_shrinkage_raises_an_alert_until_a_run_no_longer_reports_it(group, name):
    healthy = observe()
    jobs = {job.subject: job for job in healthy.agent.jobs}
    files = jobs["crm-backup/files"]
    run = replace(files.last_success, details=files.last_success.details | {SHRINKAGE: "a loss"})
    jobs[f"{group}/{name}"] = replace(files, group=group, name=name, runs=(run,), last_success=run)
    agent = replace(healthy.agent, jobs=tuple(jobs.values()))
    status = build_status(StatusInputs.from_agent(agent))
    [problem] = status.problems
    assert problem.code is ProblemCode.DATA_SHRUNK
    assert "hamgr app backup crm --accept-deletion" in problem.remedy
    assert unhealthy_parts(status.applications[0]) == {"backups": "degraded"}
    shrunk = PollResult(time=NOW, status=status, agent=agent, samples={})
    policy = AlertPolicy("acme", 10)
    firing, resolved = (
        due.notice
        for second in range(60)
        for due in policy.update(shrunk if second < 30 else healthy, second)
    )
    assert "a loss" in firing.text and resolved.key == firing.key


def test_missing_backups_and_files_without_a_backup_are_stated():
    mount = (
        '[group.mail]\nnodes = ["n1", "n2"]\n[[group.mail.service]]\nname = "spool"\n'
        'driver = "shared-mount"\npath = "/srv/mail"\nuser = "mail"\n'
    )
    [note] = observe(document=application_document() + mount).status.notes
    assert "mail/spool" in note
    [row] = observe(document=application_document("")).status.applications
    assert unhealthy_parts(row) == {"backups": None}


def test_scheduler_that_has_not_run_is_not_healthy():
    query = 'scheduler.cron.query = "SELECT now()"\nscheduler.cron.command'
    seen = observe(document=application_document().replace("scheduler.cron.command", query))
    problem = degraded(ProblemCode.CHECK_FAILING, "crm-cron-ran/n1", "too old")
    status = replace(seen.status, problems=(problem,))
    [row] = application_rows(status, StatusInputs.from_agent(seen.agent), seen.agent.wall_clock)
    assert (row.health, unhealthy_parts(row)) == ("degraded", {"scheduler": "degraded"})


def test_stopped_application_has_one_cause_and_its_own_command(monkeypatch):
    group_plan, order = StatusInputs.group_plan, StopOrder(by="root", scope="crm-app")

    def stopped(inputs, name):
        plan = group_plan(inputs, name)
        return replace(plan, stop=order) if name in ("crm-app", "crm-jobs") else plan

    monkeypatch.setattr(StatusInputs, "group_plan", stopped)
    [cause] = by_cause(observe().status.problems)
    assert [each.subject for each in cause.consequences] == ["crm-jobs"]
    assert "hamgr app start crm" in cause.problem.remedy


@pytest.mark.parametrize(
    ("until", "command"), [("app upgrade", "app downgrade"), ("app restore", "app restore")]
)
def test_unfinished_operation_is_named_with_a_command_that_ends_it(monkeypatch, until, command):
    group_plan, order = StatusInputs.group_plan, StopOrder(scope="crm-app", until=until)

    def stopped(inputs, name):
        return replace(group_plan(inputs, name), stop=order if name == "crm-app" else None)

    monkeypatch.setattr(StatusInputs, "group_plan", stopped)
    status = observe(crashed={"crm-app": "exit 1"}).status
    [problem] = (each for each in status.problems if each.code is ProblemCode.GROUP_STOPPED)
    assert command in problem.remedy and "app upgrade" not in problem.remedy
    assert until in status.applications[0].text


@pytest.mark.parametrize("fault", [{}, {"files_age_s": 400}, {"backup_error": "gone"}])
def test_backups_without_a_common_period_are_degraded_and_alert_only_after_a_fault(fault):
    seen = observe(has_common_period=False, **fault)
    assert seen.status.health == "degraded"
    assert unhealthy_parts(seen.status.applications[0]) == {"backups": "degraded"}
    policy = AlertPolicy("acme", 10)
    assert len([due for second in range(30) for due in policy.update(seen, second)]) == len(fault)


def test_remedy_for_a_failed_server_names_the_log_of_the_application():
    [cause] = by_cause(observe(crashed={"crm-app": "exit 1"}).status.problems)
    assert "hamgr app logs crm" in cause.problem.remedy


def test_unfinished_installation_is_not_served():
    seen = observe()
    document = application_document().replace(f'"{RUNNING}"', f'"{INITIALIZING}"')
    expected = dataclasses.replace(SCENES["app"], document=document)._probes.expected
    groups = tuple(each for each in seen.status.groups if each.name in ("crm-db", "crm-data"))
    inputs = StatusInputs.from_agent(replace(seen.agent, expected=expected))
    [row] = application_rows(replace(seen.status, groups=groups), inputs, seen.agent.wall_clock)
    assert row.health == "degraded" and not row.text.startswith("served")


@pytest.mark.parametrize(
    ("name", "severity"), [("app-crashed", "critical"), ("app-failover", "warning")]
)
def test_one_alert_names_the_application(name, severity):
    policy, broken, healthy = AlertPolicy("acme", 10), observe(SCENES[name]), observe()
    firing, resolved = (
        due.notice
        for second in range(60)
        for due in policy.update(broken if second < 30 else healthy, second)
    )
    assert firing.title == f"[hamgr acme] {severity}: crm: {firing.key}"
    assert resolved.title == firing.title.replace(severity, "resolved")
    assert all(each.text in firing.text for each in broken.status.problems)


def test_manual_shows_the_real_output():
    cause = OutageCause.NODE_FAILURE
    move = Outage(
        group="crm-db", cause=cause, origin="n1", target="n2", epoch=8, began=0, ended=2 * SECOND
    )
    status = observe(SCENES["app-failover"], Timeline(now=31 * SECOND, outages=(move,))).status
    shown = re.search(r"(?s)\$ hamgr status\n(.*?)```", PAGE.read_text())[1]
    assert shown == render.text(status, 100)


@pytest.mark.parametrize(
    ("faults", "age_s", "is_named"),
    [
        ({"crashed": {"crm-app": "exit 1"}}, 3600, True),
        ({"crashed": {"crm-app": "exit 1"}}, 30 * 86400, False),
        ({"commit_error": "no space"}, 3600, False),
        ({"down": ("n3",)}, 3600, False),
    ],
)
def test_recent_change_is_named_beside_failing_servers(faults, age_s, is_named):
    stored = SCENES["app"].config.stored
    state = replace(stored.app["crm"], last_change=StoredChange(revision=77, time=int(NOW - age_s)))
    document = with_stored(SCENES["app"].document, replace(stored, app={"crm": state}))
    text = render.text(observe(document=document, **faults).status)
    assert ("--undo" in text) == ("77" in text.split()) == is_named, text
