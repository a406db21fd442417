"""Connections to the local server, as the account that has the name of its system user."""

import time
from contextlib import suppress
from typing import Any, NamedTuple

import pymysql
from pymysql.constants import CLIENT, CR, ER

from hamgr.databases.mariadb.settings import MariadbSettings
from hamgr.databases.runtime.system import ServerError
from hamgr.databases.self_electing.server import QUERY_S

Rows = list[tuple[Any, ...]]

SYSTEM_USER = "system user"
"""The user of the threads that apply the other members' transactions."""
_SETUP = (
    "SET SESSION wait_timeout = 31536000, max_statement_time = 0, lock_wait_timeout = 1, "
    "sql_mode = '', sql_safe_updates = 0, wsrep_sync_wait = 0"
)
_DENIED = (ER.ACCESS_DENIED_ERROR, 1698)
_DISCONNECTED = (CR.CR_SERVER_GONE_ERROR, CR.CR_SERVER_LOST, 1927)


class MariadbStatementError(ServerError):
    """The server refused a connection or a statement, or did not answer."""

    def __init__(self, number: int, message: str) -> None:
        super().__init__(message)
        self.number = number


class ListedThread(NamedTuple):
    """A session, or one of the server's own threads."""

    id: int
    user: str
    host: str
    seconds: int
    """The time for which it has been in its `state`."""
    state: str
    statement: str
    """The first 100 bytes of the running statement, or ""."""


def create_user_remedy(user: str) -> str:
    """Return how to create hamgr's account, which Debian's package creates by itself."""
    return f"run GRANT ALL ON *.* TO {user}@localhost IDENTIFIED VIA unix_socket"


class MariadbSession:
    """A connection for one thread at a time. It stays open, so clients cannot use it up."""

    def __init__(
        self, settings: MariadbSettings, timeout_s: float | None = QUERY_S, *, is_local: bool = True
    ) -> None:
        """A local session bypasses Galera, so it also works without a primary component."""
        self._settings = settings
        self._timeout_s = timeout_s
        self._is_local = is_local
        self._connection: pymysql.Connection[Any] | None = None
        self.matched = 0
        """The number of rows that the last statement has matched."""
        self.columns: list[str] = []
        """The names of the columns of the last result."""

    def query(self, statement: str, *values: object, as_bytes: bool = False) -> Rows:
        """Execute a statement that may be repeated, and return its rows. Raises StatementError."""
        began = time.monotonic()
        was_open = self._connection is not None
        try:
            with self._connect().cursor() as cursor:
                cursor.connection.use_unicode = not as_bytes
                self.matched = cursor.execute(statement, values or None)
                self.columns = [each[0] for each in cursor.description or ()]
                return list(cursor.fetchall())
        except pymysql.Error as error:
            number, message = error.args if len(error.args) == 2 else (0, repr(error))
        if number in _DISCONNECTED or not (self._connection and self._connection.open):
            self.close()
            if was_open and time.monotonic() - began < 1:  # The server may have been restarted.
                return self.query(statement, *values, as_bytes=as_bytes)
        if number in _DENIED:
            user = self._settings.user
            message = f"the server refuses the system user {user}; {create_user_remedy(user)}"
        raise MariadbStatementError(number, message)

    def threads(self) -> list[ListedThread]:
        """Return all threads. Raises StatementError.

        A query of information_schema.processlist would fail while `tmpdir` is full.
        """

        def text(value: bytes | None) -> str:
            return (value or b"").decode(errors="replace")  # A statement can contain any bytes.

        rows = self.query("SHOW PROCESSLIST", as_bytes=True)
        return [
            ListedThread(number, text(user), text(host), seconds or 0, text(state), text(statement))
            for number, user, host, _, _, seconds, state, statement, *_ in rows
        ]

    def close(self) -> None:
        """Close the connection. The next query opens another."""
        connection, self._connection = self._connection, None
        if connection is not None:
            with suppress(pymysql.Error):
                connection.close()

    def _connect(self) -> "pymysql.Connection[Any]":
        self._connection = self._connection or pymysql.connect(
            unix_socket=self._settings.socket,
            user=self._settings.user,
            autocommit=True,
            ssl_disabled=True,
            client_flag=CLIENT.FOUND_ROWS,
            init_command=f"{_SETUP}, wsrep_on = OFF" if self._is_local else _SETUP,
            connect_timeout=int(QUERY_S),
            read_timeout=self._timeout_s,
            write_timeout=self._timeout_s,
        )
        return self._connection
