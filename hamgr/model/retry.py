"""The policy for repeating an action that has failed."""

from dataclasses import dataclass

from hamgr.model.types import SECOND, Duration

_DOUBLINGS_MAX = 40


@dataclass(frozen=True)
class RetryPolicy:
    """The pause begins at `first`, and doubles with each consecutive failure up to `longest`."""

    first: Duration
    longest: Duration

    def pause(self, failures: int) -> Duration:
        """Return the pause after a number of consecutive failures. It is 0 without a failure."""
        if failures < 1:
            return 0
        return min(self.first << min(failures - 1, _DOUBLINGS_MAX), self.longest)

    def pause_s(self, failures: int) -> float:
        """Return `pause` in seconds."""
        return self.pause(failures) / SECOND
