"""An adopted database keeps its settings and grants, and a reporting login can only read."""

import shutil
import socket
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from datetime import timedelta
from pathlib import Path
from unittest.mock import Mock, patch

import pytest
from msgspec import structs

from hamgr import programs
from hamgr.adapters import certificates
from hamgr.app import tasks
from hamgr.app.databases import LocalServer
from hamgr.app.databases.mariadb import LocalMariadb
from hamgr.app.databases.postgresql import LocalPostgresql
from hamgr.app.databases.server import repeat_until_accepted
from hamgr.app.inventory import ItemTopic, lacking_consent
from hamgr.app.node import data_review, export, setup, task_runner
from hamgr.app.secrets import AppError
from hamgr.config.apps.table import RUNNING, StoredAdoption
from hamgr.config.schema import Config
from hamgr.databases.mariadb import options
from hamgr.databases.mariadb.adoption import intended_options
from hamgr.databases.mariadb.settings import MariadbSettings
from hamgr.databases.postgresql.settings import PostgresqlSettings
from hamgr.model.errors import HamgrError
from tests.integration.install.nodes import wait_for
from tests.unit.app.adoptions import SINGLE, adopted
from tests.unit.config.applications import TABLE, shipped_app, stored_text, valid

pytestmark = pytest.mark.affected

ADMITTED, STRANGER = "127.0.0.1", "127.0.0.2"
OLD = structs.replace(SINGLE, database="old_db")


def configured(adoption: StoredAdoption) -> Config:
    text = stored_text(f'{TABLE}database.reporting_from = ["{ADMITTED}"]\n')
    return valid(adopted(text, adoption, RUNNING))


def free_port() -> int:
    with socket.create_server((ADMITTED, 0)) as server:
        return int(server.getsockname()[1])


def run(*argv: object, user: str | None = None) -> str:
    """Return a program's output or its error."""
    result = programs.run([*map(str, argv)], limit_s=120, user=user, cwd="/")
    return (result.stdout if result.ok else f"failed: {result.stderr}").strip()


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as opened:
        yield opened


def directory_with_certificate(stack: ExitStack, user: str) -> Path:
    directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    authority = certificates.authority(certificates.derive_key(bytes(32)))
    pem = directory / "member.pem"
    pem.write_text(certificates.issue(authority, "n1", [ADMITTED], timedelta(days=1)).combined)
    for path in (directory, pem):
        path.chmod(0o700)
        shutil.chown(path, user)
    return directory


def start(stack: ExitStack, *argv: object, user: str | None = None) -> None:
    command = [*map(str, argv)]
    stack.enter_context(
        programs.started(command, stop_s=30, user=user, cwd="/", stderr=subprocess.DEVNULL)
    )


def start_proxy(stack: ExitStack, directory: Path, server: LocalServer) -> int:
    """Run HAProxy with the generated access rules, check them, and return its port."""
    port = free_port()
    rules = configured(OLD).group["crm-reporting"].service[0].settings.directives
    backend = f"server n1 {ADMITTED}:{server.settings.port}"
    lines = ("global", "maxconn 20", "listen sql", f"bind {ADMITTED}:{port}", *rules, backend, "")
    (directory / "proxy").write_text("\n".join(lines))
    start(stack, "haproxy", "-db", "-f", directory / "proxy")

    def answer(source: str) -> bytes:
        with suppress(OSError), socket.create_connection((ADMITTED, port), 9, (source, 0)) as peer:
            peer.sendall(bytes.fromhex("0000000804d2162f"))  # PostgreSQL's request for TLS
            return peer.recv(1)
        return b""

    wait_for(lambda: answer(ADMITTED), "the proxy")
    assert not answer(STRANGER)
    return port


