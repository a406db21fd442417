"""The thread that operates the watchdog device, because a driver may block on its hardware.

For example, ipmi_watchdog contacts the management controller for each feed. The thread feeds only
on request. It runs at the main thread's priority, because starving it would reset the machine.
"""

import logging
import os
import queue
import threading
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from hamgr.adapters.watchdog.device import Opener, OpenWatchdog
from hamgr.adapters.watchdog.orphan import MarkerFile
from hamgr.model.types import SECOND, Duration, Instant
from hamgr.ports import WatchdogStatus

CLOSES_WITHIN_S = 1.0

logger = logging.getLogger("hamgr.watchdog")


class FeederSettings(Struct, frozen=True, kw_only=True):
    """The [watchdog] settings."""

    device: str
    timeout: Duration
    """The timeout in nanoseconds. It must be a whole number of seconds."""


class Feeder:
    """A worker thread for the device. `open`, `feed` and `close` must run through `submit`."""

    def __init__(self, run_dir: Path, opens: Opener, clock: Callable[[], Instant]) -> None:
        self._run_dir = run_dir
        self._opens = opens
        self._clock = clock
        self._held: tuple[OpenWatchdog, MarkerFile] | None = None
        self._settings: FeederSettings | None = None
        """The settings with which the device was opened."""
        self._jobs: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self._thread: threading.Thread | None = None
        self.facts = WatchdogStatus()

    def start(self) -> None:
        """Start the thread unless it is already running."""
        if self._thread is None:
            self._thread = threading.Thread(target=self._work, name="hamgr-watchdog", daemon=True)
            self._thread.start()

    def submit(self, job: Callable[[], None]) -> None:
        """Queue a job for the thread. Jobs run in order."""
        self._jobs.put(job)

    @property
    def idle(self) -> bool:
        """Whether every submitted job has at least started."""
        return self._jobs.empty()

    def join(self) -> None:
        """Stop the thread, waiting up to CLOSES_WITHIN_S for the submitted jobs."""
        if self._thread is not None:
            self._jobs.put(None)
            self._thread.join(CLOSES_WITHIN_S)
            self._thread = None

    def open(self, settings: FeederSettings) -> None:
        """Open the device with these settings. A failure is logged and recorded in `facts`."""
        if self._held is not None and settings == self._settings:
            return
        self.close()
        try:
            self._take(settings)
        except OSError as error:
            self._fails(settings.device, f"cannot be opened: {error.strerror or error}")

    def feed(self, until: Instant) -> None:
        """Feed the device, unless the time `until` has passed while the job was queued."""
        # A late feed would postpone the reset beyond `stop_within`, when the next holder starts.
        if self._held is None or self._clock() >= until:
            return
        device, mark = self._held
        try:
            mark.fed(until)
            device.feed()
        except OSError as error:
            self._held = None
            self._fails(self.facts.device, f"cannot be fed: {error}")
            mark.close_and_keep()
            with suppress(OSError):
                device.close(stop=False)

    def close(self) -> None:
        """Stop and close the device."""
        if self._held is None:
            return
        (device, mark), self._held = self._held, None
        try:
            device.close(stop=True)
        except OSError as error:
            mark.close_and_keep()
            self._fails(self.facts.device, f"cannot be closed: {error}")
            return
        mark.erase()
        self.facts = replace(self.facts, held=False)
        logger.info("watchdog %s is stopped because no group is active", self.facts.device)

    def _take(self, settings: FeederSettings) -> None:
        mark = MarkerFile(self._run_dir, settings.device)
        try:
            device = self._opens(settings.device)
            try:
                granted = _grant(device, settings.timeout // SECOND)
            except OSError:
                device.close(stop=True)
                raise
        except OSError:
            mark.erase()
            raise
        self._held = (device, mark)
        self._settings = settings
        self.facts = WatchdogStatus(
            device=settings.device, identity=device.identity, timeout_s=granted, held=True
        )
        logger.info(
            "watchdog %s (%s) is running and resets this machine if it is not fed for %d s",
            settings.device,
            device.identity,
            granted,
        )

    def _fails(self, device: str, error: str) -> None:
        if error != self.facts.error:
            logger.error("watchdog %s %s", device, error)
        self.facts = WatchdogStatus(device=device, error=error)

    def _work(self) -> None:
        with suppress(OSError):
            first = os.getpid()
            policy = os.sched_getscheduler(first) & ~os.SCHED_RESET_ON_FORK
            os.sched_setscheduler(0, policy, os.sched_getparam(first))
        while (job := self._jobs.get()) is not None:
            try:
                job()
            except Exception:  # A bug in one job must not stop later feeds.
                logger.exception("internal error in the watchdog thread; please report this bug")


def _grant(device: OpenWatchdog, seconds: int) -> int:
    """Set the timeout and return the granted seconds. Raises OSError if they exceed it."""
    granted = device.set_timeout(seconds)
    if granted > seconds:
        raise OSError(f"the driver set a timeout of {granted} s instead of {seconds} s")
    return granted
