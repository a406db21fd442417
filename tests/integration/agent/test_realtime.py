"""Real-time priority and memory locking, in real processes."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.nightly


ROOT = Path(__file__).resolve().parents[3]

PROGRAM = """
import json, os, re, resource, subprocess, sys, threading
from hamgr.adapters.runtime.realtime import become_realtime
got = become_realtime()
status = open("/proc/self/status").read()
def kib(field): return int(re.search(field + r":\\s+(\\d+)", status)[1])
child = subprocess.run(["chrt", "-p", "0"], capture_output=True, text=True, check=True).stdout
def stacks():
    threads = [threading.Thread(target=done.wait) for _ in range(8)]
    for thread in threads: thread.start()
    grown = int(re.search(r"VmRSS:\\s+(\\d+)", open("/proc/self/status").read())[1]) - kib("VmRSS")
    done.set()
    return grown
done = threading.Event()
print(json.dumps({
    "scheduling": got.scheduling, "memory": got.memory, "locked": got.memory_locked,
    "class": os.sched_getscheduler(0), "locked_kib": kib("VmLck"), "rss_kib": kib("VmRSS"),
    "rttime": resource.getrlimit(resource.RLIMIT_RTTIME)[0], "child": child,
    "stacks_kib": stacks()}))
"""


def run(*before: str) -> dict:
    done = subprocess.run(
        [*before, sys.executable, "-c", PROGRAM],
        check=True,
        text=True,
        capture_output=True,
        env={"PYTHONPATH": str(ROOT), "PATH": os.environ["PATH"]},
    )
    return json.loads(done.stdout)


def test_reported_settings_match_the_kernel():
    got = run()
    if got["scheduling"].startswith("SCHED_RR"):
        assert got["class"] == os.SCHED_RR | os.SCHED_RESET_ON_FORK
    else:
        assert got["class"] == os.SCHED_OTHER
    assert got["locked"] == (got["memory"] == "locked")
    assert (got["locked_kib"] > 8 * 1024) == got["locked"]


def test_children_run_in_the_ordinary_class():
    assert "SCHED_OTHER" in run()["child"]


def test_inherited_rttime_limit_is_lifted():
    assert run("prlimit", "--rttime=200000:unlimited", "--")["rttime"] == -1


def test_priority_is_not_requested_if_the_rttime_limit_cannot_be_lifted():
    got = run("setpriv", "--bounding-set=-sys_resource", "prlimit", "--rttime=200000:200000", "--")
    assert got["class"] == os.SCHED_OTHER
    assert "RLIMIT_RTTIME" in got["scheduling"]


def test_missing_privilege_is_reported_and_is_not_fatal():
    got = run("setpriv", "--bounding-set=-sys_nice,-ipc_lock", "--")
    assert got["class"] == os.SCHED_OTHER
    assert "CAP_SYS_NICE" in got["scheduling"]
    assert "CAP_IPC_LOCK" in got["memory"]
    assert got["locked_kib"] == 0


def test_the_stacks_of_threads_do_not_fill_locked_memory():
    got = run()
    if not got["locked"]:
        pytest.skip(got["memory"])
    assert got["stacks_kib"] < 8 * 1024