@pytest.fixture
def postgresql(stack: ExitStack) -> LocalServer:
    directory, port = directory_with_certificate(stack, "postgres"), free_port()
    binaries, data = max(Path("/usr/lib/postgresql").glob("*/bin")), directory / "data"
    run(binaries / "initdb", "--no-sync", data, user="postgres")
    (data / "postgresql.conf").write_text(
        f"port = {port}\nunix_socket_directories = '{directory}'\nssl = on\nfsync = off\n"
        "ssl_cert_file = '../member.pem'\nssl_key_file = '../member.pem'\n"
        "work_mem = 8MB\nwork_mem = 24MB\nshared_preload_libraries = 'pg_stat_statements'\n"
        "pg_stat_statements.max = 200\napp.jwt_secret = 'hidden'\n"
    )
    config = configured(OLD)
    rules = "\n".join(config.group["crm-db"].service[0].settings.pg_hba)
    (data / "pg_hba.conf").write_text(
        f"{rules.replace('10.0.0.11', ADMITTED)}\nlocal all all trust\nhost all all all trust\n"
    )
    start(stack, binaries / "postgres", "-D", data, user="postgres")
    settings = PostgresqlSettings(port=port, socket_directory=str(directory))
    server = LocalPostgresql(config.application("crm"), settings)
    repeat_until_accepted(server.has_database)
    server.sql(
        "CREATE ROLE old LOGIN SUPERUSER IN ROLE pg_read_server_files; CREATE ROLE bi LOGIN;"
        "CREATE DATABASE old_db OWNER old; ALTER ROLE old IN DATABASE old_db SET lock_timeout = 7;"
        "\n\\connect old_db\nCREATE TABLE restored AS SELECT 1;"
    )
    return server


def test_postgresql(postgresql: LocalServer, stack: ExitStack) -> None:
    # The server is not reloaded, so the logins below meet `trust` as if it had been added later.
    rules = Path(postgresql.sql("SHOW hba_file;"))
    for kind in ("host all all all", "local all all"):
        with pytest.raises(AppError, match=rf"{rules}:\d"):
            postgresql.inventory(OLD)
        rules.write_text(rules.read_text().replace(f"{kind} trust", f"{kind} md5"))
    found, items = postgresql.inventory(OLD)
    config = configured(found)
    parameters = config.group["crm-db"].service[0].settings.parameters
    assert parameters["work_mem"] == "24MB" and parameters["pg_stat_statements.max"] == "200"
    assert "fsync" not in parameters and "hidden" not in f"{parameters} {items}"
    assert {*lacking_consent(items, ())} == {
        ItemTopic.CLIENTS,
        ItemTopic.DATABASE,
        ItemTopic.PRIVILEGES,
    }
    server = LocalPostgresql(config.application("crm"), postgresql.settings)
    port = start_proxy(stack, Path(server.settings.socket_directory), server)

    def query(user: str, sql: str, tls: str = "sslmode=require channel_binding=require") -> str:
        target = f"host={ADMITTED} port={port} dbname=old_db user={user} password=pw {tls}"
        return run("psql", target, "-XAtqc", sql)

    server.set_owner("pw")
    server.inherit_login("old")
    for are_withdrawn in (True, False, True):
        server.set_privileges(are_withdrawn=are_withdrawn)
        attack = "CREATE TEMP TABLE t (a text); COPY t FROM '/etc/passwd'"
        assert bool(query("app_crm", attack)) == are_withdrawn
    assert query("app_crm", "TABLE restored; SHOW lock_timeout") == "1\n7ms"

    reader = config.application("crm").reporting_user
    server.update_reporting("pw", is_open=True)
    query("app_crm", "CREATE SCHEMA new; CREATE TABLE new.later AS SELECT 2")
    assert query(reader, "TABLE restored; TABLE new.later") == "1\n2"
    assert "denied" in query(reader, "BEGIN READ WRITE; DELETE FROM restored")
    assert "denied" in query(reader, "TABLE pg_authid")
    assert "rejects" in query(reader, "SELECT 1", "sslmode=disable")
    assert "rejects" in query("postgres", "SELECT 1", "")
    server.update_reporting("pw", is_open=False)
    assert "failed" in query(reader, "SELECT 1")

    server.sql("""CREATE ROLE "o'; d" LOGIN; ALTER ROLE postgres PASSWORD 'pw';""")
    query("app_crm", "CREATE TABLE django_session AS SELECT 1")
    revoke_access(server)
    assert query("app_crm", "SELECT count(*) FROM django_session") == "0"
    logins = "SELECT rolname, rolpassword IS NULL FROM pg_authid WHERE rolcanlogin ORDER BY 1;"
    assert server.sql(logins).split() == ["app_crm|f", "postgres|t"]

    query("app_crm", "CREATE FUNCTION planted() RETURNS int LANGUAGE sql AS 'SELECT 1'")
    columns = "E'\\033[2Jevil' AS username, '' AS email, true AS is_superuser, true AS is_active"
    query("app_crm", f"CREATE TABLE creme_core_cremeuser AS SELECT {columns}, '' AS password")
    server.sql("ALTER SYSTEM SET archive_cleanup_command = 'backdoor';")
    text = reviewed("creme", server, lambda sql: query("app_crm", sql))
    assert all(each in text for each in ("planted", "evil", "lock_timeout", "backdoor"))
    assert "\033" not in text


