"""Named network namespaces, compatible with ip-netns(8)."""

import ctypes
import os
import socket
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from tests.lab.spec import LabError

NETNS = Path("/run/netns")
"""The directory in which ip-netns(8) mounts named namespaces."""
_CLONE_NEWNET = 0x40000000
_libc = ctypes.CDLL(None, use_errno=True)


def run(*argv: str, script: str = "") -> str:
    """Run a command with `script` as its input and return its output. Raises LabError."""
    process = subprocess.run(argv, input=script, capture_output=True, text=True, check=False)
    if process.returncode:
        raise LabError(
            f"{' '.join(argv)}: {process.stderr.strip() or process.returncode}\n{script}"
        )
    return process.stdout


def existing(prefix: str) -> list[str]:
    """Return the names of the namespaces that start with `prefix`."""
    return sorted(path.name for path in NETNS.glob(f"{prefix}*"))


def delete(names: Sequence[str]) -> None:
    """Delete namespaces. The kernel removes their devices when the last process has exited."""
    if names:
        run("ip", "-batch", "-", script="".join(f"netns del {name}\n" for name in names))


@contextmanager
def entered(name: str) -> Iterator[None]:
    """Move only the calling thread into a namespace for the duration of the block."""
    original = os.open("/proc/thread-self/ns/net", os.O_RDONLY | os.O_CLOEXEC)
    try:
        target = os.open(NETNS / name, os.O_RDONLY | os.O_CLOEXEC)
        try:
            _setns(target)
        finally:
            os.close(target)
        try:
            yield
        finally:
            _setns(original)
    finally:
        os.close(original)


def open_socket(name: str, family: int, kind: int, protocol: int = 0) -> socket.socket:
    """Return a socket that belongs to a namespace, regardless of the thread that uses it."""
    with entered(name):
        return socket.socket(family, kind, protocol)


def check_privileges() -> None:
    """Raise LabError unless this process is root and may create namespaces."""
    if os.geteuid() != 0:
        raise LabError("the lab must run as root to create network namespaces")
    try:
        run("unshare", "--net", "--mount", "true")
    except (LabError, OSError) as error:
        raise LabError("this machine or container does not permit network namespaces") from error


def _setns(descriptor: int) -> None:
    if _libc.setns(descriptor, _CLONE_NEWNET) != 0:
        number = ctypes.get_errno()
        raise OSError(number, f"setns: {os.strerror(number)}")
