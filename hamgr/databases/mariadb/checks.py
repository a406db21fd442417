"""Finds missing programs, and the tables and settings that Galera does not replicate safely.

Source: "MariaDB Galera Cluster - Known Limitations" in the MariaDB documentation.
"""

import os
import pwd
import shutil
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

from hamgr import programs
from hamgr.databases.mariadb.settings import MariadbSettings
from hamgr.databases.runtime.inspection import Obstacle

Query = Callable[[str], Sequence[Sequence[Any]]]
Check = tuple[str, str, str]
"""A query for the names of the affected objects, a message, and a remedy."""

INSTALLER = "mariadb-install-db"
EVENTS = "SELECT CONCAT(db, '.', name) FROM mysql.event WHERE status <> 'DISABLED'"
LIBRARIES = (
    "SELECT CONCAT(@@plugin_dir, '/', dl) "
    "FROM (SELECT dl FROM mysql.plugin UNION SELECT dl FROM mysql.func) AS used"
)
HAS_DATA = """
SELECT schema_name FROM information_schema.schemata
WHERE schema_name NOT IN ('mysql', 'sys', 'information_schema', 'performance_schema')
  AND LEFT(schema_name, 9) <> '#mysql50#' -- other directories, such as lost+found
UNION ALL SELECT 1 FROM mysql.global_priv
WHERE user NOT IN ('root', 'mariadb.sys', 'debian-sys-maint', 'PUBLIC', '', %s)
"""
_PACKAGES = {
    INSTALLER: "mariadb-server",
    "mariadb-backup": "mariadb-backup",
    "socat": "socat",
    "openssl": "openssl",
}
_CLIENT_TIMEOUT_S = 20
_SHOWN_MAX = 5
_TABLES = """
SELECT CONCAT(table_schema, '.', table_name) FROM information_schema.tables
WHERE table_type IN ('BASE TABLE', 'SYSTEM VERSIONED')
  AND table_schema NOT IN ('mysql', 'sys', 'performance_schema', 'information_schema')
"""
_VARIABLES = "SELECT LOWER(variable_name) FROM information_schema.global_variables WHERE"
OTHER_ENGINES: Check = (
    f"{_TABLES} AND engine NOT IN ('InnoDB', 'MEMORY')",
    "Galera refuses or loses some writes to tables that do not use InnoDB",
    "run ALTER TABLE ... ENGINE = InnoDB",
)
LOCAL_ACCOUNTS: Check = (
    "SELECT user FROM mysql.global_priv "
    "WHERE user NOT IN ('', 'root', 'mariadb.sys', 'debian-sys-maint', '{user}') "
    "GROUP BY user HAVING MIN(host IN ('localhost', '127.0.0.1', '::1'))",
    "some accounts exist only for localhost, and cannot connect through a VIP or proxy",
    "if an application uses one, create it for the application's addresses too",
)
HAZARDS: tuple[Check, ...] = (
    (
        f"{_TABLES} AND engine = 'MEMORY'",
        "the rows of MEMORY tables are not replicated",
        "run ALTER TABLE ... ENGINE = InnoDB",
    ),
    (
        f"{_TABLES} AND (table_schema, table_name) NOT IN (SELECT table_schema, table_name "
        "FROM information_schema.columns WHERE column_key = 'PRI')",
        "changes to tables without a primary key can stall the replicas",
        "add a primary key",
    ),
    (
        "SELECT grantee FROM information_schema.user_privileges "
        "WHERE privilege_type = 'READ_ONLY ADMIN' "
        "AND grantee NOT RLIKE '^.(root|debian-sys-maint|{user}).@.localhost.$'",
        "some accounts can also write to the replicas",
        "revoke READ_ONLY ADMIN from them",
    ),
    (
        EVENTS,
        "scheduled events do not run",
        "replace them with jobs of the group",
    ),
    (
        f"{_VARIABLES} (variable_name RLIKE '^(replicate|binlog)_(wild_)?(do|ignore)_' "
        "AND variable_value <> '') OR (variable_name, variable_value) IN "
        "(('wsrep_osu_method', 'RSU'), ('innodb_doublewrite', 'OFF'), "
        "('wsrep_certify_nonpk', 'OFF')) "
        "OR (variable_name = 'default_storage_engine' AND variable_value <> 'InnoDB')",
        "some settings can make the members' data differ",
        "return them to their defaults",
    ),
    (
        "SELECT 'XA START' FROM information_schema.global_status "
        "WHERE variable_name = 'com_xa_start' AND variable_value > 0",
        "clients have used statements that Galera refuses",
        "turn off distributed transactions in the application",
    ),
)


def missing_programs() -> Iterator[Obstacle]:
    """Yield each program that a member needs to create or copy its data, and lacks."""
    for program, package in _PACKAGES.items():
        if not shutil.which(program):
            yield Obstacle("driver", f"{program} is missing", f"install the package {package}")


def unsynchronized(path: Path) -> Obstacle:
    """Return the finding for data that cannot get the attribute of rule M32."""
    message = f"{path} does not accept `chattr +S`, so a power cut can damage a growing table"
    return Obstacle("data_directory", message, "move the data to ext4 or XFS")


def external_table(name: str) -> Obstacle:
    """Return the finding for a table with `DATA DIRECTORY`."""
    message = f"the table {name} is outside the data directory, where a power cut can damage it"
    remedy = "copy its rows to a table without DATA DIRECTORY, and replace it with that"
    return Obstacle("driver", message, remedy)


def missing_for_arbitrator(settings: MariadbSettings) -> Iterator[Obstacle]:
    """Yield what the arbitrator needs, and this machine lacks."""
    if not shutil.which("garbd"):
        yield Obstacle("driver", "garbd is missing", "install the package galera-arbitrator-4")
    name = settings.user
    try:
        pwd.getpwnam(name)
    except KeyError:
        yield Obstacle("user", f"the user {name} does not exist", f"run `useradd --system {name}`")


def findings(settings: MariadbSettings, query: Query, *checks: Check) -> Iterator[Obstacle]:
    """Yield a finding for each check whose query has rows. Raises the errors of `query`."""
    for statement, message, remedy in checks:
        if names := sorted(row[0] for row in query(statement.format(user=settings.user))):
            more = f" and {len(names) - _SHOWN_MAX} more" if len(names) > _SHOWN_MAX else ""
            yield Obstacle("driver", f"{message}: {', '.join(names[:_SHOWN_MAX])}{more}", remedy)


def query_as_user(settings: MariadbSettings, statement: str) -> list[list[str]]:
    """Run a query as the server's user, because root may have no account. Raises OSError."""
    login = f"--socket={settings.socket}", f"--user={settings.user}"
    try:
        result = programs.run(
            ["mariadb", "--no-defaults", *login, "--batch", "--skip-column-names"],
            input=f"SET wsrep_on = OFF; {statement}",
            environment={"PATH": os.environ.get("PATH", os.defpath)},
            user=settings.user,
            new_session=True,
            limit_s=_CLIENT_TIMEOUT_S,
        )
    except programs.TimedOut:
        raise OSError(f"the server did not answer in {_CLIENT_TIMEOUT_S} s") from None
    if result.status:
        raise OSError(result.stderr.strip().rpartition("\n")[2])
    return [line.split("\t") for line in result.stdout.splitlines()]
