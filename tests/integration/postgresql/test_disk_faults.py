"""A hung or failing disk moves the primary, and a slow or shared one does not (rules R12, R13)."""

import logging
import signal
import time
from collections.abc import Iterator

import pytest

from hamgr.model.database.summary import LAST_FLUSH, WARNING
from tests.integration.install.cluster import problem_codes
from tests.integration.install.disks import Disk, LoopMount
from tests.integration.install.nodes import Node, wait_for
from tests.integration.postgresql.replication import wait_replicated
from tests.integration.postgresql.writer import Writer, by_former_primaries
from tests.soak.database import running
from tests.soak.postgresql import Postgresql

log = logging.getLogger(__name__)
pytestmark = [pytest.mark.nightly, pytest.mark.timeout(900)]
LONGER_THAN_TIMEOUT_S = 12


@pytest.fixture(scope="module")
def database() -> Iterator[Postgresql]:
    with running(Postgresql) as database:
        wait_replicated(database, [])
        yield database


@pytest.fixture
def writer(database: Postgresql) -> Iterator[Writer]:
    """A client. Afterwards, all members must have its commits without having been copied."""
    copies = [database.copies(node) for node in database.nodes]
    writer = database.write()
    # A primary moves only after the previous move has proved useful.
    wait_for(lambda: len(writer.commits()) >= 90, "commits")
    yield writer
    log.info("%s", database.journals())
    for node in database.nodes:
        for each in node.disks.values():
            each.repair()
    wait_writing(writer)
    writer.stop()
    log.info("longest gap between commits: %.1f s", writer.longest_gap_s())
    wait_replicated(database, writer.commits())
    assert by_former_primaries(writer.commits()) == []
    assert [database.copies(node) for node in database.nodes] == copies


def disk(node: Node) -> Disk:
    return node.disks[Postgresql.data_volume]


def wait_writing(writer: Writer) -> None:
    since = time.monotonic_ns()
    wait_for(lambda: writer.has_written_since(since), "an acknowledged write", within_s=60)


def test_hung_disk_moves_the_primary(database, writer):
    failed = database.holder()
    disk(failed).hang()
    hung_at = time.time()
    wait_for(lambda: database.member(failed).get("problem"), "the report")
    log.info("reported after %.1f s", time.time() - hung_at)
    wait_writing(writer)
    values = database.agent_status(failed)["service_details"]["crm"]["db"]["values"]
    assert values[LAST_FLUSH] <= hung_at + 2
    assert problem_codes(database.holder(other_than=failed))


def test_frozen_file_system_moves_the_primary(database, writer):
    data = disk(database.holder())
    with LoopMount(data.directory / "backing/disk.img", data.path).frozen():
        wait_writing(writer)


def test_slow_disk_and_shared_fault_move_nothing(database, writer):
    primary = database.holder()
    started = database.sql(primary, "SELECT pg_postmaster_start_time()")
    disk(primary).slow_down(1.0)
    time.sleep(LONGER_THAN_TIMEOUT_S)
    database.site.each(lambda node: disk(node).hang())
    time.sleep(LONGER_THAN_TIMEOUT_S)
    assert all(database.member(node)["problem"] for node in database.nodes)
    for node in (*database.others(primary), primary):
        disk(node).repair()
    wait_writing(writer)
    assert database.sql(primary, "SELECT pg_postmaster_start_time()") == started


def test_commits_that_always_wait_for_slow_replicas_are_reported(database, writer):
    primary, began = database.holder(), time.monotonic_ns()
    senders = primary.processes("^postgres: .*walsender")
    for _ in range(10):
        primary.signal(senders, signal.SIGSTOP)
        try:
            time.sleep(2)
            details = database.member(primary)["details"]
        finally:
            primary.signal(senders, signal.SIGCONT)
    assert writer.longest_gap_s(began) > 1
    assert WARNING in details
    wait_for(lambda: WARNING not in database.member(primary)["details"], "the end of the warning")
    assert database.holder() == primary


def test_primary_moves_if_all_its_disks_hang(database, writer):
    for each in database.holder().disks.values():
        each.hang()
    wait_writing(writer)


def test_failing_disk_moves_the_primary(database, writer):
    failed = database.holder()
    disk(failed).fail()
    try:
        wait_writing(writer)
    finally:
        failed.power_off()
        failed.power_on()
        failed.wait_booted()
