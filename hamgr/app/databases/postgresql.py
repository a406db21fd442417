"""An application's PostgreSQL server. `LocalServer` describes the methods."""

import base64
import hashlib
import hmac
import re
import shlex
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Self

from msgspec.structs import replace

from hamgr.app.databases import postgresql_extensions, postgresql_inventory
from hamgr.app.databases.server import (
    REPORTING_CONNECTIONS,
    REPORTING_IDLE_S,
    SQL_S,
    LocalServer,
    repeat_until_accepted,
)
from hamgr.app.inventory import InventoryItem
from hamgr.app.secrets import AppError
from hamgr.config.apps import prerequisites
from hamgr.config.apps.application import Application
from hamgr.config.apps.table import StoredAdoption, StoredApp
from hamgr.databases.postgresql import layout
from hamgr.databases.postgresql.configuration import REPLICATION_USER
from hamgr.databases.postgresql.settings import PostgresqlSettings

_CHECKPOINT_S = 3600.0
_SESSION = "SET log_statement = none; SET log_min_error_statement = panic; SET search_path = '';"
"""The SQL that precedes each superuser script. It turns off the logging of statements, which can
contain passwords. It also empties the search path, so that the superuser cannot accidentally call a
function that another role has created."""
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
"""A script that runs a query with only the privileges of the application's role. The query can
execute untrusted code, for example through a view. SET ROLE would let that code regain superuser
rights with RESET ROLE, so the script uses a SECURITY DEFINER function. The rollback discards
anything that the code has left to run later, such as a trigger."""
_DATABASES = "SELECT datname FROM pg_database WHERE NOT datistemplate AND datname <> 'postgres';"
_CREATION = r"""
SELECT pg_catalog.format(
    E'CREATE DATABASE %I OWNER %I TEMPLATE template0 '
    'ENCODING %L LC_COLLATE %L LC_CTYPE %L;\n\\c %1$I',
    datname, session_user, pg_catalog.pg_encoding_to_char(encoding), datcollate, datctype)
FROM pg_catalog.pg_database WHERE datname = pg_catalog.current_database();
SELECT pg_catalog.format('CREATE SCHEMA IF NOT EXISTS %I AUTHORIZATION %I;', nspname, session_user)
FROM pg_catalog.pg_namespace
WHERE nspname !~ '^pg_' AND oid IN (SELECT extnamespace FROM pg_catalog.pg_extension);
SELECT pg_catalog.format('CREATE EXTENSION IF NOT EXISTS %I SCHEMA %s CASCADE;',
    extname, extnamespace::pg_catalog.regnamespace)
FROM pg_catalog.pg_extension ORDER BY oid;
SELECT pg_catalog.format(
    'UPDATE pg_proc SET provolatile = %L, proparallel = %L, procost = %L, '
    'proconfig = coalesce(%L, proconfig) '
    'WHERE proname = %L AND (pg_identify_object(tableoid, oid, 0)).identity = %L;',
    provolatile, proparallel, procost, proconfig,
    proname, (pg_catalog.pg_identify_object(classid, objid, 0)).identity)
FROM pg_catalog.pg_proc JOIN pg_catalog.pg_depend ON classid = pg_proc.tableoid AND objid = oid
WHERE deptype = 'e' ORDER BY oid;
"""
"""Queries whose rows are the superuser's script that creates the database and its extensions.

pg_dump omits changes to an extension's functions, although an index can depend on one, such as
IMMUTABLE or a search_path. The catalog does not record what was changed, so the script sets the
attributes of all these functions. Unlike ALTER FUNCTION, UPDATE skips a function that the target's
version of the extension lacks. No function body is copied: the application can add its own function
to an extension, and the superuser would become its owner."""
_KEEP_SCHEMAS = "sed '1,/^CREATE [^S]/ s/^CREATE SCHEMA /&IF NOT EXISTS /'"
"""A filter that lets a dump load although `_CREATION` has created the schemas of the extensions.
pg_dump writes the schemas first. The range ends before any function body or row of data."""
_LOGINS = (
    "SELECT rolname FROM pg_roles WHERE rolcanlogin AND oid >= 16384 AND (rolname = "
    "'{given}' OR '{given}' = '' AND oid = (SELECT datdba FROM pg_database "
    "WHERE datname = '{database}'));"
)
_COPY_SETTINGS = """
DO $$ DECLARE setting record; BEGIN
    FOR setting IN SELECT option_name, option_value
        FROM pg_db_role_setting LEFT JOIN pg_database ON oid = setdatabase,
            pg_options_to_table(setconfig)
        WHERE pg_get_userbyid(setrole) = '{old}' AND (setdatabase = 0 OR datname = '{database}')
        ORDER BY setdatabase
    LOOP
        PERFORM pg_catalog.set_config(setting.option_name, setting.option_value, true);
        EXECUTE pg_catalog.format('ALTER ROLE "{new}" SET %I FROM CURRENT', setting.option_name);
    END LOOP;
END $$;
"""
"""A script that copies the settings of the role `{old}` to the role `{new}`. Each setting briefly
applies to the superuser's session, where a malicious search_path or client_encoding could run an
attacker's code. The loop therefore uses schema-qualified functions, and sends no value to psql."""
_GRANT_IN_SCHEMAS = """
DO $$ DECLARE found name; BEGIN
    FOR found IN SELECT nspname FROM pg_namespace WHERE nspname !~ '^(pg_|information_schema$)' LOOP
        EXECUTE format('GRANT {on_schemas} ON SCHEMA %I TO "{role}"', found);
        EXECUTE format('GRANT {on_tables} ON ALL TABLES IN SCHEMA %I TO "{role}"', found);
        EXECUTE format('GRANT {on_tables} ON ALL SEQUENCES IN SCHEMA %I TO "{role}"', found);
    END LOOP;
END $$;
"""
"""A script that grants `role` privileges on all schemas, tables and sequences except the system's.
Granting the built-in role pg_read_all_data would be simpler, but would also expose the password
hashes of all roles."""
_REVIEW = {
    # Name the schema, because the application's own search_path could hide the catalog.
    "triggers": "SELECT tgname FROM pg_catalog.pg_trigger WHERE NOT tgisinternal "
    "UNION ALL SELECT evtname FROM pg_catalog.pg_event_trigger",
    # The objects of initdb have IDs below 16384.
    "stored routines": "SELECT proname FROM pg_catalog.pg_proc WHERE oid >= 16384 "
    "AND oid NOT IN (SELECT objid FROM pg_catalog.pg_depend WHERE deptype = 'e')",
    "extensions": "SELECT extname FROM pg_catalog.pg_extension",
    "settings of roles and databases": "SELECT split_part(unnest(setconfig), '=', 1) "
    "FROM pg_catalog.pg_db_role_setting",
}
_ALTERED_SETTINGS = (
    "SELECT name || ' = ' || setting FROM pg_file_settings "
    "WHERE sourcefile LIKE '%/postgresql.auto.conf';"
)
_LOCK_OTHERS = r"""
ALTER ROLE SESSION_USER PASSWORD NULL;
SELECT format('ALTER ROLE %I NOLOGIN PASSWORD NULL', rolname) FROM pg_roles
WHERE rolcanlogin AND rolname NOT IN (session_user, {kept}) \gexec
"""
_REPORTING = """
SET password_encryption = 'scram-sha-256';
{verb} ROLE "{role}" LOGIN CONNECTION LIMIT {connections} PASSWORD '{password}';
ALTER ROLE "{role}" SET default_transaction_read_only = on;
ALTER ROLE "{role}" SET idle_in_transaction_session_timeout = '{idle_s}s';
ALTER ROLE "{role}" SET temp_file_limit = '{temporary_mib}MB';
GRANT CONNECT ON DATABASE "{database}" TO "{role}";
ALTER DEFAULT PRIVILEGES FOR ROLE "{owner}" GRANT SELECT ON TABLES TO "{role}";
ALTER DEFAULT PRIVILEGES FOR ROLE "{owner}" GRANT USAGE ON SCHEMAS TO "{role}";
"""
_WITHHOLD_STORAGE = """
DO $$ DECLARE privilege text; other record; BEGIN
    IF to_regrole('hamgr_public') IS NULL THEN CREATE ROLE hamgr_public; END IF;
    FOR privilege IN
        SELECT format('%s ON DATABASE %I', kind, current_database())
        FROM unnest(ARRAY['TEMPORARY', 'CREATE']) AS kind
        WHERE has_database_privilege('hamgr_public', current_database(), kind)
        UNION ALL SELECT format('CREATE ON SCHEMA %I', nspname) FROM pg_namespace
        WHERE nspname !~ '^pg_' AND has_schema_privilege('hamgr_public', oid, 'CREATE')
        UNION ALL SELECT format('EXECUTE ON FUNCTION %s', oid::regprocedure) FROM pg_proc
        WHERE proname IN ('lo_creat', 'lo_create', 'lo_from_bytea', 'pg_logical_emit_message')
            AND oid < 16384 AND has_function_privilege('hamgr_public', oid, 'EXECUTE')
    LOOP
        EXECUTE format('GRANT %1$s TO hamgr_public; REVOKE %1$s FROM PUBLIC', privilege);
        FOR other IN SELECT oid, rolname, rolinherit FROM pg_roles
            WHERE oid >= 16384 AND rolname <> 'hamgr_public'
                AND NOT pg_has_role('{role}', oid, 'MEMBER')
        LOOP
            EXECUTE format('GRANT %s TO %I',
                CASE WHEN other.rolinherit THEN 'hamgr_public' ELSE privilege END, other.rolname);
        END LOOP;
    END LOOP;
END $$;
"""
"""A script that takes from `role` the rights to store data that it has as a member of PUBLIC.

PostgreSQL cannot deny one role a right. The rights therefore move to the role hamgr_public, which
all other roles join in the same transaction. Unlike a direct grant, which only a NOINHERIT role
needs, a membership does not prevent DROP ROLE."""
_TEMPORARY_MIB_MAX = 1 << 20
"""A round value below the largest that temp_file_limit accepts."""


