"""The main process of a job's unit. It runs the command for as long as the agent permits it.

The only argument is a directory in memory that only root can use. The agent puts SPEC there and
keeps replacing PERMIT, and the supervisor writes REPORT. The main thread enforces the permit from
locked memory. All work that can wait for a disk or the journal runs in other threads.
"""

import ctypes
import json
import os
import pwd
import re
import signal
import subprocess
import sys
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import IO, Any

from hamgr.adapters.process import syscalls
from hamgr.adapters.process.cgroup import has_escaped
from hamgr.adapters.process.masking import masked
from hamgr.deadman import lock_memory, signal_marked
from hamgr.options.permissions import unsafe_arguments

SPEC = "spec"
PERMIT = "permit"
REPORT = "report"
STOP_S = 5.0
"""The time from SIGTERM, or from the end of the permit if that is earlier, until SIGKILL."""

# With these limits, a run fits into one datagram.
MESSAGE_BYTES_MAX = 200
VALUE_BYTES_MAX = 400

LINE_BYTES_MAX = 1 << 16
_POLL_S = 0.05
_EXIT_S = 1.0
_SEARCH_S = 1.0
_ESCAPED = (
    "the command has ended, but ran a program outside its control group, which could run on two "
    "nodes; do not use systemd-run or Docker"
)
_VALUE = re.compile(r"hamgr-value (\w+)=(.*)")
_PR_SET_CHILD_SUBREAPER = 36


def write(path: Path, value: object) -> None:
    """Replace a JSON file in memory atomically. Raises OSError."""
    new = path.with_suffix(".new")
    new.write_text(json.dumps(value))
    new.replace(path)


def read(path: Path) -> Any:
    """Return the contents of a JSON file, or None if it cannot be read."""
    with suppress(OSError, ValueError):
        return json.loads(path.read_bytes())
    return None


def shortened(text: str) -> str:
    """Return the printable beginning of a text, within MESSAGE_BYTES_MAX."""
    printable = "".join(each if each.isprintable() else " " for each in text[:MESSAGE_BYTES_MAX])
    return printable.encode()[:MESSAGE_BYTES_MAX].decode(errors="ignore").strip()


