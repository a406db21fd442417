"""Derives weights from response times, for `least-response-time`. No I/O, no clock.

A weight is inversely proportional to the response time. More traffic makes a backend slower, so
undamped weights would oscillate. Three steps prevent that: outliers are discarded, a weight moves
only part of the way to its target, and a small change is not published.
"""

from collections import deque
from collections.abc import Mapping

from hamgr.drivers.balancer.pool import WEIGHT_MAX

WINDOW = 5
"""The number of samples, of which the second shortest counts. A busy node only ever adds time to a
measurement, so a median would make the backends look more alike than they are."""
OFFSET_S = 0.002
"""Added to each response time, so that differences of a fraction of a millisecond do not count."""
GAIN = 0.2
"""The share of the logarithmic distance to its target that a weight moves per round."""
DEADBAND = 1.25
"""The factor by which a weight must differ from the published one to replace it."""


class Weights:
    """The weights of one pool, from 1 to WEIGHT_MAX."""

    def __init__(self) -> None:
        self._samples: dict[str, deque[float]] = {}
        self._smoothed: dict[str, float] = {}
        self._published: dict[str, float] = {}

    def add(self, latencies_s: Mapping[str, float]) -> None:
        """Record one round of measurements. Backends that are not in it keep their weights."""
        typical = {}
        for name, latency in latencies_s.items():
            samples = self._samples.setdefault(name, deque(maxlen=WINDOW))
            samples.append(latency)
            typical[name] = sorted(samples)[:2][-1] + OFFSET_S
        for name, latency in typical.items():
            target = max(1.0, WEIGHT_MAX * min(typical.values()) / latency)
            smoothed = self._smoothed.get(name, WEIGHT_MAX)
            self._smoothed[name] = smoothed = smoothed * (target / smoothed) ** GAIN
            if not 1 / DEADBAND < smoothed / self._published.get(name, WEIGHT_MAX) < DEADBAND:
                self._published[name] = smoothed

    def of(self, name: str) -> int:
        """Return the weight of a backend."""
        return round(self._published.get(name, WEIGHT_MAX))