def reviewed(profile: str, server: LocalServer, query: Callable[[str], str]) -> str:
    """Return the list that a recovery after a break-in shows."""
    with patch.object(data_review, "query_as_owner", lambda _, __, sql: query(sql)):
        found = data_review.review(shipped_app(profile, {}), server, "")
    text = "\n".join(data_review.review_lines(found))
    assert "ERROR" not in text
    return text


def revoke_access(server: LocalServer) -> None:
    """Run the task with Creme's profile, and without a pooler."""
    login = {"PGHOST": server.settings.socket_directory, "PGPORT": str(server.settings.port)}
    login |= {"PGUSER": "app_crm", "PGDATABASE": "old_db"}
    app = Mock(profile=shipped_app("creme", {}).profile, product="postgresql", user="postgres")
    with (
        patch("hamgr.app.databases.managed_server", return_value=server),
        patch.object(LocalPostgresql, "client_environment", return_value=login),
    ):
        task_runner.execute(tasks.RevokeAccess(), Mock(app=app))


def test_only_the_reporting_login_cannot_store_data(postgresql: LocalServer) -> None:
    postgresql.set_owner("pw")
    # Odoo opens the schema like this.
    postgresql.sql("\\connect old_db\nGRANT CREATE ON SCHEMA public TO PUBLIC;")
    postgresql.update_reporting("pw", is_open=True)
    postgresql.sql("ALTER ROLE old NOSUPERUSER; CREATE ROLE later LOGIN NOINHERIT;")
    postgresql.update_reporting("pw", is_open=True)
    reader = configured(OLD).application("crm").reporting_user

    def query(user: str, sql: str) -> str:
        address = f"host={postgresql.settings.socket_directory} port={postgresql.settings.port}"
        target = f"{address} dbname=old_db user={user}"
        return run("psql", target, "-XAtqc", f"BEGIN READ WRITE; {sql}")

    for statement in (
        "SELECT lo_from_bytea(0, 'x')",
        "SELECT lo_create(0)",
        "SELECT lo_creat(-1)",
        "SELECT pg_logical_emit_message(false, 'a', 'b')",
        "CREATE TEMP TABLE t ()",
        "CREATE TABLE public.t ()",
    ):
        assert "denied" in query(reader, statement)
        for user in ("app_crm", "old", "bi", "later"):
            assert "failed" not in query(user, statement)
    assert "denied" in query(reader, "SET temp_file_limit = -1")
    query(reader, "ALTER ROLE CURRENT_USER RESET ALL; COMMIT")
    limit = int(query(reader, "SELECT pg_size_bytes(current_setting('temp_file_limit'))"))
    assert 0 < limit < shutil.disk_usage(postgresql.settings.socket_directory).free / 20
    assert query("app_crm", "SHOW temp_file_limit") == "-1"
    postgresql.sql("DROP ROLE bi;")


