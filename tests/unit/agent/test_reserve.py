"""Periodic work leaves the reserve of a full run directory to the failover."""

import asyncio
import os
from contextlib import suppress
from unittest.mock import AsyncMock, Mock

import pytest

from hamgr.agent.jobs.execution import JobExecution
from hamgr.agent.startup.restarts import PendingRestarts
from hamgr.drivers.units import jobs
from hamgr.drivers.units.definition import Profile, Unit
from hamgr.files import RESERVE, reserve_space

pytestmark = pytest.mark.quick

SIZE = 1 << 20


def unit(directory):
    return Unit(name="a", kind="job", profile=Profile(port=0), cgroup="a", run_dir=str(directory))


async def server(run_dir):
    await jobs.start(unit(run_dir / "driver"), ["/bin/true"])


async def job(run_dir):
    execution = JobExecution(Mock(), Mock(), unit(run_dir / "jobs/a"))
    execution._starting.cancel()
    await jobs.start(execution._unit, ["/bin/true"])


async def search(run_dir):
    restarts = PendingRestarts("n1", run_dir, Mock(), None)
    restarts._watched = AsyncMock(return_value={})
    with suppress(OSError):  # No unit has answered.
        await restarts._examine(None)


@pytest.mark.parametrize("start", [server, job, search])
def test_only_a_server_uses_the_reserve(start, tmp_path, monkeypatch):
    reserve_space(tmp_path, SIZE)
    monkeypatch.setattr(os, "statvfs", lambda path: Mock(f_bavail=0, f_frsize=4096))
    monkeypatch.setattr(jobs, "SystemdClient", lambda *_, **__: AsyncMock())
    monkeypatch.setattr(jobs, "_run", AsyncMock())
    asyncio.run(start(tmp_path))
    assert jobs._run.called
    assert ((tmp_path / RESERVE).stat().st_size < SIZE) is (start is server)
