"""Applying a configuration does nothing that can block the agent's event loop.

An audit hook (PEP 578) in the real agents records such calls, so the result needs no stopwatch.
"""

import os
from pathlib import Path

import pytest

from tests.integration.field.support import field_lab, wait_until
from tests.lab.user_groups import local_dir

pytestmark = pytest.mark.nightly


AUDIT = """
import os, sys, threading

def open_by_full_path(path, flags, mode=0o777, *, dir_fd=None, real=os.open):
    # The audit event does not name the directory of a relative path.
    base = "" if dir_fd is None else os.readlink(f"/proc/self/fd/{dir_fd}")
    return real(os.path.join(base, path), flags, mode)

def audit(event, arguments):
    if event == "import":  # It holds the GIL in any thread.
        pass
    elif threading.current_thread() is not threading.main_thread():
        return
    elif event == "open":
        path, frame = str(arguments[0]), sys._getframe()
        # write_file opens each part of its path with a dir_fd, which the event omits.
        while frame := frame.f_back:
            if frame.f_code.co_name == "write_file":
                path = str(frame.f_locals["path"])
        is_in_memory = isinstance(arguments[0], int) or path.startswith(("/proc", "/sys", "/run"))
        if path == "/" or (is_in_memory and not path.startswith(STATE)):
            return
    elif event not in ("subprocess.Popen", "os.fork", "_thread.start_new_thread"):
        return
    if os.path.exists(SWITCH):
        os.write(LOG, f"{event} {arguments[0]}\\n".encode())

if "--state-dir" in sys.orig_argv:
    STATE = sys.orig_argv[sys.orig_argv.index("--state-dir") + 1]
    SWITCH = os.path.join(os.path.dirname(__file__), "on")
    LOG = os.open(SWITCH + ".log", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    os.open = open_by_full_path
    sys.addaudithook(audit)
"""
VIP_ONLY = '[group.app]\nnodes = ["n1", "n2", "n3"]\nvips = ["10.77.1.100/24"]\n'
ADDED = """
[[group.app.service]]
name = "agent"
driver = "ocf"
agent = "ocf:heartbeat:Dummy"
parameters = { state = "HERE/dummy" }
[[group.app.service]]
name = "unit"
driver = "systemd"
unit = "app.service"
[[group.app.service]]
name = "hook"
start = "/bin/true"
stop = "/bin/true"
[group.second]
nodes = ["n2", "n3"]
vips = [{ address = "fd77:1::101/64", interface = "ring1" }]
[fence.power]
command = "/bin/true"
nodes = ["n1", "n2", "n3"]
"""
UNITS = {"app.service": "[Service]\nExecStart=/bin/sleep 1000\n"}


def test_first_services_of_each_driver_are_added_without_blocking_calls(tmp_path, monkeypatch):
    (tmp_path / "sitecustomize.py").write_text(AUDIT)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    with field_lab("apply", custom_groups=VIP_ONLY, systemd=True, units=UNITS) as lab:
        file = lab.nodes["n1"].configuration
        file.write_text(file.read_text() + ADDED.replace("HERE", str(local_dir(lab.directory))))
        lab.output("n1", ["hamgr", "status", "--wait", "60"])
        (tmp_path / "on").touch()
        lab.output("n1", ["hamgr", "config", "apply", "--yes"])
        wait_until(
            lambda: any((node.local_dir / "dummy").exists() for node in lab.nodes.values()),
            "the new service runs",
        )
        (tmp_path / "on").unlink()
        assert set((tmp_path / "on.log").read_text().splitlines()) == set()

        pid = lab.nodes["n1"].agent_pid()
        threads = [int(task.name) for task in Path(f"/proc/{pid}/task").iterdir()]
        is_realtime = {bool(os.sched_getparam(thread).sched_priority) for thread in threads}
        assert len(threads) > 1 and len(is_realtime) == 1, "a thread may be preempted with the GIL"
