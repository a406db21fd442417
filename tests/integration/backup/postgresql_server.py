"""One real PostgreSQL server with its worker and pgBackRest, and no agent."""

import asyncio
import fcntl
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from contextlib import asynccontextmanager, contextmanager
from functools import wraps
from glob import glob
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from hamgr.admin.backups import new_task
from hamgr.databases.postgresql.pgbackrest.settings import LOCK_FILE
from hamgr.databases.runtime.messages import Configure, RunTask
from hamgr.model.database.backups import (
    BACKUP_ERROR,
    BACKUP_NEEDED,
    RECOVERABLE_UNTIL,
    Task,
    TaskKind,
    TaskResult,
    TaskState,
)
from hamgr.model.retention import DAY_S
from hamgr.model.types import SECOND
from tests.integration.postgresql.cluster import DEBIAN_VERSION, WAIT_S, programs
from tests.integration.postgresql.machine import Machine
from tests.support.file_backups import reports_shrinkage

_AS_JOB = (
    # The server's user may be unable to read the checkout.
    "import asyncio, pwd, sys; from hamgr.databases.postgresql.backup import jobs; "
    "from hamgr.databases.runtime.system import change_user; "
    "import os, time; now = time.time; ahead_s = int(os.environ.get('CLOCK_AHEAD_S', 0)); "
    "time.time = lambda: now() + ahead_s; "
    "import cronsim; change_user(pwd.getpwnam('postgres')); "
    "sys.exit(asyncio.run(jobs.main(*sys.argv[1:])))"
)


class BackedUp(Machine):
    """A database with the table `t`, and an encrypted repository in a directory."""

    def __init__(self, base: Path) -> None:
        super().__init__(base, programs(DEBIAN_VERSION))
        self.repository = self.directory("repository")
        self.secrets = {"encryption_key_file": "right"}
        self.backup: dict[str, object] = {
            "repository": str(self.repository),
            "encryption_key_file": "/key",
            "archive_interval": 3 * SECOND,
        }
        self.keys: dict[str, object] = {"backup": self.backup}
        self.create()

    def create(self) -> None:
        self.program("initdb", "-N", "-k", "--wal-segsize=1", "-A", "peer", self.data)

    def directory(self, name: str) -> Path:
        (self.base / name).mkdir()
        shutil.chown(self.base / name, "postgres")
        return self.base / name

    def configuration(self) -> Configure:
        plain = super().configuration()
        settings = plain.settings | self.keys
        return replace(plain, settings=settings, secrets=self.secrets, run_dir=str(self.base))

    @asynccontextmanager
    async def backed_up(self) -> AsyncIterator[None]:
        async with self.running():
            await self.promote(1)
            self.query("CREATE TABLE t (n int)")
            await self.take_needed_backup()
            yield

    @contextmanager
    def archiving_blocked(self) -> Iterator[None]:
        with open(self.base / "hamgr-db" / LOCK_FILE) as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            yield

    async def take_needed_backup(self) -> None:
        await self.wait(lambda own: BACKUP_NEEDED in own.details)
        assert await self.job("backup")
        await self.wait_recoverable()

    async def wait_recoverable(self) -> None:
        await self.wait(lambda m: RECOVERABLE_UNTIL in m.details and BACKUP_ERROR not in m.details)

    async def job(self, *arguments: str) -> bool:
        argv = (sys.executable, "-c", _AS_JOB, str(self.base / "hamgr-db"), *arguments)
        process = await asyncio.create_subprocess_exec(*argv, stdout=subprocess.PIPE)
        self.output = (await process.communicate())[0].decode().splitlines()
        print(self.output[-2:])  # noqa: T201 - pytest shows it after a failure
        return not process.returncode

    async def finds_shrinkage(self, *arguments: str) -> bool:
        assert await self.job("backup", *arguments)
        return reports_shrinkage(self.output)

    def adjustable_server_clock(self) -> Path:
        """Return a file with the offset of the server's clock, such as "+30d"."""
        [library] = glob("/usr/lib/*/faketime/libfaketime.so.1")
        clock = self.base / "clock"
        clock.write_text("+0d")
        wrappers = self.directory("bin")
        for program in self.programs.iterdir():
            if program.name != "postgres":
                (wrappers / program.name).symlink_to(program)
        (wrappers / "postgres").write_text(
            f"#!/bin/sh\nLD_PRELOAD={library} FAKETIME_TIMESTAMP_FILE={clock} FAKETIME_NO_CACHE=1 "
            f'FAKETIME_DONT_FAKE_MONOTONIC=1 exec {self.programs}/postgres "$@"'
        )
        (wrappers / "postgres").chmod(0o755)
        self.programs = wrappers
        return clock

    def advance_clock_of_jobs(self, days: int, monkeypatch: pytest.MonkeyPatch) -> None:
        """The times of the backups do not change, because pgBackRest asks the server."""
        monkeypatch.setenv("CLOCK_AHEAD_S", str(days * DAY_S))

    async def task(self, kind: TaskKind, **fields: Any) -> TaskState:
        return await self.finish(new_task(kind, **fields))

    async def finish(self, task: Task) -> TaskState:
        request = RunTask(task, "n1")
        while True:
            state = await self.worker.call(request, TaskState, WAIT_S)
            if state.error or state.result:
                print(task.kind, state.error)  # noqa: T201 - pytest shows it after a failure
                return state
            await asyncio.sleep(0.1)

    async def result(self, kind: TaskKind, **fields: Any) -> TaskResult:
        state = await self.task(kind, **fields)
        assert state.result, state.error
        return state.result

    async def restore(self, target: float | None, **fields: Any) -> str:
        """Return the error, or ""."""
        origin = (await self.task(TaskKind.CHECK, target=target)).origin
        return (await self.task(TaskKind.RESTORE, target=target, origin=origin, **fields)).error

    def query(self, *statements: str, port: int = 0) -> list[str]:
        commands = (f"--command={each}" for each in statements)
        address = ("-h", self.base, "-p", port or self.port, "-v", "ON_ERROR_STOP=1")
        return self.program("psql", "-XAtq", *address, *commands).splitlines()

    def insert(self, number: int) -> float:
        self.query(f"INSERT INTO t VALUES ({number})")
        return time.time()

    def rows(self, port: int = 0) -> list[int]:
        return sorted(map(int, self.query("TABLE t", port=port)))

    def fill_wal(self, files: int) -> list[str]:
        switch = "SELECT pg_walfile_name(pg_switch_wal())"
        return self.query(*["SELECT pg_current_xact_id()", switch] * files)[1::2]


@pytest.fixture
def machine(server_units: object) -> Iterator[BackedUp]:
    with tempfile.TemporaryDirectory() as base:
        shutil.chown(base, "postgres")
        found = BackedUp(Path(base))
        try:
            yield found
        finally:
            found.crash()


def in_event_loop(test: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., None]:
    return wraps(test)(lambda **fixtures: asyncio.run(test(**fixtures)))
