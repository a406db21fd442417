"""All durations of the protocol, and the inequalities between them that safety rests on.

The times of the protocol that follow from others where a file does not give them.
"""

import msgspec

from hamgr.model.types import MILLISECOND, SECOND, Duration


class Timing(msgspec.Struct, frozen=True, kw_only=True):
    """The four times of the protocol, in nanoseconds (PROTOCOL: Words, Times)."""

    interval: Duration = 100 * MILLISECOND
    """Between two heartbeats to the same peer."""
    lease: Duration = 280 * MILLISECOND
    """How old the credits may be on which a node runs anything exclusive."""
    detection: Duration = 350 * MILLISECOND
    """Silence after which a voter accuses. 3.5 intervals: never near a multiple of the interval,
    or ordinary loss would accuse on jitter."""
    claim: Duration = 2 * SECOND
    """How long a claim in ZooKeeper may stand unrenewed before it is taken for abandoned."""

    @property
    def claim_good(self) -> Duration:
        """Its owner trusts a claim this long after sending its last answered renewal (rule 6)."""
        return self.claim * 9 // 10

    @property
    def comfortable(self) -> Duration:
        """Lease that must be left through ten intervals before a claim is given up (rule 7)."""
        return self.lease * 3 // 10


def detection_for(lease: Duration) -> Duration:
    """Return the shortest detection that is safe against a lease of this length (rule 24)."""
    return lease * 12 // 10 + 10 * MILLISECOND


def timing_faults(timing: Timing) -> list[tuple[str, str]]:
    """Return each broken inequality as (name of the time, what it must be)."""
    lease, detection, claim = _ms(timing.lease), _ms(timing.detection), _ms(timing.claim)
    shortest, five = detection_for(timing.lease), 5 * timing.detection
    inequalities = (
        ("interval", timing.interval >= 5 * MILLISECOND, "interval must be at least 5ms"),
        (
            "lease",
            timing.lease >= 2 * timing.interval,
            f"lease ({lease}) must be at least two intervals ({_ms(2 * timing.interval)})",
        ),
        (
            "detection",
            timing.detection >= shortest,
            f"detection ({detection}) must be at least 1.2 x lease + 10ms ({_ms(shortest)})",
        ),
        (
            "claim",
            timing.claim >= five,
            f"claim ({claim}) must be at least five times detection ({_ms(five)})",
        ),
    )
    return [(name, what) for name, holds, what in inequalities if not holds]


def _ms(duration: Duration) -> str:
    return f"{duration / MILLISECOND:g}ms"


def times_for(interval: Duration) -> Timing:
    """Return the times that follow from a heartbeat interval: lease 2.8, detection 3.5 of it.

    What a take-over takes beside detection, and the 10 ms of room for the dead-man's switch, are
    more of a shorter interval. Below 100 ms detection makes up for the one, down to 3.25 intervals
    (at 20 ms), and the lease for the other, down to 2.25: it outlasts one lost heartbeat and some
    lateness. Below 20 ms, detection grows.
    """
    spared = max(0, Timing().interval - interval) // 16
    detection = interval * 35 // 10 - spared // MILLISECOND * MILLISECOND
    within = lease_within(detection) // MILLISECOND * MILLISECOND
    lease = max(interval * 225 // 100, min(interval * 28 // 10, within))
    return Timing(interval=interval, lease=lease, detection=max(detection, detection_for(lease)))


def lease_within(detection: Duration) -> Duration:
    """Return the longest lease that is safe with a detection of this length (rule 24)."""
    return (detection - 10 * MILLISECOND) * 10 // 12


def reset_within(timeout: Duration) -> Duration:
    """Return how long after its last feeding a watchdog of this timeout has certainly reset.

    Two timeouts, since the kernel starts it over once when a process dies that has the device open
    (watchdog_release in drivers/watchdog/watchdog_dev.c); a tenth for clocks that run at different
    rates (8 % in the protocol), and a second for drivers that count in coarse steps.
    """
    return timeout * 22 // 10 + SECOND
