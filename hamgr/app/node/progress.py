"""Tells the operator how far a job has come."""

import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Literal

from hamgr.model.operation import StepProgress
from hamgr.progress import ProgressEstimator

INTERVAL_S = 1.0
ProgressSink = Callable[[StepProgress | None], None]
"""Receives each measurement, and None when the measured work has ended."""


def show(line: str) -> None:
    """Print a line of a job's output. The operator sees the latest one."""
    sys.stdout.write(f"{line}\n")
    sys.stdout.flush()


class TaskMeter:
    """Reports the progress of one piece of work, at most once in INTERVAL_S."""

    def __init__(self, sink: ProgressSink | None, unit: Literal["bytes", "files"]) -> None:
        self._sink = sink
        self._estimator = ProgressEstimator(unit)
        self._began = time.monotonic()
        self._reported_at = self._began

    def update(self, done: int, total: int) -> None:
        """Note the amount of work that has been done since the meter was created."""
        if self._sink is None or not total:
            return
        progress = self._estimator.update(min(done, total), total)
        now = time.monotonic()
        if now - self._reported_at >= INTERVAL_S:
            self._reported_at = now
            self._sink(progress)

    def finish(self) -> None:
        """Clear the progress display, so that it does not linger during the next piece of work."""
        if self._sink and self._reported_at != self._began:
            self._sink(None)

    @contextmanager
    def polling(self, measure: Callable[[], tuple[int, int]]) -> Iterator[None]:
        """Report progress from a background thread for the duration of a `with` block.

        Every INTERVAL_S seconds the thread calls `measure`, which returns the work done and the
        total.
        """
        ended = threading.Event()

        def poll() -> None:
            while self._sink and not ended.wait(INTERVAL_S):
                with suppress(OSError):
                    self.update(*measure())

        thread = threading.Thread(target=poll)
        thread.start()
        try:
            yield
        finally:
            ended.set()
            thread.join()
            self.finish()
