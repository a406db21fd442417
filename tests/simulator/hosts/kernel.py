"""The VIPs in a simulated host's kernel. They outlive processes and expire unless renewed."""

import random
from collections.abc import Callable

from hamgr.model.types import MILLISECOND, NEVER, SECOND, Duration, GroupName, Instant
from tests.simulator.hosts.clock import Clock

VALID_LFT: Duration = 2 * SECOND
"""The lifetime of an address that is not renewed (`valid_lft` in RTM_NEWADDR)."""
REAPER_LATENESS: Duration = 1250 * MILLISECOND
"""The kernel removes expired addresses lazily: usually within 0.4 s, at worst after 1.25 s."""


class Kernel:
    """The VIPs of one host. All VIPs of a group are modelled as a single entry."""

    def __init__(
        self, clock: Clock, rng: random.Random, changed: Callable[[GroupName], None]
    ) -> None:
        self._clock = clock
        self._rng = rng
        self._changed = changed
        self._expiry: dict[GroupName, Instant] = {}
        self.has_carrier = True
        """Whether the interface of the VIPs works."""
        self.refuses_addresses = False
        """Whether adding and renewing VIPs fails, for a cause that the agent cannot observe."""
        self._reaper = clock.timer(self._reap)

    def has(self, group: GroupName) -> bool:
        """Return whether the group's VIPs are present."""
        return group in self._expiry

    def groups(self) -> tuple[GroupName, ...]:
        """Return the groups whose VIPs are present."""
        return tuple(self._expiry)

    def add(self, group: GroupName, unlimited: bool = False) -> None:
        """Add or renew the group's VIPs."""
        was_there = group in self._expiry
        self._expiry[group] = NEVER if unlimited else self._clock.now() + VALID_LFT
        self._arm()
        if not was_there:
            self._changed(group)

    def remove(self, group: GroupName) -> None:
        """Remove the group's VIPs if they are present."""
        if self._expiry.pop(group, None) is not None:
            self._changed(group)

    def recheck(self, group: GroupName) -> None:
        """Tell the listener to check the group's state again, after adding its VIPs has failed."""
        self._changed(group)

    def power_off(self) -> None:
        """Remove all VIPs."""
        for group in self.groups():
            self.remove(group)

    def _arm(self) -> None:
        first = min(self._expiry.values(), default=NEVER)
        spread = REAPER_LATENESS if self._rng.random() < 0.1 else REAPER_LATENESS // 3
        self._reaper.set(first, int(self._rng.random() * spread))

    def _reap(self) -> None:
        now = self._clock.now()
        for group, expiry in list(self._expiry.items()):
            if expiry <= now:
                self.remove(group)
        self._arm()
