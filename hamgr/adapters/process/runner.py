"""A small helper process that runs commands and starts workers for the agent.

The agent is large, memory-locked and runs at real-time priority. Forking it would delay its event
loop, and an exec on a hung file system could block it until its lease expires. When the agent dies,
the runner sees the socket close and kills the commands that are still running.

Each packet is one JSON object. `CommandRunner.start` and `CommandResult` describe the fields:

    request  {"run": 7, "argv": ["/bin/x"], "env": {}, "timeout": 5.0, "reported_timeout": 5.0,
              "stdin": "", "kill_children": false, "is_patient": false, "cgroup": "",
              "mark": 0, "worker_modules": []}
    request  {"cancel": 7}
    reply    {"run": 7, "pid": 4711}
    reply    {"run": 7, "code": 3, "abort_reason": "", "output": "no such table"}

A file descriptor that accompanies a "run" request (SCM_RIGHTS) becomes the standard input.

Each command gets its own session and process group. On timeout or cancellation, the process group
receives SIGTERM, and then SIGKILL once the command has exited or GRACE_S has passed. A command that
exits by itself may leave daemons behind, unless "kill_children" is set. If they keep its
output open, a cat(1) process discards that output until they close it. It outlives the agent.

A request with "worker_modules" starts a worker: the runner imports these modules, and forks without
an exec. The workers then share that memory, although each fails alone and chooses its own user.
A runner that gets no such request uses only the standard library.
"""

import contextlib
import ctypes
import errno
import gc
import json
import math
import os
import resource
import selectors
import signal
import socket
import sys
import time
from importlib import import_module
from typing import Any

if __name__ == "__main__":  # The runner starts without site-packages, which saves time and memory.
    sys.path.append(os.path.normpath(os.path.join(__file__, "../../../..")))

from hamgr.adapters.process import progress, syscalls
from hamgr.options.permissions import unsafe_command

GRACE_S = 1.0
"""Time from SIGTERM to SIGKILL, and from SIGKILL until an unkillable process is reported."""
TAIL_MAX = 4096
"""Number of trailing output bytes kept for each command."""
PIPE_SIZE = 64 * 1024
"""Capacity of a pipe (pipe(7)), and thus the most output that can be unread at exit."""
PACKET_MAX = 256 * 1024
"""Larger than any packet that the socket accepts, so that no packet is truncated."""
NOT_STARTED = 127
"""Exit status of a child whose exec failed, as in a shell."""
EXEC_FAILED_PREFIX = "cannot run "
"""Prefix of that child's output. It distinguishes the failure from a command that exits with 127.
"""
SERVER_MODULE = "hamgr.adapters.process.worker_server"
"""The main program of a worker."""
_SOFT_LIMITS = {
    resource.RLIMIT_RTPRIO: 0,
    resource.RLIMIT_MEMLOCK: 8 << 20,
    resource.RLIMIT_NOFILE: 1024,
}
"""Upper bounds on the soft limits of commands. The agent's higher limits are not passed on."""
_OWN_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)
"""Signals that the runner ignores, because the agent still needs it during a shutdown."""


class Child:
    """A running command."""

    def __init__(
        self, number: int, timeout_s: float, pid: int, output: int, kill_children: bool = False
    ) -> None:
        """Track a child that has been forked. `output` is the read end of its output pipe."""
        self.number = number
        self.kill_children = kill_children
        self.pid = pid
        self.process = syscalls.pidfd_open(pid)
        self.output: int | None = output
        self.tail = b""
        self.abort_reason = ""
        """The reason for terminating the command, or "" if it is not being terminated."""
        self.deadline = time.monotonic() + timeout_s
        """Monotonic time of the next call of `escalate`."""
        self.killed = False
        self.reported_timeout_s = timeout_s
        self.cgroup = ""
        self.limit: progress.CommandLimit | None = None
        """Replaces the timeout of a patient command."""

    def escalate(self) -> bool:
        """Send SIGTERM on the first call and SIGKILL on the next. Return True if both failed."""
        self.deadline = time.monotonic() + GRACE_S
        if self.killed:
            return True
        if self.abort_reason:
            self.kill()
        elif self.limit is None or self.limit.is_exceeded():
            self.terminate(f"no answer in {self.reported_timeout_s:g} s")
        return False

    def terminate(self, reason: str) -> None:
        """Send SIGTERM to the process group, unless the command is already being terminated."""
        if not self.abort_reason:
            self.abort_reason = reason
            self.deadline = time.monotonic() + GRACE_S
            self._signal(signal.SIGTERM)

    def kill(self) -> None:
        """Send SIGKILL to the process group. Call this before reaping, which frees the ID."""
        self.killed = True
        self._signal(signal.SIGKILL)

    def reap(self) -> int:
        """Reap the exited command. Return its exit status, or the negated signal number."""
        if self.abort_reason or self.kill_children:
            self.kill()
        _, status = os.waitpid(self.pid, 0)
        os.close(self.process)
        self.drain()
        return os.waitstatus_to_exitcode(status)

    def drain(self) -> bool:
        """Read up to one pipe buffer of output. Return False at the end of the stream."""
        if self.output is None:
            return False
        try:
            read = os.read(self.output, PIPE_SIZE)
        except BlockingIOError:
            return True
        self.tail = (self.tail + read)[-TAIL_MAX:]
        return bool(read)

    def _signal(self, number: int) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.pid, number)


