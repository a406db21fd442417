"""The kernel watchdog, held open while any group is active here. Implements the Watchdog port.

It is the last protection against two holders. If the agent, the deadman and the service stops all
fail, the machine is reset.

The agent feeds the watchdog only after the engine has processed its events (`progress`), and only
while the lease is valid. After the lease expires, feeding continues only as long as a reset would
still complete within the groups' stop_within. A stop that hangs therefore ends in a timely reset.

The device is stopped with a magic close when no group is armed, or when a cleanup has verified that
nothing is running. If the process dies, the kernel restarts the timeout once and then resets the
machine, unless the cleanup (`Leftover`) feeds or stops the device first.
"""

import asyncio
import logging
import os
import threading
import time
from collections.abc import Callable, Mapping
from pathlib import Path

from hamgr.adapters.watchdog.device import KernelDevice, Opener
from hamgr.adapters.watchdog.feeder import Feeder, FeederSettings
from hamgr.adapters.watchdog.orphan import Leftover
from hamgr.model.timing import watchdog_reset_time
from hamgr.model.types import SECOND, Duration, GroupName, Instant
from hamgr.ports import WatchdogStatus

OPENS_WITHIN_S = 0.02
"""How long the first group start waits for the device to open. Only slow hardware needs more."""
RETRY: Duration = SECOND
FEEDS = 8
"""Number of feeds per timeout, so that nearly the whole timeout remains when feeding stops."""

logger = logging.getLogger("hamgr.watchdog")


class KernelWatchdog:
    """The agent's watchdog. Without settings, it only stops a device that was left running."""

    def __init__(
        self,
        run_dir: Path,
        opens: Opener = KernelDevice,
        clock: Callable[[], Instant] = time.monotonic_ns,
    ) -> None:
        """The caller must hold the run directory's lock, so that no other agent owns the device."""
        self._clock = clock
        self._feeder = Feeder(run_dir, opens, clock)
        self._leftover = Leftover(run_dir, opens)
        self._settings: FeederSettings | None = None
        self._stop_limits: Mapping[GroupName, Duration] = {}
        self._armed: dict[GroupName, None] = {}
        """The armed groups. The device is open while there is at least one."""
        self._expiry: Instant = 0
        self._fed: Instant = 0
        self._tried: Instant = 0

    def configure(
        self, settings: FeederSettings | None, stop_limits: Mapping[GroupName, Duration]
    ) -> None:
        """Apply new settings. `stop_limits` maps each group to its stop_within in nanoseconds.

        If feeding has already ended, the device is not reopened, because that would restart its
        timeout.
        """
        self._stop_limits = stop_limits
        if settings == self._settings:
            return
        feeding_ended = (
            bool(self._armed) and self._settings is not None and self._clock() >= self.until
        )
        self._settings = settings
        if settings is None:
            self._feeder.submit(self._feeder.close)
            return
        self._feeder.start()
        if self._armed and not feeding_ended:
            self._open(settings)

    @property
    def status(self) -> WatchdogStatus:
        """The current state of the watchdog, for `hamgr status`."""
        settings = self._settings
        facts = self._feeder.facts
        if settings is None:
            return WatchdogStatus()
        return (
            facts
            if facts.device
            else WatchdogStatus(device=settings.device, timeout_s=settings.timeout // SECOND)
        )

    def obstacle(self) -> str:
        """Return the reason why the configured device cannot guard a group, or "".

        The device is not opened for this check, because that would start it.
        """
        if self._settings is None or self._feeder.facts.held:
            return ""
        if self._armed and self._feeder.facts.error:
            return f"{self._settings.device} {self._feeder.facts.error}"
        if not os.path.exists(self._settings.device):
            return f"{self._settings.device} does not exist; load the driver of the device"
        return ""

    def arm(self, group: GroupName) -> None:
        """Open the device, if necessary, before a group starts."""
        first = not self._armed
        self._armed[group] = None
        if first and self._settings is not None:
            self._open(self._settings).wait(OPENS_WITHIN_S)

    def disarm(self, group: GroupName) -> None:
        """Note that a group has stopped, and close the device if it was the last one."""
        self._armed.pop(group, None)
        if not self._armed and self._settings is not None:
            self._feeder.submit(self._feeder.close)

    def set_deadline(self, deadline: Instant) -> None:
        """Set the lease deadline. A past deadline ends the lease now, unless it ended earlier."""
        now = self._clock()
        self._expiry = deadline if deadline > now else min(self._expiry, now)

    @property
    def until(self) -> Instant:
        """The time at which feeding ends unless the lease is renewed."""
        limits = [limit for group in self._armed if (limit := self._stop_limits.get(group, 0))]
        if self._settings is None or not limits:
            return self._expiry
        return self._expiry + max(0, min(limits) - watchdog_reset_time(self._settings.timeout))

    def progress(self, now: Instant) -> None:
        """Feed the device if a feed is due and allowed. Call this after processing all events."""
        settings = self._settings
        if not self._armed:
            self._leftover.progress(now)
        elif settings is None or not self._feeder.idle:
            return
        elif not self._feeder.facts.held:
            if now - self._tried >= RETRY:
                self._open(settings)
        elif now - self._fed >= self._feeder.facts.timeout_s * SECOND // FEEDS:
            self._fed = now
            until = self.until
            self._feeder.submit(lambda: self._feeder.feed(until))

    def cleanup_done(self) -> None:
        """Stop the device, because the cleanup has verified that no group is running."""
        self._armed.clear()
        if self._settings is not None:
            self._feeder.submit(self._feeder.close)
        self._leftover.cleanup_done()

    async def close(self) -> None:
        """Stop the feeder thread. If a group is still armed, the device keeps running."""
        if self._armed and self._feeder.facts.held:
            logger.critical(
                "watchdog %s is left running and will reset this machine, because a group may "
                "still be active",
                self.status.device,
            )
        await asyncio.to_thread(self._feeder.join)

    def _open(self, settings: FeederSettings) -> threading.Event:
        """Ask the feeder to open the device. Return an event that is set after the attempt."""
        tried = threading.Event()

        def attempt() -> None:
            self._feeder.open(settings)
            tried.set()

        self._tried = self._clock()
        self._feeder.submit(attempt)
        return tried