class Supervisor:
    """Runs one command, and ends all of its descendants."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._spec = read(directory / SPEC)
        (directory / SPEC).unlink()
        self._secrets = tuple(line for each in self._spec["secrets"] for line in each.splitlines())
        self._deadline = 0.0
        self._is_terminated = self._has_escaped = False
        self._last_line = ""
        self._values = dict[str, str]()
        self._error: str | None = None
        """None while the command runs, and empty if it has succeeded."""
        self._reported: object = None
        self._output_ended = threading.Event()

    def terminate(self, *_: object) -> None:
        """Handle SIGTERM like the end of the permit."""
        self._is_terminated = True

    def run(self) -> None:
        """Return when the command and its descendants have ended or have been killed."""
        threading.Thread(target=self._execute, daemon=True).start()
        while self._is_permitted() and self._error is None:
            self._report("running", "")
            with suppress(OSError):
                os.utime(self._directory / REPORT)  # The agent ends a supervisor that hangs.
            time.sleep(_POLL_S)
        error = self._error  # An exit status of 0 after SIGTERM does not prove that work was done.
        self._is_terminated = True
        _end_descendants(min(time.monotonic(), self._deadline) + STOP_S)
        self._output_ended.wait(_EXIT_S)
        state = "interrupted" if error is None else "failed" if error else "succeeded"
        self._report(state, error or "")

    def _is_permitted(self) -> bool:
        deadline = read(self._directory / PERMIT) or 0.0
        self._deadline = max(self._deadline, deadline)
        return time.monotonic() < deadline and not self._is_terminated

    def _report(self, state: str, message: str) -> None:
        report = {
            "state": state,
            "message": shortened(message),
            "output": shortened(self._last_line),
            "values": self._values,
        }
        if report != self._reported:
            with suppress(OSError):
                write(self._directory / REPORT, report)
                self._reported = report

    def _execute(self) -> None:
        # Report every error. Otherwise only this thread would end, and the main thread would
        # report a running job for as long as the agent permits it.
        try:
            self._run_command()
        except Exception as error:
            self._error = masked(f"cannot run the command: {error}", self._secrets)
            self._output_ended.set()

    def _run_command(self) -> None:
        process = self._spawn()
        if process is None:
            self._output_ended.set()
            return
        threading.Thread(target=self._forward, args=(process.stdout,), daemon=True).start()
        if self._spec["is_confined"]:
            threading.Thread(target=self._search_escapes, daemon=True).start()
        with suppress(ChildProcessError):
            while True:  # Orphans must be reaped too: pg_ctl, for example, waits for that.
                pid, status = os.wait()
                if pid == process.pid:
                    code = process.returncode = os.waitstatus_to_exitcode(status)
                    failure = f"exit status {code}" if code > 0 else f"killed by signal {-code}"
                    self._error = failure if code else _ESCAPED if self._has_escaped else ""

    def _search_escapes(self) -> None:
        """Look for a process that shows twice in a row that a kill would miss work (rule 14.7)."""
        found: set[int] = set()
        while not self._has_escaped:
            time.sleep(_SEARCH_S)
            former, found = found, set()
            marked = set(signal_marked([self._spec["cgroup"]], 0))
            for pid in _descendants():
                with suppress(OSError):
                    found |= {pid} if has_escaped(pid, pid in marked) else set()
            self._has_escaped = bool(former & found)

    def _spawn(self) -> "subprocess.Popen[bytes] | None":
        spec = self._spec
        try:
            user = pwd.getpwnam(spec["user"])
        except KeyError:
            raise ValueError(f"user {spec['user']} does not exist on this node") from None
        if not user.pw_uid and (problem := unsafe_arguments(spec["command"])):
            raise ValueError(f"{problem}, or set the job's `user` to the owner of that file")
        groups = None if os.geteuid() else os.getgrouplist(user.pw_name, user.pw_gid)
        login = {"HOME": user.pw_dir, "USER": user.pw_name, "LOGNAME": user.pw_name}
        with open(syscalls.memfd_create("stdin"), "w+b") as stdin:
            stdin.write(spec["stdin"].encode())
            stdin.flush()
            stdin.seek(0)
            if not self._is_permitted():
                return None
            syscalls.set_timer_slack(spec["mark"])
            return subprocess.Popen(
                spec["command"],
                stdin=stdin,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                env=os.environ | login | spec["environment"],
                user=user.pw_uid,
                group=user.pw_gid,
                extra_groups=groups,
                start_new_session=True,
            )

    def _forward(self, output: IO[bytes]) -> None:
        while data := output.readline(LINE_BYTES_MAX):
            line = masked(data.decode(errors="replace").rstrip("\n"), self._secrets)
            while len(data) == LINE_BYTES_MAX and not data.endswith(b"\n"):
                # A secret could span two parts of the line.
                line = "(a long line was omitted)"
                data = output.readline(LINE_BYTES_MAX)
            if match := _VALUE.fullmatch(line):
                values = self._values | {match[1]: match[2]}
                if len(json.dumps(values)) <= VALUE_BYTES_MAX:
                    self._values = values
            elif line.strip():
                self._last_line = line
            with suppress(OSError):
                os.write(1, f"{line}\n".encode())
        self._output_ended.set()


def _descendants() -> list[int]:
    found = [os.getpid()]
    for pid in found:
        with suppress(OSError):
            for thread in os.listdir(f"/proc/{pid}/task"):
                with suppress(OSError):
                    children = Path(f"/proc/{pid}/task/{thread}/children").read_text()
                    found.extend(map(int, children.split()))
    return found[1:]


def _signal_descendants(number: int) -> bool:
    pids = _descendants()
    for pid in pids:
        with suppress(OSError):
            os.kill(pid, number)
    return bool(pids)


def _end_descendants(kill_at: float) -> None:
    """End all descendants. systemd kills the rest of the unit when the supervisor has exited."""
    _signal_descendants(signal.SIGTERM)
    while time.monotonic() < kill_at and _descendants():
        time.sleep(_POLL_S)
    give_up_at = time.monotonic() + _EXIT_S  # A killed process may wait for a disk.
    while _signal_descendants(signal.SIGKILL) and time.monotonic() < give_up_at:
        time.sleep(_POLL_S)


def main() -> None:
    """Supervise the run that the directory in the first argument describes."""
    supervisor = Supervisor(Path(sys.argv[1]))
    signal.signal(signal.SIGTERM, supervisor.terminate)
    # Daemons remain descendants, even if su(1) moves them to another control group (prctl(2)).
    ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    threading.stack_size(512 << 10)
    if not os.geteuid():
        lock_memory()
    supervisor.run()
    os._exit(0)  # Another thread may be blocked.


if __name__ == "__main__":
    main()
