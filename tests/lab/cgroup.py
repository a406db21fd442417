"""Control groups that contain all processes of a lab.

Each process joins its group before its program starts, and its children inherit the group. The lab
therefore needs no pid files, and `cgroup.kill` (Linux 5.14) kills a whole node atomically. The
network setup commands also run in a group, so that they cannot create anything after cleanup.
"""

import errno
import os
import signal
import subprocess
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from hamgr.adapters.process import cgroup, syscalls
from tests.lab.netns import NETNS, run
from tests.lab.spec import LabError

LABS = "hamgr-lab"
"""The parent group of all labs."""
_EMPTY_WITHIN_S = 5.0
_POLL_INTERVAL_S = 0.002
_JOIN = 'echo $$ >"$0/cgroup.procs" && exec "$@"'
_JOIN_AND_DETACH = """
echo $$ >"$0/cgroup.procs" || exit 70
log=$1; shift
"$@" </dev/null >>"$log" 2>&1 &
"""
"""Runs the program in the background, so that it outlives the command that starts it."""


def mount() -> Path:
    """Return the mount point of the cgroup2 hierarchy. Raises LabError."""
    path = cgroup.mount_point()
    if path is None:
        raise LabError("cgroup2 is not mounted; the lab needs it to track and kill processes")
    return path


class Cgroup:
    """A control group and its descendants."""

    def __init__(self, path: Path) -> None:
        self.path = path

    @classmethod
    def for_lab(cls, name: str) -> "Cgroup":
        """Return the group of a whole lab."""
        return cls(mount() / LABS / name)

    def below(self, *parts: str) -> "Cgroup":
        """Return a descendant group."""
        return Cgroup(self.path.joinpath(*parts))

    def make(self) -> None:
        """Create the group and its ancestors. Raises LabError if that is not permitted."""
        try:
            self.path.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            raise LabError(f"cannot create control group {self.path}: {error.strerror}") from error
        if not cgroup.can_kill(self.path):
            raise LabError("cgroup.kill is missing: the lab needs Linux 5.14 or later")

    def start(self, namespace: str, argv: Sequence[str], log: Path) -> None:
        """Start a detached program in this group and a network namespace, with output to `log`."""
        self.make()
        shell = (
            "sh",
            "-c",
            _JOIN_AND_DETACH,
            str(self.path),
            str(log),
            "setsid",
            *_inside(namespace, argv),
        )
        if subprocess.run(shell, check=False).returncode:
            raise LabError(f"cannot start {argv[0]} in {self.path}: see {log}")

    def joined(self, namespace: str, argv: Sequence[str]) -> list[str]:
        """Return the command line that runs a program in this group and a network namespace."""
        self.make()
        return ["sh", "-c", _JOIN, str(self.path), *_inside(namespace, argv)]

    def run(self, *argv: str, script: str = "") -> str:
        """Run a command in this group and return its output, like `netns.run`."""
        self.make()
        return run("sh", "-c", _JOIN, str(self.path), *argv, script=script)

    def pids(self) -> list[int]:
        """Return the processes in this group and its descendants."""
        pids: list[int] = []
        for folder, _, _ in os.walk(self.path):  # Unlike rglob, it skips a removed directory.
            procs = Path(folder, "cgroup.procs")
            try:
                pids += (int(line) for line in procs.read_text().split())
            except (FileNotFoundError, OSError):  # The group was removed meanwhile.
                continue
        return pids

    @property
    def populated(self) -> bool:
        """Whether this group or a descendant contains a process other than a zombie."""
        return cgroup.is_populated(self.path)

    @property
    def runs(self) -> bool:
        """Whether this group itself, excluding its child groups, contains a process."""
        try:
            return bool((self.path / "cgroup.procs").read_text())
        except (FileNotFoundError, OSError):
            return False

    def signal(self, pid: int, number: signal.Signals) -> None:
        """Send a signal to a process if it is still in this group."""
        try:
            descriptor = syscalls.pidfd_open(pid)
        except ProcessLookupError:
            return
        try:
            if pid in self.pids():
                syscalls.pidfd_send_signal(descriptor, number)
        except ProcessLookupError:
            return
        finally:
            os.close(descriptor)

    def kill(self) -> None:
        """Send SIGKILL to all processes in this group and its descendants atomically."""
        if self.path.exists():
            cgroup.kill(self.path)

    def freeze(self, on: bool) -> None:
        """Freeze or thaw all processes in the group. The kernel still answers network packets."""
        if self.path.exists():
            (self.path / "cgroup.freeze").write_text("1" if on else "0")

    @property
    def frozen(self) -> bool:
        """Whether freezing was requested for this group itself."""
        try:
            return (self.path / "cgroup.freeze").read_text().strip() == "1"
        except FileNotFoundError:
            return False

    def wait_frozen(self) -> None:
        """Wait until all processes are frozen. Raises LabError after five seconds."""
        deadline = time.monotonic() + _EMPTY_WITHIN_S
        while self.populated and "frozen 1" not in (self.path / "cgroup.events").read_text():
            if time.monotonic() > deadline:
                raise LabError(f"processes {self.pids()} in {self.path} did not freeze")
            time.sleep(_POLL_INTERVAL_S)

    def wait_empty(self) -> None:
        """Wait until all processes have exited. Raises LabError after five seconds."""
        deadline = time.monotonic() + _EMPTY_WITHIN_S
        while self.populated:
            if time.monotonic() > deadline:
                raise LabError(f"processes {self.pids()} in {self.path} did not exit")
            time.sleep(_POLL_INTERVAL_S)

    def remove(self) -> None:
        """Kill all processes and remove the group tree. Raises LabError after five seconds."""
        deadline = time.monotonic() + _EMPTY_WITHIN_S
        while self.path.exists():
            self.kill()
            self.wait_empty()
            if not self._remove_empty() and time.monotonic() > deadline:
                raise LabError(f"cannot remove control group {self.path}: processes keep joining")
        with suppress(OSError):  # The parent is missing, or another lab uses it.
            self.path.parent.rmdir()

    def _remove_empty(self) -> bool:
        """Remove the empty group tree. Return False if a process has joined it meanwhile."""
        try:
            for folder in (*sorted(self.path.rglob("*/"), reverse=True), self.path):
                folder.rmdir()
        except OSError as error:
            if error.errno != errno.EBUSY:
                raise
            return False
        return True


def _inside(namespace: str, argv: Sequence[str]) -> list[str]:
    """Return a command that runs in a namespace. `ip netns exec` would hide /sys/fs/cgroup."""
    return ["nsenter", f"--net={NETNS / namespace}", "--", *argv]
