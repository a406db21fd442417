"""Delivers events to the engine, executes its effects in order, and manages its timer.

Everything runs in the event loop's thread. An event that arrives while the engine is idle is
handled immediately, so a heartbeat needs no additional wake-up. An event that an effect posts is
queued until all effects of the current event have been executed.

If the engine's deadline has passed, it gets a Tick before any other event. After a stall, asyncio
runs readers before timers, but the engine must first check its lease (rule 4) and learn of the
delay (rule 8).
"""

import time
from collections import deque
from collections.abc import Callable
from typing import Protocol

from hamgr.model.effects import Effect
from hamgr.model.events import (
    ConditionChanged,
    Event,
    HeartbeatReceived,
    LoopDelayed,
    ProtectionChanged,
    RecordRead,
    RehearsalChanged,
    StateDiskChanged,
    Tick,
    ZooKeeperChanged,
)
from hamgr.model.records import REQUESTS
from hamgr.model.types import MILLISECOND, NEVER, Duration, GroupName, Instant
from hamgr.ports import Timer

LATENESS_THRESHOLD: Duration = 5 * MILLISECOND
"""A wake-up later than this is reported to the engine. The protocol's smallest margin is 10 ms."""
TICK_DELAY_MIN: Duration = MILLISECOND
"""Minimum time until the next Tick, so that other callbacks get a chance to run."""


class LoopEngine(Protocol):
    """The part of `hamgr.engine.engine.Engine` that the loop uses."""

    def handle(self, event: Event, now: Instant) -> list[Effect]:
        """Handle an event and return the actions (effects) to perform, in order."""

    def deadline(self) -> Instant:
        """Return the time at which the engine next needs a timer event (Tick), or NEVER."""


class ReplayCache:
    """Remembers the latest events that describe current state, to replay them to a new engine.

    The I/O components send these events only once.
    """

    def __init__(self) -> None:
        self.zookeeper: ZooKeeperChanged | None = None
        self.disk: StateDiskChanged | None = None
        self.protection: ProtectionChanged | None = None
        self.rehearsal: RehearsalChanged | None = None
        self.records: dict[str, RecordRead] = {}
        self.conditions: dict[GroupName, ConditionChanged] = {}

    def update(self, event: Event) -> None:
        """Store the event if it reports a ZooKeeper connection, a record or a start condition."""
        match event:
            case ZooKeeperChanged():
                self.zookeeper = event
                self.records.clear()
            case StateDiskChanged():
                self.disk = event
            case ProtectionChanged():
                self.protection = event
            case RehearsalChanged():
                self.rehearsal = event
            case RecordRead(path=path, record=None) if path.startswith(REQUESTS):
                self.records.pop(path, None)
            case RecordRead(path=path):
                self.records[path] = event
            case ConditionChanged(group=group):
                self.conditions[group] = event
            case _:
                pass

    def events(self) -> list[Event]:
        """Return the stored events in the order that an engine expects."""
        latest = (self.disk, self.protection, self.rehearsal, self.zookeeper)
        adapters = [event for event in latest if event is not None]
        return [*self.conditions.values(), *adapters, *self.records.values()]


class EngineLoop:
    """Delivers events and timer ticks to the engine one at a time, and executes the resulting
    actions.
    """

    def __init__(
        self,
        *,
        perform: Callable[[Effect], None],
        record: Callable[[Instant, Event, list[Effect]], None],
        failed: Callable[[Exception], None],
        call_at: Callable[[Instant, Callable[[], None]], Timer],
        clock: Callable[[], Instant] = time.monotonic_ns,
    ) -> None:
        """Create a loop without an engine.

        `perform` executes an effect, and `record` logs an event with its effects. `failed` is
        called once if the engine or an effect raises an exception, after which no more events are
        delivered. `call_at` schedules a callback for an instant of `clock`.
        """
        self._perform = perform
        self._record = record
        self._failed = failed
        self._call_at = call_at
        self._clock = clock
        self._engine: LoopEngine | None = None
        self._queue: deque[Event] = deque()
        self._busy = False
        self._timer: Timer | None = None
        self._armed_for: Instant = NEVER
        self._due: Instant = NEVER
        self.replay = ReplayCache()
        self.idle: Callable[[Instant, Instant], None] = lambda now, due: None
        """Called with the time and the next deadline when the event queue has been emptied."""
        self.stalled: Callable[[Duration], None] = lambda lateness: None
        """Called with the delay after a late wake-up has been reported to the engine."""
        self.intercept: Callable[[Event], bool] = lambda event: False
        """Called for every event except heartbeats. Returns True to hide it from the engine."""
        self.worst_lateness: Duration = 0
        """The longest delay of a wake-up so far."""

    @property
    def engine(self) -> LoopEngine | None:
        """The engine that receives events, or None."""
        return self._engine

    def begin(self, engine: LoopEngine) -> None:
        """Start delivering events to `engine`: first a timer tick, then the remembered state
        events.
        """
        assert self._engine is None, "the previous engine is still running"
        self._engine = engine
        self._due = NEVER
        self._queue.clear()
        self._queue.append(Tick())
        self._queue.extend(self.replay.events())
        self._run()

    def end(self) -> None:
        """Stop delivering events until the next call of `begin`."""
        self._engine = None
        self._queue.clear()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def post(self, event: Event) -> None:
        """Handle an event immediately, or queue it if another event is being handled."""
        if not isinstance(event, HeartbeatReceived):  # Only the engine needs heartbeats.
            self.replay.update(event)
            if self.intercept(event):
                return
        if self._engine is None:
            return
        self._queue.append(event)
        if not self._busy:
            self._run()

    def _run(self) -> None:
        self._busy = True
        try:
            self._catch_up()
            while self._queue and self._engine is not None:
                self._handle(self._queue.popleft())
                self._catch_up()
            if self._engine is not None:
                self.idle(self._clock(), self._due)
        except Exception as error:  # Any exception here is a bug, so the engine must stop.
            self.end()
            self._failed(error)
        finally:
            self._busy = False
        self._arm()

    def _catch_up(self) -> None:
        """If the engine's timer is overdue, deliver its Tick now, after reporting any significant
        delay.
        """
        due = self._due
        now = self._clock()
        if self._engine is None or now < due:
            return
        lateness = now - due
        self.worst_lateness = max(self.worst_lateness, lateness)
        if lateness > LATENESS_THRESHOLD:
            self._handle(LoopDelayed(lateness=lateness))
            self.stalled(lateness)
        self._handle(Tick())

    def _handle(self, event: Event) -> None:
        if self._engine is None:
            return
        now = self._clock()
        effects = self._engine.handle(event, now)
        self._record(now, event, effects)
        for effect in effects:
            self._perform(effect)
        if self._engine is not None:
            # Move a deadline that is in the past slightly into the future. It then does not count
            # as a late wake-up, and an engine cannot keep this real-time process busy with ticks.
            self._due = max(self._engine.deadline(), now + TICK_DELAY_MIN)

    def _arm(self) -> None:
        if self._timer is not None:
            if self._armed_for == self._due:
                return
            self._timer.cancel()
            self._timer = None
        if self._engine is not None and self._due < NEVER:
            self._armed_for = self._due
            self._timer = self._call_at(self._due, self._wake)

    def _wake(self) -> None:
        self._timer = None
        if self._clock() < self._due:
            self._arm()
        else:
            self._run()
