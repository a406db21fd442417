"""Runs disk operations in order in a separate thread, so that fsync never blocks the event loop."""

import asyncio
import logging
from collections import deque
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple, TypeVar

from hamgr.agent.tasks import spawn

RETRY_S = 1.0
"""Delay before a failed job is retried, for example while the disk is full."""
DEADLINE_S = 10.0
"""A job that takes longer means that the disk hangs. No caller waits longer."""

T = TypeVar("T")

logger = logging.getLogger("hamgr.disk")


class DiskJob(NamedTuple):
    """A queued disk operation."""

    description: str
    """A verb phrase that completes the log message "cannot ..."."""
    run: Callable[[], None]
    done: Callable[[], None]
    retry: bool


class DiskWorker:
    """Runs jobs one at a time, in the order of submission."""

    def __init__(
        self,
        retry_s: float = RETRY_S,
        deadline_s: float = DEADLINE_S,
        changed: Callable[[bool], None] = lambda ok: None,
    ) -> None:
        """Create the worker. `changed` is called when jobs begin to fail or to succeed again."""
        self._retry_s = retry_s
        self._deadline_s = deadline_s
        self._changed = changed
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="hamgr-disk")
        self._jobs: deque[DiskJob] = deque()
        self._worker: asyncio.Task[None] | None = None
        self.problem = ""
        """Why the last job failed or the current one hangs; empty if jobs succeed."""

    def start(self) -> None:
        """Start the thread now, so that it need not be created during a failover."""
        self._thread.submit(int).result()

    def submit(
        self,
        description: str,
        run: Callable[[], None],
        done: Callable[[], None] = lambda: None,
        *,
        retry: bool = True,
    ) -> None:
        """Queue `run` for the disk thread. `done` is called afterwards in the event loop's thread.

        If `run` raises OSError, the error is logged. With `retry`, the job is then repeated until
        it succeeds, and later jobs wait for it.
        """
        self._jobs.append(DiskJob(description, run, done, retry))
        if self._worker is None or self._worker.done():
            self._worker = spawn(self._work())

    async def call(self, description: str, run: Callable[[], T]) -> T:
        """Queue `run` and return its result. An OSError from `run` is raised without a retry.

        Raises OSError at the deadline too. If `run` has begun by then, it may still take effect.
        """
        result: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        outcome: list[T | OSError] = []

        def attempt() -> None:
            try:
                outcome.append(run())
            except OSError as error:
                outcome.append(error)
                raise

        def finish() -> None:
            if result.cancelled():
                return
            if isinstance(outcome[0], OSError):
                result.set_exception(outcome[0])
            else:
                result.set_result(outcome[0])

        self.submit(description, attempt, finish, retry=False)
        job = self._jobs[-1]
        await asyncio.wait((result,), timeout=self._deadline_s)
        if result.cancel():
            if job is not self._jobs[0]:
                self._jobs.remove(job)
            # The current job's deadline counts from its own start, so it may not have passed yet.
            cause = self.problem or "the disk is too slow"
            raise OSError(f"cannot {description} within {self._deadline_s:g} s: {cause}")
        return result.result()

    async def close(self, within_s: float) -> None:
        """Wait up to `within_s` seconds for the queued jobs, then stop the thread."""
        if self._worker is not None and not self._worker.done():
            await asyncio.wait((self._worker,), timeout=within_s)
            self._worker.cancel()
        self._thread.shutdown(wait=False, cancel_futures=True)

    async def _work(self) -> None:
        loop = asyncio.get_running_loop()
        while self._jobs:
            job = self._jobs[0]
            hangs = f"cannot {job.description}: the disk does not respond"
            timer = loop.call_later(self._deadline_s, self._set_problem, hangs)
            try:
                await loop.run_in_executor(self._thread, job.run)
                problem = ""
            except OSError as error:
                problem = f"cannot {job.description}: {error}"
            finally:
                timer.cancel()
            self._set_problem(problem)
            if problem and job.retry:
                await asyncio.sleep(self._retry_s)
                continue
            self._jobs.popleft()
            job.done()

    def _set_problem(self, problem: str) -> None:
        previous, self.problem = self.problem, problem
        if problem and problem != previous:
            logger.error("%s", problem)
        if bool(problem) != bool(previous):
            self._changed(not problem)
