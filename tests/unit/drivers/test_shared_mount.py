"""The driver shared-mount never unmounts a file system that works."""

import asyncio
import os
import pwd
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from hamgr.drivers import mount_worker, shared_mount
from hamgr.drivers.mount_worker import MountResult
from hamgr.drivers.settings import ServiceConfig
from hamgr.model.effects import RunService
from hamgr.model.types import SECOND, ServiceAction
from tests.support.drivers import driver_context

pytestmark = pytest.mark.quick


SETTINGS = shared_mount.SharedMountSettings(path="/srv/files", user="crm")


@pytest.mark.parametrize("state, expected", [("missing", ["start"]), ("dead", ["stop", "start"])])
def test_groups_with_the_same_path_mount_it_once(state, expected, monkeypatch, tmp_path):
    jobs = []

    async def is_mounted(path):
        return state != "missing"

    async def run(self, program, verb, *arguments, timeout_s=0):
        nonlocal state
        if verb in ("start", "stop"):
            jobs.append(verb)
            await asyncio.sleep(0.01)
            state = "working" if verb == "start" else "missing"
        return SimpleNamespace(ok=True, output="")

    async def probe(*_, **__):
        return MountResult("not connected", needs_mount=True) if state == "dead" else MountResult()

    async def scenario():
        answers = asyncio.Queue[object]()
        context = driver_context(answers.put_nowait, state_dir=tmp_path)
        driver = shared_mount.SharedMountDriver(context)
        driver.configure(
            [ServiceConfig(group=name, name="s", driver="", settings=SETTINGS) for name in "ab"]
        )
        start = {"service": "s", "action": ServiceAction.START, "timeout": 60 * SECOND}
        for number, name in enumerate("ab"):
            driver.run(RunService(run=number, group=name, epoch=0, **start))
        assert [(await answers.get()).ok for _ in "ab"] == [True, True]

    monkeypatch.setattr(shared_mount, "is_mounted", is_mounted)
    monkeypatch.setattr(shared_mount.SharedMountDriver, "_run", run)
    monkeypatch.setattr(shared_mount.Worker, "call", probe)
    asyncio.run(scenario())
    assert jobs == expected


def test_monitors_share_one_process_and_notice_faults(monkeypatch, tmp_path):
    files = tmp_path / "files"
    files.mkdir()
    settings = shared_mount.SharedMountSettings(
        path=str(files), user=pwd.getpwuid(os.getuid()).pw_name
    )
    service = ServiceConfig(group="a", name="s", driver="", settings=settings)
    monitor = Mock(action=ServiceAction.MONITOR, timeout=600 * SECOND)

    async def scenario():
        driver = shared_mount.SharedMountDriver(driver_context(Mock(), state_dir=tmp_path))
        driver._refusal = AsyncMock(return_value="")
        driver.configure([service])
        assert (await driver.execute(service, Mock(action=ServiceAction.START))).ok
        runner = driver.context.runner
        runner.start = runner.for_workers.start = start = Mock(wraps=runner.for_workers.start)
        for _ in range(3):
            assert (await driver.execute(service, monitor)).ok
        assert start.call_count == 1
        assert not driver.details[service.key].problem

        [written] = files.iterdir()
        written.unlink()
        written.symlink_to(tmp_path / "other")
        assert (await driver.execute(service, monitor)).ok
        assert driver.details[service.key].fails_requests
        assert not driver.details[service.key].forbids_requests

        files.rename(tmp_path / "gone")
        assert not (await driver.execute(service, monitor)).ok
        assert driver.details[service.key].forbids_requests
        await driver.close()

    monkeypatch.setattr(shared_mount, "is_mounted", AsyncMock(return_value=True))
    asyncio.run(scenario())


@pytest.mark.parametrize(
    "blocks, inodes, free_inodes, is_reported",
    [(20, 100, 20, False), (19, 100, 20, True), (20, 100, 19, True), (20, 0, 0, False)],
)
def test_nearly_full_file_server(blocks, inodes, free_inodes, is_reported, monkeypatch, tmp_path):
    usage = SimpleNamespace(f_blocks=100, f_bfree=blocks, f_files=inodes, f_ffree=free_inodes)
    monkeypatch.setattr(os, "statvfs", lambda _: usage)
    result = mount_worker._probe(mount_worker.WriteProbe(path=str(tmp_path), name="a", user="crm"))
    service = ServiceConfig(group="a", name="s", driver="", settings=SETTINGS)

    async def scenario():
        driver = shared_mount.SharedMountDriver(driver_context(Mock(), state_dir=tmp_path))
        driver._test = AsyncMock(return_value=result)
        driver.configure([service])
        await driver.execute(service, Mock(action=ServiceAction.MONITOR, timeout=600 * SECOND))
        assert bool(driver.details[service.key].disk_shortage) == is_reported

    asyncio.run(scenario())