class LocalPostgresql(LocalServer):
    """Runs psql as the database's Unix user, who logs in as the superuser with no password."""

    system_user = "postgres"
    default_port = 5432
    review_queries = _REVIEW
    script_client = "psql -Xq -o /dev/null -v ON_ERROR_STOP=1"

    @staticmethod
    def newest_version() -> int:
        return max(prerequisites.postgresql_versions(), default=0)

    @staticmethod
    def client_command(app: Application) -> list[str]:
        return ["psql", "-XAt", "--set=ON_ERROR_STOP=1"]

    @staticmethod
    def dump_command(app: Application, host: str) -> list[str]:
        # Leave out what could fail to load elsewhere. The target PostgreSQL server lacks our roles
        # and tablespaces, and only an extension's owner may set a comment on the extension.
        portable = ("--no-owner", "--no-privileges", "--no-comments", "--no-tablespaces")
        server = f"host={host} port={app.database_port} channel_binding=require"
        dump = shlex.join(["pg_dump", "-w", f"--dbname={server}", *portable])
        # An interrupted export signals only the shell. End both programs with it, because they
        # would otherwise keep their locks and go on writing.
        child = "setpriv --pdeathsig TERM"
        return ["bash", "-o", "pipefail", "-c", f"{child} {dump} | {child} {_KEEP_SCHEMAS}"]

    @staticmethod
    def creation_script(app: Application, password: str, query: Callable[[str], str]) -> str:
        quoted = password.replace("'", "''")
        role = f"CREATE ROLE \"{app.database_user}\" LOGIN PASSWORD '{quoted}';"
        return f"{role}\n{query(_CREATION)}\n"

    @staticmethod
    def client_environment(app: Application, password: str) -> dict[str, str]:
        port = str(app.variables()["database.port"])
        login = {
            "PGUSER": app.database_user,
            "PGPASSWORD": password,
            "PGDATABASE": app.database_name,
        }
        return {"PGHOST": "127.0.0.1", "PGPORT": port, **login}

    @staticmethod
    def with_packaged_server(app: Application) -> StoredApp:
        running = [each for each in prerequisites.postgresql_clusters() if each.status == "online"]
        matches = [each for each in running if app.table.database.port in (None, int(each.port))]
        if len(matches) != 1:
            raise AppError(
                f"{len(matches)} PostgreSQL servers run here",
                "use the node with the old installation, and give --database or --set "
                "database.port=PORT if necessary",
            )
        adoption = replace(
            app.adoption, product=app.product, port=int(matches[0].port), cluster=matches[0].name
        )
        return replace(app.state, database_version=int(matches[0].version), adoption=adoption)

    @classmethod
    def packaged(cls, app: Application) -> Self:
        return cls(app, PostgresqlSettings(port=app.database_port))

    def of_copy(self, directory: Path, port: int) -> Self:
        settings = replace(self.settings, port=port, socket_directory=str(directory))
        return type(self)(self._app, settings)

    def required_directories(self) -> list[str]:
        return []

    def sql(self, script: str) -> str:
        return self._sql_in("postgres", script)

    def query(self, statement: str, password: str) -> str:
        app = self._app
        statement = statement.rstrip("; \n")
        if self.sql("SELECT pg_is_in_recovery();") == "f":
            script = _AS_ROLE.format(statement=statement, role=app.adoption.login)
            return self._sql_in(self._name, script)
        if not password:
            raise AppError("this node has a replica of the database", "use the node of the primary")
        login = (f"--host={app.nodes[app.adoption.node][0]}", f"--username={app.database_user}")
        return self._run(statement, *login, self._name, environment={"PGPASSWORD": password})

    def with_tuning(self, adoption: StoredAdoption) -> StoredAdoption:
        connections = self.sql("SHOW max_connections;")
        cache = self.sql("SELECT pg_size_bytes(current_setting('shared_buffers'));")
        return replace(adoption, max_connections=int(connections), cache_mib=int(cache) >> 20)

    def prepare_restart(self) -> None:
        self._sql_in("postgres", "CHECKPOINT;", _CHECKPOINT_S)

    def undo_adoption(self) -> None:
        app = self._app
        found = PostgresqlSettings(version=app.state.database_version, cluster=app.adoption.cluster)
        layout.undo_adoption(layout.find_layout(found))

    def packaged_unit(self) -> str:
        return f"postgresql@{self._app.state.database_version}-{self._app.adoption.cluster}.service"

    def has_role(self, name: str) -> bool:
        return bool(self.sql(f"SELECT 1 FROM pg_roles WHERE rolname = '{name}';"))

    def has_database(self) -> bool:
        query = f"SELECT 1 FROM pg_database WHERE datname = '{self._name}';"
        return bool(self.sql(query))

    def set_owner(self, password: str) -> None:
        user = self._app.database_user
        quoted = password.replace("'", "''")
        verb = "ALTER" if self.has_role(user) else "CREATE"
        # Ask for SCRAM explicitly, because an adopted server may default to MD5.
        method = "SET password_encryption = 'scram-sha-256';"
        self.sql(f"{method} {verb} ROLE \"{user}\" LOGIN PASSWORD '{quoted}';")

    def create_database(self) -> None:
        needs = self._app.profile.database
        name = self._name
        self.sql(
            f'DROP DATABASE IF EXISTS "{name}" WITH (FORCE);\n'
            f'CREATE DATABASE "{name}" TEMPLATE template0 '
            f"ENCODING '{needs.encoding or 'UTF8'}' LOCALE '{needs.collation or 'C.UTF-8'}';"
        )
        for extension in needs.extensions:
            create = f'CREATE EXTENSION IF NOT EXISTS "{extension}" CASCADE;'
            self._sql_in(name, f"RESET search_path; {create}")
        # Make the application's role the owner only after creating the extensions. An owner could
        # plant functions that an extension's script would run as the superuser.
        self.sql(f'ALTER DATABASE "{name}" OWNER TO "{self._app.database_user}";')

    def database_names(self) -> list[str]:
        return self.sql(_DATABASES).splitlines()

    def logins(self, database: str, given: str, new: str) -> list[str]:
        return self.sql(_LOGINS.format(given=given, database=database)).splitlines()

    def inherit_login(self, old: str) -> None:
        new = self._app.database_user
        # `old` is the role that the application used before the adoption, and `new` is the role
        # that hamgr has created for it. Make each session of `new` switch to `old`. The session can
        # then use the existing tables, and any tables that it creates also belong to `old`.
        grant = f'GRANT "{old}" TO "{new}"; ALTER ROLE "{new}" SET role = "{old}";'
        self.sql(grant + _COPY_SETTINGS.format(old=old, new=new, database=self._name))
        if "SUPERUSER" in self._app.adoption.privileges:
            # Grant `old` access to the whole database, because the adoption may revoke SUPERUSER.
            # As a superuser, `old` needed no grants, even for the tables of other roles.
            script = _GRANT_IN_SCHEMAS.format(role=old, on_schemas="ALL", on_tables="ALL")
            self._sql_in(self._name, f'GRANT ALL ON DATABASE "{self._name}" TO "{old}"; {script}')

    def inventory(self, adoption: StoredAdoption) -> tuple[StoredAdoption, list[InventoryItem]]:
        return postgresql_inventory.inventory(lambda sql: self._sql_in(self._name, sql), adoption)

    def set_privileges(self, *, are_withdrawn: bool) -> None:
        # Change `adoption.login`, the role that the application used before the adoption. Under
        # hamgr, the application logs in with another role, but each session switches to
        # `adoption.login` and so has its privileges (see `inherit_login`).
        adoption = self._app.adoption
        login = f'"{adoption.login}"'
        prefix = "NO" if are_withdrawn else ""
        script = [f"ALTER ROLE {login} {prefix}{each};" for each in adoption.privileges]
        membership = 'REVOKE "{}" FROM {};' if are_withdrawn else 'GRANT "{}" TO {};'
        for role in adoption.privileged_roles:
            script.append(membership.format(role.replace('"', '""'), login))
        if script and not adoption.keeps_privileges:
            self.sql("\n".join(script))

    def open_reporting(self, password: str) -> None:
        app = self._app
        role = app.reporting_user
        script = _REPORTING.format(
            verb="ALTER" if self.has_role(role) else "CREATE",
            role=role,
            password=password,
            connections=REPORTING_CONNECTIONS,
            idle_s=REPORTING_IDLE_S,
            temporary_mib=self._temporary_mib(),
            database=self._name,
            owner=app.adoption.login or app.database_user,
        )
        script += _GRANT_IN_SCHEMAS.format(role=role, on_schemas="USAGE", on_tables="SELECT")
        script += _WITHHOLD_STORAGE.format(role=role)
        self._sql_in(self._name, script)

    def _temporary_mib(self) -> int:
        """Return a limit for each process with which reports use at most half the free space."""
        processes = REPORTING_CONNECTIONS + int(self.sql("SHOW max_worker_processes;"))
        try:
            free_mib = shutil.disk_usage(self.sql("SHOW data_directory;")).free >> 20
        except OSError as error:
            raise AppError(f"the database's free space is not known: {error}") from None
        return min(free_mib // (2 * processes), _TEMPORARY_MIB_MAX)

    def unexported_changes(self, query: Callable[[str], str]) -> dict[str, str]:
        # Do not get this script through `query`: the application could forge that answer, and the
        # database's Unix user runs it.
        script = self._sql_in(self._name, f"SET client_encoding = 'UTF8'; {_CREATION}")
        script += postgresql_extensions.AS_ORDINARY_ROLE + postgresql_extensions.DEFINITIONS
        binaries = self.sql("SELECT setting FROM pg_config WHERE name = 'BINDIR';")
        port = self.settings.port
        with postgresql_extensions.empty_server(binaries, self.settings.user, port) as directory:
            empty = self.of_copy(directory, port)
            repeat_until_accepted(empty.has_database)
            original = empty.sql(script)
        present = query(postgresql_extensions.DEFINITIONS)
        return postgresql_extensions.changed_objects(original, present)

    def set_lock(self, login: str, *, is_locked: bool) -> None:
        change = f'ALTER ROLE "{login}" {"NOLOGIN" if is_locked else "LOGIN"};'
        end = self._termination(login)
        self.sql(f"{change}\n{end if is_locked else ''}")

    def lock_other_logins(self) -> None:
        kept = (self._app.database_user, self._app.reporting_user, REPLICATION_USER)
        self.sql(_LOCK_OTHERS.format(kept=", ".join(f"'{name}'" for name in kept)))

    def stored_settings(self) -> list[str]:
        return self.sql(_ALTERED_SETTINGS).splitlines()

    def _socket_file(self) -> str:
        return f"{self.settings.socket_directory}/.s.PGSQL.{self.settings.port}"

    def _has_password(self, password: str) -> bool:
        # Compare the ServerKey of RFC 5802, section 3, in the format of RFC 5803.
        query = f"SELECT rolpassword FROM pg_authid WHERE rolname = '{self._app.database_user}';"
        stored = re.fullmatch(r"SCRAM-SHA-256\$([1-9]\d{0,6}):(.+)\$.+:(.+)", self.sql(query))
        if stored is None:
            return False
        salt, key = map(base64.b64decode, stored.group(2, 3))
        salted = hashlib.pbkdf2_hmac("sha256", password.encode(), salt, int(stored[1]))
        return hmac.digest(salted, b"Server Key", "sha256") == key

    def _termination(self, login: str) -> str:
        return f"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = '{login}';"

    def _local_client(self) -> list[str]:
        return ["psql", "-XAtqw", "--set=ON_ERROR_STOP=1", f"--port={self.settings.port}"]

    def _sql_in(self, database: str, script: str, timeout_s: float = SQL_S) -> str:
        host = f"--host={self.settings.socket_directory}"
        return self._run(f"{_SESSION}\n{script}", host, database, timeout_s=timeout_s)