class RunnerProcess:
    """The main loop of the runner."""

    def __init__(self, agent: socket.socket) -> None:
        """`agent` is a SOCK_SEQPACKET socket that is connected to the agent."""
        self._agent = agent
        self._selector = selectors.DefaultSelector()
        self._selector.register(agent, selectors.EVENT_READ, self._read_request)
        self._children: dict[int, Child] = {}
        self._serving = True

    def serve(self) -> None:
        """Handle requests until the agent disconnects, then kill all running commands."""
        while self._serving:
            soonest = min((child.deadline for child in self._children.values()), default=math.inf)
            wait = None if soonest == math.inf else max(0.0, soonest - time.monotonic())
            for key, _ in self._selector.select(wait):
                key.data()
            now = time.monotonic()
            for child in [child for child in self._children.values() if child.deadline <= now]:
                if child.escalate():
                    child.abort_reason += "; the process survived SIGKILL"
                    self._reply(child, None)
        for child in self._children.values():
            child.kill()

    def _read_request(self) -> None:
        try:
            packet, descriptors, _, _ = socket.recv_fds(self._agent, PACKET_MAX, 1)
        except ConnectionResetError:  # the agent was killed with replies unread
            packet = b""
            descriptors = []
        if not packet:
            self._serving = False
            return
        request = json.loads(packet)
        if "cancel" in request:
            if child := self._children.get(request["cancel"]):
                child.terminate("cancelled")
        else:
            self._start(request, descriptors)

    def _start(self, request: dict[str, Any], descriptors: list[int]) -> None:
        if modules := request["worker_modules"]:
            _import_for_workers(modules, request["env"]["PYTHONPATH"])
        output, theirs = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
        os.set_blocking(theirs, True)
        stdin = descriptors[0] if descriptors else _stdin_descriptor(request["stdin"])
        pid = os.fork()
        if pid == 0:
            _join_cgroup(request["cgroup"])
            with contextlib.suppress(OSError):  # The status reports a daemon that has no mark.
                syscalls.set_timer_slack(request["mark"])
            env = {**_inherited_environment(), **request["env"]}
            _exec(request["argv"], env, stdin, theirs, bool(modules))
        os.close(theirs)
        os.close(stdin)
        child = Child(request["run"], request["timeout"], pid, output, request["kill_children"])
        child.reported_timeout_s = request["reported_timeout"]
        child.cgroup = request["cgroup"]
        if request["is_patient"]:
            child.limit = progress.CommandLimit(pid, request["timeout"])
            child.deadline = time.monotonic() + GRACE_S
        self._children[child.number] = child
        self._selector.register(child.process, selectors.EVENT_READ, lambda: self._on_exit(child))
        self._selector.register(output, selectors.EVENT_READ, lambda: self._drain(child))
        self._send({"run": child.number, "pid": pid})  # The agent kills it if this process dies.

    def _on_exit(self, child: Child) -> None:
        self._selector.unregister(child.process)
        self._reply(child, child.reap())
        if child.output is not None and not child.killed and child.drain():
            _discard_output(child.output, child.cgroup)
        self._close_output(child)

    def _drain(self, child: Child) -> None:
        if not child.drain():
            self._close_output(child)

    def _close_output(self, child: Child) -> None:
        if child.output is not None:
            self._selector.unregister(child.output)
            os.close(child.output)
            child.output = None

    def _reply(self, child: Child, code: int | None) -> None:
        if self._children.pop(child.number, None) is not None:
            reply = {
                "run": child.number,
                "code": code,
                "abort_reason": child.abort_reason,
                "output": child.tail.decode(errors="replace"),
            }
            self._send(reply)

    def _send(self, reply: dict[str, Any]) -> None:
        with contextlib.suppress(ConnectionError):  # serve() will notice that the agent has gone
            self._agent.send(json.dumps(reply).encode())


def _discard_output(pipe: int, cgroup: str) -> None:
    """Start a detached reader of a pipe, so that the daemons that write to it never get SIGPIPE."""
    pid = os.fork()
    if pid == 0:
        try:
            if os.fork() == 0:
                _join_cgroup(cgroup)
                os.set_blocking(pipe, True)
                _exec(["cat"], {"PATH": os.defpath}, pipe, os.open(os.devnull, os.O_WRONLY))
        finally:
            os._exit(0)
    os.waitpid(pid, 0)


