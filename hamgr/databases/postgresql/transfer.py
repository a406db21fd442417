"""Runs pg_basebackup or pg_rewind for as long as it makes progress."""

import asyncio
import re
from contextlib import suppress
from pathlib import Path

from hamgr.databases.runtime.backup_tasks import Progress
from hamgr.databases.runtime.system import ServerError, run
from hamgr.progress import ProgressEstimator

POLL_S = 1.0
STALL_POLLS = 60
"""Polls are counted instead of time, so that a pause of the whole machine is no stall."""
PREPARATION_POLLS = 900
"""The limit before the copying begins. A checkpoint on the source shows no progress."""


async def transfer(program: Path, *arguments: object, on_progress: Progress) -> None:
    """Run a program with --progress, and pass on the work left. Raises ServerError or OSError."""
    pids: list[int] = []
    limit = PREPARATION_POLLS
    estimator = ProgressEstimator("bytes")

    def on_output(output: str) -> None:
        nonlocal limit
        if lines := re.findall(r"(\d+)/(\d+) kB \((\d+%)\)", output):
            done, total, percentage = lines[-1]
            limit = STALL_POLLS
            measured = estimator.update(int(done) * 1024, int(total) * 1024)
            on_progress(f"{percentage}, {(int(total) - int(done)) >> 10} MB left", measured)

    task = asyncio.create_task(
        run(program, *arguments, "--progress", on_output=on_output, on_start=pids.append)
    )
    try:
        before = None
        idle = 0
        while not (await asyncio.wait([task], timeout=POLL_S))[0]:
            activity = _activity(pids[0]) if pids else None
            idle = idle + 1 if activity and activity == before else 0
            before = activity
            if idle >= limit:
                raise ServerError(
                    f"{program.name} made no progress for {limit * POLL_S:g} s",
                    "check the primary and the network",
                )
        task.result()
    finally:
        if task.cancel():
            await asyncio.wait([task])


def _activity(pid: int) -> list[str] | None:
    """Return a value that changes when a process wakes up; None if it runs or waits for a disk.

    The programs print nothing while they read WAL or flush files.
    """
    with suppress(OSError):
        status = Path(f"/proc/{pid}/status").read_text()
        if not re.search(r"State:\s+[RD]", status):
            return re.findall(r"ctxt_switches:\s+(\d+)", status)
    return None
