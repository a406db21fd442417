"""Observes and changes one MySQL server.

The statements follow the MySQL 8.4 Reference Manual, chapter "Group Replication".
"""

import json
import shutil
import socket
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, TypeVar
from uuid import uuid4

import pymysql
from msgspec import convert
from pymysql.constants import ER
from pymysql.converters import escape_string

from hamgr.adapters.process.worker_server import run_blocking
from hamgr.databases.bootstrap import transactions
from hamgr.databases.bootstrap.data_record import Comparison, DataPosition, DataRecord
from hamgr.databases.bootstrap.membership import (
    Action,
    BootstrapObservation,
    BootstrapReport,
    BootstrapStep,
    ServerPhase,
)
from hamgr.databases.mysql import adoption, options
from hamgr.databases.mysql.diagnosis import (
    BLOCKING_STATEMENTS,
    SERVER_FAULTS,
    schema_change_details,
)
from hamgr.databases.mysql.settings import MysqlSettings
from hamgr.databases.mysql.tls import GroupTls
from hamgr.databases.runtime.inspection import Inspection
from hamgr.databases.runtime.messages import Configure
from hamgr.databases.runtime.system import ServerError, run
from hamgr.databases.runtime.unit_client import UnitClient
from hamgr.databases.self_electing.evidence import CommitBlockedError
from hamgr.databases.self_electing.server import QUERY_S, STOP_S, SWITCHOVER_S, OnlineJoinServer
from hamgr.databases.self_electing.settings import DATABASE_USER
from hamgr.files import sync_directory, sync_tree
from hamgr.model.database.summary import (
    CONNECTIONS_EXHAUSTED,
    ERROR,
    TRANSACTIONS,
    WARNING,
    WRITE_ERROR,
)
from hamgr.model.types import NodeName
from hamgr.waiting import wait_while

_Result = TypeVar("_Result")

