"""A call of a session ends when it is cancelled."""

import asyncio
from contextlib import suppress
from unittest.mock import Mock

import psycopg
import pytest

from hamgr.databases.postgresql.session import PostgresqlSession

pytestmark = pytest.mark.quick


@pytest.mark.parametrize("is_refused", [False, True])
def test_cancellation_that_psycopg_ignores_reaches_the_caller(
    monkeypatch: pytest.MonkeyPatch, is_refused: bool
) -> None:
    """psycopg 3.1 on Python 3.11 ignores one that coincides with the server's answer."""
    connection, is_connecting = Mock(), asyncio.Event()

    async def connect(*_arguments: object, **_options: object) -> Mock:
        is_connecting.set()
        with suppress(asyncio.CancelledError):
            await asyncio.Event().wait()
        if is_refused:
            raise psycopg.OperationalError
        return connection

    async def scenario() -> None:
        task = asyncio.create_task(PostgresqlSession("").reconnect())
        await is_connecting.wait()
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task

    monkeypatch.setattr(psycopg.AsyncConnection, "connect", connect)
    asyncio.run(scenario())
    assert connection.pgconn.finish.called != is_refused
