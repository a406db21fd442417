"""Starts the worker that runs the steps of an operation."""

import asyncio
import contextlib
import math
import os
import sys
from pathlib import Path

from hamgr.adapters.process.client import CommandResult, CommandRunner

WORKER_MODULE = "hamgr.operations.worker"
EXIT_S = 2.0


class ProcedureProcess:
    """Implements the port `Procedures`. The worker is a client of the agent's control socket."""

    def __init__(self, run_dir: Path) -> None:
        self._run_dir = run_dir.absolute()

    async def run(self, operation: str) -> str:
        """Run the worker, and return how it has exited. Cancellation kills it."""
        runner, results = CommandRunner(), asyncio.Queue[CommandResult]()
        try:
            await runner.open()
            command = runner.start(
                [sys.executable, "-P", "-m", WORKER_MODULE, str(self._run_dir), operation],
                {"PYTHONPATH": os.pathsep.join(map(os.path.abspath, sys.path))},
                math.inf,
                results.put_nowait,
                kill_children=True,
            )
            try:
                return (await results.get()).reason
            except asyncio.CancelledError:
                # The runner would log a command that is still running when it closes.
                runner.cancel(command)
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(results.get(), EXIT_S)
                raise
        except OSError as error:
            return str(error)
        finally:
            await runner.close()
