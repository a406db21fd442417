"""`hamgr app upgrade`, judged by users who write and upload. The tests share one cluster."""

import json
import re
import time
from collections.abc import Iterator
from contextlib import suppress

import pytest

from hamgr.options.times import format_time
from tests.integration.app.harness import App, formed_cluster
from tests.integration.app.products import PRODUCTS
from tests.integration.app.users import ERRORS, Browser
from tests.integration.install.nodes import STORAGE, Node, wait_for
from tests.integration.upgrade.versions import (
    UPGRADE_S,
    Versions,
    assert_only_maintenance,
    confirmed_downgrade,
    started,
    upgrade,
)
from tests.soak import health
from tests.soak.background import repeating
from tests.support.limitations import expect, known_limitation

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(3600)]

OVERHEAD_S = 15


@pytest.fixture(scope="module")
def installed() -> Iterator[App]:
    with formed_cluster(PRODUCTS["notes"]) as cluster:
        cluster.site.nodes[0].run(f"mkdir -p {STORAGE}/backups")
        cluster.app.install(f"--backup {STORAGE}/backups")
        yield cluster.app


@pytest.fixture
def app(installed: App) -> App:
    installed.cluster.site.heal()
    installed.cluster.wait_healthy()
    installed.delete_kept_data()
    return installed


def switch_s(node: Node, since: int) -> float:
    """Return for how long the unit that changes a node's software has run."""
    log = node.journal("-o", "short-unix", "-u", "hamgr-software.crm.service", f"--since=@{since}")
    first, *_, last = map(float, re.findall(r"(?m)^\d+\.\d+", log))
    return round(last - first, 1)


def front_page(browser: Browser) -> tuple[int, str | None]:
    with suppress(*ERRORS), browser.connection() as connection:
        connection.request("GET", "/health")
        with connection.getresponse() as response:
            response.read()
            return response.status, response.headers["Retry-After"]
    return 0, None


@pytest.mark.affected
def test_upgrade_without_a_migration_fails_no_request(app: App) -> None:
    versions = Versions(app, migrates=False)
    with app.judged() as staff:
        upgrade(app.cluster.site.nodes[1], f"--no-migration {versions.by_commands}")
    staff.assert_no_failure()
    versions.assert_serving(versions.new)


def test_migration_has_a_short_and_planned_maintenance_page(app: App) -> None:
    versions, browser, node = Versions(app), app.browser(), app.cluster.site.nodes[0]
    seen, began = list[tuple[float, int, str | None]](), int(time.time())
    with (
        app.judged() as staff,
        repeating(lambda: seen.append((time.time(), *front_page(browser))), 0.5),
    ):
        output = upgrade(node, versions.by_setting)
    assert_only_maintenance(staff)
    versions.assert_serving(versions.new)
    closed = [each for each in seen if each[1] != 200]
    assert closed and all(code == 503 and retry for _, code, retry in closed)
    report = json.loads(node.run(f"hamgr report --json --since {format_time(began)}"))["summary"]
    assert report["planned_s"] > report["down_s"] / 2
    # The backup of the files and the new revision are hamgr's overhead.
    software_s = max(switch_s(each, began) for each in app.cluster.site.nodes)
    [times] = re.findall(r"the migration (\d+) s, the start (\d+) s", output)
    page_s, parts = closed[-1][0] - closed[0][0], (software_s, *map(int, times))
    print(f"the page lasted {page_s:.1f} s; software, migration and start: {parts}")  # noqa: T201
    [(minutes, seconds)] = re.findall(r"a downtime of (?:(\d+)m)?([\d.]+) ?s", output)
    predicted_s = 60 * int(minutes or 0) + float(seconds)
    assert page_s <= 2 * predicted_s + 120, "a longer page would send an alert"
    # Whether the benchmark's limit is met depends on the machine, so the failure cannot be strict.
    if (excess_s := page_s - sum(parts)) > OVERHEAD_S:
        pytest.xfail(f"benchmarks.md: hamgr added {excess_s:.1f} s to the upgrade")


