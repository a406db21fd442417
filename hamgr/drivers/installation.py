"""Finds out whether a service is installed on this node.

A node is ineligible until a service has been found on it (rule 12.12). If the service disappears
later, the rehearsal reports it: a package upgrade can remove its files for a moment, which must not
move a running group.
"""

import asyncio
import os
import re
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from pathlib import Path

from hamgr import programs
from hamgr.adapters.attributes.store import INFINITY
from hamgr.drivers.settings import ServiceKey
from hamgr.model.errors import Finding

POLL_INTERVAL_S = 2.0
SHEBANG_BYTES_MAX = 256
"""Length of a script's first line that the kernel reads (execve(2))."""
_SYNTAX_CHECK_S = 120
_SCRIPT_BYTES_MAX = 1 << 20
_SHELL = re.compile(rb"#! ?(?:/usr)?/bin/(?:env +)?(sh|bash)\s")
_OTHER_LANGUAGE = re.compile(rb"\0|\bexec\b.*\$0")
"""Shows a script that carries an archive, or passes itself to another interpreter."""
_SCRIPT = re.compile(r"/[^\s$%*]+\.(sh|py|php|pl|rb|js|jar)")


class InstallationWatch:
    """Reports a negative score for each missing service, until that service appears."""

    def __init__(
        self,
        find_error: Callable[[ServiceKey], Awaitable[str | None]],
        report_score: Callable[[ServiceKey, int, str], None],
    ) -> None:
        """`find_error` returns why a service cannot be started on this node, or None."""
        self._find_error = find_error
        self._report_score = report_score
        self._tasks: dict[ServiceKey, asyncio.Task[None]] = {}

    def add(self, service: ServiceKey, *, is_found: bool = False) -> None:
        """Begin to examine a service, unless it has been added before."""
        if service not in self._tasks:
            self._tasks[service] = asyncio.create_task(self._watch(service, is_found))

    def retain(self, services: Collection[ServiceKey]) -> None:
        """Forget all other services."""
        for service in self._tasks.keys() - set(services):
            self._tasks.pop(service).cancel()

    async def _watch(self, service: ServiceKey, is_found: bool) -> None:
        was_missing = False
        while not is_found and (error := await self._find_error(service)):
            # This is repeated, because the engine may not know a new service yet.
            self._report_score(service, -INFINITY, error)
            was_missing = True
            await asyncio.sleep(POLL_INTERVAL_S)
        if was_missing:
            self._report_score(service, 0, "")


def executable_error(program: str) -> str:
    """Return why the program at this absolute path cannot be executed, or "". Raises OSError."""
    if not os.path.isfile(program):
        return f"{program} does not exist"
    if not os.access(program, os.X_OK):
        return f"{program} is not executable"
    with open(program, "rb") as file:
        first_line = file.readline(SHEBANG_BYTES_MAX)
    shebang = first_line[2:].split() if first_line.startswith(b"#!") else []
    if shebang and not os.path.exists(shebang[0]):
        interpreter = shebang[0].decode(errors="replace")
        return f"{program} needs the interpreter {interpreter}, which does not exist"
    return ""


def is_missing(path: str) -> bool:
    """Return whether a file is known to be missing.

    It is not if an earlier service could still provide it: in /run, or by a mount on an empty
    directory. The files of the system are not expected on such a mount.
    """
    file = Path(path)
    with suppress(OSError):  # The agent cannot enter a user's private directory.
        if path.startswith(("/run/", "/var/run/")) or not file.is_absolute() or file.exists():
            return False
        parent = next(each for each in file.parents if each.exists())
        return path.startswith(("/usr/", "/etc/")) or any(parent.iterdir())
    return False


def command_error(argv: Sequence[str]) -> Finding | None:
    """Return which program or script of a command is unusable, with the remedy, or None."""
    for path in (*argv[:1], *filter(_SCRIPT.fullmatch, argv[1:3])):
        if is_missing(path):
            return Finding(f"{path} does not exist", "install it on this node")
    return _syntax_error(argv[0]) if argv else None


def _syntax_error(program: str) -> Finding | None:
    """Have the shell read a script without running it. Its message could quote a secret."""
    text = b""
    with suppress(OSError):
        if os.path.isabs(program) and os.path.isfile(program):
            with open(program, "rb") as file:
                text = file.read(_SCRIPT_BYTES_MAX)
    if not (match := _SHELL.match(text)) or _OTHER_LANGUAGE.search(text):
        return None
    # Without the option, bash rejects the patterns that a script enables with `shopt`.
    check = ("/bin/bash", "-O", "extglob", "-n") if match[1] == b"bash" else ("/bin/sh", "-n")
    if programs.attempt((*check, program), limit_s=_SYNTAX_CHECK_S).status != 2:
        return None
    return Finding(
        f"{program} has a syntax error", f"`{match[1].decode()} -n {program}` shows the line"
    )
