"""The driver shared-mount on file systems that the test mounts."""

import asyncio
import itertools
import os
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from hamgr.drivers.settings import ServiceConfig
from hamgr.drivers.shared_mount import SharedMountDriver, SharedMountSettings
from hamgr.model.effects import RunService
from hamgr.model.types import SECOND, ObservedState, ServiceAction
from hamgr.options.values import Command, TimeSpan
from tests.integration.field.support import wait_until
from tests.lab.netns import run
from tests.lab.node_container import SYSTEMCTL_ENVIRONMENT
from tests.support.drivers import driver_context

pytestmark = pytest.mark.nightly


class Files:
    def __init__(self, directory: Path, loop: asyncio.Runner) -> None:
        self.path, self.copy, self._loop = directory / "files", directory / "copy", loop
        self.path.mkdir()
        self.path.chmod(0o777)  # A write alone would not notice the missing mount.
        self.copy.touch()
        self._answers, self._runs = asyncio.Queue[object](), itertools.count(1)
        context = driver_context(self._answers.put_nowait, state_dir=directory / "run")
        self.driver = SharedMountDriver(context)
        settings = SharedMountSettings(
            path=str(self.path),
            user="nobody",
            copies_command=Command(("/bin/ls", str(self.copy))),
            copies_interval=TimeSpan(1),
        )
        self.driver.configure(
            [ServiceConfig(group="app", name="files", driver="shared-mount", settings=settings)]
        )

    def act(self, action, timeout_s=60):
        async def act():
            names = {"group": "app", "service": "files", "action": ServiceAction(action)}
            self.driver.run(
                RunService(run=next(self._runs), epoch=0, timeout=timeout_s * SECOND, **names)
            )
            return await self._answers.get()

        return self._loop.run(act())

    def report(self, timeout_s=60):
        assert self.act("monitor", timeout_s).ok
        details = self.driver.details["app", "files"]
        return details.problem or details.warning

    def start(self):
        run("mount", "-t", "tmpfs", "-o", "size=64k", "tmpfs", str(self.path))
        assert self.act("start").ok
        wait_until(lambda: not self.report(), "a working mount")


@pytest.fixture
def files(server_units, monkeypatch) -> Iterator[Files]:
    for variable, value in SYSTEMCTL_ENVIRONMENT.items():
        monkeypatch.setenv(variable, value)
    with tempfile.TemporaryDirectory() as name, asyncio.Runner() as loop:
        os.chmod(name, 0o755)
        files = Files(Path(name), loop)
        yield files
        loop.run(files.driver.close())
        while not subprocess.run(["umount", "-qlc", files.path], check=False).returncode:
            pass


@pytest.mark.affected("driver:shared-mount")
def test_service_runs_only_with_its_mount(files):
    assert not files.act("start", 2).ok
    files.start()
    assert files.act("probe").found is ObservedState.STARTED
    run("umount", str(files.path))
    assert not files.act("monitor").ok
    assert files.act("probe").found is ObservedState.STOPPED
    assert not any(files.path.iterdir())


def test_unwritable_mount_and_missing_copy_stop_nothing(files):
    files.start()
    run("mount", "-o", "remount,ro", str(files.path))
    assert files.act("start").ok
    assert "nobody" in files.report()
    run("mount", "-o", "remount,rw", str(files.path))
    wait_until(lambda: not files.report(), "a working mount")
    files.copy.unlink()
    wait_until(lambda: str(files.copy) in files.report(), "the missing copy")


def test_hung_mount_is_reported_and_a_dead_one_fails(files):
    files.start()
    with open("/dev/fuse", "r+b", buffering=0) as server:  # Nothing answers the requests.
        options = "fd=0,rootmode=40000,user_id=0,group_id=0,allow_other"
        mount = ["mount", "-icn", "-t", "fuse", "-o", options, "silent", files.path]
        subprocess.run(mount, stdin=server, check=True)
        assert files.report(4)
        assert files.act("stop").ok
        assert not files.act("start", 2).ok
    assert not files.act("monitor").ok
