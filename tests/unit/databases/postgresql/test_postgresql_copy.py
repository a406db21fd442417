"""A restore into a side directory must endanger neither the database nor the node."""

import asyncio
import threading
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec import json

from hamgr.databases.postgresql.backup.tasks import PostgresBackups
from hamgr.databases.postgresql.driver import PostgresqlDriver
from hamgr.databases.runtime.system import ServerError
from hamgr.model.database.backups import Task, TaskKind, TaskResult, TaskState

pytestmark = pytest.mark.quick


def test_worker_cannot_choose_the_user_of_a_copy():
    key, reply = ("g", "db"), TaskState(result=TaskResult(user="root"))
    worker = Mock(call=AsyncMock(return_value=reply))
    driver = Mock(_workers={key: worker}, services={key: Mock(nodes=("n1",))})
    driver._unit().profile.user = "postgres"
    task = Task(kind=TaskKind.COPY, id="1").as_operation()
    answer = asyncio.run(PostgresqlDriver.operate(driver, key, task, "n1"))
    assert json.decode(answer, type=TaskState).result.user == "postgres"


def test_hung_directory_does_not_block_the_loop_that_observes_the_server(tmp_path, monkeypatch):
    (tmp_path / "main/pg_tblspc").mkdir(parents=True)
    backups = PostgresBackups(Mock(layout=Mock(data=tmp_path / "main")), Mock(), Mock(), Mock())
    monkeypatch.setattr(backups, "_prepare", AsyncMock())

    async def copy():
        loop, has_run = asyncio.get_running_loop(), threading.Event()

        def hang(*_, **__):
            loop.call_soon_threadsafe(has_run.set)
            assert has_run.wait(20)
            raise TimeoutError

        with monkeypatch.context() as patch, pytest.raises(ServerError):
            patch.setattr(Path, "mkdir", hang)
            task = Task(kind=TaskKind.COPY, id="1", directory=str(tmp_path / "copy"))
            await backups.execute(task, Mock())
        assert has_run.is_set()

    asyncio.run(copy())