def _inherited_environment() -> dict[str, str]:
    """Return the runner's environment without the variables that are meant only for the agent."""
    private = (
        "NOTIFY_SOCKET",
        "WATCHDOG_",
        "LISTEN_",
        "FDSTORE",
        "JOURNAL_STREAM",
        "MAINPID",
        "INVOCATION_ID",
        "SYSTEMD_EXEC_PID",
        "CREDENTIALS_DIRECTORY",
        "HAMGR_",
    )
    return {name: value for name, value in os.environ.items() if not name.startswith(private)}


def _stdin_descriptor(text: str) -> int:
    """Return a file descriptor from which a command can read `text`.

    A memfd keeps secrets off the file system and, unlike a pipe, never blocks the runner.
    """
    if not text:
        return os.open(os.devnull, os.O_RDONLY | os.O_CLOEXEC)
    file = syscalls.memfd_create("input")
    os.write(file, text.encode())
    os.lseek(file, 0, os.SEEK_SET)
    return file


def _join_cgroup(cgroup: str) -> None:
    """Move the forked child into a control group, creating it if necessary.

    Errors are ignored: running the service matters more than the deadman's ability to kill it.
    """
    if cgroup:
        with contextlib.suppress(OSError):
            os.makedirs(cgroup, exist_ok=True)
            with open(f"{cgroup}/cgroup.procs", "w") as members:
                members.write("0")


def _import_for_workers(modules: list[str], path: str) -> None:
    """Import modules from the agent's search path. Their import must start no thread."""
    if "site" not in sys.modules:
        sys.path[:0] = filter(None, path.split(os.pathsep))
        import_module("site").main()
    for name in modules:
        with contextlib.suppress(Exception):  # A worker that needs the module reports the error.
            import_module(name)
    gc.freeze()  # A collection in a worker would write to all shared pages, and so copy them.


def _become_worker(argv: list[str], env: dict[str, str]) -> None:
    """Run a worker in the forked child as if `argv` had been executed. Never returns."""
    try:
        os.environ.clear()
        os.environ.update(env)
        signal.signal(signal.SIGPIPE, signal.SIG_IGN)  # A new interpreter ignores both.
        signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
        with open("/proc/self/stat", "rb") as stat:  # arg_start and arg_end in proc_pid_stat(5)
            start, end = map(int, stat.read().rpartition(b")")[2].split()[45:47])
        title = os.fsencode("\0".join(argv))[: end - start - 1]
        ctypes.memmove(start, title.ljust(end - start, b"\0"), end - start)
        import_module(SERVER_MODULE).main(argv[-1])
    except BaseException as error:
        sys.excepthook(type(error), error, error.__traceback__)
    finally:
        os._exit(1)


def _exec(
    argv: list[str], env: dict[str, str], stdin: int, output: int, is_worker: bool = False
) -> None:
    """Execute the command in the forked child. Never returns."""
    try:
        os.setsid()
        os.dup2(stdin, 0)
        os.dup2(output, 1)
        os.dup2(output, 2)
        os.closerange(3, os.sysconf("SC_OPEN_MAX"))
        for number in signal.valid_signals() - {signal.SIGKILL, signal.SIGSTOP}:
            signal.signal(number, signal.SIG_DFL)
        with contextlib.suppress(OSError), open("/proc/self/oom_score_adj", "w") as adjust:
            adjust.write("0")  # do not inherit the agent's protection from the OOM killer
        if problem := unsafe_command(argv):
            raise PermissionError(errno.EPERM, str(problem))
        # After an upgrade of Python, the modules of this interpreter may no longer exist.
        if is_worker and os.path.samefile(argv[0], "/proc/self/exe"):
            _become_worker(argv, env)
        os.execvpe(argv[0], argv, env)
    except OSError as error:
        os.write(2, f"{EXEC_FAILED_PREFIX}{argv[0]}: {error.strerror}".encode())
    except ValueError as error:
        os.write(2, f"{EXEC_FAILED_PREFIX}{argv[0]!r}: {error}".encode())
    finally:
        os._exit(NOT_STARTED)


def _reset_inherited_state() -> None:
    """Reset the scheduling, limits and signals inherited from the agent to a service's defaults.

    Sources: systemd.exec(5) and systemd-system.conf(5). Hard limits are kept, so that a command can
    raise its soft limits. Memory locks are not inherited (mlockall(2)).
    """
    os.sched_setscheduler(0, os.SCHED_OTHER, os.sched_param(0))
    if os.getpriority(os.PRIO_PROCESS, 0) < 0:
        os.setpriority(os.PRIO_PROCESS, 0, 0)
    for limit, maximum in _SOFT_LIMITS.items():
        soft, hard = resource.getrlimit(limit)
        if soft == resource.RLIM_INFINITY or soft > maximum:
            resource.setrlimit(limit, (maximum, hard))
    for number in _OWN_SIGNALS:
        signal.signal(number, signal.SIG_IGN)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    os.umask(0o022)
    os.chdir("/")


if __name__ == "__main__":
    _reset_inherited_state()
    RunnerProcess(socket.socket(fileno=int(sys.argv[1]))).serve()
