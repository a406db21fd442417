"""Estimates the remaining time of a long step."""

import math
import time
from collections import deque
from collections.abc import Callable
from typing import Literal

from hamgr.model.operation import StepProgress

WINDOW_S = 60.0
"""The period over which the rate is averaged."""
MEASURE_S = 3.0
"""The shortest period that gives a useful rate."""
_SAMPLE_S = 1.0
_BEGUN_SHARE = 1e-4
"""The part of the work that must be done for an estimate. A program that is still preparing
writes a few bytes, whose rate would predict years."""


class ProgressEstimator:
    """Derives the remaining time of one step from its recent rate.

    Work that was done before the first `update` does not count towards the rate, so the estimate
    is also right for a step that another node has begun. `clock` returns monotonic seconds.
    """

    def __init__(
        self, unit: Literal["bytes", "files"], clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._unit = unit
        self._clock = clock
        self._samples = deque[tuple[float, int]]()

    def update(self, done: int, total: int) -> StepProgress:
        """Record how much is done now, and return the progress. It may be called at any rate.

        `total` may be an estimate, and is raised to `done` if it is lower. The remaining time is
        None at first, and when nothing has been done for `WINDOW_S`.
        """
        now = self._clock()
        samples = self._samples
        if samples and done < samples[-1][1]:  # The work has begun again.
            samples.clear()
        if not samples or now - samples[-1][0] >= _SAMPLE_S:
            samples.append((now, done))
        while len(samples) > 1 and now - samples[1][0] >= WINDOW_S:
            samples.popleft()
        since, done_before = samples[0]
        remaining_s = None
        has_begun = done >= total * _BEGUN_SHARE
        if has_begun and now - since >= MEASURE_S and done_before < done <= total:
            remaining_s = math.ceil((total - done) * (now - since) / (done - done_before))
        return StepProgress(
            done=done, total=max(done, total), unit=self._unit, remaining_s=remaining_s
        )
