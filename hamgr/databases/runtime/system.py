"""Runs a database's programs as its system user."""

import asyncio
import os
import pwd
import resource
import signal
from collections.abc import Callable, Sequence
from importlib import import_module
from pathlib import Path

from hamgr.databases.runtime.identity import ISSUER_MODULE
from hamgr.drivers.units.processes import children, send_signal
from hamgr.model.errors import HamgrError

_OUTPUT_MAX = 8192


class ServerError(HamgrError):
    """An action on the database server failed. The message is shown to operators."""


async def run(
    *argv: object,
    on_output: Callable[[str], None] = lambda text: None,
    on_start: Callable[[int], None] = lambda pid: None,
    descriptors: Sequence[int] = (),
) -> str:
    """Run a program in the C locale and return the end of its output. Raises ServerError.

    `on_start` gets the process ID. If the calling task is cancelled, the program is killed first.
    """
    process = await asyncio.create_subprocess_exec(
        *map(str, argv),
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
        env={**os.environ, "LC_ALL": "C"},
        pass_fds=descriptors,
    )
    assert process.stdout is not None
    on_start(process.pid)
    output = ""
    try:
        while chunk := await process.stdout.read(_OUTPUT_MAX):
            output = (output + chunk.decode(errors="replace"))[-_OUTPUT_MAX:]
            on_output(output)
        await process.wait()
    finally:
        if process.returncode is None:
            # pg_basebackup forks a WAL receiver, which would outlive it.
            send_signal((*children(process.pid), process.pid), signal.SIGKILL)
            await process.wait()
    if process.returncode:
        raise ServerError(f"{Path(str(argv[0])).name} failed: {last_lines(output)}")
    return output


def last_lines(output: str) -> str:
    """Return the last lines of a program's output, or its earlier errors, as one line."""
    lines = [line.strip() for line in output.splitlines() if line.strip()]
    # A program may report its cleanup after the cause, as pg_basebackup does.
    errors = [line for line in lines if ": error: " in line]
    if errors and errors[-1] not in lines[-3:]:
        lines = errors
    return " / ".join(lines[-3:])[-400:]


def change_user(user: pwd.struct_passwd) -> None:
    """Change to a user for good. Raises ServerError."""
    program = Path(__file__)
    if not (permits(program, user, 4) and all(permits(each, user, 1) for each in program.parents)):
        import_module(ISSUER_MODULE)  # The user cannot read hamgr's files.
    try:
        _become(user)
    except PermissionError:
        raise ServerError(
            f"cannot run as {user.pw_name}; hamgr.service needs CAP_SETUID and CAP_SETGID"
        ) from None


def _become(user: pwd.struct_passwd) -> None:
    """Give up root for good, and take on an environment without the agent's variables."""
    # With the agent's hard limits, the database's user could starve the agent.
    for limit, maximum in ((resource.RLIMIT_RTPRIO, 0), (resource.RLIMIT_MEMLOCK, 8 << 20)):
        if not 0 <= resource.getrlimit(limit)[1] <= maximum:
            resource.setrlimit(limit, (maximum, maximum))
    if os.getuid() != user.pw_uid:
        os.initgroups(user.pw_name, user.pw_gid)
        os.setgid(user.pw_gid)
        os.setuid(user.pw_uid)
    path = os.environ.get("PATH", os.defpath)
    os.environ.clear()
    os.environ.update(PATH=path, HOME=user.pw_dir, USER=user.pw_name, LANG="C.UTF-8")
    os.umask(0o077)


def permits(path: Path, user: pwd.struct_passwd, other_bit: int) -> bool:
    """Return whether a file's mode gives the user the right that `other_bit` gives to others."""
    try:
        file = path.stat()
    except OSError:
        return False
    if file.st_uid == user.pw_uid:
        return bool(file.st_mode & other_bit << 6)
    is_in_group = file.st_gid in os.getgrouplist(user.pw_name, user.pw_gid)
    return bool(file.st_mode & (other_bit << 3 if is_in_group else other_bit))
