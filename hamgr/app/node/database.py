"""The job that creates an application's database and role, and has the application fill it.

It runs as root on the primary's node, and exists only while users cannot connect. A database counts
as unfinished while its marker role exists, and only such a database is ever dropped.
"""

import os
import pwd
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from msgspec import structs

from hamgr.adapters.process.masking import masked
from hamgr.admin.provision import files
from hamgr.app.node import shipped
from hamgr.app.node.generated import client_environment
from hamgr.app.node.setup import current_configuration
from hamgr.app.secrets import AppError, AppSecrets, secrets_key, unseal
from hamgr.config.apps.application import DATABASE_PASSWORD, Application
from hamgr.config.apps.table import POSTGRESQL, StoredAdoption
from hamgr.config.schema import Config

POOLER_WAIT_S = 120
_SESSION = "SET log_statement = none; SET log_min_error_statement = panic; SET search_path = '';"
"""With a schema in the path, the superuser could call a function that another role has created."""
_AS_ROLE = """
BEGIN READ WRITE;
SET check_function_bodies = off;
CREATE FUNCTION pg_temp.query() RETURNS SETOF text LANGUAGE sql SECURITY DEFINER AS $hamgr$
    SELECT (SELECT string_agg(coalesce(value, ''), '|') FROM json_each_text(row_to_json(result)))
    FROM ({statement}
    ) AS result
$hamgr$;
ALTER FUNCTION pg_temp.query() OWNER TO "{role}";
SET TRANSACTION READ ONLY;
RESET search_path;
SELECT * FROM pg_temp.query();
ROLLBACK;
"""
"""Unlike after SET ROLE, code in such a function cannot return to the session's user. The rollback
discards what it may have left for that user to run, such as a cursor or a deferred trigger."""
_READER = "hamgr_query"


