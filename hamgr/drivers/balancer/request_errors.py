"""Finds the backends that pass their health check, but fail the clients' requests. No I/O."""

from collections.abc import Iterable
from typing import NamedTuple

from hamgr.model.traffic import ERRORS_MIN, ProxyTraffic
from hamgr.ports import BackendState, BackendStatus

EXPIRY_S = 30.0
"""A backend that has failed no request for this long is no longer reported."""


def are_errors_from_queue(traffic: ProxyTraffic | None) -> bool:
    """Return whether the backends' errors are only requests that ended in their queues.

    HAProxy counts those against a server that never got them. The status reports the saturation.
    """
    return traffic is not None and traffic.recent.refused > 0 and traffic.recent.faults < ERRORS_MIN


class _Sample(NamedTuple):
    requests: int
    errors: int
    successes: int
    """A lower bound. A request that still runs is not one, or slow failures would go unnoticed."""
    streak: int = 0
    """The errors since the last interval in which most requests succeeded."""
    failed_at: float = 0.0


class RequestErrors:
    """Compares successive counters of the backends that are up."""

    def __init__(self) -> None:
        self._samples: dict[str, _Sample] = {}

    def failing(self, backends: Iterable[BackendStatus], now: float) -> list[str]:
        """Record the counters at `now` (seconds), and return the names of the failing backends."""
        self._samples = {
            each.name: self._next(each.name, _Sample(each.requests, each.errors, successes), now)
            for each in backends
            if each.state is BackendState.UP
            if each.requests is not None and each.errors is not None
            for successes in [each.requests - each.errors - (each.connections or 0)]
        }
        return [name for name, each in self._samples.items() if each.streak >= ERRORS_MIN]

    def _next(self, name: str, new: _Sample, now: float) -> _Sample:
        old = self._samples.get(name, new)
        requests = new.requests - old.requests
        errors = new.errors - old.errors
        # The bound drops while an error page is being sent.
        successes = max(new.successes, old.successes)
        has_recovered = successes - old.successes > errors
        failed_at = now if errors else old.failed_at
        # A reload resets the counters.
        if min(requests, errors) < 0 or has_recovered or now - failed_at > EXPIRY_S:
            return new
        return new._replace(successes=successes, streak=old.streak + errors, failed_at=failed_at)
