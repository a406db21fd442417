"""An application's MariaDB server. `LocalServer` describes the methods."""

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Self

from msgspec.structs import replace

from hamgr.app.databases.server import REPORTING_CONNECTIONS, LocalServer, repeat_until_accepted
from hamgr.app.inventory import InventoryItem
from hamgr.app.secrets import AppError
from hamgr.config.apps import prerequisites
from hamgr.config.apps.application import Application
from hamgr.config.apps.table import StoredAdoption, StoredApp
from hamgr.databases.mariadb.schema_lock import schema_lock
from hamgr.databases.mariadb.settings import MariadbSettings

_READER = "hamgr_query"
_CHECKPOINTS_S = 10
_DISCONNECT_S = 15
_DATABASES = (
    "SELECT schema_name FROM information_schema.schemata WHERE schema_name NOT IN "
    "('mysql', 'sys', 'information_schema', 'performance_schema', 'hamgr');"
)
_WITHOUT_DEFINERS = (
    r"""mariadb-dump "$@" | sed -E '/^(\/\*!|CREATE )/s/DEFINER=`[^`]*`@`[^`]*`//'"""
)
"""A shell command that runs mariadb-dump and removes the DEFINER clauses from its output. In an
adopted database, these clauses name an account that will not exist where the dump is loaded."""
_LOGINS = (
    "SELECT DISTINCT user FROM mysql.user LEFT JOIN mysql.db USING (user) WHERE user NOT IN "
    "('', 'root', 'mysql', '{new}') "
    "AND IF('{given}' = '', '{database}' LIKE db AND mysql.db.insert_priv = 'Y', user = '{given}');"
)
_GRANTS = """
SELECT HEX(CONCAT('GRANT ', privilege, ' `', REPLACE(db, '`', '``'), '`.',
    IFNULL(CONCAT('`', REPLACE(name, '`', '``'), '`'), '*')))
FROM (
    SELECT grantee, CONCAT(privilege_type, ' ON') AS privilege, table_schema AS db, NULL AS name
        FROM information_schema.schema_privileges
    UNION SELECT grantee, CONCAT(privilege_type, ' ON'), table_schema, table_name
        FROM information_schema.table_privileges
        JOIN information_schema.tables USING (table_schema, table_name)
) AS granted
WHERE SUBSTRING_INDEX(grantee, '@', 1) = QUOTE('{old}') AND privilege <> 'USAGE ON'
AND ('mysql' NOT LIKE db OR name LIKE 'time_zone%');
"""
"""A query that returns "GRANT privilege ON object" for each database or table privilege of the
account `{old}`. It omits privileges on the database `mysql`, which would allow changing accounts,
but keeps those on the time zone tables. The rows are hexadecimal, because the client would
otherwise escape the backslashes in database name patterns."""
_LOCK_OTHERS = """
SELECT HEX(CONCAT('ALTER USER ', QUOTE(user), '@', QUOTE(host),
    IF(host = 'localhost' AND user IN ('root', '{system}'),
        ' IDENTIFIED VIA unix_socket;', ' ACCOUNT LOCK;')))
FROM mysql.user WHERE is_role = 'N' AND NOT (host = '%' AND user IN ('{owner}', '{reader}'));
"""
_REVIEW = {
    "triggers": "SELECT CONCAT(event_object_table, ': ', trigger_name) "
    "FROM information_schema.triggers WHERE trigger_schema <> 'sys'",
    "stored routines": "SELECT routine_name FROM information_schema.routines "
    "WHERE routine_schema NOT IN ('sys', 'mysql')",
    "scheduled events": "SELECT event_name FROM information_schema.events",
}
_OPEN_ACCOUNTS = (
    "SELECT CONCAT(user, '@', host) FROM mysql.user WHERE is_role = 'N' "
    "AND host NOT IN ('localhost', '127.0.0.1', '::1') AND authentication_string = '' "
    "AND plugin IN ('', 'mysql_native_password', 'mysql_old_password');"
)