class LocalServer:
    """The superuser's access to the server on this node. The methods raise AppError."""

    def __init__(self, app: Application, settings: Any) -> None:
        """`settings` are those of the database's service."""
        self._app = app
        self._settings = settings
        self._is_postgresql = app.product == POSTGRESQL
        self._name = app.database_name
        self.marker = f"hamgr_initializing_{self._name}"
        """A role for each database, because the next attempt may name one that has data."""

    def of_copy(self, directory: Path, port: int) -> "LocalServer":
        """Return the access to the server of a `Task` with `serves_app`."""
        place = (
            {"socket_directory": str(directory)}
            if self._is_postgresql
            else {"socket": f"{directory}/mysqld.sock"}
        )
        return LocalServer(self._app, structs.replace(self._settings, port=port, **place))

    def sql(self, script: str, database: str = "postgres") -> str:
        """Run statements, and return their rows. Neither a command line nor a log gets them.

        They must not use the application's tables, which can run its code; see `query`.
        """
        if not self._is_postgresql:
            return self._run(script, f"--user={self._settings.user}")
        return self._run(
            f"{_SESSION}\n{script}", f"--host={self._settings.socket_directory}", database
        )

    def query(self, statement: str, password: str) -> str:
        """Return the rows of a SELECT in an adopted database, with the application's privileges.

        `password` is that of the application's database user, or "" if that does not exist yet.
        """
        app = self._app
        statement = statement.rstrip("; \n")
        if not self._is_postgresql:
            account = f"{_READER}@localhost"
            password = os.urandom(16).hex()
            try:
                self.sql(
                    f"CREATE OR REPLACE USER {account} IDENTIFIED BY '{password}'; "
                    f"GRANT SELECT, EXECUTE ON {self._tables} TO {account};"
                )
                return self._run(statement, f"--user={_READER}", self._name, MYSQL_PWD=password)
            finally:
                self.sql(f"DROP USER IF EXISTS {account};")
        if self.sql("SELECT pg_is_in_recovery();") == "f":
            script = _AS_ROLE.format(statement=statement, role=app.adoption.login)
            return self.sql(script, self._name)
        if not password:
            raise AppError("this node has a replica of the database; use the node of the primary")
        login = (f"--host={app.nodes[app.adoption.node][0]}", f"--username={app.database_user}")
        return self._run(statement, *login, self._name, PGPASSWORD=password)

    @property
    def _tables(self) -> str:
        """The application's database in MariaDB's GRANT, in which "_" is a wildcard."""
        return "`" + self._name.replace("_", r"\_") + "`.*"

    def _run(self, script: str, *arguments: str, **environment: str) -> str:
        settings = self._settings
        if self._is_postgresql:
            client = ["psql", "-XAtqw", "--set=ON_ERROR_STOP=1", f"--port={settings.port}"]
        else:
            server = f"--socket={settings.socket}"
            client = ["mariadb", "--no-defaults", server, "--batch", "--skip-column-names"]
        identity = ("setpriv", "--reuid", settings.user, "--regid", settings.user, "--init-groups")
        result = subprocess.run(
            [*identity, *client, *arguments],
            env={"PATH": "/usr/local/bin:/usr/bin:/bin", **environment},
            input=script,
            capture_output=True,
            errors="replace",
            cwd="/",
            check=False,
        )
        if result.returncode:
            raise AppError(f"the database server refused a step: {' '.join(result.stderr.split())}")
        return result.stdout.strip()

    def with_tuning(self, adoption: StoredAdoption) -> StoredAdoption:
        """Return `adoption` with the server's limit of connections and the size of its cache."""
        if self._is_postgresql:
            connections = self.sql("SHOW max_connections;")
            cache = self.sql("SELECT pg_size_bytes(current_setting('shared_buffers'));")
        else:
            connections = self.sql("SELECT @@max_connections;")
            cache = self.sql("SELECT @@innodb_buffer_pool_size;")
        return structs.replace(
            adoption, max_connections=int(connections), cache_mib=int(cache) >> 20
        )

    def has_role(self, name: str) -> bool:
        """Return whether a role or an account exists."""
        rows = "pg_roles WHERE rolname" if self._is_postgresql else "mysql.user WHERE user"
        return bool(self.sql(f"SELECT 1 FROM {rows} = '{name}';"))

    def has_database(self) -> bool:
        """Return whether the application's database exists."""
        rows = "information_schema.schemata WHERE schema_name"
        rows = "pg_database WHERE datname" if self._is_postgresql else rows
        return bool(self.sql(f"SELECT 1 FROM {rows} = '{self._name}';"))

    def set_owner(self, password: str) -> None:
        """Create the application's role or account if necessary, and set its password."""
        user = self._app.database_user
        quoted = password.replace("'", "''")
        if self._is_postgresql:
            verb = "ALTER" if self.has_role(user) else "CREATE"
            # Ask for SCRAM explicitly, because an adopted server may default to MD5.
            method = "SET password_encryption = 'scram-sha-256';"
            self.sql(f"{method} {verb} ROLE \"{user}\" LOGIN PASSWORD '{quoted}';")
            return
        # Allow any host, because the nodes' addresses can change. The packet filter still admits
        # only the nodes.
        account = f"'{user}'@'%'"
        login = "IDENTIFIED BY '" + quoted.replace("\\", "\\\\") + "'"
        script = (
            f"CREATE USER IF NOT EXISTS {account} {login}; ALTER USER {account} {login}; "
            f"GRANT ALL ON {self._tables} TO {account};"
        )
        # Retry, because Galera refuses these statements while a backup holds its lock.
        _repeat(lambda: self.sql(script))

    def create_database(self) -> None:
        """Create the database anew, as unfinished."""
        needs = self._app.profile.database
        name = self._name
        if not self.has_role(self.marker):
            self.sql(f"CREATE ROLE {self.marker};")
        if not self._is_postgresql:
            collation = f" COLLATE '{needs.collation}'" if needs.collation else ""
            encoding = needs.encoding or "utf8mb4"
            self.sql(f"CREATE OR REPLACE DATABASE `{name}` CHARACTER SET {encoding}{collation};")
            return
        self.sql(
            f'DROP DATABASE IF EXISTS "{name}" WITH (FORCE);\n'
            f'CREATE DATABASE "{name}" TEMPLATE template0 '
            f"ENCODING '{needs.encoding or 'UTF8'}' LOCALE '{needs.collation or 'C.UTF-8'}';"
        )
        for extension in needs.extensions:
            create = f'CREATE EXTENSION IF NOT EXISTS "{extension}" CASCADE;'
            self.sql(f"RESET search_path; {create}", name)
        # Hand the database over only after creating the extensions: its owner could otherwise
        # prepare objects that an extension's script runs as the superuser.
        self.sql(f'ALTER DATABASE "{name}" OWNER TO "{self._app.database_user}";')


