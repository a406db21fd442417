"""Starts the worker that runs the steps of an operation."""

from pathlib import Path

from hamgr.adapters.process.modules import run_module

WORKER_MODULE = "hamgr.procedures"


class ProcedureProcess:
    """Implements the port `Procedures`. The worker is a client of the agent's control socket."""

    def __init__(self, run_dir: Path) -> None:
        self._run_dir = run_dir.absolute()

    async def run(self, operation: str) -> str:
        """Run the worker, and return how it has exited. Cancellation kills it."""
        return (await run_module(WORKER_MODULE, str(self._run_dir), operation)).reason
