"""Runs a program that can change only one directory, and can connect to no socket.

A database's worker may not create namespaces, so this uses landlock(7) and seccomp(2), which need
no privileges. They confine what a database server does for a statement. They are not meant for
arbitrary machine code, which could still send signals and datagrams.

This file is also the program that applies the restrictions, and imports only the standard library.
"""

import ctypes
import errno
import json
import os
import struct
import sys
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from pathlib import Path

UNSUPPORTED = "the kernel does not offer Landlock, which confines a restore"
REMEDY = "use Linux 5.19 or later with `landlock` in its parameter `lsm`; a container must allow it"

# These numbers are the same on all architectures except Alpha and MIPS.
_SYS_CREATE_RULESET = 444
_SYS_ADD_RULE = 445
_SYS_RESTRICT_SELF = 446
_ASK_VERSION = 1
_VERSION_MIN = 2
"""The first version forbids every rename between two directories."""
_RULE_PATH_BENEATH = 1
_EXECUTE = 1
_WRITE_FILE = 2
_READ_FILE = 4
_READ_DIRECTORY = 8
_ALL_ACCESS = (1 << 14) - 1
_SECCOMP_ALLOW = 0x7FFF0000
_SECCOMP_ERRNO = 0x00050000
_DENIED_CALLS = {b"connect": errno.ECONNREFUSED, b"truncate": errno.EACCES}
"""That version of Landlock restricts neither. A Unix socket would admit the database's user as the
superuser of the real database. With another error, MariaDB would not replace a stale socket."""


def is_supported() -> bool:
    """Return whether this process could run a `command`."""
    try:
        return _system_call(_SYS_CREATE_RULESET, 0, 0, _ASK_VERSION) >= _VERSION_MIN
    except OSError:
        return False


def command(
    writable: Path, hidden: Iterable[Path], readable: Iterable[Path] = ()
) -> tuple[str, ...]:
    """Return the words to put before a command line, whose program then replaces the process.

    The program cannot read the absolute paths `hidden`, except for the directory `writable` and the
    files `readable` within them.
    """
    paths = json.dumps([writable, [*hidden], [*readable]], default=str)
    return (sys.executable, "-IS", __file__, paths)


def _visible(directory: Path, hidden: Collection[Path]) -> Iterator[os.DirEntry[str]]:
    """Yield the largest trees that contain nothing hidden, because a rule can only allow access."""
    with suppress(PermissionError), os.scandir(directory) as entries:
        for entry in entries:
            path = Path(entry.path)
            if entry.is_symlink() or path in hidden:
                continue
            if any(path in each.parents for each in hidden):
                yield from _visible(path, hidden)
            else:
                yield entry


def _restrict_files(writable: str, hidden: Collection[Path], readable: Iterable[str]) -> None:
    handled = struct.pack("=Q", _ALL_ACCESS)
    ruleset = _system_call(_SYS_CREATE_RULESET, handled, len(handled), 0)

    def allow(path: str, access: int) -> None:
        descriptor = os.open(path, os.O_PATH)
        try:
            rule = struct.pack("=Qi", access, descriptor)
            _system_call(_SYS_ADD_RULE, ruleset, _RULE_PATH_BENEATH, rule, 0)
        finally:
            os.close(descriptor)

    for entry in _visible(Path("/"), hidden):
        with suppress(OSError):  # The entry has vanished, or is inaccessible anyway.
            listing = _READ_DIRECTORY if entry.is_dir() else 0
            allow(entry.path, _EXECUTE | _READ_FILE | listing)
    for file in readable:
        with suppress(FileNotFoundError):
            allow(file, _READ_FILE)
    allow(os.devnull, _READ_FILE | _WRITE_FILE)
    allow(writable, _ALL_ACCESS & ~_EXECUTE)
    _system_call(_SYS_RESTRICT_SELF, ruleset, 0)


def _restrict_calls() -> None:
    """This also sets no_new_privs, which Landlock requires. systemd depends on the library."""
    library = ctypes.CDLL("libseccomp.so.2")
    library.seccomp_init.restype = ctypes.c_void_p
    context = ctypes.c_void_p(library.seccomp_init(_SECCOMP_ALLOW))
    for name, result in _DENIED_CALLS.items():
        number = library.seccomp_syscall_resolve_name(name)
        if error := -library.seccomp_rule_add(context, _SECCOMP_ERRNO | result, number, 0):
            raise OSError(error, os.strerror(error))
    if error := -library.seccomp_load(context):
        raise OSError(error, os.strerror(error))


def _system_call(*arguments: int | bytes) -> int:
    converted = (ctypes.c_long(each) if isinstance(each, int) else each for each in arguments)
    result: int = ctypes.CDLL(None, use_errno=True).syscall(*converted)
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result


def _main(paths: str, *argv: str) -> None:
    writable, hidden, readable = json.loads(paths)
    if not is_supported():
        sys.exit(f"{UNSUPPORTED}; {REMEDY}")
    try:
        _restrict_calls()
        _restrict_files(writable, {Path(each).resolve() for each in hidden}, readable)
        os.execvp(argv[0], argv)
    except OSError as error:
        sys.exit(f"cannot run {argv[0]} in a sandbox: {error}")


if __name__ == "__main__":
    _main(*sys.argv[1:])