JOIN_S = 180.0
"""The timeout of statements that wait for the group. The server gives up a join after a minute."""
LEAVE_S = 15.0
"""The time after which a server that has not left its group is restarted."""
ER_CLONE_RESTART = 3707
"""The clone is complete, and the server exits because nothing supervises it."""
CR_SERVER_LOST = 2013
_UNUSED = ".hamgr-unused"
"""Marks data that hamgr has created, until the member first joins or bootstraps a group."""
_UNSAFE_IF_PERSISTED = {
    "group_replication_bootstrap_group": "ON",
    "super_read_only": "OFF",
    "read_only": "OFF",
}
_USERS = """\
INSERT INTO mysql.plugin VALUES ('auth_socket', 'auth_socket.so');
UPDATE mysql.user SET plugin = 'auth_socket' WHERE user = 'root';
CREATE USER {name}@localhost IDENTIFIED BY '{password}', {name}@'%' IDENTIFIED BY '{password}';
GRANT ALL ON *.* TO {name}@localhost;
GRANT REPLICATION SLAVE, CONNECTION_ADMIN, BACKUP_ADMIN ON *.* TO {name}@'%';
GRANT GROUP_REPLICATION_STREAM ON *.* TO {name}@'%';
"""
_STATE = """
SELECT @@gtid_executed, @@server_uuid, @@super_read_only,
  (SELECT GROUP_CONCAT(received_transaction_set)
   FROM performance_schema.replication_connection_status
   WHERE channel_name = 'group_replication_applier'),
  (SELECT MAX(group_name) FROM performance_schema.replication_connection_status),
  (SELECT MAX(view_id) FROM performance_schema.replication_group_member_stats
   WHERE member_id = @@server_uuid)
"""
_IS_FULL = """
SELECT variable_value >= @@max_connections FROM performance_schema.global_status
WHERE variable_name = 'Threads_connected'
"""
# These variables do not apply to hamgr's account, so its test commits still succeed.
_REFUSING_VARIABLE = """
SELECT CASE WHEN @@super_read_only THEN NULL WHEN @@read_only THEN 'read_only'
  WHEN @@offline_mode THEN 'offline_mode' END
"""
_MEMBERS = """
SELECT member_id, member_state, member_role, member_host, member_port
FROM performance_schema.replication_group_members
"""
_IS_CHANGING = """
SELECT COUNT(*) FROM performance_schema.processlist
WHERE info LIKE 'START GROUP_REPLICATION%' OR info LIKE 'CLONE INSTANCE%'
"""
_STACK = "SELECT @@group_replication_communication_stack"
_MYSQL = "MYSQL"
"""With this stack, members log in on the server's port."""
_XCOM = "XCOM"
"""This stack's own port admits any client with a member's address, even without a certificate."""
_MAY_STREAM = f"""
SELECT COUNT(*) FROM mysql.global_grants
WHERE user = '{DATABASE_USER}' AND host = '%' AND priv = 'GROUP_REPLICATION_STREAM'
"""
_OPEN_PORT = (
    "the group communicates on group_port, which admits any local user; grant "
    f"GROUP_REPLICATION_STREAM to {DATABASE_USER}@'%', stop all servers and start them again (see "
    '"Group communication" in docs/reference/drivers/mysql.md)'
)
_HAS_DATA = """
SELECT COUNT(*) FROM information_schema.schemata
WHERE schema_name NOT IN ('mysql', 'sys', 'information_schema', 'performance_schema')
"""
_HEARTBEAT_TABLE = """
CREATE TABLE IF NOT EXISTS hamgr.heartbeat (node varbinary(255) PRIMARY KEY, beats bigint NOT NULL)
ENGINE = InnoDB
"""
_HEARTBEAT = "INSERT INTO hamgr.heartbeat VALUES (%s, 1) ON DUPLICATE KEY UPDATE beats = beats + 1"
_LOGS = "SELECT @@log_bin_basename, @@relay_log_basename, @@innodb_log_group_home_dir"
_HAS_CLONE = """
SELECT COUNT(*) FROM information_schema.plugins
WHERE plugin_name = 'clone' AND plugin_status = 'ACTIVE'
"""
_NO_CLONE = "it lacks the clone plugin; run INSTALL PLUGIN clone SONAME 'mysql_clone.so' there"
_CLIENT_VARIABLES = (
    *("character_set_server", "max_allowed_packet", "require_secure_transport"),
    *("skip_name_resolve", "sql_mode", "time_zone"),
)
_CLIENT_SETTINGS = """
SELECT 'mysql_native_password', COUNT(*) FROM information_schema.plugins
WHERE plugin_name = 'mysql_native_password' AND plugin_status = 'ACTIVE'
""" + " ".join(f"UNION ALL SELECT '{name}', CRC32(@@global.{name})" for name in _CLIENT_VARIABLES)
_QUEUE = """
SELECT count_transactions_remote_in_applier_queue, count_transactions_local_proposed
FROM performance_schema.replication_group_member_stats WHERE member_id = @@server_uuid
"""


def read_settings(configure: Configure) -> MysqlSettings:
    """Return the settings in a configuration."""
    return convert(configure.settings, MysqlSettings, dec_hook=lambda kind, value: kind(value))


def user_script(password: str) -> str:
    """Return the statements that create the accounts of a new database."""
    return _USERS.format(name=DATABASE_USER, password=escape_string(password))


class GroupMember(NamedTuple):
    """A row of performance_schema.replication_group_members."""

    uuid: str
    state: str
    role: str
    host: str
    port: int


class MysqlStatementError(ServerError):
    """The server refused a connection or a statement."""

    def __init__(self, number: int, message: str) -> None:
        super().__init__(f"{message} (error {number})")
        self.number = number


