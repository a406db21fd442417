"""Decides from samples of a primary's commits whether it is too slow to count as healthy."""

from collections import deque

SLOW_COMMIT_S = 1.0
JUDGED_SAMPLES = 5
"""The primary is slow if most of this many samples exceed SLOW_COMMIT_S."""


class CommitTimes:
    """The latest durations of commits. Callers record at most one sample per second."""

    def __init__(self) -> None:
        self._durations_s: deque[float] = deque(maxlen=JUDGED_SAMPLES)

    def record(self, duration_s: float) -> None:
        """Add a sample, which replaces the oldest."""
        self._durations_s.append(duration_s)

    def clear(self) -> None:
        """Discard all samples."""
        self._durations_s.clear()

    def warning(self) -> str:
        """Return the report that the primary commits too slowly, or "".

        Slow commits cause no error, although clients with a shorter timeout all fail. A single
        wait, as for a backup's lock or a failed replica, is not reported.
        """
        slow = sum(duration_s > SLOW_COMMIT_S for duration_s in self._durations_s)
        if slow <= JUDGED_SAMPLES // 2:
            return ""
        return (
            f"most commits take longer than {SLOW_COMMIT_S:g} s, so clients may time out; check "
            "the processors and disks of all members, and run `hamgr switchover` if only this "
            "node is slow"
        )
