"""Recovery of a watchdog device that a dead agent left running.

A marker file exists in the run directory from before the device is opened until it has been
stopped. It holds the time until which the device may be fed, and the device's path.
"""

import logging
import os
from contextlib import suppress
from pathlib import Path

from hamgr.adapters.watchdog.device import KernelDevice, Opener, OpenWatchdog
from hamgr.files import write_file
from hamgr.model.types import MILLISECOND, Duration, Instant

MARKER = "watchdog"
EVERY: Duration = 500 * MILLISECOND
"""The feed interval during a cleanup: half of the shortest possible timeout."""
_INSTANT = "%020d\n"

logger = logging.getLogger("hamgr.watchdog")


class MarkerFile:
    """The marker file, written by the process that holds the device."""

    def __init__(self, run_dir: Path, device: str) -> None:
        """Create the file. Raises OSError."""
        self._path = run_dir / MARKER
        # A failover creates it, so it may need the reserve of a full run directory.
        write_file(self._path, (_INSTANT % 0 + device).encode(), durable=False)
        self._fd = os.open(self._path, os.O_WRONLY | os.O_CLOEXEC)

    def fed(self, until: Instant) -> None:
        """Record the time until which the device may be fed."""
        os.pwrite(self._fd, (_INSTANT % until).encode(), 0)

    def erase(self) -> None:
        """Delete the file after the device has been stopped."""
        self._path.unlink(missing_ok=True)
        self.close_and_keep()

    def close_and_keep(self) -> None:
        """Close the file but keep it, because the device is still running."""
        os.close(self._fd)


class Leftover:
    """The device that a dead agent left running, if there is one.

    The cleanup feeds it for as long as that agent could have, and stops it once no service is
    running. A device that cannot be opened is assumed to be gone or in use by another process.
    """

    def __init__(self, run_dir: Path, opens: Opener = KernelDevice) -> None:
        self._path = run_dir / MARKER
        self._opens = opens
        self._device: OpenWatchdog | None = None
        self._fed: Instant = 0
        self.name = ""
        self._until = 0
        with suppress(OSError, ValueError):
            until, self.name = self._path.read_text().split("\n", 1)
            self._until = int(until)

    def progress(self, now: Instant) -> None:
        """Feed the device during the cleanup, if a feed is due and still allowed."""
        if not self.name or now >= self._until or now - self._fed < EVERY:
            return
        self._fed = now
        try:
            self._device = self._device or self._opens(self.name)
            self._device.feed()
        except OSError as error:
            self._give_up(error)

    def cleanup_done(self) -> None:
        """Stop the device, because the cleanup has verified that no service is running."""
        if not self.name:
            return
        try:
            (self._device or self._opens(self.name)).close(stop=True)
        except OSError as error:
            self._give_up(error)
            return
        logger.info("watchdog %s is stopped because the cleanup is complete", self.name)
        self._forget()

    def _give_up(self, error: OSError) -> None:
        logger.warning("watchdog %s was left running but cannot be used: %s", self.name, error)
        self._forget()

    def _forget(self) -> None:
        self.name = ""
        self._device = None
        with suppress(OSError):
            self._path.unlink()
