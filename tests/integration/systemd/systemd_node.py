"""A test node that runs systemd as PID 1, in systemd-nspawn on an overlay of the host's root.

The node has its own journal and its own network namespace with eth0. /opt/hamgr is built from this
checkout, and the caller chooses the program that is installed as `hamgr`. The deadman runs with
Debian's Python, because ProtectHome= may hide the interpreter of a virtual environment.
"""

import secrets
import shutil
import signal
import subprocess
import sys
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any, Self

from tests.lab import cgroup, systemd
from tests.support.netns import Segment, eventually

ROOT = Path(__file__).resolve().parents[3]
UNITS = ("hamgr.service", "hamgr-deadman.socket", "hamgr-deadman@.service")
SHARED_PATHS = dict.fromkeys((ROOT, Path(sys.prefix)))
"""Host paths to mount in the node, which has its own /tmp and sees no other file systems."""


class SystemdNode(Segment):
    """A context manager for a systemd container. Call `install` and `boot` after entering it."""

    def __init__(self, directory: Path) -> None:
        super().__init__("node")
        self.name = f"hgt-{secrets.token_hex(4)}"
        self._disk = systemd.OverlayRoot(directory)
        self.root = self._disk.root
        self._groups = [
            tree / self.name
            for tree in (systemd.v1_hierarchy(), cgroup.mount())
            if tree is not None
        ]
        self._console = directory / "console"
        self._supervisor: subprocess.Popen[Any] | None = None
        self._leader = 0

    def __enter__(self) -> Self:
        super().__enter__()
        return self

    def __exit__(self, *_: object) -> None:
        try:
            self.power_off()
            self._disk.remove()
            systemd.remove_leftovers(self.name)
        finally:
            super().__exit__()

    @property
    def leader(self) -> int:
        """The host's process id of the node's systemd."""
        return self._leader

    @property
    def inside(self) -> Path:
        """The root directory as the node's processes see it, including /run and /tmp."""
        return Path(f"/proc/{self._leader}/root")

    def lay_out(self) -> None:
        """Create the node's disk as an in-memory overlay of the host's root."""
        self._disk.make("node")

    def install(self, command: Path | str, drop_in: str = "") -> None:
        """Create the disk, and install the shipped units and `command` as the hamgr program."""
        self.lay_out()
        units = self.root / "etc/systemd/system"
        for name in UNITS:
            shutil.copy(ROOT / "systemd" / name, units / name)
        if drop_in:
            (units / "hamgr.service.d").mkdir()
            (units / "hamgr.service.d/test.conf").write_text(drop_in)
        programs = self.root / "opt/hamgr"
        (programs / "bin").mkdir(parents=True)
        (programs / "libexec/hamgr").mkdir(parents=True)
        (programs / "bin/python3").symlink_to("/usr/bin/python3")
        shutil.copy(ROOT / "hamgr/deadman.py", programs / "libexec/hamgr/deadman.py")
        hamgr = programs / "bin/hamgr"
        hamgr.write_text(f'#!/bin/sh\nPYTHONPATH={ROOT} exec {sys.executable} {command} "$@"\n')
        hamgr.chmod(0o755)

    def boot(self, bind_mounts: Mapping[Path, Path] | None = None) -> None:
        """Start systemd in the node and wait until it has booted."""
        systemd.remove_leftovers(self.name)
        self._supervisor = subprocess.Popen(
            systemd.in_cgroups(
                self._groups,
                systemd.command(
                    self.name,
                    self.root,
                    self.namespace("node"),
                    read_only=[*SHARED_PATHS],
                    bind_mounts=bind_mounts,
                ),
            ),
            stdin=subprocess.DEVNULL,
            stdout=self._console.open("ab"),
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
        eventually(self._booted, within_s=60)
        self.do("systemctl", "is-system-running", "--wait", check=False)

    def do(self, *argv: str, check: bool = True) -> str:
        """Run a program in the node and return its standard output."""
        result = subprocess.run(
            [
                "nsenter",
                "-t",
                str(self._leader),
                "-m",
                "-u",
                "-i",
                "-n",
                "-p",
                "-C",
                "-r",
                "-w",
                "--",
                "env",
                "-i",
                "PATH=/usr/sbin:/usr/bin:/sbin:/bin",
                "LANG=C.UTF-8",
                *argv,
            ],
            capture_output=True,
            text=True,
            check=False,
        )
        assert not check or result.returncode == 0, (
            f"{' '.join(argv)}: {result.stdout}{result.stderr}"
        )
        return result.stdout.strip()

    def shut_down(self) -> None:
        """Shut the node down cleanly and wait until systemd has exited."""
        assert self._supervisor
        self.do("systemctl", "poweroff", check=False)
        self._supervisor.wait(timeout=60)

    def power_off(self) -> None:
        """Kill all processes of the node and wait until they have exited."""
        if self._supervisor is None:
            return
        for group in self._groups:
            kill = group / "cgroup.kill"
            if kill.exists():
                kill.write_text("1")
        if self._supervisor.poll() is None:
            self._supervisor.send_signal(signal.SIGKILL)
        self._supervisor.wait()
        self._supervisor = None
        for group in self._groups:
            eventually(partial(systemd.remove_cgroup_tree, group))

    def _booted(self) -> bool:
        assert self._supervisor
        assert self._supervisor.poll() is None, self._console.read_text(errors="replace")
        children = Path(f"/proc/{self._supervisor.pid}/task/{self._supervisor.pid}/children")
        for child in children.read_text().split():
            if Path(f"/proc/{child}/root/run/systemd/private").is_socket():
                self._leader = int(child)
                return True
        return False