def export_and_load(server: LocalServer, schema: str, directory: Path) -> list[str]:
    """Run `schema` as the superuser, and replace the database with its export, as in leave.md.

    Return the export's warnings.
    """
    server.set_owner("pw")
    server.sql(f"\\connect old_db\n{schema}; GRANT pg_read_all_data TO app_crm;")
    port = server.settings.port
    app = Mock(product="postgresql", user="postgres", database_port=port, database_user="app_crm")
    app.database_name = "old_db"
    app.variables.return_value = {"database.port": port}
    with pytest.raises(HamgrError):
        export.write_database(app, Mock(value=lambda _: "pw"), "/missing", directory)
    export.write_database(app, Mock(value=lambda _: "pw"), ADMITTED, directory)
    warnings = export.write_unexported(app, Mock(value=lambda _: "pw"), server, directory)
    server.sql("DROP DATABASE old_db; DROP ROLE app_crm;")
    psql = (*server.script_client.split(), "-h", server.settings.socket_directory, "-p", port)
    assert not run(*psql, "-U", "postgres", "-f", directory / "create.sql")
    assert not run(*psql, "-U", "app_crm", "-f", directory / "database.sql", "old_db")
    return warnings


def test_export_keeps_altered_extension_functions(postgresql: LocalServer, tmp_path: Path) -> None:
    schema = """
    CREATE EXTENSION unaccent;
    CREATE EXTENSION pg_trgm;
    CREATE EXTENSION citext;
    CREATE EXTENSION pg_stat_statements;
    ALTER FUNCTION unaccent(text) IMMUTABLE;
    CREATE SCHEMA "it's";
    CREATE EXTENSION earthdistance SCHEMA "it's" CASCADE;
    ALTER FUNCTION "it's".ll_to_earth SET search_path = "it's";
    CREATE TABLE "it's".t AS SELECT 'CREATE SCHEMA a;' AS t, 1 AS n;
    CREATE INDEX ON "it's".t (unaccent(t), "it's".ll_to_earth(n, n))
    """
    assert export_and_load(postgresql, schema, tmp_path) == []
    assert postgresql.sql("""\\connect old_db\nTABLE "it's".t;""") == "CREATE SCHEMA a;|1"


def test_export_names_other_changes_to_extensions(postgresql: LocalServer, tmp_path: Path) -> None:
    changes = {
        "unaccent(text)": "CREATE OR REPLACE FUNCTION unaccent(text) RETURNS text RETURN 'own'",
        "intdict": "ALTER TEXT SEARCH DICTIONARY intdict (MAXLEN = 3)",
        "table public.restored": "ALTER EXTENSION unaccent ADD TABLE restored",
        "constraint mine": "ALTER DOMAIN lo ADD CONSTRAINT mine CHECK (VALUE > 0)",
        "lo_manage": "ALTER EXTENSION lo DROP FUNCTION lo_manage; DROP FUNCTION lo_manage",
        "dblink_connect_u": "GRANT EXECUTE ON FUNCTION dblink_connect_u(text) TO app_crm",
        "dblink_pkey_results": "ALTER TYPE dblink_pkey_results ADD ATTRIBUTE more int",
    }
    created = (f"CREATE EXTENSION {name}" for name in ("unaccent", "dict_int", "lo", "dblink"))
    warnings = export_and_load(postgresql, ";".join((*created, *changes.values())), tmp_path)
    assert all(name in str(warnings) for name in changes), warnings
    assert all(any(name in each for name in (*changes, "restored")) for each in warnings), warnings
    assert "'own'" in (tmp_path / "extensions.txt").read_text()


