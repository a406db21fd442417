"""A CRM from `hamgr app install` goes through ordinary events, and clients judge the result.

All tests share one installed cluster. Each begins and ends with a healthy one.
"""

import os
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from hamgr.config.revisions import split_header
from hamgr.model.types import SECOND
from hamgr.options.times import format_time
from tests.integration.acceptance.crm import DATA_VOLUME, Crm, installed_crm, wait_written
from tests.integration.app.products import TrytonSession
from tests.integration.install.nodes import wait_for
from tests.integration.operations.configuration_changes import FILE, history
from tests.integration.postgresql.writer import by_former_primaries
from tests.soak import health
from tests.soak.background import repeating
from tests.soak.backups import RESTORE_S, wrong_commits

pytestmark = [pytest.mark.ci, pytest.mark.timeout(2400)]

UNHEALTHY = ("degraded", "failed", "unknown")
MAILER = "/usr/local/bin/mailer"
MAIL_SERVICE = f"""
[[group.crm-jobs.service]]
name = "mail"
start = "{MAILER}"
stop = "/bin/true"
"""


@pytest.fixture(scope="module")
def installed() -> Iterator[Crm]:
    with installed_crm() as crm:
        yield crm


@pytest.fixture
def crm(installed: Crm) -> Iterator[Crm]:
    installed.site.heal()
    installed.cluster.wait_healthy()
    yield installed
    print(installed.cluster.journals())  # noqa: T201 - pytest shows this only for a failed test
    if target := os.environ.get("HAMGR_TEST_LOGS"):
        Path(target, "acceptance").mkdir(parents=True, exist_ok=True)
        for node in installed.nodes:
            Path(target, f"acceptance/{node}.log").write_text(node.journal())


@pytest.mark.ci("Applications", "driver:pgbouncer")
def test_switchover_fails_no_request(crm: Crm) -> None:
    former = crm.primary()
    with crm.judged() as staff, crm.open_transactions():
        former.run("hamgr switchover crm-db --yes")
        crm.primary(other_than=former)
    staff.assert_no_failure()


@pytest.mark.ci("Load balancing", "driver:haproxy")
def test_rolling_reboot_fails_no_request(crm: Crm) -> None:
    with crm.judged() as staff:
        for node in crm.nodes:
            node.reboot()
            crm.cluster.wait_healthy()
    staff.assert_no_failure()


@pytest.mark.ci("PostgreSQL", "Services", "Monitoring", "driver:postgresql", "driver:systemd")
def test_power_cut_loses_no_record_and_raises_an_alert(crm: Crm) -> None:
    node = crm.gather()
    with crm.writing(node) as client, crm.judged() as staff:
        wait_written(client)
        earlier = len(crm.alerts())
        node.power_off()
        staff.wait_served()
        wait_for(lambda: any(node.name in each for each in crm.alerts()[earlier:]), "an alert")
        assert all(health.cli_health(each) in UNHEALTHY for each in crm.cluster.others(node))
    assert crm.missing(client.commits()) == []


@pytest.mark.ci("One holder at a time", "PostgreSQL")
def test_partitioned_node_gives_up_the_address_and_the_primary(crm: Crm) -> None:
    node = crm.gather()
    with ExitStack() as stack, crm.judged() as staff:
        clients = {each: stack.enter_context(crm.writing(each)) for each in crm.nodes}
        wait_written(clients[node])
        crm.site.partition(node.name)  # The users and its own client still reach the node.
        wait_written(clients[crm.primary(other_than=node)])
        staff.wait_served()
        assert not node.has_address(crm.app.vip)
    commits = [commit for client in clients.values() for commit in client.commits()]
    assert crm.missing(commits) == [] and by_former_primaries(commits) == []


@pytest.mark.ci("PostgreSQL", "Monitoring")
def test_primary_with_a_hung_disk_is_replaced_and_never_called_healthy(crm: Crm) -> None:
    node, statements = crm.primary(), list[health.Statement]()
    others = crm.cluster.others(node)
    with crm.judged() as staff:
        node.disks[DATA_VOLUME].hang()
        try:
            with repeating(lambda: statements.extend(health.statements(others[0])), 2):
                crm.primary(other_than=node)
                staff.wait_served()
            assert all(health.cli_health(each) in UNHEALTHY for each in others)
        finally:
            node.repair_disks()
    saved = [int(r.ended * SECOND) for r in staff.requests if r.reference and not r.error]
    assert statements and not health.false_healthy(statements, saved, time.monotonic_ns())


@pytest.mark.ci("Safe changes")
def test_change_that_fails_is_rolled_back_without_a_failed_request(crm: Crm) -> None:
    node = crm.nodes[0]
    before = node.read(FILE)
    node.write("new.toml", before + MAIL_SERVICE)
    crm.site.each(lambda each: each.run(f"cp /bin/false {MAILER}"))
    with crm.judged() as staff:
        result = node.attempt("hamgr config apply new.toml --yes 2>&1", 400)
        assert result.returncode == 1, result.stdout
    assert [each["state"] for each in history(node)[-2:]] == ["failed", "current"]
    texts = {split_header(each.read(FILE)).document for each in crm.nodes}
    assert texts == {split_header(before).document}
    staff.assert_no_failure()


@pytest.mark.ci("Backups")
def test_restore_returns_deleted_records_and_no_later_ones(crm: Crm) -> None:
    user = crm.app.log_in()
    assert isinstance(user, TrytonSession)
    with crm.writing(crm.primary()) as client:
        wait_written(client)
        user.write("before the mistake")
        expected, target = user.records(), time.time()
        wait_written(client)
    user.call("party.party", "delete", user.call("party.party", "search", [], 0, None, None))
    user.write("after the mistake")
    assert user.records() == {"after the mistake"}

    restore = f"hamgr app restore --to {format_time(target)} --yes"
    crm.nodes[0].run(f"hamgr app backup --list; {restore}", RESTORE_S)
    assert crm.app.log_in().records() == expected
    crm.cluster.wait_healthy()
    assert wrong_commits(crm.rows(), client.commits(), target) == []


@pytest.mark.ci("PostgreSQL")
def test_cold_start_needs_no_operator_and_loses_no_record(crm: Crm) -> None:
    with crm.writing(crm.primary()) as client, crm.judged():
        wait_written(client)
        crm.site.power_off()
    assert crm.missing(client.commits()) == []