class MysqlSession:
    """A connection of hamgr's account. Methods raise StatementError."""

    def __init__(self, path: str, password: str, timeout_s: float | None) -> None:
        with _translated():
            self._connection = pymysql.connect(
                unix_socket=path,
                user=DATABASE_USER,
                password=password.encode(),
                autocommit=True,
                ssl_disabled=True,
                connect_timeout=int(QUERY_S),
                read_timeout=timeout_s,
                write_timeout=timeout_s,
            )

    def query(self, statement: str, *values: object) -> list[tuple[Any, ...]]:
        """Execute a statement, and return its rows."""
        with _translated(), self._connection.cursor() as cursor:
            cursor.execute(statement, values or None)
            return list(cursor.fetchall())

    def value(self, statement: str) -> Any:
        """Return the first value that a query selects, or None."""
        return next((row[0] for row in self.query(statement)), None)

    def members(self) -> list[GroupMember]:
        """Return the members of the group, as this server sees them."""
        return [GroupMember(*row) for row in self.query(_MEMBERS)]

    def close(self) -> None:
        """Close the connection."""
        with suppress(pymysql.Error):
            self._connection.close()


class _LastingSession:
    """A session for one thread at a time. It stays open, so clients cannot use it up.

    The server reserves only one connection for administrators, and frees it some time after it
    was closed. Sessions that were opened each second would therefore refuse each other.
    """

    def __init__(self, connect: Callable[[], MysqlSession]) -> None:
        self._connect = connect
        self._session: MysqlSession | None = None

    def run(self, work: Callable[[MysqlSession], _Result]) -> _Result:
        """Return the result of `work`, which may be repeated. Raises MysqlStatementError."""
        if self._session is not None:
            began = time.monotonic()
            try:
                return work(self._session)
            except MysqlStatementError:
                self._session.close()
                self._session = None
                # A connection that fails at once may only have been killed.
                if time.monotonic() - began >= QUERY_S:
                    raise
        self._session = self._connect()
        return work(self._session)


@contextmanager
def _translated() -> Iterator[None]:
    try:
        yield
    except pymysql.Error as error:
        number, message = error.args if len(error.args) == 2 else (0, repr(error))
        if number in (ER.ACCESS_DENIED_ERROR, 1698):
            message = (
                f"the server refuses the account {DATABASE_USER}@localhost; correct the secret "
                "`password`, or create the account as docs/reference/drivers/mysql.md describes"
            )
        raise MysqlStatementError(number, message) from None