@pytest.fixture
def mariadb(stack: ExitStack) -> LocalServer:
    directory = directory_with_certificate(stack, "daemon")
    own, pem = directory / "my.cnf", directory / "member.pem"
    own.write_text(
        "[mysqld]\nskip-name-resolve\nskip-external-locking\ninnodb_log_file_size = 8M\n"
        "sql_mode = ''\ncharacter-set-server = utf8mb4\nloose_server_audit_logging = ON\n"
    )
    settings = MariadbSettings(
        user="daemon", port=free_port(), socket=f"{directory}/socket", config_file=str(own)
    )
    (directory / "member.cnf").write_text(options.option_file(settings, pem, pem))
    common = (f"--defaults-file={directory}/member.cnf", f"--datadir={directory}/data")
    setup = ("--skip-test-db", "--auth-root-socket-user=daemon")
    run("mariadb-install-db", *common, *setup, user="daemon")
    listen = (f"--socket={settings.socket}", f"--port={settings.port}", "--bind-address=127.0.0.1")
    start(stack, settings.program, *common, *listen, user="daemon")
    app = configured(structs.replace(OLD, product="mariadb")).application("crm")
    server = LocalMariadb(app, settings)
    repeat_until_accepted(server.has_database)
    server.sql(
        "CREATE DATABASE old_db; CREATE DATABASE civi_db; CREATE TABLE civi_db.t AS SELECT 1; "
        "CREATE USER old@localhost, bi@'%'; GRANT CREATE USER ON *.* TO old@localhost; "
        r"GRANT ALL ON `civi\_db`.* TO old@localhost; GRANT UPDATE ON mysql.* TO old@localhost; "
        "GRANT SELECT ON mysql.time_zone_name TO old@localhost;"
    )
    return server


def test_mariadb(mariadb: LocalServer, stack: ExitStack) -> None:
    found, items = mariadb.inventory(structs.replace(OLD, product="mariadb"))
    assert found.parameters == {
        "skip_name_resolve": "ON",
        "external_locking": "OFF",
        "innodb_log_file_size": "8M",
        "sql_mode": "",
        "character_set_server": "utf8mb4",
    }
    intended_options(structs.replace(mariadb.settings, parameters=found.parameters))
    assert {*lacking_consent(items, ())} == {
        ItemTopic.CLIENTS,
        ItemTopic.DATABASE,
        ItemTopic.PRIVILEGES,
    }
    port = start_proxy(stack, Path(mariadb.settings.socket).parent, mariadb)

    def query(user: str, sql: str, tls: str = "--ssl") -> str:
        login = (f"-h{ADMITTED}", f"-P{port}", f"-u{user}", "-ppw", tls)
        return run("mariadb", "--no-defaults", *login, "old_db", "-sNe", sql)

    for keeps in (True, False):
        app = configured(structs.replace(found, keeps_privileges=keeps)).application("crm")
        server = LocalMariadb(app, mariadb.settings)
        server.set_owner("pw")
        server.inherit_login("old")
        assert bool(query("app_crm", "CREATE USER x; DROP USER x")) != keeps
    assert query("app_crm", "SELECT * FROM civi_db.t; SELECT * FROM mysql.time_zone_name") == "1"
    assert "denied" in query("app_crm", "UPDATE mysql.global_priv SET priv = '{}' LIMIT 0")

    with pytest.raises(AppError, match="bi@%"):
        server.update_reporting("pw", is_open=True)
    server.sql("DROP USER bi@'%';")
    server.update_reporting("pw", is_open=True)
    query("app_crm", "CREATE TABLE later AS SELECT 2")
    assert query(app.reporting_user, "SELECT * FROM later") == "2"
    assert "denied" in query(app.reporting_user, "DELETE FROM later")
    assert "denied" in query(app.reporting_user, "SELECT 1", "--skip-ssl")
    server.update_reporting("pw", is_open=False)
    assert "failed" in query(app.reporting_user, "SELECT 1")

    others = ("o'; d", "root")
    for name in others:
        server.sql(f"GRANT SELECT ON old_db.* TO `{name}`@'%' IDENTIFIED BY 'pw';")
    server.sql("SET GLOBAL sql_mode = NO_BACKSLASH_ESCAPES;")
    server.lock_other_logins()
    assert all("locked" in query(name, "SELECT 1") for name in others)
    assert query("app_crm", "SELECT 1") == server.sql("SELECT 1;") == "1"

    server.sql(
        "USE old_db; CREATE TABLE wp_users SELECT 1 ID, 'evil' user_login, '' user_email, "
        "'' user_pass;"
        "CREATE TABLE wp_usermeta (user_id int, meta_key text, meta_value text);"
        "CREATE TABLE wp_options (option_name text, option_value text);"
        "CREATE TRIGGER planted BEFORE INSERT ON wp_users FOR EACH ROW SET @a = 1;"
    )
    text = reviewed("wordpress", server, lambda sql: query("app_crm", sql))
    assert "evil" in text and "planted" in text


