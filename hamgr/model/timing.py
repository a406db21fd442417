"""The protocol's durations, their defaults, and the constraints on which safety depends."""

import msgspec

from hamgr.model.types import MILLISECOND, SECOND, Duration


class Timing(msgspec.Struct, frozen=True, kw_only=True):
    """The protocol's durations in nanoseconds. See "Timing" in docs/developer/protocol.md."""

    interval: Duration = 100 * MILLISECOND
    """The time between two regular heartbeats to a peer."""
    lease: Duration = 280 * MILLISECOND
    """How long an ack is valid, counted from when the acknowledged heartbeat was sent."""
    failure_timeout: Duration = 350 * MILLISECOND
    """The time without heartbeats after which a voter suspects a peer. It should not be close to a
    multiple of `interval`, because jitter would then turn a tolerable loss into a suspicion.
    """
    lease_ttl: Duration = 2 * SECOND
    """How long a ZooKeeper lease lasts without renewal."""

    @property
    def zk_lease_validity(self) -> Duration:
        """How long a lease that is renewed by a ZooKeeper write lasts after the write was sent
        (protocol rule 6.2).
        """
        return self.lease_ttl * 9 // 10

    @property
    def stable_margin(self) -> Duration:
        """The lease time that acks alone must still provide before a node stops renewing its lease
        through ZooKeeper (protocol rule 7.1).
        """
        return self.lease * 3 // 10

    @property
    def slowness(self) -> float:
        """The factor, from 1 to 10, for the limits of work that have no key of their own.

        It is 1 up to the preset `virtual-machine`, and 4 for `emulated`.
        """
        return min(max(self.failure_timeout / (1750 * MILLISECOND), 1.0), 10.0)


def min_failure_timeout(lease: Duration) -> Duration:
    """Return the shortest `failure_timeout` that is safe for a lease length (rule 24.2)."""
    # A voter's acks must have expired when it begins to suspect, or the successor starts during the
    # holder's lease. The factor covers a holder's clock that is 8% slow and a voter's that is 8%
    # fast. The 10 ms let the deadman remove the VIPs first.
    return lease * 12 // 10 + 10 * MILLISECOND


def timing_violations(timing: Timing) -> list[tuple[str, str]]:
    """Return (setting name, message) for each timing constraint that is violated."""
    lease = _ms(timing.lease)
    failure_timeout = _ms(timing.failure_timeout)
    lease_ttl = _ms(timing.lease_ttl)
    shortest = min_failure_timeout(timing.lease)
    shortest_ttl = 5 * timing.failure_timeout
    constraints = (
        ("interval", timing.interval >= 5 * MILLISECOND, "interval must be at least 5ms"),
        (
            "lease",
            timing.lease >= 2 * timing.interval,
            f"lease ({lease}) must be at least two intervals ({_ms(2 * timing.interval)})",
        ),
        (
            "failure_timeout",
            timing.failure_timeout >= shortest,
            f"failure_timeout ({failure_timeout}) must be at least 1.2 x lease + 10ms "
            f"({_ms(shortest)})",
        ),
        (
            "lease_ttl",
            timing.lease_ttl >= shortest_ttl,
            f"lease_ttl ({lease_ttl}) must be at least five times failure_timeout "
            f"({_ms(shortest_ttl)})",
        ),
    )
    return [(name, message) for name, holds, message in constraints if not holds]


def _ms(duration: Duration) -> str:
    return f"{duration / MILLISECOND:g}ms"


def timing_for_interval(interval: Duration) -> Timing:
    """Return the default timing for a heartbeat interval.

    From 100 ms upwards, `lease` is 2.8 intervals and `failure_timeout` is 3.5. At shorter
    intervals, the fixed cost of a takeover and the 10 ms allowed for removing VIPs after lease
    expiry weigh more, so the factors fall to 2.25 and 3.25 at 20 ms. Such a lease still survives
    one lost heartbeat. Below 20 ms, `min_failure_timeout` determines `failure_timeout`.
    """
    reduction = max(0, Timing().interval - interval) // 16
    failure_timeout = interval * 35 // 10 - reduction // MILLISECOND * MILLISECOND
    longest_lease = max_lease(failure_timeout) // MILLISECOND * MILLISECOND
    lease = max(interval * 225 // 100, min(interval * 28 // 10, longest_lease))
    return Timing(
        interval=interval,
        lease=lease,
        failure_timeout=max(failure_timeout, min_failure_timeout(lease)),
    )


def max_lease(failure_timeout: Duration) -> Duration:
    """Return the longest lease that is safe for a `failure_timeout` (rule 24.2)."""
    return (failure_timeout - 10 * MILLISECOND) * 10 // 12


def watchdog_reset_time(timeout: Duration) -> Duration:
    """Return the time after the last keepalive by which a watchdog has certainly reset the machine.

    The kernel restarts the timeout once if the process that has the device open dies
    (`watchdog_release` in drivers/watchdog/watchdog_dev.c), so the result allows for two timeouts.
    It adds 10% for clock drift and one second for drivers with a coarse resolution.
    """
    return timeout * 22 // 10 + SECOND
