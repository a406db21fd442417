"""The example CRM goes through an administrator's ordinary events, and clients judge the result.

All tests share one installed cluster. Each begins and ends with a healthy one.
"""

import os
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from hamgr.config.revisions import split_header
from hamgr.options.times import format_time
from tests.integration.acceptance.example_crm import CONFIGURATION, ExampleCrm
from tests.integration.install.cluster import VIP
from tests.integration.install.nodes import wait_for
from tests.integration.operations.configuration_changes import history, texts
from tests.integration.postgresql.users import Users, failures
from tests.soak import health, monitoring
from tests.soak.background import repeating
from tests.soak.backups import RESTORE_S, wrong_commits
from tests.soak.crm import WEB_VIP
from tests.soak.database import Options, running

pytestmark = [pytest.mark.ci, pytest.mark.timeout(2400)]

UNHEALTHY = ("degraded", "failed", "unknown")
MAILER = "/usr/local/bin/mailer"
MAIL_SERVICE = f"""
[[group.scheduler.service]]
name = "mail"
start = "{MAILER}"
stop = "/bin/true"
"""


@pytest.fixture(scope="module")
def installed() -> Iterator[ExampleCrm]:
    with running(ExampleCrm, Options(alerts=True)) as crm:
        yield crm


@pytest.fixture
def crm(installed: ExampleCrm) -> Iterator[ExampleCrm]:
    installed.site.heal()
    installed.wait_healthy()
    yield installed
    print(installed.journals())  # noqa: T201 - pytest shows this only for a failed test
    if target := os.environ.get("HAMGR_TEST_LOGS"):
        installed.save_journals(Path(target, "acceptance"))


def assert_no_failure(users: Users) -> None:
    failed = failures(users.requests)
    assert not failed, "\n".join(map(str, failed))


@pytest.mark.ci("driver:pgbouncer")
def test_switchover_fails_no_request(crm: ExampleCrm) -> None:
    former = crm.holder()
    with crm.judged() as users, crm.open_transactions():
        former.run("hamgr switchover crm --yes")
        crm.holder(other_than=former)
    assert_no_failure(users)


@pytest.mark.ci("Load balancing", "driver:haproxy")
def test_rolling_reboot_fails_no_request(crm: ExampleCrm) -> None:
    with crm.judged() as users:
        for node in crm.nodes:
            node.reboot()
            crm.wait_healthy()
    assert_no_failure(users)


@pytest.mark.ci("PostgreSQL", "Services", "Monitoring", "driver:postgresql", "driver:systemd")
def test_power_cut_loses_no_record_and_raises_an_alert(crm: ExampleCrm) -> None:
    node, alerts = crm.gather(), monitoring.receive_alerts(crm)
    with crm.judged() as users:
        earlier = len(alerts)
        node.power_off()
        users.wait_served()
        wait_for(lambda: any(node.name in each.title for each in alerts[earlier:]), "an alert")
        assert all(health.cli_health(each) in UNHEALTHY for each in crm.others(node))


@pytest.mark.ci("One holder at a time", "PostgreSQL")
def test_partitioned_node_gives_up_both_addresses(crm: ExampleCrm) -> None:
    node = crm.gather()
    with crm.single_holder(WEB_VIP), crm.judged() as users:
        # The clients still reach the node, and one writes to its own address.
        stray = crm.write(node.address)
        crm.wait_written(stray)
        crm.site.partition(node.name)
        crm.holder(other_than=node)
        users.wait_served()
        assert not node.has_address(VIP) and not node.has_address(WEB_VIP)
        stray.stop()
    assert crm.missing(crm.holder(), stray.commits()) == []


@pytest.mark.ci("PostgreSQL", "Monitoring")
def test_primary_with_a_hung_disk_is_replaced_and_never_called_healthy(crm: ExampleCrm) -> None:
    node, statements = crm.holder(), list[health.Statement]()
    client = crm.write()
    with crm.judged() as users:
        crm.wait_written(client)
        node.disks[crm.data_volume].hang()
        try:
            with repeating(lambda: statements.extend(health.statements(crm.others(node)[0])), 2):
                crm.holder(other_than=node)
                crm.wait_written(client)
            users.wait_served()
            assert all(health.cli_health(each) in UNHEALTHY for each in crm.others(node))
        finally:
            node.repair_disks()
    client.stop()
    acknowledged = [commit.acknowledged for commit in client.commits()]
    assert statements and not health.false_healthy(statements, acknowledged, time.monotonic_ns())


@pytest.mark.ci("Safe changes")
def test_change_that_fails_is_rolled_back_without_a_failed_request(crm: ExampleCrm) -> None:
    node = crm.nodes[0]
    before = node.read(CONFIGURATION)
    node.write("new.toml", before + MAIL_SERVICE)
    crm.site.each(lambda each: each.run(f"cp /bin/false {MAILER}"))
    with crm.judged() as users:
        result = node.attempt("hamgr config apply new.toml --yes 2>&1", 400)
        assert result.returncode == 1, result.stdout
    assert [each["state"] for each in history(node)[-2:]] == ["failed", "current"]
    assert texts(crm) == {split_header(before).document}
    assert_no_failure(users)


@pytest.mark.ci("Backups")
def test_restore_returns_deleted_records_and_no_later_ones(crm: ExampleCrm) -> None:
    api, client = crm.api(), crm.write()
    crm.wait_written(client)
    api.create_opportunity("before the mistake")
    expected, target = api.references(), time.time()
    crm.wait_written(client)
    client.stop()
    everything = api.call("sale.opportunity", "search", [], 0, None, None)
    for action in ("cancel", "delete"):  # Tryton deletes only a cancelled opportunity.
        api.call("sale.opportunity", action, everything)
    api.create_opportunity("after the mistake")
    assert api.references() == {"after the mistake"}

    crm.wait_recoverable()
    crm.nodes[0].run(f"hamgr database restore crm --to {format_time(target)} --yes", RESTORE_S)
    crm.wait_healthy()
    assert crm.api().references() == expected
    assert wrong_commits(crm.current_rows(), client.commits(), target) == []


@pytest.mark.ci("PostgreSQL")
def test_cold_start_needs_no_operator_and_loses_no_record(crm: ExampleCrm) -> None:
    with crm.judged():
        crm.site.power_off()
