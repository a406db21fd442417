"""Runs other programs, outside the agent's event loop.

Every call states its limit. Messages name the program but never its arguments or input, which can
contain secrets.
"""

import os
import pwd
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from enum import Enum, auto
from typing import IO, Any, Literal, Self, TypedDict, Unpack

from hamgr.model.errors import HamgrError

PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
CLEAN_ENVIRONMENT: Mapping[str, str] = {"PATH": PATH, "LANG": "C.UTF-8"}
NO_RESULT = 127
"""The status that `attempt` reports for a program that did not start or exceeded its limit."""
CAPTURE = subprocess.PIPE
DISCARD = subprocess.DEVNULL
TO_STDOUT = subprocess.STDOUT
INHERIT = None
_KILL_S = 1
"""How long a killed program is awaited. One that waits for a hung disk does not end."""
_QUOTED_CHARACTERS = 500


class Unlimited(Enum):
    """The reasons why a program may run without a limit of its own."""

    GROWS_WITH_DATA = auto()
    """Any fixed limit would end correct work on a large database or directory."""
    LIMITED_ELSEWHERE = auto()
    """A unit's timeout, the job's limit or the program itself ends the work."""
    INTERACTIVE = auto()
    """The program can wait for the operator, who can interrupt it."""


Limit = float | Unlimited
Argv = Sequence[str | os.PathLike[str]]
Stream = int | IO[Any] | None


@dataclass(frozen=True)
class Account:
    """The IDs with which a program runs."""

    uid: int
    gid: int
    groups: Sequence[int] = ()


class StartOptions(TypedDict, total=False):
    """How a program starts. By default it has no input, and both outputs are captured as text."""

    user: str | Account | None
    """A name stands for the user's ID and primary group, without supplementary groups."""
    environment: Mapping[str, str] | None
    """The whole environment. The default is that of this process."""
    cwd: str | os.PathLike[str] | None
    stdin: Stream
    stdout: Stream
    stderr: Stream
    encoding: str
    """The default is that of the locale."""
    errors: Literal["replace", "surrogateescape", "strict"]
    """The treatment of bytes that are invalid in the encoding. The default is "replace"."""
    new_session: bool
    """Detach the program from the terminal and its signals."""
    pass_fds: Sequence[int]
    executable: str
    """The file to execute, if that is not the first argument."""


class ProgramError(HamgrError):
    """A program has not done its work."""


class NotStarted(ProgramError, OSError):
    """The program, its user or its directory is missing or not accessible. `errno` says which."""

    def __str__(self) -> str:
        return str(self.finding)  # OSError would show only `errno` and `strerror`.


class TimedOut(ProgramError):
    """The program has exceeded its limit."""


class Failed(ProgramError):
    """The program has ended with a status other than 0."""


@dataclass(frozen=True)
class ProgramResult:
    """How a program ended. A negative status is a signal. Output that was not captured is ""."""

    program: str
    status: int
    stdout: str = ""
    stderr: str = ""

    @property
    def ok(self) -> bool:
        """Whether the program has succeeded."""
        return self.status == 0

    @property
    def reason(self) -> str:
        """The end of the standard error on one line, or else the status."""
        if text := " ".join(self.stderr.split()):
            return text[-_QUOTED_CHARACTERS:]
        return f"signal {-self.status}" if self.status < 0 else f"exit status {self.status}"

    def check(self, remedy: str = "correct the cause and try again") -> Self:
        """Return this result, or raise Failed."""
        if not self.ok:
            raise Failed(f"{self.program} failed: {self.reason}", remedy)
        return self


