"""Runs a module of hamgr as a program, for work that is too heavy for the agent's process."""

import asyncio
import contextlib
import math
import os
import socket
import sys
from collections.abc import Sequence
from itertools import takewhile

from hamgr.adapters.process.client import CommandResult, CommandRunner

EXIT_S = 2.0


def child_environment() -> dict[str, str]:
    """Return the variables with which a child process finds the same modules as this one.

    The child adds the standard library and site-packages itself. After a distribution upgrade it
    runs a newer Python than this process, and could not start with this one's standard library.
    """
    added = takewhile(lambda path: path != os.path.dirname(os.__file__), sys.path)
    return {"PYTHONPATH": os.pathsep.join(map(os.path.abspath, added))}


async def run_module(
    module: str,
    *arguments: str,
    timeout_s: float = math.inf,
    stdin_socket: socket.socket | None = None,
) -> CommandResult:
    """Run a module at normal priority, and return how it has exited. Cancellation kills it.

    A timeout counts only the time without progress.
    """
    return await run_program(
        [sys.executable, "-P", "-m", module, *arguments],
        timeout_s=timeout_s,
        stdin_socket=stdin_socket,
    )


async def run_program(
    argv: Sequence[str], *, timeout_s: float, stdin_socket: socket.socket | None = None
) -> CommandResult:
    """Like `run_module`, for any program."""
    runner = CommandRunner()
    results = asyncio.Queue[CommandResult]()
    try:
        await runner.open()
        command = runner.start(
            argv,
            child_environment(),
            timeout_s,
            results.put_nowait,
            kill_children=True,
            stdin_socket=stdin_socket,
            is_patient=timeout_s < math.inf,
        )
        try:
            return await results.get()
        except asyncio.CancelledError:
            # The runner would log a command that is still running when it closes.
            runner.cancel(command)
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(results.get(), EXIT_S)
            raise
    except OSError as error:
        return CommandResult(None, str(error))
    finally:
        await runner.close()
