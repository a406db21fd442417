"""The frame of the backup job and of the restore drill. They run on the primary, as its user."""

import asyncio
import os
import signal
import time
from collections.abc import Awaitable, Callable, Iterable, Sequence
from itertools import pairwise
from pathlib import Path

from hamgr.databases.backup.monitor import FINISHED_FILE
from hamgr.databases.runtime.backup_tasks import Progress
from hamgr.databases.runtime.system import ServerError
from hamgr.files import write_file
from hamgr.model import retention
from hamgr.model.database.backups import REPEATED
from hamgr.model.operation import StepProgress
from hamgr.options.backup import BackupSettings
from hamgr.options.schedule import next_time
from hamgr.options.times import format_time

WORKER_WAIT_S = 60.0


async def run(work: Callable[[Progress], Awaitable[str]]) -> int:
    """Run a job, and return its exit status. The last line of the output is the result."""
    shown = ""
    task = asyncio.current_task()
    assert task is not None
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
    os.nice(10)

    def show(line: str, measured: StepProgress | None = None) -> None:
        nonlocal shown
        if line != shown:
            os.write(1, f"{line}\n".encode())
            shown = line

    try:
        show(await work(show))
    except (ServerError, OSError, asyncio.CancelledError) as error:
        show(str(error) or "the job was interrupted")
        return 1
    return 0


def require_request(arguments: Sequence[str]) -> None:
    """Raise ServerError unless an operator has asked this primary for the backup."""
    # Only an operator may create a repository: the path may be an empty mount point, and the
    # backups would then silently go to this node's own disk.
    if os.environ.get("HAMGR_TRIGGER") != "request" or REPEATED in arguments:
        raise ServerError("the repository is empty", "mount it, or run `hamgr database backup`")


async def finish_backup(directory: Path, label: str, note: str = "") -> str:
    """Wait until the monitor has seen a new backup, and return the job's result."""
    # Wait for the next whole second, at which the backup's recoverable period begins.
    await asyncio.sleep(1 - time.time() % 1)
    finished = directory / FINISHED_FILE
    write_file(finished, note.encode(), durable=False)
    await wait(lambda: not finished.exists())
    return f"backup {label} is complete"


def retention_start(table: BackupSettings, times: Iterable[float], now: float) -> float:
    """Like `retention.retention_start`. With a weekly schedule, a backup counts for a week."""
    interval_s: float = retention.DAY_S
    if table.schedule:
        runs = [next_time(table.schedule, table.time_zone, now)]
        for _ in range(7):
            runs.append(next_time(table.schedule, table.time_zone, runs[-1]))
        interval_s = max(interval_s, min(later - earlier for earlier, later in pairwise(runs)))
    return retention.retention_start(times, now, table.retention_days, interval_s)


def with_shrinkage(result: str, shrinkage: retention.Shrinkage | None, progress: Progress) -> str:
    """Report any shrinkage to the status, and return the job's result with it."""
    if shrinkage is None:
        return result
    progress(shrinkage.job_value)
    return shrinkage.added_to(result)


def uncounted(error: ServerError) -> ServerError:
    """Return the error of a job that has taken its backup, but could not compare the rows."""
    return ServerError(f"the backup is complete, but none expires until rows are counted: {error}")


def describe_drill(target: int, label: str, began: float) -> str:
    """Return the result of a drill. `began` is a value of `time.monotonic`."""
    took_s = time.monotonic() - began
    return f"restored the commit of {format_time(target)} from backup {label} in {took_s:.0f} s"


async def wait(condition: Callable[[], bool]) -> bool:
    """Wait a limited time for the worker to meet a condition. Return whether it has."""
    deadline = time.monotonic() + WORKER_WAIT_S
    while not condition():
        if time.monotonic() > deadline:
            return False
        await asyncio.sleep(0.1)
    return True
