"""Runs a module of hamgr as a program, for work that is too heavy for the agent's process."""

import asyncio
import contextlib
import math
import os
import socket
import sys
from collections.abc import Sequence

from hamgr.adapters.process.client import CommandResult, CommandRunner

EXIT_S = 2.0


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
    runner, results = CommandRunner(), asyncio.Queue[CommandResult]()
    try:
        await runner.open()
        command = runner.start(
            argv,
            {"PYTHONPATH": os.pathsep.join(map(os.path.abspath, sys.path))},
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