class MysqlServer(OnlineJoinServer):
    """A member of a replication group."""

    settings: MysqlSettings
    lock_file = "ibdata1"
    _log_directories: tuple[Path, ...] = ()
    _donor_problem = ""
    _client_settings: tuple[Any, ...] = ()
    _executed = ""
    """`gtid_executed` at the last observation."""
    _follows_keys = False
    """The server was last seen in a group with hamgr's certificates and the stack MYSQL."""
    _loaded = ""
    """The version of those certificates that the server is known to use."""

    def __init__(self, configure: Configure, unit: UnitClient) -> None:
        super().__init__(configure, unit)
        self._observer = _LastingSession(partial(self._connect, QUERY_S))
        self._maintainer = _LastingSession(partial(self._connect, QUERY_S))

    def configure(self, configure: Configure) -> None:
        """Use a new configuration."""
        super().configure(configure)
        self.settings = read_settings(configure)

    @staticmethod
    def error_in(line: str) -> str:
        """Return the error that a line of the log reports, or ""."""
        return line.partition("[ERROR] ")[2]

    def pid(self) -> int:
        """Return the ID of the server's process, or 0.

        A clone's donor opens and closes its data files, which releases their locks (fcntl(2)).
        """
        if pid := super().pid():
            return pid
        with suppress(OSError, ValueError):
            pid = int((self.data / "mysqld.pid").read_text())
            if f"\0--datadir={self.data}\0".encode() in Path(f"/proc/{pid}/cmdline").read_bytes():
                return pid
        return 0

    def observe(self) -> BootstrapObservation:
        """Return the state of the running server."""
        return self._observer.run(self._observe)

    def _observe(self, session: MysqlSession) -> BootstrapObservation:
        # A join that ends between the queries must not make the member look idle.
        is_changing = session.value(_IS_CHANGING)
        members = session.members()
        [(executed, uuid, is_read_only, received, group, view)] = session.query(_STATE)
        own = next((member for member in members if member.uuid == uuid), None)
        self._executed = transactions.union((executed,))
        known = transactions.union((executed, received or ""))
        if own is None or own.state in ("OFFLINE", "ERROR"):
            self._follows_keys = False
            self._loaded = ""
            if is_changing:
                return BootstrapObservation()
            if not known and session.value(_HAS_DATA):
                known = f"unlogged-{uuid}:1"  # The data was written without GTIDs.
            is_ready = (own is None or own.state == "OFFLINE") and is_read_only
            is_ready = is_ready and self.has_argument(options.MARKER)
            return BootstrapObservation(
                phase=ServerPhase.OUTSIDE if is_ready else ServerPhase.FAILED,
                transactions=known,
                server_id=uuid,
            )
        phase, problem = _phase_in_group(own, members, bool(is_read_only))
        credential = self._tls(session).credential()
        stack = session.value(_STACK)
        self._follows_keys = bool(credential) and stack == _MYSQL
        return BootstrapObservation(
            phase=phase,
            transactions=known,
            system=group or "",
            # A view's ID ends with a counter of the membership changes.
            term=int((view or "").partition(":")[2] or 1),
            problem=problem,
            credential=credential,
            transport=stack,
            listed_ids=tuple(member.uuid for member in members),
            donor_problem=self._donor_problem,
            client_settings={name: int(value) for name, value in self._client_settings},
        )

    def compare(self, seen: BootstrapObservation, record: DataRecord) -> Comparison:
        """Compare the GTID sets, whose sources also identify the database."""
        recorded = record.position.text
        executed = self._executed
        # A group delivers its transactions to all members, and its name is never used again.
        is_same_group = bool(seen.system) and seen.system in recorded
        is_contained = is_same_group or not transactions.subtract(recorded, seen.transactions)
        position = DataPosition((transactions.count(executed),), executed)
        return Comparison(record, is_contained, position)

    def _tls(self, session: MysqlSession) -> GroupTls:
        return GroupTls(self.data, self.config, session.query)

    def _prepare_tls(self, session: MysqlSession, source: BootstrapReport) -> bool:
        follows_keys = source.server.transport == _MYSQL
        return self._tls(session).prepare_join(source.server.credential, follows_keys=follows_keys)

    def renew_certificates(self) -> None:
        """Load new certificates after a change of the cluster keys."""
        if self._follows_keys:
            self._maintainer.run(self._renew_certificates)

    def _renew_certificates(self, session: MysqlSession) -> None:
        self._loaded = self._tls(session).renew(self._loaded)

    async def start(self) -> None:
        """Create the data directory if it is empty, and start the server read-only."""
        await self._initialize()
        await self.launch(await run_blocking(self._prepare_start))

    def _prepare_start(self) -> list[str]:
        self._check_persisted()
        # The process that the lock file names may exist again after a reboot.
        (self.data / f"{self.settings.socket_path}.lock").unlink(missing_ok=True)
        arguments = options.arguments(self.settings, self.config)
        if (self.data / _UNUSED).exists() and options.has_named_time_zone(self.settings):
            arguments.append(options.WITHOUT_TIME_ZONE)
        return arguments

    async def enter(self, step: BootstrapStep) -> None:
        """Perform the step, or stop a server that needs its configured time zone first."""
        if step.action is not Action.COPY:
            await run_blocking(lambda: (self.data / _UNUSED).unlink(missing_ok=True))
            if await run_blocking(lambda: self.has_argument(options.WITHOUT_TIME_ZONE)):
                await self.stop()
                return
        await super().enter(step)

    async def inspect(self) -> Inspection:
        """Compare the running server with the one that `start` would run."""
        if not Path(self.settings.socket_path).is_socket():  # noqa: ASYNC240
            raise ServerError(
                f"the server has no socket {self.settings.socket_path}",
                "set socket to the result of SELECT @@socket",
            )
        self.is_initialized()
        self._check_persisted()
        with self._session(LEAVE_S) as session:
            return adoption.inspect(self.settings, self.config, session.query)

    def prove_commit(self) -> None:
        """Update this member's own row, which cannot conflict in a multi-primary group."""
        # After a timeout of the client, each waiting commit would keep its connection.
        with self._session(None) as session:
            try:
                session.query(_HEARTBEAT, self.config.node)
            except MysqlStatementError as error:
                if error.number == ER.LOCK_WAIT_TIMEOUT:
                    raise CommitBlockedError(str(error)) from None
                if error.number not in (ER.BAD_DB_ERROR, ER.NO_SUCH_TABLE):
                    raise
                session.query("CREATE DATABASE IF NOT EXISTS hamgr")
                session.query(_HEARTBEAT_TABLE)

    def log_in(self) -> str:
        """Open a new session, and return why a working server refuses it, or ""."""
        try:
            with self._session(QUERY_S) as session:
                session.query("SELECT 1")
        except MysqlStatementError as error:
            if error.number in SERVER_FAULTS:
                raise
            return str(error)
        return ""

    def volumes(self) -> list[Path]:
        """Return the data directory and the directories of the logs."""
        return [self.data, *self._log_directories]

    def _group_port(self, stack: str) -> int:
        return self.settings.port if stack == _MYSQL else self.settings.group_port

    def _peer_options(self, stack: str) -> dict[str, str]:
        members = self.config.policy.members
        port = self._group_port(stack)
        addresses = (address for node in members for address in self.config.addresses[node])
        return {
            "group_replication_group_seeds": ",".join(self.endpoint(n, port) for n in members),
            "group_replication_ip_allowlist": ",".join(addresses),
        }

    def is_initialized(self) -> bool:
        """Return whether the directory has a database. Raises ServerError if it has other files."""
        has_database = super().is_initialized()
        if has_database and not (self.data / "mysql.ibd").exists():
            raise ServerError(
                f"{self.data} lacks mysql.ibd, so it belongs to MariaDB or to MySQL before 8.0",
                "correct data_directory, or empty the directory and load a dump",
            )
        return has_database

    async def _initialize(self) -> None:
        """Create the database in a subdirectory first, so that a power failure does no harm."""
        new = self.data / ".hamgr-new"
        complete = self.data / ".hamgr-complete"
        if not await run_blocking(complete.exists):
            if await run_blocking(self.is_initialized):
                return
            script = self.data / ".hamgr-accounts"
            await run_blocking(lambda: shutil.rmtree(new, ignore_errors=True))
            await run_blocking(lambda: script.write_text(user_script(self.password)))
            try:
                await run(
                    self.settings.program,
                    *await run_blocking(lambda: options.initialization(self.settings)),
                    "--initialize-insecure",
                    f"--datadir={new}",
                    f"--init-file={script}",
                )
            finally:
                await run_blocking(script.unlink)
            await run_blocking((new / _UNUSED).touch)
            # The server does not sync all of its files, such as the keys that it generates.
            await run_blocking(lambda: sync_tree(new))
            await run_blocking(lambda: new.rename(complete))
        await run_blocking(lambda: self._move_in(complete))

    def _move_in(self, complete: Path) -> None:
        sync_directory(self.data)
        for path in list(complete.iterdir()):
            path.rename(self.data / path.name)
        sync_directory(self.data)
        complete.rmdir()
        sync_directory(self.data)

    def _check_persisted(self) -> None:
        """Refuse to start with a persisted variable that would override a safety setting."""
        file = self.data / "mysqld-auto.cnf"
        try:
            sections = json.loads(file.read_text()).values()
        except (FileNotFoundError, ValueError):
            return
        for section in (each for each in sections if isinstance(each, dict)):
            for name, unsafe in _UNSAFE_IF_PERSISTED.items():
                if section.get(name, {}).get("Value") == unsafe:
                    raise ServerError(f"{file} sets {name} to {unsafe}", "remove that entry")

    def _connect(self, timeout_s: float | None) -> MysqlSession:
        return MysqlSession(self.settings.socket_path, self.password, timeout_s)

    @contextmanager
    def _session(self, timeout_s: float | None) -> Iterator[MysqlSession]:
        session = self._connect(timeout_s)
        try:
            yield session
        finally:
            session.close()

    def bootstrap(self, absent: Collection[NodeName]) -> None:
        """Form a group, unless the server of an absent member answers.

        The name is new, because it is the source of the group's GTIDs. With the former name, the
        group could reuse the GTIDs of transactions that only an absent member has.
        """
        for node in absent:
            if _accepts(self.config.addresses[node][0], self.settings.port):
                raise ServerError(
                    f"not bootstrapping, because the server on {node} may be in a group",
                    "stop it, or start hamgr there",
                )
        with self._session(JOIN_S) as session:
            [(executed, _, _, received, _, _)] = session.query(_STATE)
            if not transactions.subtract(received or "", executed):
                _discard_relay_log(session)
            stack = _MYSQL if session.value(_MAY_STREAM) else _XCOM
            self._tls(session).prepare_bootstrap(follows_keys=stack == _MYSQL)
            try:
                self._start_replication(session, str(uuid4()), stack, bootstrap=True)
            finally:
                session.query("SET GLOBAL group_replication_bootstrap_group = OFF")

    def join(self, source: BootstrapReport) -> None:
        """Join the group of `source`."""
        with self._session(JOIN_S) as session:
            _discard_relay_log(session)  # The group has its transactions (M5).
            self._prepare_tls(session, source)
            self._start_replication(
                session, source.server.system, source.server.transport, bootstrap=False
            )

    def _start_replication(
        self, session: MysqlSession, group: str, stack: str, *, bootstrap: bool
    ) -> None:
        address = self.endpoint(self.config.node, self._group_port(stack))
        session.query("SET GLOBAL group_replication_communication_stack = %s", stack)
        session.query("SET GLOBAL group_replication_local_address = %s", address)
        session.query("SET GLOBAL group_replication_group_name = %s", group)
        self._set_peer_options(session)
        session.query("SET GLOBAL group_replication_bootstrap_group = %s", int(bootstrap))
        session.query(
            "START GROUP_REPLICATION USER = %s, PASSWORD = %s", DATABASE_USER, self.password
        )

    def _set_peer_options(self, session: MysqlSession) -> None:
        for name, value in self._peer_options(session.value(_STACK)).items():
            if session.value(f"SELECT @@{name}") != value:
                session.query(f"SET GLOBAL {name} = %s", value)

    def copy(self, source: BootstrapReport) -> None:
        """Copy the data of `source`. The server then exits, and is started again."""
        host = self.config.addresses[source.node][0]
        port = self.settings.port
        with self._session(None) as session:
            needs_tls = self._prepare_tls(session, source)
            session.query("SET GLOBAL clone_valid_donor_list = %s", f"{host}:{port}")
            # read_only stays on, and this empty server has no accounts for clients.
            session.query("SET GLOBAL super_read_only = OFF")
            try:
                statement = "CLONE INSTANCE FROM %s@%s:%s IDENTIFIED BY %s"
                statement += " REQUIRE SSL" if needs_tls or self.settings.tls else ""
                session.query(statement, DATABASE_USER, host, port, self.password)
            except MysqlStatementError as error:
                if error.number not in (ER_CLONE_RESTART, CR_SERVER_LOST):
                    session.query("SET GLOBAL super_read_only = ON")
                    raise
        self._exit_error = ""
        wait_while(self.pid, STOP_S, 0.05)

    async def leave(self) -> None:
        """Stop group replication, or the server if that fails or it lacks hamgr's options."""

        def stop_replication() -> None:
            with self._session(LEAVE_S) as session:
                session.query("STOP GROUP_REPLICATION")
                session.query("SET GLOBAL super_read_only = ON")

        if self.has_argument(options.MARKER):
            with suppress(MysqlStatementError):
                await run_blocking(stop_replication)
                return
        await self.stop()

    def switch_over(self) -> None:
        """Have the group make this member the primary."""
        with self._session(SWITCHOVER_S + QUERY_S) as session:
            members = session.members()
            # The group takes five seconds to notice that a member is unreachable.
            if not any(
                member.role == "PRIMARY" and _greets(member.host, member.port) for member in members
            ):
                raise ServerError("the group has no reachable primary; it is electing one")
            uuid = session.value("SELECT @@server_uuid")
            session.query("SELECT group_replication_set_as_primary(%s, %s)", uuid, int(QUERY_S))

    def maintain(self) -> None:
        """Admit new members, and find out where the logs are and whether a clone would work."""
        self._maintainer.run(self._maintain)

    def _maintain(self, session: MysqlSession) -> None:
        self._set_peer_options(session)
        [(binary, relay, redo)] = session.query(_LOGS)
        self._log_directories = Path(binary).parent, Path(relay).parent, self.data / redo
        self._donor_problem = "" if session.value(_HAS_CLONE) else _NO_CLONE

    def measure(self) -> dict[str, str]:
        """Return the lag, the number of transactions, and problems. Also read the settings."""
        return self._maintainer.run(self._measure)

    def _measure(self, session: MysqlSession) -> dict[str, str]:
        self._client_settings = tuple(session.query(_CLIENT_SETTINGS))
        is_open = session.value(_STACK) == _XCOM
        tls_problem = self._tls(session).problem(follows_keys=not is_open)
        problems = (tls_problem, _OPEN_PORT if is_open else "")
        details = {ERROR: "; ".join(filter(None, problems))} if any(problems) else {}
        if session.value(_IS_FULL):
            details[WARNING] = CONNECTIONS_EXHAUSTED
        if name := session.value(_REFUSING_VARIABLE):
            details[WRITE_ERROR] = f"{name} is on; run SET GLOBAL {name} = OFF"
        for lag, proposed in session.query(_QUEUE):
            details |= {"lag_transactions": str(lag), TRANSACTIONS: str(proposed)}
        details |= schema_change_details(session.query(BLOCKING_STATEMENTS))
        return details


