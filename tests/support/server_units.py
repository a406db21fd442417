"""A systemd for tests that run a database or proxy driver in their own process."""

import ctypes
import os
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import patch

from hamgr.drivers import registry
from hamgr.drivers.settings import ServiceConfig
from hamgr.drivers.units.definition import Unit
from hamgr.drivers.units.driver import UnitDriver
from tests.integration.install.disks import Disk
from tests.integration.systemd.systemd_node import SystemdNode
from tests.lab import netns
from tests.support.drivers import driver_context

_SHARED = (Path("/run/systemd"), Path("/run/dbus"), Path("/var/log/journal"))
_CLONE_FS, _CLONE_NEWNS = 0x200, 0x20000
_libc = ctypes.CDLL(None)


@contextmanager
def attached_systemd(files: Path | None = None) -> Iterator[SystemdNode]:
    """Boot a container, and give the calling thread its network, its systemd and its journal.

    New threads and processes inherit them, and the units see the files of `tempfile`. Process IDs
    in the servers' files are those of the container; see `processes.find_member`. `tempfile`
    uses the directory `files`, or a new one.
    """
    with ExitStack() as stack:
        # The container would empty /tmp at its boot.
        base = Path(stack.enter_context(tempfile.TemporaryDirectory(dir="/var/tmp")))
        base.chmod(0o755)
        files = files or base / "files"
        mounts = {base / path.name: path for path in _SHARED} | {files: files}
        for directory in (*mounts, *_SHARED):
            directory.mkdir(exist_ok=True)
        # A driver measures the free space of /var/tmp for its units, so both must see one disk.
        (storage := base / "tmp").mkdir()
        storage.chmod(0o1777)
        mounts = {storage: Path("/var/tmp")} | mounts
        node = stack.enter_context(SystemdNode(base))
        node.lay_out()
        stack.enter_context(_private_mounts())
        # The units must also see the file systems that a test mounts later.
        netns.run("mount", "--bind", "--make-shared", str(files), str(files))
        node.boot(mounts)
        stack.enter_context(netns.entered(node.namespace("node")))
        for path in _SHARED:
            netns.run("mount", "--bind", str(base / path.name), str(path))
        stack.enter_context(patch.object(tempfile, "tempdir", str(files)))
        yield node


class ServerHost(ExitStack):
    """An `attached_systemd` that can boot again, and lose its power while it is `on_disk`."""

    disk: Disk

    def boot(self, files: Path | None = None) -> None:
        """Start the container. `close` switches it off."""
        self.node = self.enter_context(attached_systemd(files))

    @contextmanager
    def on_disk(self) -> Iterator[None]:
        """Keep the files of `tempfile` on `disk` during the block."""
        self.close()
        with ExitStack() as stack:
            stack.callback(self.boot)
            self.disk = Disk(Path(stack.enter_context(tempfile.TemporaryDirectory(dir="/var/tmp"))))
            self.disk.directory.chmod(0o755)
            stack.callback(self.disk.remove)
            self.disk.create(2048)
            stack.callback(self.close)
            self.boot(self.disk.path)
            yield

    def cut_power(self) -> None:
        """Discard the unflushed data, kill all servers, and boot again."""
        self.disk.cut_power()
        self.close()
        self.disk.restart()
        self.boot(self.disk.path)


def unit_of(driver: str, settings: Any, run_dir: Path) -> Unit:
    """Return the unit that a driver uses for a service. Its name follows from `run_dir`."""
    instance = registry.load(driver)(driver_context(lambda event: None, state_dir=run_dir))
    assert isinstance(instance, UnitDriver)
    service = ServiceConfig(group=run_dir.name, name="db", driver=driver, settings=settings)
    unit = instance.unit(service)
    assert unit is not None
    return unit


@contextmanager
def _private_mounts() -> Iterator[None]:
    directory = os.getcwd()
    with open("/proc/thread-self/ns/mnt", "rb") as original:
        assert _libc.unshare(_CLONE_NEWNS) == 0
        try:
            netns.run("mount", "--make-rslave", "/")
            yield
        finally:
            assert _libc.unshare(_CLONE_FS) == 0
            assert _libc.setns(original.fileno(), _CLONE_NEWNS) == 0
            os.chdir(directory)