@pytest.mark.parametrize("defect", ["half", "sick"])
def test_failed_migration_or_check_returns_to_the_old_version(app: App, defect: str) -> None:
    versions, began = Versions(app, defect=defect), f"--since=@{int(time.time())}"
    with app.judged() as staff:
        switch = versions.by_commands if defect == "half" else versions.by_setting
        upgrade(app.cluster.site.nodes[2], switch, status=1)
    assert any("removed the old data" in node.journal(began) for node in app.cluster.site.nodes)
    assert_only_maintenance(staff)
    versions.assert_serving(versions.old)


def test_power_cut_of_the_migrating_node_loses_nothing(app: App) -> None:
    versions, primary = Versions(app, defect="slow"), app.holder("db")
    node, began = app.cluster.others(primary)[0], f"--since=@{int(time.time())}"
    with app.judged() as staff:
        upgrade(node, f"--no-wait {versions.by_commands}")
        wait_for(
            lambda: "removed the old data" in primary.journal(began), "the migration", UPGRADE_S
        )
        primary.power_off()
        result = node.attempt("hamgr operation wait", UPGRADE_S)
        print(result.stdout, result.stderr)  # noqa: T201
        assert result.returncode == 1
        staff.wait_served()
        returned = f"--since=@{int(time.time())}"
    assert set(started(primary, returned)) == {versions.old}
    versions.assert_serving(versions.old)


@pytest.mark.parametrize("fault", ["power_off", "unplug"])
def test_absent_node_serves_only_with_the_new_version(app: App, fault: str) -> None:
    versions, primary = Versions(app), app.holder("db")
    absent = app.cluster.others(primary)[-1]
    getattr(absent, fault)()
    wait_for(lambda: "node_offline" in health.api_problems(primary), "the eviction")
    with app.judged() as staff:
        upgrade(primary, versions.by_commands.replace("'cp", "'sleep 3; cp", 1))
        staff.wait_served()
        returned = f"--since=@{int(time.time())}"
    assert set(started(absent, returned)) == {versions.new}
    assert_only_maintenance(staff)
    versions.assert_serving(versions.new)


def test_refusals_fail_no_request(app: App) -> None:
    versions, node = Versions(app), app.holder("db")
    node.run("install -o nobody /bin/true /opt/notes/foreign")
    install = versions.by_commands.partition(" --revert")[0]
    with app.judged() as staff:
        upgrade(node, "--set settings.program=/opt/notes/missing", status=1)
        upgrade(node, "--install '/opt/notes/foreign; touch /run/ran' --revert true", status=1)
        upgrade(node, f"--no-migration {versions.by_commands}", status=1)
        try:
            upgrade(node, f"{install} --revert true", status=1)
        finally:
            node.run(f"cp /opt/notes/{versions.old} {versions.program}")
    staff.assert_no_failure()
    assert node.attempt("test -e /run/ran").returncode
    versions.assert_serving(versions.old)


def test_downgrade_needs_a_confirmation_and_discards_only_later_work(app: App) -> None:
    versions, node, session = Versions(app), app.cluster.site.nodes[0], app.log_in()
    session.write(before := f"before-{versions.new}")
    name = session.upload(b"kept")
    upgrade(node, versions.by_setting)
    session.write(after := f"after-{versions.new}")
    assert node.attempt("hamgr app downgrade").returncode == 1
    command = confirmed_downgrade(node)
    print(node.run(command, UPGRADE_S))  # noqa: T201
    assert node.attempt(command).returncode == 1
    app.cluster.wait_healthy()
    assert {before, after} & session.records() == {before} and session.download(name) == b"kept"
    versions.assert_serving(versions.old)


@known_limitation("L498")
def test_command_that_migrates_the_database_in_use_fails_the_rehearsal(app: App) -> None:
    node, psql = app.holder("db"), "hamgr app run -- psql -XAtc"
    script = f"{psql} 'ALTER TABLE ticks ADD COLUMN IF NOT EXISTS early int'"
    node.write("/opt/notes/migrating", f"#!/bin/sh\n{script}\n", 0o755)
    try:
        output = upgrade(node, "--rehearse --install /opt/notes/migrating --revert true", status=1)
        assert "hamgr app restore --to" in output
        expect(node.attempt(f"{psql} 'SELECT early FROM ticks'").returncode, "nothing has changed")
    finally:
        node.run(f"{psql} 'ALTER TABLE ticks DROP COLUMN IF EXISTS early'")