class LocalMariadb(LocalServer):
    """Runs `mariadb` as the database's Unix user, who logs in as a superuser with no password."""

    system_user = "mysql"
    default_port = 3306
    review_queries = _REVIEW
    script_client = "mariadb"
    conflicting_unit = prerequisites.MARIADB_UNIT

    @staticmethod
    def newest_version() -> int:
        return 0

    @staticmethod
    def client_command(app: Application) -> list[str]:
        return [
            "mariadb",
            "--no-defaults",
            "-sNr",
            f"--user={app.database_user}",
            app.database_name,
        ]

    @staticmethod
    def dump_command(app: Application, host: str) -> list[str]:
        # Ignore `host` and connect through the local proxy, which is the only way to reach a
        # primary on another node. A dump needs a session of its own, and the proxy provides one.
        port = app.variables()["database.port"]
        login = ("--host=127.0.0.1", f"--port={port}", f"--user={app.database_user}")
        contents = ("--single-transaction", "--routines", "--events", "--no-tablespaces")
        encoding = ("--hex-blob", "--default-character-set=utf8mb4", "--max-allowed-packet=1G")
        shell = ("bash", "-o", "pipefail", "-c", _WITHOUT_DEFINERS, "bash")
        return [*shell, "--no-defaults", *login, *contents, *encoding, app.database_name]

    @staticmethod
    def creation_script(app: Application, password: str, query: Callable[[str], str]) -> str:
        quoted = password.replace("'", "''").replace("\\", "\\\\")
        name = f"`{app.database_name}`"
        return (
            f"CREATE DATABASE {name} COLLATE {query('SELECT @@collation_database;')};\n"
            f"GRANT ALL ON {name}.* TO '{app.database_user}'@'%' IDENTIFIED BY '{quoted}';\n"
        )

    @staticmethod
    def client_environment(app: Application, password: str) -> dict[str, str]:
        port = str(app.variables()["database.port"])
        return {
            "MYSQL_HOST": "127.0.0.1",
            "MYSQL_TCP_PORT": port,
            "MYSQL_PWD": password,
            "MYSQL_HOME": app.directory,
        }

    @staticmethod
    def with_packaged_server(app: Application) -> StoredApp:
        adoption = replace(app.adoption, product=app.product, port=MariadbSettings().port)
        return replace(app.state, adoption=adoption)

    @classmethod
    def packaged(cls, app: Application) -> Self:
        return cls(app, MariadbSettings())

    def of_copy(self, directory: Path, port: int) -> Self:
        settings = replace(self.settings, port=port, socket=f"{directory}/mysqld.sock")
        return type(self)(self._app, settings)

    @contextmanager
    def changing_schema(self) -> Iterator[None]:
        with schema_lock(Path(self.settings.data_directory)):
            # A backup that has given way keeps its lock in the server until that notices the end of
            # the session. Limit the wait, because a state transfer holds the same lock.
            with suppress(AppError):
                self.sql(
                    f"SET lock_wait_timeout = {_DISCONNECT_S}; "
                    "BACKUP STAGE START; BACKUP STAGE END;"
                )
            yield

    def required_directories(self) -> list[str]:
        directories = [self.settings.data_directory]
        # A backup is written to this directory before it is uploaded.
        if place := self._app.database_backup.get("drill_directory"):
            directories.append(str(place))
        return directories

    def sql(self, script: str) -> str:
        return self._run(script, f"--user={self.settings.user}")

    def query(self, statement: str, password: str) -> str:
        account = f"{_READER}@localhost"
        password = os.urandom(16).hex()
        try:
            self.sql(
                f"CREATE OR REPLACE USER {account} IDENTIFIED BY '{password}'; "
                f"GRANT SELECT, EXECUTE ON {self._tables} TO {account};"
            )
            return self._run(
                statement, f"--user={_READER}", self._name, environment={"MYSQL_PWD": password}
            )
        finally:
            self.sql(f"DROP USER IF EXISTS {account};")

    def with_tuning(self, adoption: StoredAdoption) -> StoredAdoption:
        connections = self.sql("SELECT @@max_connections;")
        cache = self.sql("SELECT @@innodb_buffer_pool_size;")
        return replace(adoption, max_connections=int(connections), cache_mib=int(cache) >> 20)

    def prepare_restart(self) -> None:
        # Ignore an error, because only recent releases have the variable. The server repeats the
        # checkpoint while clients write, and tests the time limit only between two of them.
        with suppress(AppError):
            self.sql(
                f"SET max_statement_time = {_CHECKPOINTS_S}; "
                "SET GLOBAL innodb_log_checkpoint_now = ON;"
            )

    def undo_adoption(self) -> None:
        """Do nothing: hamgr configures MariaDB on its command line, so no file needs restoring."""

    def packaged_unit(self) -> str:
        return prerequisites.MARIADB_UNIT

    def has_role(self, name: str) -> bool:
        return bool(self.sql(f"SELECT 1 FROM mysql.user WHERE user = '{name}';"))

    def has_database(self) -> bool:
        query = f"SELECT 1 FROM information_schema.schemata WHERE schema_name = '{self._name}';"
        return bool(self.sql(query))

    def set_owner(self, password: str) -> None:
        user = self._app.database_user
        quoted = password.replace("'", "''")
        # Allow any host, because the nodes' addresses can change. The packet filter still admits
        # only the nodes.
        account = f"'{user}'@'%'"
        login = "IDENTIFIED BY '" + quoted.replace("\\", "\\\\") + "'"
        script = (
            f"CREATE USER IF NOT EXISTS {account} {login}; "
            f"ALTER USER {account} {login} ACCOUNT UNLOCK; "
            f"GRANT ALL ON {self._tables} TO {account};"
        )
        # Retry, because Galera refuses these statements while a backup holds its lock.
        repeat_until_accepted(lambda: self.sql(script))

    def create_database(self) -> None:
        needs = self._app.profile.database
        name = self._name
        collation = f" COLLATE '{needs.collation}'" if needs.collation else ""
        encoding = needs.encoding or "utf8mb4"
        self.sql(f"CREATE OR REPLACE DATABASE `{name}` CHARACTER SET {encoding}{collation};")

    def database_names(self) -> list[str]:
        return self.sql(_DATABASES).splitlines()

    def logins(self, database: str, given: str, new: str) -> list[str]:
        return self.sql(_LOGINS.format(given=given, database=database, new=new)).splitlines()

    def inherit_login(self, old: str) -> None:
        adoption = self._app.adoption
        account = f"'{self._app.database_user}'@'%'"
        # `old` is the account that the application used before the adoption. Copy its grants on all
        # databases, not only the application's. A plugin such as CiviCRM can have a second
        # database, and reads MariaDB's time zone tables.
        rows = self.sql(_GRANTS.format(old=old)).split()
        script = [f"{bytes.fromhex(row).decode()} TO {account};" for row in rows]
        # Never grant READ_ONLY ADMIN, which would let the application write to a replica.
        names = ", ".join(each for each in adoption.privileges if each != "READ_ONLY ADMIN")
        if names and adoption.keeps_privileges:
            script.append(f"GRANT {names} ON *.* TO {account};")
        elif names:  # An earlier attempt may have granted these privileges, so revoke them.
            script.append(f"REVOKE {names} ON *.* FROM {account};")
        repeat_until_accepted(lambda: self.sql("\n".join(script)))

    def inventory(self, adoption: StoredAdoption) -> tuple[StoredAdoption, list[InventoryItem]]:
        from hamgr.app.databases import mariadb_inventory

        found, items = mariadb_inventory.inventory(self.sql, self.settings, adoption)
        if self._app.database_backup:
            data = Path(self.settings.data_directory)
            place = Path(str(self._app.database_backup.get("drill_directory", data)))
            items += mariadb_inventory.backup_items(data, place)
        return found, items

    def set_privileges(self, *, are_withdrawn: bool) -> None:
        """Do nothing: in MariaDB, `inherit_login` has already limited the privileges.

        The account that hamgr creates for the application has its own grants. It does not depend on
        the account that was used before the adoption.
        """

    def open_reporting(self, password: str) -> None:
        if accounts := ", ".join(self.sql(_OPEN_ACCOUNTS).split()):
            raise AppError(
                f"the reporting networks could log in without a password as {accounts}",
                "set passwords, or drop those accounts",
            )
        account = f"'{self._app.reporting_user}'@'%'"
        script = (
            f"CREATE OR REPLACE USER {account} IDENTIFIED BY '{password}' REQUIRE SSL "
            f"WITH MAX_USER_CONNECTIONS {REPORTING_CONNECTIONS}; "
            f"GRANT SELECT, SHOW VIEW ON {self._tables} TO {account};"
        )
        repeat_until_accepted(lambda: self.sql(script))

    def set_lock(self, login: str, *, is_locked: bool) -> None:
        verb = "LOCK" if is_locked else "UNLOCK"
        change = self.sql(
            f"SELECT CONCAT('ALTER USER ', QUOTE(user), '@', QUOTE(host), ' ACCOUNT {verb};') "
            f"FROM mysql.user WHERE user = '{login}';"
        )
        end = self._termination(login)
        repeat_until_accepted(lambda: self.sql(f"{change}\n{end if is_locked else ''}"))

    def lock_other_logins(self) -> None:
        app = self._app
        query = _LOCK_OTHERS.format(
            system=self.settings.user, owner=app.database_user, reader=app.reporting_user
        )
        changes = (bytes.fromhex(row).decode() for row in self.sql(query).split())
        # Reset sql_mode first. The statements contain names that QUOTE has escaped with
        # backslashes, and the mode NO_BACKSLASH_ESCAPES would make the server misread them.
        script = "\n".join(("SET NAMES utf8mb4, sql_mode = '';", *changes))
        repeat_until_accepted(lambda: self.sql(script))

    def _socket_file(self) -> str:
        return str(self.settings.socket)

    def _has_password(self, password: str) -> bool:
        query = (
            f"SELECT 1 FROM mysql.user WHERE user = '{self._app.database_user}' AND host = '%' "
            f"AND BINARY authentication_string = PASSWORD(X'{password.encode().hex()}');"
        )
        return bool(self.sql(query))

    def _termination(self, login: str) -> str:
        return f"KILL USER '{login}';"

    def _local_client(self) -> list[str]:
        server = f"--socket={self.settings.socket}"
        return ["mariadb", "--no-defaults", server, "--batch", "--skip-column-names"]

    @property
    def _tables(self) -> str:
        """The GRANT pattern for all of the application's tables, with the wildcard "_" escaped."""
        return "`" + self._name.replace("_", r"\_") + "`.*"
