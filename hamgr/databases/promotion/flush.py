"""Decides whether a member can flush its log, and whether its primary should move (rule R12).

This module knows neither the database nor who elects its primary.
"""

from hamgr.model.types import SECOND, Duration, Instant

CHECK_INTERVAL: Duration = SECOND
"""The pause between two disk checks."""
SUSPECT_AFTER: Duration = 2 * SECOND
REPORT_AFTER: Duration = 4 * SECOND
BUSY_FACTOR = 8
"""A device that completes other writes gets this multiple of the timeout."""
MOVE_MEMORY: Duration = 60 * SECOND
"""A promotion within this time of a primary's request to move counts as that move."""
_STEP_MAX: Duration = SECOND


class FlushMonitor:
    """Collects the evidence for one member. Call `advance` several times per second.

    Time passes only in `advance`, and by at most a second per call, so that a pause of the caller
    or of its machine does not count against the disk.
    """

    def __init__(self) -> None:
        self.has_failed = False
        """No flush has been proven within the timeout, and the disk is not merely busy."""
        self.should_move = False
        """The member is a primary that cannot flush, and a move can help."""
        self._now: Instant | None = None
        self._clock: Duration = 0
        self._checked_at = self._flushed_at = self._device_at = self._waiting_until = 0
        self._offset: int | None = None
        self._error: str | None = None
        self._advice = ""
        self._successor_since = self._serving_since = 0
        self._move_until: Duration = 0
        self._is_move_unproven = False
        self._is_check_overdue = False
        """Another volume than that of the log may have failed, so the log proves nothing."""

    def checked(self, error: str | None) -> None:
        """Record the end of a disk check. `error` is None if it passed."""
        self._error = error
        if error is None:
            self._checked_at = self._clock
            if self._clock >= self._waiting_until:
                self._flushed_at = self._clock

    def observed(self, offset: int | None, is_waiting: bool) -> None:
        """Record one observation of the primary's log. An offset that has grown shows progress.

        `offset` is how far the log is flushed, or None if that is unknown. `is_waiting` means that
        a process of the server waits for a flush.
        """
        has_grown = offset is not None and self._offset is not None and offset > self._offset
        if has_grown and not self._is_check_overdue:
            self._flushed_at = self._clock
        self._offset = offset
        # The observation expires, because none is made during a long action.
        self._waiting_until = self._clock + SUSPECT_AFTER if is_waiting else 0

    def device_progressed(self) -> None:
        """Record that the device has completed other writes while a check was waiting for it."""
        self._device_at = self._clock

    def primary_moves(self) -> None:
        """Record that the primary on another node reports `should_move`."""
        self._move_until = self._clock + MOVE_MEMORY

    @property
    def age(self) -> Duration:
        """The time since the last proof of a flush."""
        return self._clock - self._flushed_at

    @property
    def is_suspect(self) -> bool:
        """Whether a proof is overdue."""
        return self.age >= SUSPECT_AFTER

    @property
    def is_stalled(self) -> bool:
        """Whether the member has been unable to flush for long enough to report it."""
        return self.age >= REPORT_AFTER

    @property
    def problem(self) -> str | None:
        """The fault that an operator should know of, or None."""
        is_late = self._clock - self._checked_at >= REPORT_AFTER
        cause = self._error or "a write or a read on the data disk does not complete"
        if not self.is_stalled:
            return f"{cause}; check the storage" if is_late else None
        if self._clock - self._checked_at < SUSPECT_AFTER:
            cause = "its processes wait for a write"
        return f"the database cannot flush its log: {cause}; check the storage{self._advice}"

    def advance(
        self, now: Instant, timeout: Duration, *, is_primary: bool, has_successor: bool
    ) -> None:
        """Update `should_move`. With `has_successor`, a member whose checks pass can take over."""
        self._clock += 0 if self._now is None else min(now - self._now, _STEP_MAX)
        self._now = now
        clock = self._clock
        self._is_check_overdue = clock - self._checked_at >= BUSY_FACTOR * timeout
        if is_primary and not has_successor:
            self._successor_since = clock
        if not is_primary or self.is_stalled:
            self._serving_since = clock
        if not is_primary:
            self._is_move_unproven = clock < self._move_until
        elif self._flushed_at - self._serving_since >= timeout:
            self._is_move_unproven = False
            self._move_until = 0
        is_busy = clock - self._device_at < timeout and self.age < BUSY_FACTOR * timeout
        self.should_move = False
        self._advice = ""
        self.has_failed = self.age >= timeout and not is_busy
        if not (is_primary and self.has_failed):
            return
        if self._is_move_unproven:
            self._advice = (
                "; the primary stays because the last move did not help, so use "
                "`hamgr switchover` to move it again"
            )
        elif clock - self._successor_since < timeout // 2:
            # When a shared fault ends, the members do not all notice that at the same moment.
            self._advice = "; the primary stays because no member with a working disk can take over"
        else:
            self.should_move = True
