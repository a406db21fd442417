"""InnoDB's recovery after a power cut, in Debian's own server (rule M32).

A checkpoint first flushes the data files, and then asks which pages have been written. It thus
covers a write that completes in between, although nothing has made that durable. If the write was
the first to a preallocated extent, ext4 returns zeros for the page after a power cut.
"""

import time
from collections.abc import Iterator

import pytest

from hamgr.databases.mariadb.directory import DataDirectory
from tests.integration.install.nodes import Node, fresh_nodes
from tests.integration.install.tracing import traced
from tests.integration.mariadb.cluster import Galera

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(1800)]

POWER_CUTS = 20
"""With the delays below, at least every fourth one has damaged an unprotected table."""
ROWS = 1000
DATA = Galera.data_volume
OPTIONS = """[mariadbd]
innodb_use_native_aio = 0
innodb_io_capacity = 100
innodb_adaptive_flushing = 0
"""
"""Pages are written at a steady rate, with system calls that strace can delay."""
DELAYS = ("--inject=pwrite64:delay_enter=5ms", "--inject=fdatasync:delay_exit=700ms")


@pytest.fixture
def node() -> Iterator[Node]:
    with fresh_nodes(1, Galera.packages, {DATA: 1024}) as site:
        [node] = site.nodes
        node.write("/etc/mysql/mariadb.conf.d/99-test.cnf", OPTIONS)
        node.run("systemctl stop mariadb")
        # Write the whole redo log once, as any server that has worked for a while has. Until then,
        # each commit also commits the file system's journal, which makes the pages durable.
        redo_log = node.file(f"{DATA}/ib_logfile0")
        redo_log.write_bytes(redo_log.read_bytes())
        node.run("systemctl start mariadb")
        query(node, "CREATE DATABASE crm")
        node.flush()
        yield node


def query(node: Node, statements: str) -> str:
    return node.run(f'mariadb --skip-column-names --execute="{statements}"').strip()


def await_checkpoint(node: Node) -> None:
    """Return after the next checkpoint, or if the server has nothing more to write."""
    statement = "SHOW GLOBAL STATUS LIKE 'Innodb_lsn_last_checkpoint'"
    before = query(node, statement)
    deadline = time.monotonic() + 3
    while query(node, statement) == before and time.monotonic() < deadline:
        time.sleep(0.02)


def survives_power_cut(node: Node) -> bool:
    """Fill a table, cut the power just after a checkpoint, and return whether it is intact."""
    rows = f"SELECT seq, REPEAT('x', 20000) FROM crm.seq_1_to_{ROWS}"
    query(node, "CREATE OR REPLACE TABLE crm.t (i int PRIMARY KEY, content text)")
    query(node, f"INSERT INTO crm.t {rows}")
    [pid] = node.processes(Galera.server_pattern)
    options = ("--follow-forks", "--quiet=all", "--output=/dev/null", *DELAYS)
    with traced([pid], *options, f"--trace-path={DATA}/crm/t.ibd"):
        limits = "innodb_max_dirty_pages_pct_lwm=0.001, innodb_max_dirty_pages_pct=10"
        query(node, f"SET GLOBAL {limits}")
        for _ in range(3):
            await_checkpoint(node)
    node.power_off()
    node.site.heal()
    if node.attempt("systemctl start mariadb").returncode:
        assert "corrupted page" in node.journal("-u", "mariadb")
        return False
    complete = "SELECT count(*) FROM crm.t WHERE content = REPEAT('x', 20000)"
    return query(node, complete) == str(ROWS)


def test_power_cuts_damage_a_table_without_the_attribute(node: Node):
    """If this fails with a later MariaDB, that version may no longer need the rule."""
    assert not all(survives_power_cut(node) for _ in range(3 * POWER_CUTS))


def test_synchronous_table_survives_power_cuts(node: Node):
    DataDirectory(node.file(DATA)).make_tablespaces_synchronous()
    for _ in range(POWER_CUTS):
        assert survives_power_cut(node)
