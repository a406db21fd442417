"""The agent's interface to the command runner process (see `runner`).

If the runner dies or hangs, its commands are killed, and the next command starts a new runner.
"""

import asyncio
import contextlib
import errno
import json
import logging
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import NamedTuple

from hamgr.adapters.process import marks, progress, runner
from hamgr.adapters.process.cgroup import AGENT_UNIT
from hamgr.model.reasons import CUT_MARK
from hamgr.model.types import GroupName

log = logging.getLogger(__name__)

REPLY_TIMEOUT_S = 2 * runner.GRACE_S + 2.0
"""How long after a command's timeout the runner's reply is overdue."""
SUMMARY_CHARS_MAX = 2000
"""Maximum length of `CommandResult.summary`."""
STARTING_ACTIONS = ("start", "promote")
"""Actions whose commands may leave processes running, and so run in the group's control group."""
_ABSENT = tuple(map(os.strerror, (errno.ENOENT, errno.ENOTDIR, errno.EACCES, errno.ENOEXEC)))
_TITLE_ROOM = " " * 128
"""An argument that leaves room for the command line of a worker, which overwrites the runner's."""
SUMMARY_LINES_MAX = 20
"""Maximum number of output lines in `CommandResult.summary`."""


class CommandResult(NamedTuple):
    """The outcome of a command."""

    code: int | None
    """The exit status, the negated number of a fatal signal, or None if the outcome is unknown."""
    abort_reason: str = ""
    """The reason why hamgr aborted or lost the command, or "" if it exited by itself."""
    output: str = ""
    """The last part of its combined stdout and stderr."""

    @property
    def ok(self) -> bool:
        """Whether the command exited by itself with status 0."""
        return self.code == 0 and not self.abort_reason

    @property
    def exec_failed(self) -> bool:
        """Whether the program could not be executed."""
        return self.code == runner.NOT_STARTED and self.output.startswith(runner.EXEC_FAILED_PREFIX)

    @property
    def is_absent(self) -> bool:
        """Whether the program is missing or not executable, so that a retry is pointless."""
        return self.exec_failed and self.output.endswith(_ABSENT)

    @property
    def summary(self) -> str:
        """The last lines of output, joined with " / "."""
        return join_lines(list(filter(None, map(str.strip, self.output.split("\n")))))

    @property
    def reason(self) -> str:
        """The status followed by the summary, such as "exit status 3: no such table"."""
        if self.ok or self.exec_failed:
            return self.summary
        return ": ".join(filter(None, (self.status, self.summary)))

    @property
    def status(self) -> str:
        """How the command ended, such as "exit status 3" or "killed by SIGTERM"."""
        if self.abort_reason or self.code is None:
            return self.abort_reason
        if self.code < 0:
            return f"killed by {signal_name(-self.code)}"
        return f"exit status {self.code}"


def join_lines(lines: Sequence[str]) -> str:
    """Join the last lines with " / ". The result begins with CUT_MARK if anything is omitted."""
    text = " / ".join(lines[-SUMMARY_LINES_MAX:])
    if len(text) > SUMMARY_CHARS_MAX:
        return CUT_MARK + text[len(CUT_MARK) - SUMMARY_CHARS_MAX :]
    return f"{CUT_MARK} / {text}" if len(lines) > SUMMARY_LINES_MAX else text


def signal_name(number: int) -> str:
    """Return the name of a signal. Most real-time signals have only a number (signal(7))."""
    try:
        return signal.Signals(number).name
    except ValueError:
        return f"signal {number}"


ResultCallback = Callable[[CommandResult], None]


def cgroup_name(group: GroupName) -> str:
    """Return the name of the control group for the processes of a group's services."""
    return f"group-{group}"


@dataclass
class _Command:
    done: ResultCallback
    overdue: asyncio.TimerHandle
    repeat: Callable[[], None] | None
    """Submits the command again. It is None if that is not allowed."""
    pid: int = 0


