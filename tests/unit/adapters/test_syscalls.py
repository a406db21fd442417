"""The system calls work with and without the interpreter's own functions."""

import os
import signal
import subprocess

import pytest

from hamgr.adapters.process import syscalls

pytestmark = pytest.mark.quick


@pytest.fixture(autouse=True, params=["as built", "without the functions"])
def interpreter(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.param == "without the functions":
        for name in ("os.memfd_create", "os.pidfd_open", "signal.pidfd_send_signal"):
            monkeypatch.delattr(name, raising=False)


def test_memory_file_holds_data_and_is_not_inherited() -> None:
    with open(syscalls.memfd_create("test"), "w+b", buffering=0) as file:
        file.write(b"data")
        assert os.pread(file.fileno(), 9, 0) == b"data"
        assert not os.get_inheritable(file.fileno())


def test_process_is_signalled_until_it_has_been_reaped() -> None:
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
        pidfd = syscalls.pidfd_open(child.pid)
        syscalls.pidfd_send_signal(pidfd, signal.SIGKILL)
        assert child.wait() == -signal.SIGKILL
    with pytest.raises(ProcessLookupError):
        syscalls.pidfd_send_signal(pidfd, signal.SIGKILL)
    os.close(pidfd)
