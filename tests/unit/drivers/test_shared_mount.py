"""The driver shared-mount never unmounts a file system that works."""

import asyncio
from types import SimpleNamespace

import pytest

from hamgr.drivers import shared_mount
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
        code = 3 if (verb, state) == ("-c", "dead") else 0
        if verb in ("start", "stop"):
            jobs.append(verb)
            await asyncio.sleep(0.01)
            state = "working" if verb == "start" else "missing"
        return SimpleNamespace(ok=not code, code=code, output="", summary="not connected")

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
    asyncio.run(scenario())
    assert jobs == expected