class CommandRunner:
    """Runs commands and reports the result of each exactly once, in the event loop's thread."""

    def __init__(
        self,
        cgroup_parent: Path | None = None,
        mask: Callable[[str], str] = str,
        *,
        is_for_workers: bool = False,
    ) -> None:
        """The groups' control groups are created in `cgroup_parent`. With None, none are used.

        `mask` removes secrets from the output of each command.
        """
        self.mask = mask
        self.cgroup_parent = cgroup_parent
        self.slowness = 1.0
        """The factor for the fixed limits of the runner's commands (`Timing.slowness`)."""
        self.process: subprocess.Popen[bytes] | None = None
        self.for_workers: CommandRunner = (
            self if is_for_workers else CommandRunner(None, mask, is_for_workers=True)
        )
        """A second runner, whose imports would delay commands. It starts with the first worker."""
        self.worker_modules = [runner.SERVER_MODULE] if is_for_workers else []
        self.users = 1
        """The number of calls of `close` that it takes to close the runner."""
        self._opening = asyncio.Lock()
        self._last_number = 0
        self._running: dict[int, _Command] = {}
        self._socket: socket.socket | None = None

    def share_modules(self, *names: str) -> None:
        """Let later workers share the memory of modules, whose import must start no thread."""
        self.for_workers.worker_modules += names

    async def open(self) -> None:
        """Start the runner process unless it is running. Raises OSError.

        A thread does this, because starting a process waits until the child has been scheduled.
        """
        async with self._opening:
            if self._socket is not None:
                return
            link, process = await asyncio.to_thread(_spawn)
            if self._socket is None:
                self._attach(link, process)
            else:  # A command has started a runner meanwhile.
                link.close()
                await asyncio.to_thread(_wait_or_kill, process)

    def start(
        self,
        argv: Sequence[str],
        env: Mapping[str, str],
        timeout_s: float,
        done: ResultCallback,
        *,
        stdin: str = "",
        kill_children: bool = False,
        group: GroupName = "",
        reported_timeout_s: float | None = None,
        stdin_socket: socket.socket | None = None,
        is_patient: bool = False,
        repeatable: bool = False,
    ) -> int:
        """Start a command and return its number for `cancel`. `done` is always called later.

        With `kill_children`, the command's process group is killed when the command exits. With
        `group`, the command runs in that group's control group. Pass `group` only for
        STARTING_ACTIONS, or killing the service would also kill its stop command.
        `reported_timeout_s` replaces `timeout_s` in the timeout message, for a command that gets
        only part of a configured timeout. `timeout_s` may be infinite. `stdin_socket` becomes the
        command's standard input instead of `stdin`, and the caller may close it on return. With
        `is_patient`, the timeout is multiplied by `slowness`, and is a `progress.CommandLimit`.
        A `repeatable` command runs once more if its runner is lost, or if something else kills it,
        as the OOM killer does.
        """
        timeout_s *= self.slowness if is_patient else 1
        longest_s = timeout_s * (progress.PATIENCE if is_patient else 1)
        number = self._last_number = self._last_number + 1
        loop = asyncio.get_running_loop()
        parent = self.cgroup_parent
        is_marked = group and parent and parent.name == AGENT_UNIT
        request = {
            "run": number,
            "argv": argv,
            "timeout": timeout_s,
            "reported_timeout": reported_timeout_s or timeout_s,
            "env": env,
            "stdin": stdin,
            "kill_children": kill_children,
            "is_patient": is_patient,
            "worker_modules": self.worker_modules,
            "cgroup": str(parent / cgroup_name(group)) if parent and group else "",
            "mark": marks.assign(cgroup_name(group)) if is_marked else 0,
        }

        def submit(repeat: Callable[[], None] | None) -> None:
            try:
                self._send(request, stdin_socket)
            except OSError as error:
                reason = f"{runner.EXEC_FAILED_PREFIX}{argv[0]}: {error}"
                loop.call_soon(done, CommandResult(None, reason))
                return
            timer = loop.call_later(longest_s + REPLY_TIMEOUT_S, self._overdue, number)
            self._running[number] = _Command(done, timer, repeat)

        submit(partial(submit, None) if repeatable else None)
        return number

    def cancel(self, number: int) -> None:
        """Kill a command and its process group, if it is still running."""
        if command := self._running.get(number):
            loop = asyncio.get_running_loop()
            command.repeat = None
            # A worker has no timeout, so nothing else would reveal that its runner hangs.
            if command.overdue.when() > loop.time() + REPLY_TIMEOUT_S:
                command.overdue.cancel()
                command.overdue = loop.call_later(REPLY_TIMEOUT_S, self._overdue, number)
            try:
                self._send({"cancel": number})
            except OSError as error:
                self._replace(f"cannot reach the command runner: {error}")

    async def close(self) -> None:
        """Fail all running commands, and wait until the runner has killed them and exited.

        Only the call of the last user does this, because the others may close with commands.
        """
        self.users -= 1
        if self.users > 0:
            return
        process = self.process
        for command in self._running.values():
            command.repeat = None
        self._abandon("the agent is stopping")
        if process is not None:
            await asyncio.to_thread(_wait_or_kill, process)
        if self.for_workers is not self:
            await self.for_workers.close()

    def _send(self, request: Mapping[str, object], attached: socket.socket | None = None) -> None:
        if self._socket is None:
            self._attach(*_spawn())
        assert self._socket is not None
        packet = json.dumps(request).encode()
        if attached is None:
            self._socket.send(packet)
        else:
            socket.send_fds(self._socket, [packet], [attached.fileno()])

    def _attach(self, link: socket.socket, process: "subprocess.Popen[bytes]") -> None:
        if self.process is not None:
            self.process.poll()  # reap the previous runner
        self._socket = link
        self.process = process
        asyncio.get_running_loop().add_reader(link.fileno(), self._read_reply)

    def _read_reply(self) -> None:
        assert self._socket is not None
        try:
            packet = self._socket.recv(runner.PACKET_MAX)
        except BlockingIOError:
            return
        except OSError:
            packet = b""
        if not packet:
            self._replace("the command runner died")
            return
        reply = json.loads(packet)
        if "pid" in reply:
            self._running[reply["run"]].pid = reply["pid"]
            return
        command = self._running.pop(reply["run"])
        command.overdue.cancel()
        result = CommandResult(reply["code"], reply["abort_reason"], self.mask(reply["output"]))
        if command.repeat and result.code == -signal.SIGKILL and not result.abort_reason:
            command.repeat()
        else:
            command.done(result)

    def _overdue(self, number: int) -> None:
        """Wait one more period: if the agent itself was stalled, the reply may just be unread."""
        self._running[number].overdue = asyncio.get_running_loop().call_later(
            REPLY_TIMEOUT_S, self._replace, "the command runner does not respond"
        )

    def _replace(self, reason: str) -> None:
        """Kill a failed runner and its commands, which would otherwise overlap the next ones."""
        if self.process is not None:
            self.process.kill()  # If it resumed, it would start the commands that it has not read.
        for pid in filter(None, (command.pid for command in self._running.values())):
            with contextlib.suppress(OSError):
                os.killpg(pid, signal.SIGKILL)
        self._abandon(reason)

    def _abandon(self, reason: str) -> None:
        """Fail or repeat all commands, and close the socket, which ends a working runner."""
        if self._socket is not None:
            asyncio.get_running_loop().remove_reader(self._socket.fileno())
            self._socket.close()
            self._socket = None
        lost, self._running = self._running, {}
        for command in lost.values():
            command.overdue.cancel()
            if command.repeat:
                command.repeat()
            else:
                command.done(CommandResult(None, reason))
        if lost:
            log.warning("aborted %d running commands: %s", len(lost), reason)


def _spawn() -> "tuple[socket.socket, subprocess.Popen[bytes]]":
    """Start a runner, and return the socket to it and its process. Raises OSError."""
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    try:
        with theirs:
            ours.setblocking(False)
            return ours, subprocess.Popen(
                [sys.executable, "-I", "-S", runner.__file__, str(theirs.fileno()), _TITLE_ROOM],
                pass_fds=(theirs.fileno(),),
                stdin=subprocess.DEVNULL,
                start_new_session=True,
            )
    except OSError:
        ours.close()
        raise


def _wait_or_kill(process: "subprocess.Popen[bytes]") -> None:
    try:
        process.wait(runner.GRACE_S)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()
