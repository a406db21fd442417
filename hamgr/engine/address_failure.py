"""Decides how long a failed address operation makes a node ineligible (protocol rule 12.16).

The address adapter and the simulator share this decision. It applies to failures whose cause the
adapter cannot observe, such as a route that the kernel rejects. Only another attempt can show that
such a cause is gone, and only the holder can make one.
"""

from hamgr.model.types import SECOND, Duration, Instant

FIRST_PAUSE: Duration = 5 * SECOND
"""How long the node stays ineligible after its last failed attempt."""
MAX_DOUBLINGS = 7
"""The pause doubles whenever the node fails again after a pause, up to about ten minutes."""


class AddressFailure:
    """The latest failure to add, renew or restore the addresses, routes or rules of one group."""

    def __init__(self) -> None:
        self.error = ""
        self._until: Instant = 0
        self._doublings = -1

    def record(self, error: str, now: Instant) -> None:
        """Record a failed attempt and the kernel's error."""
        if now >= self._until:
            self._doublings = min(self._doublings + 1, MAX_DOUBLINGS)
        self.error = error
        self._until = now + (FIRST_PAUSE << self._doublings)

    def clear(self) -> None:
        """Forget all failures, because an attempt succeeded or the circumstances have changed."""
        self.error = ""
        self._until = 0
        self._doublings = -1

    def problem(self, now: Instant) -> str:
        """Return the error that makes the node ineligible now, or ""."""
        if now >= self._until:
            self.error = ""
        return self.error
