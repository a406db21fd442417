"""Periodic tasks that run when the engine is idle.

The systemd watchdog is fed only from here, so it fires if the engine stops making progress.
Between two incarnations, the agent feeds it while a startup step is within its timeout.

Garbage is also collected only from here, and only in the steady state. A collection during a
failover would delay the takeover of the VIPs.
"""

from collections.abc import Callable

from hamgr.agent.disk import DiskWorker
from hamgr.agent.recorder import Recorder
from hamgr.model.effects import (
    Effect,
    Read,
    RunService,
    SaveClusterState,
    SendHeartbeat,
    SetDeadline,
    Write,
)
from hamgr.model.events import Event, StopRequested
from hamgr.model.types import (
    MICROSECOND,
    MILLISECOND,
    NEVER,
    SECOND,
    Duration,
    Instant,
    ServiceAction,
)
from hamgr.ports import Runtime

GC_INTERVAL: Duration = 10 * SECOND
"""Interval between garbage collections. Only reference cycles wait that long to be freed."""
GC_HEADROOM: Duration = 20 * MILLISECOND
"""Time that must remain until the engine's next deadline. A full collection takes 2 to 5 ms."""
GC_INTERVAL_MAX: Duration = 6 * GC_INTERVAL
"""After this time, garbage is collected without that headroom. With a thousand services, a monitor
is always about to be due."""
QUIET_PERIOD: Duration = SECOND
"""How long the steady state must have lasted before garbage is collected."""
TIMEOUT_EXTENSION: Duration = 10 * SECOND
"""How long each EXTEND_TIMEOUT message extends TimeoutStartSec or TimeoutStopSec."""
EXTEND_TIMEOUT = f"EXTEND_TIMEOUT_USEC={TIMEOUT_EXTENSION // MICROSECOND}"
FLUSH_INTERVAL: Duration = SECOND
"""Interval between writes of the flight recorder after a change."""
STEADY_FLUSH_INTERVAL: Duration = 5 * SECOND
"""The same in the steady state. It is longer because each write wakes a thread and the disk."""
STATUS_INTERVAL: Duration = 5 * SECOND
"""Interval between updates of the status line in systemd. A change causes an earlier update."""
ONE_NODE_WATCHDOG: Duration = 300 * SECOND
"""Replaces the unit's WatchdogSec on an application's only node. No other node waits for a
stalled agent, and killing it would restart the database of a machine that is only overloaded."""

_STEADY_EFFECTS = (SendHeartbeat, SetDeadline, Write, Read, SaveClusterState)


class Housekeeping:
    """Schedules systemd notifications, flight recorder writes and garbage collection."""

    def __init__(
        self,
        recorder: Recorder,
        disk: DiskWorker,
        runtime: Runtime,
        *,
        status_line: Callable[[Instant], str],
        max_stop_time: Callable[[], Duration],
        serves_alone: Callable[[], bool],
    ) -> None:
        """Create the scheduler.

        `status_line` returns the text for `systemctl status`. `max_stop_time` returns how long a
        graceful shutdown takes if every service action runs into its timeout.
        """
        self._recorder = recorder
        self._disk = disk
        self._runtime = runtime
        self._status_line = status_line
        self._max_stop_time = max_stop_time
        self._serves_alone = serves_alone
        self._has_extended_watchdog = False
        self._feed_interval = runtime.systemd_watchdog // 4
        self._fed_at = self._collected_at = self._flushed_at = -NEVER
        self._status_sent_at = self._changed_at = self._extended_at = -NEVER
        self._stop_deadline = -NEVER
        self._last_status_line = ""
        self._is_flushing = False

    def record(self, now: Instant, event: Event, effects: list[Effect]) -> None:
        """Add an event and the engine's response to the flight recorder (the on-disk event log).

        Also note the time if the response is more than routine work, such as heartbeats and
        monitors.
        """
        self._recorder.record(now, event, effects)
        if isinstance(event, StopRequested) and self._stop_deadline == -NEVER:
            self._stop_deadline = now + self._max_stop_time()
        for effect in effects:
            is_monitor = isinstance(effect, RunService) and effect.action == ServiceAction.MONITOR
            if not is_monitor and not isinstance(effect, _STEADY_EFFECTS):
                self._changed_at = now

    def idle(self, now: Instant, due: Instant) -> None:
        """Run the housekeeping tasks that are due. `due` is the time at which the engine next needs
        to run.
        """
        self._runtime.on_idle(now)
        if now - self._fed_at >= self._feed_interval:
            self._fed_at = now
            self.feed_systemd_watchdog()
        if now < self._stop_deadline and now - self._extended_at >= TIMEOUT_EXTENSION // 2:
            self._extended_at = now
            self.extend_systemd_timeout()
        has_changed = self._flushed_at <= self._changed_at + QUIET_PERIOD
        if now - self._flushed_at >= (FLUSH_INTERVAL if has_changed else STEADY_FLUSH_INTERVAL):
            self._flushed_at = now
            self.flush(now)
        has_time = due - now >= GC_HEADROOM or now - self._collected_at >= GC_INTERVAL_MAX
        if not has_time or now - self._changed_at < QUIET_PERIOD:
            return
        is_outdated = self._status_sent_at <= self._changed_at
        if is_outdated or now - self._status_sent_at >= STATUS_INTERVAL:
            self._status_sent_at = now
            self._send_status_line(now)
        if now - self._collected_at >= GC_INTERVAL:
            self._collected_at = now
            self._runtime.collect_garbage()

    def extend_systemd_timeout(self) -> None:
        """Keep systemd from killing the agent while a startup or shutdown step is in progress."""
        self.feed_systemd_watchdog()
        self._runtime.notify(EXTEND_TIMEOUT)

    def flush(self, now: Instant) -> None:
        """Have the disk thread write the buffered event log entries, unless a write is still
        pending.
        """
        if self._is_flushing:
            return
        if block := self._recorder.take_block(now):
            self._is_flushing = True
            self._disk.submit(
                "write the flight recorder",
                lambda: self._recorder.write(block),
                self._on_flushed,
                retry=False,
            )

    def _on_flushed(self) -> None:
        self._is_flushing = False

    def feed_systemd_watchdog(self) -> None:
        """Tell systemd that the agent does not hang."""
        if not self._feed_interval:
            return
        self._has_extended_watchdog |= self._serves_alone()
        if self._has_extended_watchdog:
            # Repeat the limit, because the message that restores the unit's own can be lost.
            limit = ONE_NODE_WATCHDOG if self._serves_alone() else self._runtime.systemd_watchdog
            self._runtime.notify(f"WATCHDOG_USEC={limit // MICROSECOND}")
        self._runtime.notify("WATCHDOG=1")

    def _send_status_line(self, now: Instant) -> None:
        line = self._status_line(now)
        if line != self._last_status_line:
            self._last_status_line = line
            self._runtime.notify(f"STATUS={line}")
