"""The simulated deadman: a separate process that removes VIPs when the lease deadline passes.

If the agent dies, the deadman fires at the deadline and exits. A new agent sends it SIGTERM, which
makes it fire immediately.
"""

import random
from collections import Counter
from collections.abc import Callable

from hamgr.model.types import MICROSECOND, MILLISECOND, NEVER, Duration, GroupName, Instant
from tests.simulator.hosts.clock import Clock, Scheduler

LATENESS: Duration = 2 * MILLISECOND
LATENESS_MAX: Duration = 9 * MILLISECOND
"""The 99.9th percentile of the deadman's delay. The failure timeout allows 10 ms for it."""
PIPE_DELAY: Duration = 150 * MICROSECOND


class SimulatedDeadman:
    """Simulates the deadman, the process that removes VIPs and kills services on lease expiry.

    Every agent starts its own.
    """

    def __init__(
        self,
        scheduler: Scheduler,
        clock: Clock,
        rng: random.Random,
        fire_group: Callable[[GroupName], None],
    ) -> None:
        self.alive = True
        self.frozen = False
        self.fed = True
        """Whether the agent's end of the pipe is open."""
        self.idle = False
        """Set if the agent died during startup cleanup, so that leftover groups are not armed."""
        self.deadline: Instant = 0
        self.armed: list[GroupName] = []
        self.disarmed: Counter[GroupName] = Counter()
        """How often each group was disarmed. A change shows that the group has since stopped."""
        self._scheduler = scheduler
        self._clock = clock
        self._rng = rng
        self._fire_group = fire_group
        self._timer = clock.timer(self._due)
        self._inbox: list[tuple[Instant, Callable[[], None]]] = []
        self._taken_by: Instant = 0

    @property
    def is_running(self) -> bool:
        """Whether the process exists and is not frozen."""
        return self.alive and not self.frozen

    def set_deadline(self, deadline: Instant, confirmed: Callable[[], None]) -> None:
        """Apply a new lease expiry time after a short delay, then call `confirmed`."""
        arrives = self._scheduler.now + int(self._rng.random() * PIPE_DELAY)
        self._taken_by = max(self._taken_by, arrives)  # deadlines must arrive in order
        self._scheduler.at(self._taken_by, self._take, deadline, confirmed)

    def arm(self, group: GroupName) -> None:
        """Remove the group's VIPs when the lease expires, or promptly if it already has."""
        if group not in self.armed:
            self.armed.append(group)
        if (
            self.is_running and self._clock.now() >= self.deadline
        ):  # a new deadline may be in the pipe
            self._timer.set(self._clock.now(), PIPE_DELAY + self._lateness())

    def disarm(self, group: GroupName) -> None:
        """Leave the group's VIPs and services alone when the lease expires."""
        if group in self.armed:
            self.armed.remove(group)
            self.disarmed[group] += 1

    def act(self) -> None:
        """React to lease expiry: remove the VIPs of all guarded groups and schedule killing their
        services.
        """
        for group in list(self.armed):
            self._fire_group(group)

    def end(self) -> None:
        """End the deadman process without removing any VIPs."""
        self.alive = False
        self._timer.cancel()

    def freeze(self) -> None:
        """Suspend the process, as SIGSTOP or CPU starvation does."""
        self.frozen = True

    def thaw(self) -> None:
        """Resume the frozen process. It checks for lease expiry before it reads the agent's
        messages.
        """
        self.frozen = False
        if not self.alive:
            return
        if self._clock.now() >= self.deadline:
            self.act()
        waiting, self._inbox = self._inbox, []
        for _, confirmed in waiting:
            self._take(self.deadline, confirmed)

    def _take(self, deadline: Instant, confirmed: Callable[[], None]) -> None:
        if not self.alive:
            return
        self.deadline = deadline  # in shared memory, so it is updated even while frozen
        if self.frozen:
            self._inbox.append((deadline, confirmed))
            return
        self._timer.set(deadline, self._lateness())
        confirmed()

    def _lateness(self) -> Duration:
        spread = LATENESS_MAX if self._rng.random() < 0.01 else LATENESS // 4
        return int(self._rng.random() * spread)

    def _due(self) -> None:
        if not self.is_running:
            return
        if self._clock.now() >= self.deadline:
            self.act()
            if not self.fed:
                self.end()
        else:
            self._timer.set(self.deadline if self.deadline < NEVER else NEVER, self._lateness())
