"""Controls a PgBouncer process through its unit, signals and console. Source: pgbouncer(1)."""

import asyncio
import pwd
import signal
import time
from collections.abc import Callable
from contextlib import closing, suppress
from ipaddress import ip_address
from typing import Any, TypeVar

import psycopg
from msgspec.structs import replace
from psycopg.rows import dict_row

from hamgr.adapters.net.port_owner import tcp_listeners
from hamgr.adapters.net.sockets import SocketDestroyer
from hamgr.adapters.process.worker_server import abandonable, run_blocking
from hamgr.databases.pgbouncer.configuration import (
    PoolerFiles,
    find_program,
    installed_version,
    parse_version,
    revoked_roles,
)
from hamgr.databases.pgbouncer.settings import ADMIN
from hamgr.drivers.units import jobs
from hamgr.drivers.units.definition import Profile
from hamgr.drivers.units.processes import members, send_signal

ANSWER_S = 5
LOGINS_S = 0.5
"""How long a pause or a reload waits for a moment at which no server connection is being opened."""
POLL_S = 0.01
_RESUME_LATER = 'sleep "$1" && exec systemctl kill --signal=SIGUSR2 "$2"'

Row = dict[str, Any]
T = TypeVar("T")


class PoolerServer:
    """One pooler. Methods raise OSError."""

    def __init__(self, configuration: PoolerFiles) -> None:
        self.configuration = configuration
        self._console: psycopg.Connection[Row] | None = None

    @property
    def processes(self) -> list[int]:
        """The processes of the unit."""
        return members(self.configuration.setup.unit.cgroup)

    async def start(self) -> None:
        """Start PgBouncer and wait for its console. The database need not be up."""
        files = self.configuration
        unit = self.configuration.setup.unit
        await run_blocking(files.create_directory)
        text = await run_blocking(lambda: files.render(installed_version()))
        files.install(text)
        files.confirm(text)
        await jobs.start(unit, [find_program(), str(files.file)])
        while self.processes:
            with suppress(OSError):
                await self.command("SHOW VERSION")
                break
            await asyncio.sleep(5 * POLL_S)
        try:
            await _limited(self._check_listener)
        except OSError as error:
            raise OSError(
                f"pgbouncer does not listen on {files.settings.listen}; see `journalctl -u "
                f"{unit.name}`, and check that pgbouncer.service does not use the port"
            ) from error

    def _check_listener(self) -> None:
        """PgBouncer 1.18 also starts if another program has its TCP port."""
        files = self.configuration
        if not any(tcp_listeners(files.port, pwd.getpwnam(files.settings.user).pw_uid)):
            raise OSError("its user has no listener")
        host = "127.0.0.1" if ip_address(files.host).is_unspecified else files.host
        self._connect("pgbouncer", ADMIN, files.password_file.read_text(), host).close()

    async def check_new_session(self) -> None:
        """Log in at the clients' port. The console is exempt from `max_connections`."""
        files = self.configuration
        (files.socket_directory / f".s.PGSQL.{files.port}").stat()  # A pause needs this socket.
        await _limited(self._check_listener)

    async def reconfigure(self) -> None:
        """Load changed settings, passwords and certificates."""
        files = self.configuration
        [row] = await self.command("SHOW VERSION")
        text = await _limited(lambda: files.render(parse_version(row["version"])))
        if text == (loaded := files.loaded_file.read_text()):
            return
        for name, value in files.parameters.items():
            if f"\n{name} = {value}\n" not in loaded:
                try:  # Unlike RELOAD, this command reports an error.
                    await self.command("SET {} = '{}'".format(name, value.replace("'", "''")))
                except OSError as error:
                    raise OSError(f"parameters.{name} is invalid or needs a restart") from error
        files.install(text)
        await self._await_logins()
        await self.command("RELOAD")
        # PgBouncer would log in with the new password for a client that only knew the former one.
        if roles := revoked_roles(loaded, text):
            _disconnect([row for row in await self.command("SHOW CLIENTS") if row["user"] in roles])
        files.confirm(text)

    async def follow(self) -> None:
        """Send new transactions to the current primary, even if other settings are invalid."""
        files = self.configuration
        loaded = files.loaded_file.read_text()
        if (text := files.with_current_server(loaded)) != loaded:
            files.install(text)
            await self.command("RELOAD")
            files.confirm(text)

    async def close_former(self) -> None:
        """Close the connections to former primaries. A dead node sends no reset."""
        host = self.configuration.server_host
        _disconnect([row for row in await self.command("SHOW SERVERS") if row["addr"] != host])

    async def pause(self, limit_s: float, *, awaits_logins: bool) -> None:
        """Make new transactions wait. Another unit ends that after `limit_s`, without hamgr."""
        unit = self.configuration.setup.unit
        name = unit.name.replace("hamgr-server-", "hamgr-resume-", 1)
        command = ["/bin/sh", "-c", _RESUME_LATER, "sh", f"{limit_s:.3f}", unit.name]
        # If this took long, the signal that ends the pause could precede the one that begins it.
        async with asyncio.timeout(min(ANSWER_S, limit_s / 2)):
            await jobs.start(replace(unit, name=name, profile=Profile(port=0)), command)
            processes = self.processes
            if awaits_logins:
                await self._await_logins()
        send_signal(processes, signal.SIGUSR1)

    def resume(self) -> None:
        """End a pause, if there is one."""
        send_signal(self.processes, signal.SIGUSR2)

    async def wait_drained(self, within_s: float) -> int:
        """Wait until a paused pooler has no transaction. Return the number that remain."""
        deadline = time.monotonic() + within_s
        sessions = self.configuration.sessions
        while True:
            await asyncio.sleep(POLL_S)
            rows = [] if "*" in sessions else await self.command("SHOW SERVERS")
            remaining = sum(row["database"] not in sessions for row in rows)
            if not remaining or time.monotonic() >= deadline:
                return remaining

    async def check_login(self, role: str, password: str) -> None:
        """Run a query through the pooler as a client would, and log in as the pooler would.

        The pooler's open connections would hide a changed password until the primary moves.
        """
        files = self.configuration
        settings = files.settings
        host = files.server_host
        port = files.setup.port

        def query() -> None:
            with closing(self._connect(settings.check_database, role, password)) as connection:
                connection.execute("SELECT 1")
            psycopg.connect(
                host=host,
                port=port,
                dbname=settings.check_database,
                user=role,
                password=password,
                connect_timeout=ANSWER_S,
                sslmode="verify-ca" if settings.server_ca_file else "require",
                sslrootcert=settings.server_ca_file or None,
                channel_binding="require" if files.setup.authorities else "prefer",
            ).close()

        await _limited(query)

    async def command(self, text: str) -> list[Row]:
        """Run a command on the console, and return its rows."""
        try:
            return await _limited(lambda: self._execute(text))
        except OSError:
            self._console = None
            raise

    async def _await_logins(self) -> None:
        """PgBouncer counts an interrupted login as failed, and would then reject queries."""
        deadline = time.monotonic() + LOGINS_S
        while time.monotonic() < deadline:
            if not any(int(row["sv_login"]) for row in await self.command("SHOW POOLS")):
                return
            await asyncio.sleep(POLL_S)

    def _execute(self, text: str) -> list[Row]:
        if (console := self._console) is None or console.closed:
            password = self.configuration.password_file.read_text()
            console = self._console = self._connect("pgbouncer", ADMIN, password)
        cursor = console.execute(text.encode())
        return cursor.fetchall() if cursor.description else []

    def _connect(
        self, database: str, user: str, password: str, host: str = ""
    ) -> psycopg.Connection[Row]:
        return psycopg.connect(
            host=host or str(self.configuration.socket_directory),
            port=self.configuration.port,
            dbname=database,
            user=user,
            password=password,
            connect_timeout=ANSWER_S,
            autocommit=True,
            prepare_threshold=None,
            row_factory=dict_row,
        )


def _disconnect(rows: list[Row]) -> None:
    """Reset the TCP connections in rows of SHOW CLIENTS or SHOW SERVERS."""
    with closing(SocketDestroyer()) as sockets:
        for row in rows:
            with suppress(ValueError):  # It is a Unix socket, or has no address yet.
                sockets.destroy_connection(
                    (row["local_addr"], int(row["local_port"])), (row["addr"], int(row["port"]))
                )


async def _limited(function: Callable[[], T]) -> T:
    try:
        async with asyncio.timeout(ANSWER_S):
            return await abandonable(run_blocking(function))
    except (TimeoutError, psycopg.errors.ConnectionTimeout):
        raise TimeoutError(f"no answer in {ANSWER_S} s") from None
    except psycopg.Error as error:
        raise OSError(" ".join(str(error).split())) from None
