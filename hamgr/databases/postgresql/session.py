"""A database connection whose calls end on time even if the server hangs."""

import asyncio
from collections.abc import Sequence
from typing import Any

import psycopg
from psycopg.adapt import PyFormat, Transformer
from psycopg.errors import error_from_result
from psycopg.pq import ExecStatus, TransactionStatus
from psycopg.pq.abc import PGconn, PGresult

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
        self._transformer = Transformer()
        self._lock = asyncio.Lock()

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
        self._transformer = Transformer(connection)
        self._connection = connection
        return connection

    async def query(
        self,
        statement: str,
        parameters: Sequence[object] | None = None,
        timeout_s: float | None = 5.0,
    ) -> list[Row]:
        """Execute a statement and return its rows. Raises ServerError."""
        return (await self.results(statement, parameters, timeout_s))[0]

    async def results(
        self,
        statements: str,
        parameters: Sequence[object] | None = None,
        timeout_s: float | None = 5.0,
    ) -> list[list[Row]]:
        """Like `query`, but return the rows of each statement. Only a single one has parameters."""
        async with self._lock:
            connection = self._connection or await self.reconnect()
            try:
                async with asyncio.timeout(timeout_s):
                    return await self._execute(connection.pgconn, statements, parameters)
            except TimeoutError:
                raise ServerError(f"the server did not answer in {timeout_s:g} s") from None
            except psycopg.Error as error:
                raise ServerError(_one_line(error)) from None
            finally:
                is_busy = connection.pgconn.transaction_status == TransactionStatus.ACTIVE
                if (is_busy or connection.closed) and connection is self._connection:
                    self.close()

    async def _execute(
        self, link: PGconn, text: str, parameters: Sequence[object] | None
    ) -> list[list[Row]]:
        """Use libpq's asynchronous interface (PostgreSQL manual, section of that name).

        A cursor takes three times the CPU time, and waits for the server when it is cancelled.
        """
        convert = self._transformer
        if parameters:
            text %= tuple(f"${number + 1}" for number in range(len(parameters)))
            values = convert.dump_sequence(parameters, [PyFormat.AUTO] * len(parameters))
            link.send_query_params(text.encode(), values, convert.types, convert.formats)
        else:
            link.send_query(text.encode())
        while link.flush():  # noqa: ASYNC110 - no statement is long enough to fill a socket
            await asyncio.sleep(0.001)
        results = []
        while result := await _next_result(link):
            results.append(result)
        rows = []
        for result in results:
            if result.status == ExecStatus.FATAL_ERROR:
                raise error_from_result(result)
            convert.set_pgresult(result)
            rows.append(convert.load_rows(0, result.ntuples, tuple))
        return rows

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


async def _next_result(link: PGconn) -> PGresult | None:
    while link.is_busy():
        loop = asyncio.get_running_loop()
        descriptor = link.socket
        is_readable = asyncio.Event()
        loop.add_reader(descriptor, is_readable.set)
        try:
            await is_readable.wait()
        finally:
            loop.remove_reader(descriptor)
        link.consume_input()
    return link.get_result()


def _discard_attempt(attempt: "asyncio.Task[psycopg.AsyncConnection[Row]]") -> None:
    if not (attempt.cancelled() or attempt.exception()):
        attempt.result().pgconn.finish()


def _one_line(error: Exception) -> str:
    return " ".join(str(error).split())[:400]
