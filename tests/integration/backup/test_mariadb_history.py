"""Mass deletions and wrong clocks, with one real Galera member, restic, and no agent."""

import time

import pytest

from hamgr.databases.mariadb.backup.archive import RESTORED
from hamgr.databases.mariadb.backup.rows import count_rows, count_table
from hamgr.databases.mariadb.session import MariadbStatementError
from hamgr.model.retention import ACCEPT_DELETION
from tests.integration.backup import mariadb_server
from tests.integration.backup.mariadb_server import Writer

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(900)]
writer = mariadb_server.writer


@pytest.mark.affected("Backups")
def test_deleted_rows_suspend_the_expiry_until_they_are_accepted(writer: Writer) -> None:
    assert not writer.back_up(0)
    writer.query("DELETE FROM crm.t WHERE n > 100")
    assert all(writer.back_up(day) for day in (1, 2, 3))
    assert writer.backups() == 4
    assert not writer.back_up(3, ACCEPT_DELETION)
    assert writer.backups() < 5


def test_restored_data_may_have_fewer_rows(writer: Writer) -> None:
    writer.back_up(0)
    writer.query("DELETE FROM crm.t")
    history = writer.archive.ancestry().history
    writer.query(f"INSERT hamgr.history VALUES ('{history}', '{RESTORED}0a:1')")
    assert not writer.back_up(0)


@pytest.mark.parametrize("wrong_day", [30, -30])
def test_wrong_clock_keeps_the_history_and_the_latest_rows(writer: Writer, wrong_day: int) -> None:
    writer.back_up(0)
    writer.back_up(0)
    writer.back_up(wrong_day)
    writer.query("INSERT crm.t VALUES (-1)")
    assert writer.restored_rows(None) == 2001
    writer.day = 0
    writer.query("INSERT crm.t VALUES (-2)")
    assert writer.restored_rows(None) == 2002
    writer.back_up(0)
    assert writer.backups() == 4
    writer.query("INSERT crm.t VALUES (-3)")
    target = int(time.time()) + 1
    time.sleep(1)
    writer.query("DELETE FROM crm.t")
    assert writer.restored_rows(target) == 2003


def test_counting_runs_no_function_of_the_application(writer: Writer) -> None:
    writer.query("CREATE TABLE crm.`odd%s``` (n int PRIMARY KEY)")
    writer.query(
        "CREATE FUNCTION crm.f() RETURNS int DETERMINISTIC SQL SECURITY INVOKER RETURN @ran := 1"
    )
    writer.query("CREATE SQL SECURITY INVOKER VIEW crm.v AS SELECT n FROM crm.t WHERE crm.f()")
    assert count_table(writer.session, "crm", "odd%s`") == 0
    assert count_rows(writer.settings) == {"crm": 2000}
    with pytest.raises(MariadbStatementError):
        count_table(writer.session, "crm", "v")
    assert writer.session.query("SELECT @ran") == [(None,)]