@pytest.mark.parametrize("product", ["postgresql", "mariadb"])
def test_rotation_ends_sessions(
    product: str, request: pytest.FixtureRequest, stack: ExitStack
) -> None:
    server = request.getfixturevalue(product)
    app, port = configured(OLD).application("crm"), server.settings.port

    def sessions() -> int:
        if product == "postgresql":
            rows = "pg_stat_activity WHERE query LIKE 'SELECT pg_sleep%'"
        else:
            rows = "information_schema.processlist WHERE info LIKE 'SELECT sleep%'"
        return int(server.sql(f"SELECT count(*) FROM {rows};"))

    def log_in(password: str) -> None:
        server.set_owner(password)
        server.open_reporting(password)
        for user in (app.database_user, app.reporting_user):
            if product == "postgresql":
                url = f"postgresql://{user}:{password}@{ADMITTED}:{port}/old_db"
                start(stack, "psql", url, "-c", "SELECT pg_sleep(300)")
            else:
                login = (f"-h{ADMITTED}", f"-P{port}", f"-u{user}", f"-p{password}", "--ssl")
                start(stack, "mariadb", "--no-defaults", *login, "-e", "SELECT sleep(300)")
        wait_for(lambda: sessions() == 2, "the sessions")

    def problems_of_setup(password: str) -> list[object]:
        rotated = Mock(state=Mock(passwords_changed_by="1"))
        secrets = Mock(value=lambda _: password)
        return [*setup._follow_passwords(manifest, Mock(), rotated, secrets)]

    manifest = setup.Manifest(hashes={"/file": ""})
    stack.enter_context(patch("hamgr.app.databases.managed_server", return_value=server))
    stack.enter_context(patch("hamgr.app.databases.server._REPLICATION_S", 0.2))
    server.sql("DROP USER bi;")  # It has no password.
    log_in("first")
    with patch("hamgr.app.node.database_client.await_pooler"):
        context = Mock(app=app, password="second", secrets=Mock(value=lambda _: "second"))
        task_runner.execute(tasks.SetPassword(ends_sessions=True), context)
    wait_for(lambda: not sessions(), "the end of the primary's sessions")
    log_in("second")
    assert problems_of_setup("third"), "a replica that lags"
    server.set_owner("third")
    assert not problems_of_setup("third")
    wait_for(lambda: not sessions(), "the end of a member's sessions")
    log_in("third")
    assert not problems_of_setup("third") and sessions() == 2
    server.lock_own_logins()


@pytest.mark.nightly
def test_mariadb_writes_a_checkpoint_before_its_restart(mariadb: LocalServer, stack: ExitStack):
    """Its shutdown would otherwise write the changed pages of a large cache while users wait."""

    def position(name: str) -> int:
        return int(mariadb.sql(f"SHOW GLOBAL STATUS LIKE 'innodb_lsn_{name}';").split()[1])

    mariadb.sql("CREATE TABLE old_db.t AS SELECT 0 AS n;")
    load = "WHILE 1 DO UPDATE old_db.t SET n = n + 1; DO SLEEP(0.01); END WHILE"
    client = ("mariadb", "--no-defaults", f"--socket={mariadb.settings.socket}", "--user=daemon")
    start(stack, *client, "--delimiter=//", f"--execute={load}", user="daemon")
    wait_for(lambda: mariadb.sql("SELECT n FROM old_db.t WHERE n > 0;"), "the writes")
    written = position("current")
    mariadb.prepare_restart()
    assert position("last_checkpoint") >= written
