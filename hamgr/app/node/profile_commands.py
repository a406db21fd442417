"""Runs the commands of an application's profile."""

import os
from collections import deque
from collections.abc import Callable
from pathlib import Path

from hamgr import programs
from hamgr.adapters.process import syscalls
from hamgr.adapters.process.masking import masked
from hamgr.app.node.progress import show
from hamgr.app.secrets import AppError
from hamgr.config.apps.application import Application
from hamgr.drivers.replicated_directory.brick_format import sync_file_system
from hamgr.programs import Unlimited


def run_step(
    app: Application,
    command: str,
    stdin: str,
    secrets: dict[str, str],
    confined: Callable[[list[str]], list[str]] = list,
    progress: Callable[[str], None] = show,
) -> None:
    """Run a command of the profile, and report its output without secrets. Raises AppError.

    `confined` can wrap the command line, so that the command runs in an isolated copy of the
    application. By default, the command line is used unchanged.
    """
    argv = app.argv(command)
    # Keep several lines for the error message, because the last line of a database's error may be
    # only a hint.
    last = deque[str](maxlen=5)
    # Pass the input in a memory file. The command runs as the application's user, and could not
    # open /dev/stdin if that were a pipe created by root.
    with open(syscalls.memfd_create("stdin"), "w+b") as text:
        text.write(app.render(stdin, "", secrets).encode())
        text.seek(0)
        with programs.started(
            confined(argv), stop_s=0, stdin=text, stderr=programs.TO_STDOUT
        ) as child:
            for line in filter(None, map(str.strip, child.lines())):
                last.append(masked(line, tuple(secrets.values())))
                progress(last[-1])
            result = child.wait(limit_s=Unlimited.GROWS_WITH_DATA)
    if not result.ok:
        program = os.path.basename("".join(argv[2:3]))
        raise AppError(f"{program} exited with status {result.status}: {' / '.join(last)}")


def flush_files(app: Application) -> None:
    """Flush the shared files to disk, so that a command's writes survive a power cut.

    Raises OSError.
    """
    if app.profile.directory and os.path.isdir(app.files):
        sync_file_system(Path(app.files))
