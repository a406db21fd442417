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
    failure_timeout: Duration = 350 * MILLISECOND
    """Silence after which a voter accuses. 3.5 intervals: never near a multiple of the interval,
    or ordinary loss would accuse on jitter."""
    lease_ttl: Duration = 2 * SECOND
    """How long a claim in ZooKeeper may stand unrenewed before it is taken for abandoned."""

    @property
    def zk_lease_validity(self) -> Duration:
        """Its owner trusts a claim this long after sending its last answered renewal (rule 6)."""
        return self.lease_ttl * 9 // 10

    @property
    def stable_margin(self) -> Duration:
        """Lease that must be left through ten intervals before a claim is given up (rule 7)."""
        return self.lease * 3 // 10


def min_failure_timeout(lease: Duration) -> Duration:
    """Return the shortest detection that is safe against a lease of this length (rule 24)."""
    return lease * 12 // 10 + 10 * MILLISECOND


def timing_violations(timing: Timing) -> list[tuple[str, str]]:
    """Return each broken inequality as (name of the time, what it must be)."""
    lease, failure_timeout, claim = (
        _ms(timing.lease),
        _ms(timing.failure_timeout),
        _ms(timing.lease_ttl),
    )
    shortest, five = min_failure_timeout(timing.lease), 5 * timing.failure_timeout
    inequalities = (
        ("interval", timing.interval >= 5 * MILLISECOND, "interval must be at least 5ms"),
        (
            "lease",
            timing.lease >= 2 * timing.interval,
            f"lease ({lease}) must be at least two intervals ({_ms(2 * timing.interval)})",
        ),
        (
            "failure_timeout",
            timing.failure_timeout >= shortest,
            f"failure_timeout ({failure_timeout}) must be at least 1.2 x lease + 10ms ({_ms(shortest)})",
        ),
        (
            "lease_ttl",
            timing.lease_ttl >= five,
            f"lease_ttl ({claim}) must be at least five times failure_timeout ({_ms(five)})",
        ),
    )
    return [(name, what) for name, holds, what in inequalities if not holds]


def _ms(duration: Duration) -> str:
    return f"{duration / MILLISECOND:g}ms"


def timing_for_interval(interval: Duration) -> Timing:
    """Return the times that follow from a heartbeat interval: lease 2.8, detection 3.5 of it.

    What a take-over takes beside detection, and the 10 ms of room for the dead-man's switch, are
    more of a shorter interval. Below 100 ms detection makes up for the one, down to 3.25 intervals
    (at 20 ms), and the lease for the other, down to 2.25: it outlasts one lost heartbeat and some
    lateness. Below 20 ms, detection grows.
    """
    spared = max(0, Timing().interval - interval) // 16
    failure_timeout = interval * 35 // 10 - spared // MILLISECOND * MILLISECOND
    within = max_lease(failure_timeout) // MILLISECOND * MILLISECOND
    lease = max(interval * 225 // 100, min(interval * 28 // 10, within))
    return Timing(
        interval=interval,
        lease=lease,
        failure_timeout=max(failure_timeout, min_failure_timeout(lease)),
    )


def max_lease(failure_timeout: Duration) -> Duration:
    """Return the longest lease that is safe with a detection of this length (rule 24)."""
    return (failure_timeout - 10 * MILLISECOND) * 10 // 12


def watchdog_reset_time(timeout: Duration) -> Duration:
    """Return how long after its last feeding a watchdog of this timeout has certainly reset.

    Two timeouts, since the kernel starts it over once when a process dies that has the device open
    (watchdog_release in drivers/watchdog/watchdog_dev.c); a tenth for clocks that run at different
    rates (8 % in the protocol), and a second for drivers that count in coarse steps.
    """
    return timeout * 22 // 10 + SECOND
