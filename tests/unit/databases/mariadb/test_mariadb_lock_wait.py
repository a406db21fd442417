"""Only a schema change that does nothing but wait for a lock counts towards a kill (rule M33)."""

from itertools import count

import pytest

from hamgr.databases.mariadb import lock_wait
from hamgr.databases.mariadb.lock_wait import SchemaLockWait
from hamgr.databases.mariadb.session import ListedThread

pytestmark = pytest.mark.quick

LOCKED = "Waiting for table metadata lock"
WAITING = ListedThread(7, "crm", "", 0, LOCKED, "ALTER TABLE contact ADD note text")
LOADING = ListedThread(8, "root", "", 0, "Freeing items", "INSERT INTO contact VALUES (1)")
QUEUED = ListedThread(9, "crm", "", 0, "Waiting to execute in isolation", "DROP TABLE mail")
COPYING = ListedThread(6, "crm", "", 0, "copy to tmp table", "ALTER TABLE contact FORCE")


@pytest.fixture
def wait(monkeypatch: pytest.MonkeyPatch) -> SchemaLockWait:
    """An instance whose observations are a second apart."""
    seconds = count()
    monkeypatch.setattr(lock_wait, "time", type("Time", (), {"monotonic": seconds.__next__}))
    return SchemaLockWait()


@pytest.mark.parametrize(
    ("threads", "seconds"),
    [
        pytest.param([WAITING, LOADING], 9, id="deadlock"),
        pytest.param([WAITING, LOADING, QUEUED], 9, id="further schema change"),
        pytest.param([COPYING, WAITING], 0, id="long migration"),
        pytest.param([LOADING._replace(state=LOCKED)], 0, id="no schema change"),
    ],
)
def test_length_of_the_wait(wait: SchemaLockWait, threads: list[ListedThread], seconds: int):
    for _ in range(10):
        wait.observe(threads, committed=5)
    assert wait.seconds == seconds


def test_wait_does_not_count_while_clients_commit(wait: SchemaLockWait):
    for committed in range(10):
        wait.observe([WAITING], committed)
    assert wait.seconds == 0