class RunningProgram:
    """A program that `started` has started."""

    def __init__(self, program: str, process: "subprocess.Popen[str]") -> None:
        self._program = program
        self._process = process
        self.pid = process.pid

    @property
    def status(self) -> int | None:
        """The exit status, or None while the program runs."""
        return self._process.poll()

    def lines(self) -> Iterator[str]:
        """Yield the lines of the standard output as they arrive, without a limit.

        Do not capture the standard error separately: once its pipe is full, the program blocks.
        """
        for line in self._process.stdout or ():
            yield line.removesuffix("\n")

    def error_lines(self) -> Iterator[str]:
        """Like `lines`, for the standard error. Do not capture the standard output."""
        for line in self._process.stderr or ():
            yield line.removesuffix("\n")

    def send_signal(self, number: int) -> None:
        """Send a signal, unless the program has ended."""
        self._process.send_signal(number)

    def wait(self, *, limit_s: Limit, input: str | None = None) -> ProgramResult:
        """Wait for the end, and return the output that `lines` has not read.

        `input` needs `stdin=CAPTURE`. Raises TimedOut; the program then continues to run.
        """
        timeout = None if isinstance(limit_s, Unlimited) else limit_s
        try:
            stdout, stderr = self._process.communicate(input, timeout)
        except subprocess.TimeoutExpired:
            cause = f"{self._program} did not finish within {timeout:g} s"
            raise TimedOut(cause, "check the node's load and disks") from None
        return ProgramResult(self._program, self._process.returncode, stdout or "", stderr or "")


@contextmanager
def started(
    argv: Argv, *, stop_s: float, **options: Unpack[StartOptions]
) -> Iterator[RunningProgram]:
    """Run a program for at most the duration of the block. Raises NotStarted.

    If it still runs when the block ends, it gets SIGTERM, and SIGKILL after `stop_s` seconds; with
    0, it gets only SIGKILL. Its descendants get no signal. To let it finish, call `wait`.
    """
    process = _spawn(argv, options)
    try:
        yield RunningProgram(_name(argv), process)
    finally:
        _stop(process, stop_s)


def run(
    argv: Argv, *, limit_s: Limit, input: str | None = None, **options: Unpack[StartOptions]
) -> ProgramResult:
    """Run a program to its end, whatever its status.

    Raises NotStarted, or TimedOut after killing the program.
    """
    if input is not None:
        options["stdin"] = CAPTURE
    with started(argv, stop_s=0, **options) as child:
        return child.wait(limit_s=limit_s, input=input)


def attempt(
    argv: Argv, *, limit_s: Limit, input: str | None = None, **options: Unpack[StartOptions]
) -> ProgramResult:
    """Like `run`, but return an error as the status NO_RESULT, with its cause in `stderr`."""
    try:
        return run(argv, limit_s=limit_s, input=input, **options)
    except ProgramError as error:
        return ProgramResult(_name(argv), NO_RESULT, stderr=error.cause)


def _name(argv: Argv) -> str:
    return os.path.basename(argv[0])


def _account(user: str | Account | None) -> Account | None:
    if not isinstance(user, str):
        return user
    try:
        entry = pwd.getpwnam(user)
    except KeyError:
        raise NotStarted(f"the user {user} does not exist", "create the user") from None
    return Account(entry.pw_uid, entry.pw_gid)


def _spawn(argv: Argv, options: StartOptions) -> "subprocess.Popen[str]":
    account = _account(options.get("user"))
    try:
        return subprocess.Popen(
            argv,
            executable=options.get("executable"),
            stdin=options.get("stdin", DISCARD),
            stdout=options.get("stdout", CAPTURE),
            stderr=options.get("stderr", CAPTURE),
            encoding=options.get("encoding"),
            errors=options.get("errors", "replace"),
            env=options.get("environment"),
            cwd=options.get("cwd"),
            user=account.uid if account else None,
            group=account.gid if account else None,
            # Only root may change the supplementary groups.
            extra_groups=account.groups if account and os.geteuid() == 0 else None,
            start_new_session=options.get("new_session", False),
            pass_fds=options.get("pass_fds", ()),
        )
    except OSError as error:
        cause = f"cannot run {argv[0]}: {error.strerror}"
        failure = NotStarted(cause, f"check that {error.filename or 'it'} exists and is accessible")
        failure.errno = error.errno
        failure.strerror = error.strerror
        raise failure from error


def _stop(process: "subprocess.Popen[str]", stop_s: float) -> None:
    try:
        if stop_s:
            process.terminate()
            with suppress(subprocess.TimeoutExpired):
                process.wait(stop_s)
    finally:
        process.kill()
        for stream in filter(None, (process.stdin, process.stdout, process.stderr)):
            with suppress(BrokenPipeError):
                stream.close()
        with suppress(subprocess.TimeoutExpired):
            process.wait(_KILL_S)