def initialize(app: Application, server: LocalServer, secrets: dict[str, str]) -> None:
    """Do what is missing for the first login. Existing data is kept. Raises AppError."""
    server.set_owner(secrets[DATABASE_PASSWORD])
    is_finished = server.has_database() and not server.has_role(server.marker)
    if not is_finished:
        show("creating the database")
        server.create_database()
    await_pooler(app, secrets[DATABASE_PASSWORD])
    if app.profile.directory and not app.image():
        # Run an empty command, only so that the launcher creates the directories.
        run_step(app, "true", "", secrets)
    if is_finished:
        show("kept the existing database")
        return
    for name in app.profile.directory:
        shipped.fill(app, Path(app.files), name)
    for step in app.profile.commands.initialize:
        run_step(app, step.run, step.stdin, secrets)
    server.sql(f"DROP ROLE {server.marker};")
    show("initialized the database")


def query_as_owner(app: Application, password: str, statement: str) -> str:
    """Return the rows of a statement that runs as the application's does. Raises AppError."""
    client = ["mariadb", "--no-defaults", "-sNr", f"--user={app.database_user}", app.database_name]
    client = ["psql", "-XAt", "--set=ON_ERROR_STOP=1"] if app.product == POSTGRESQL else client
    # Run the client as the application's user, not as root: the application could have taken the
    # database's port, and a false server can ask a client for its files.
    owner = pwd.getpwnam(app.user)
    result = subprocess.run(
        client,
        input=statement,
        env={"PATH": os.environ.get("PATH", os.defpath), **client_environment(app, password)},
        user=owner.pw_uid,
        group=owner.pw_gid,
        extra_groups=None if os.getuid() else [],
        start_new_session=True,
        cwd="/",
        capture_output=True,
        errors="surrogateescape",
        check=False,
    )
    if result.returncode:
        raise AppError(
            f"the application cannot use its database: {' '.join(result.stderr.split())}"
        )
    return result.stdout.strip()


def await_pooler(app: Application, password: str) -> None:
    """Wait, because a pooler rejects clients for a moment after a login has failed."""
    _repeat(lambda: query_as_owner(app, password, "SELECT 1;"))


def _repeat(action: Callable[[], object]) -> None:
    deadline = time.monotonic() + POOLER_WAIT_S
    while time.monotonic() < deadline:
        with suppress(AppError):
            action()
            return
        time.sleep(0.3)
    action()


def show(line: str) -> None:
    """Print a line of a job's progress."""
    sys.stdout.write(f"{line}\n")
    sys.stdout.flush()


def run_step(
    app: Application,
    command: str,
    stdin: str,
    secrets: dict[str, str],
    confined: Callable[[list[str]], list[str]] = list,
    progress: Callable[[str], None] = show,
) -> None:
    """Run a command of the profile, and report its output without secrets. Raises AppError.

    `confined` returns the command line that runs another one within a copy.
    """
    argv = app.argv(command)
    last = ""
    # Unlike a pipe of root, a file in memory can be opened as /dev/stdin by another user.
    with open(os.memfd_create("stdin"), "w+b") as text:
        text.write(app.render(stdin, "", secrets).encode())
        text.seek(0)
        with subprocess.Popen(
            confined(argv),
            stdin=text,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            errors="replace",
        ) as process:
            for line in filter(None, map(str.strip, process.stdout or ())):
                last = masked(line, tuple(secrets.values()))
                progress(last)
    if process.returncode:
        program = os.path.basename("".join(argv[2:3]))
        raise AppError(f"{program} exited with status {process.returncode}: {last}")


def read_application(name: str) -> tuple[Config, Application, AppSecrets]:
    """Return what this node's applied configuration has about an application. Raises AppError."""
    config, _ = current_configuration(Path(files.APPLIED).parent)
    if (app := config.applications.get(name)) is None:
        raise AppError(f"this node has no application {name}; see `hamgr status`")
    return config, app, unseal(app.state.secrets, secrets_key(config), name)


def main(name: str) -> None:
    """Initialize an application of the applied configuration. Exit with status 1 on failure."""
    try:
        config, app, secrets = read_application(name)
        if app.is_installed:
            raise AppError(f"{name} is not being installed; run `hamgr app install`")
        server = LocalServer(app, config.group[app.group("db")].service[0].settings)
        initialize(app, server, {each: secrets.value(each) for each in app.secret_names})
    except (AppError, OSError) as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main(sys.argv[1])