def _discard_relay_log(session: MysqlSession) -> None:
    """Delete the group's relay log, which a power failure or a full disk may have damaged."""
    with suppress(MysqlStatementError):  # The channel does not exist before the first join.
        session.query("RESET REPLICA FOR CHANNEL 'group_replication_applier'")


def _phase_in_group(
    own: GroupMember, members: list[GroupMember], is_read_only: bool
) -> tuple[ServerPhase, str]:
    unreachable = [member.host for member in members if member.state == "UNREACHABLE"]
    if 2 * len(unreachable) >= len(members):
        return ServerPhase.RECOVERING, f"no majority without {', '.join(unreachable)}"
    if own.state != "ONLINE":
        return ServerPhase.RECOVERING, "catching up with the group"
    # A new primary stays read-only until it has applied its backlog.
    return (
        ServerPhase.PRIMARY if own.role == "PRIMARY" and not is_read_only else ServerPhase.REPLICA,
        "",
    )


def _accepts(host: str, port: int) -> bool:
    with suppress(OSError), socket.create_connection((host, port), timeout=1):
        return True
    return False


def _greets(host: str, port: int) -> bool:
    """Return whether a server sends its greeting. The kernel accepts even for a frozen one."""
    with suppress(OSError), socket.create_connection((host, port), timeout=2) as connection:
        return bool(connection.recv(1))
    return False
