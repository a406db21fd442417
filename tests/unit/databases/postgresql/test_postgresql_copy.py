"""A restore into a side directory must endanger neither the database nor the node."""

import asyncio
import threading
from contextlib import nullcontext
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from hamgr.adapters.process.worker import WorkerLostError
from hamgr.control import CommandError
from hamgr.databases.postgresql.backup.tasks import PostgresBackups
from hamgr.databases.postgresql.driver import PostgresqlDriver
from hamgr.databases.runtime.system import ServerError
from hamgr.model.database.backups import Task, TaskKind, TaskResult, TaskState
from hamgr.model.database.requests import MemberOperation, RequestRefusedError
from tests.support.drivers import driver_context

pytestmark = pytest.mark.quick


KEY = ("g", "db")


def driver_with_answer(answer):
    """Return a driver whose worker returns or raises `answer`."""
    driver: Any = PostgresqlDriver(driver_context(Mock()))
    driver._workers = {KEY: Mock(call=AsyncMock(side_effect=[answer]))}
    driver.services = {KEY: Mock(nodes=("n1",))}
    driver._unit = lambda service: Mock(profile=Mock(user="postgres"))
    return driver


def test_worker_cannot_choose_the_user_of_a_copy():
    driver = driver_with_answer(TaskState(result=TaskResult(user="root")))
    state = asyncio.run(driver.run_task(KEY, Task(kind=TaskKind.COPY, id="1"), "n1"))
    assert state.result.user == "postgres"


@pytest.mark.parametrize(
    ("answer", "error"),
    [("", None), ("in maintenance", RequestRefusedError), (WorkerLostError("x"), CommandError)],
)
def test_only_the_consent_of_a_member_counts_as_success(answer, error):
    with pytest.raises(error) if error else nullcontext():
        asyncio.run(driver_with_answer(answer).begin_operation(KEY, MemberOperation.RESTART, "n1"))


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
