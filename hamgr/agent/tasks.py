"""Background tasks whose exceptions are reported immediately."""

import asyncio
from collections.abc import Coroutine
from typing import Any


def spawn(coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
    """Run a coroutine as a task, and pass its exception to the event loop's exception handler."""
    task = asyncio.get_running_loop().create_task(coroutine)
    task.add_done_callback(_report_exception)
    return task


def _report_exception(task: asyncio.Task[None]) -> None:
    error = None if task.cancelled() else task.exception()
    if error is not None:
        task.get_loop().call_exception_handler(
            {"message": "a background task failed", "exception": error, "task": task}
        )
