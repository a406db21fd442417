"""A database connection whose calls end on time even if the server hangs."""

import asyncio
import os
import socket
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import psycopg

from hamgr.databases.runtime.system import ServerError

Row = tuple[Any, ...]
READ_WRITE = "-c default_transaction_read_only=off"
SUPERUSER_OPTIONS = (
    # hamgr's own commits must not wait for a replica, and no role setting may end its sessions.
    "-c synchronous_commit=local -c statement_timeout=0 -c idle_session_timeout=0 "
    f"{READ_WRITE} -c search_path=pg_catalog -c log_statement=none "
    "-c log_min_duration_statement=-1"
)
CONNECT_TIMEOUT_S = 5


class PostgresqlSession:
    """Connects on demand. After an error that breaks the connection, the next call reconnects."""

    def __init__(self, conninfo: str) -> None:
        self._conninfo = conninfo
        self._connection: psycopg.AsyncConnection[Row] | None = None

    @property
    def is_connected(self) -> bool:
        """Whether the next call needs no new connection."""
        return self._connection is not None

    async def reconnect(self) -> "psycopg.AsyncConnection[Row]":
        """Replace the connection, keeping the old one if that fails. Raises ServerError."""
        attempt = asyncio.create_task(
            psycopg.AsyncConnection.connect(
                self._conninfo,
                autocommit=True,
                connect_timeout=CONNECT_TIMEOUT_S,
                client_encoding="UTF8",
                prepare_threshold=None,
            )
        )
        try:
            # psycopg uses asyncio.wait_for. In Python 3.11, that ignores a cancellation which
            # coincides with the server's answer, and the caller would then never end.
            connection = await asyncio.shield(attempt)
        except asyncio.CancelledError:
            attempt.add_done_callback(_discard_attempt)
            attempt.cancel()
            raise
        except psycopg.Error as error:
            raise ServerError(_one_line(error)) from None
        self.close()
        self._connection = connection
        return connection

    async def query(
        self,
        statement: str,
        parameters: Sequence[object] | None = None,
        timeout_s: float | None = 5.0,
    ) -> list[Row]:
        """Execute a statement and return its rows. Raises ServerError."""
        connection = self._connection or await self.reconnect()

        async def execute() -> list[Row]:
            cursor = await connection.execute(statement.encode(), parameters)
            return await cursor.fetchall() if cursor.description else []

        task = asyncio.create_task(execute())
        try:
            await asyncio.wait([task], timeout=timeout_s)
        finally:
            if is_late := not task.done():
                # psycopg would answer a cancellation by waiting for the server.
                with suppress(OSError), socket.socket(fileno=os.dup(connection.fileno())) as link:
                    link.shutdown(socket.SHUT_RDWR)
                self._connection = None
                task.add_done_callback(lambda _: _discard(task, connection))
        if is_late:
            raise ServerError(f"the server did not answer in {timeout_s:g} s")
        try:
            return task.result()
        except psycopg.Error as error:
            if connection.closed and connection is self._connection:
                self.close()
            raise ServerError(_one_line(error)) from None

    async def encrypt_password(self, user: str, password: str) -> str:
        """Return a SCRAM verifier, so that the password itself never reaches the server's log."""
        connection = self._connection or await self.reconnect()
        method = b"scram-sha-256"
        return connection.pgconn.encrypt_password(password.encode(), user.encode(), method).decode()

    def close(self) -> None:
        """Disconnect. No call may be in progress."""
        if self._connection is not None:
            self._connection.pgconn.finish()
            self._connection = None


def _discard(task: "asyncio.Task[list[Row]]", connection: "psycopg.AsyncConnection[Row]") -> None:
    if not task.cancelled():
        task.exception()
    connection.pgconn.finish()


def _discard_attempt(attempt: "asyncio.Task[psycopg.AsyncConnection[Row]]") -> None:
    if not (attempt.cancelled() or attempt.exception()):
        attempt.result().pgconn.finish()


def _one_line(error: Exception) -> str:
    return " ".join(str(error).split())[:400]
