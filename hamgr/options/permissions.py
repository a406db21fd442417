"""Checks that no unprivileged user can change a file that hamgr reads or executes as root.

The rule is that of OpenSSH's StrictModes and Keepalived's enable_script_security. The command
runner imports this module, so it uses only the standard library.
"""

import os
import re
import stat
from collections.abc import Iterator, Sequence

from hamgr.model.errors import Finding

_INTERPRETER = re.compile(r"(ba|da|z)?sh|python[\d.]*|perl|ruby|env")
_SHELL_WORD = re.compile(r"[^\s;&|()<>'\"`=]+")
_OTHER_USER = re.compile(
    r"(?<![\w.-])(su|runuser|setpriv|sudo(?= .*-u)|/etc/hamgr/apps/[^/ ]+/run\S*) "
)
"""The programs that run their arguments as another user. The last is an application's launcher."""
_SYMLINKS_MAX = 40
"""The kernel's limit (path_resolution(7))."""
# The owner of hamgr's own code can already run anything as root. Trusting that user permits
# `sudo make demo` in a checkout.
_CODE = os.stat(__file__)


def unsafe_path(path: str) -> Finding | None:
    """Return how another user could replace the file, with a remedy, or None if none can.

    The check covers the file, each directory above it, and each symbolic link on the way. It ends
    at the first component that does not exist or cannot be examined.
    """
    for component, status in _components(path):
        mode = status.st_mode
        if status.st_uid not in (0, os.geteuid(), _CODE.st_uid):
            return Finding(
                f"{component} belongs to user {status.st_uid}", f"run chown -h root {component}"
            )
        # In a sticky directory such as /tmp, only the owner can replace an entry.
        if stat.S_ISLNK(mode) or (stat.S_ISDIR(mode) and mode & stat.S_ISVTX):
            continue
        if mode & stat.S_IWOTH or (mode & stat.S_IWGRP and status.st_gid not in (0, _CODE.st_gid)):
            return Finding(
                f"other users can write to {component} (mode {stat.S_IMODE(mode):04o})",
                f"run chmod go-w {component}",
            )
    return None


def anyone_can_create(path: str) -> bool:
    """Return whether a file is missing, and any user could create it, as in /tmp."""
    modes = [status.st_mode for _, status in _components(path) if stat.S_ISDIR(status.st_mode)]
    return not os.path.exists(path) and bool(modes and modes[-1] & stat.S_IWOTH)


def unsafe_command(argv: Sequence[str]) -> Finding | None:
    """Like `unsafe_path`, for a program and for the file that an interpreter or env(1) runs.

    That file is taken to be the first absolute path among the arguments.
    """
    program, *arguments = argv
    problem = unsafe_path(program) if program.startswith("/") else None
    if problem or not _INTERPRETER.fullmatch(os.path.basename(program)):
        return problem
    for index, argument in enumerate(arguments):
        if argument == "-c":  # The next argument is code, not a file.
            break
        if argument.startswith("/"):
            return unsafe_command(arguments[index:])
    return None


def unsafe_arguments(argv: Sequence[str]) -> Finding | None:
    """Like `unsafe_command`, but for every existing file among the arguments, as any may be code.

    That includes the words of a shell's command line, up to a change of the user. A relative path
    is taken from the root directory, in which commands run, and from each directory that is named.
    """
    text = " ".join(argv)
    text = text[: change.end()] if (change := _OTHER_USER.search(text)) else text
    whole = (word for each in argv[1:] for word in (each, each.partition("=")[2]) if word in text)
    words = {*whole, *_SHELL_WORD.findall(text)[1:]}
    directories = {"/", *(word for word in words if word.startswith("/") and os.path.isdir(word))}
    paths = {os.path.join(directory, word) for directory in directories for word in words}
    files = sorted(filter(os.path.isfile, paths))
    return unsafe_command(argv) or next(filter(None, map(unsafe_path, files)), None)


def _components(path: str) -> Iterator[tuple[str, os.stat_result]]:
    """Yield every directory, symbolic link and file that the kernel visits to resolve `path`."""
    pending = os.path.join(os.getcwd() if not path.startswith("/") else "", path).split("/")
    directory = "/"
    links = 0
    while pending and links <= _SYMLINKS_MAX:
        component = os.path.normpath(os.path.join(directory, pending.pop(0)))
        try:
            status = os.lstat(component)
            target = os.readlink(component) if stat.S_ISLNK(status.st_mode) else ""
        except (OSError, ValueError):
            return
        yield component, status
        if target:
            links += 1
            pending[:0] = target.split("/")
            directory = "/" if target.startswith("/") else directory
        else:
            directory = component
