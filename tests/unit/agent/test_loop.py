"""Tests of the engine loop with a fake clock and engine: event order, lateness and timers."""

from collections.abc import Callable

import pytest

from hamgr.agent.loop import LATENESS_THRESHOLD, EngineLoop
from hamgr.model.effects import Effect, Read
from hamgr.model.events import (
    ConditionChanged,
    DeadlineSet,
    Event,
    LoopDelayed,
    RecordRead,
    StopRequested,
    Tick,
    WriteAnswered,
    ZooKeeperChanged,
)
from hamgr.model.records import Request
from hamgr.model.snapshot import Snapshot
from hamgr.model.types import MILLISECOND, NEVER, Instant, Outcome

pytestmark = pytest.mark.quick


class Timer:
    def __init__(self, at: Instant, callback: Callable[[], None]) -> None:
        self.at, self.callback, self.cancelled = at, callback, False

    def cancel(self) -> None:
        self.cancelled = True


class World:
    """A manual clock, a timer factory, and a fake engine that records its events."""

    def __init__(self) -> None:
        self.now: Instant = 1_000 * MILLISECOND
        self.handled: list[tuple[Event, Instant]] = []
        self.effects_by_event: dict[type[Event], list[Effect]] = {}
        self.next: Callable[[Instant], Instant] = lambda now: now + 100 * MILLISECOND
        self.done: list[Effect] = []
        self.on_effect: Callable[[Effect], None] = lambda effect: None
        self.errors: list[Exception] = []
        self.recorded: list[Event] = []
        self.timers: list[Timer] = []
        self.due: Instant = NEVER
        self.loop = EngineLoop(
            perform=self.perform,
            failed=self.errors.append,
            call_at=self.call_at,
            record=lambda now, event, effects: self.recorded.append(event),
            clock=lambda: self.now,
        )

    def handle(self, event: Event, now: Instant) -> list[Effect]:
        self.handled.append((event, now))
        if isinstance(event, Tick):
            self.due = self.next(now)
        return self.effects_by_event.get(type(event), [])

    def deadline(self) -> Instant:
        return self.due

    def snapshot(self, now: Instant) -> Snapshot:
        raise NotImplementedError

    def perform(self, effect: Effect) -> None:
        self.done.append(effect)
        self.on_effect(effect)

    def call_at(self, at: Instant, callback: Callable[[], None]) -> Timer:
        self.timers.append(Timer(at, callback))
        return self.timers[-1]

    def armed(self) -> Timer:
        (timer,) = [timer for timer in self.timers if not timer.cancelled]
        return timer

    def wake(self, at: Instant) -> None:
        """Fire the armed timer at the given instant."""
        timer = self.armed()
        timer.cancelled = True
        self.now = at
        timer.callback()

    def events(self) -> list[str]:
        return [type(event).__name__ for event, _ in self.handled]


def effect(name: str) -> Read:
    return Read(paths=(name,))


def started() -> World:
    world = World()
    world.loop.begin(world)
    world.handled.clear()
    return world


def test_the_first_event_is_a_tick() -> None:
    world = World()
    world.loop.begin(world)
    assert world.handled == [(Tick(), world.now)]


def test_timer_is_armed_for_the_engine_deadline() -> None:
    world = started()
    assert world.armed().at == world.due


def test_timer_that_fires_early_is_rearmed() -> None:
    world = started()
    due = world.due
    world.wake(due - 1)
    assert world.handled == []
    assert world.armed().at == due
    world.wake(due)
    assert world.handled == [(Tick(), due)]


def test_only_one_timer_is_armed_at_a_time() -> None:
    world = started()
    for number in range(5):
        world.due = world.now + (number + 2) * MILLISECOND
        world.loop.post(StopRequested())
    assert world.armed().at == world.now + 6 * MILLISECOND


def test_events_posted_by_effects_wait_for_the_remaining_effects() -> None:
    world = started()
    world.effects_by_event = {StopRequested: [effect("a"), effect("b")], DeadlineSet: [effect("c")]}

    def post_at_once(done: Effect) -> None:
        if done == effect("a"):
            world.loop.post(DeadlineSet(serial=1))
            assert world.events() == ["StopRequested"], "the event was handled between two effects"

    world.on_effect = post_at_once
    world.loop.post(StopRequested())
    assert world.done == [effect("a"), effect("b"), effect("c")]
    assert world.events() == ["StopRequested", "DeadlineSet"]


def test_an_event_is_handled_before_post_returns() -> None:
    world = started()
    world.loop.post(StopRequested())
    assert world.events() == ["StopRequested"]


def test_lateness_is_reported_before_received_events() -> None:
    world = started()
    late = world.due + 40 * MILLISECOND
    world.now = late
    world.loop.post(StopRequested())  # asyncio runs readers before timers
    assert world.handled == [
        (LoopDelayed(lateness=40 * MILLISECOND), late),
        (Tick(), late),
        (StopRequested(), late),
    ]
    assert world.loop.worst_lateness == 40 * MILLISECOND


def test_lateness_below_the_threshold_is_not_reported() -> None:
    world = started()
    world.wake(world.due + LATENESS_THRESHOLD)
    assert world.events() == ["Tick"]


def test_slow_effects_count_as_lateness() -> None:
    world = started()
    world.effects_by_event = {StopRequested: [effect("slow")]}
    due = world.due

    def stall(done: Effect) -> None:
        world.now = due + 300 * MILLISECOND

    world.on_effect = stall
    world.loop.post(StopRequested())
    assert world.handled[1][0] == LoopDelayed(lateness=300 * MILLISECOND)


def test_past_deadline_does_not_cause_a_busy_loop() -> None:
    world = World()
    world.next = lambda now: now - 1
    world.loop.begin(world)
    assert world.events() == ["Tick"], "the loop ticked twice without yielding"
    assert world.armed().at > world.now


def test_engine_exception_stops_the_loop_and_is_reported_once() -> None:
    world = started()
    bug = AssertionError("two holders")

    def raises(event: Event, now: Instant) -> list[Effect]:
        raise bug

    world.handle = raises  # type: ignore[method-assign]
    world.loop.post(StopRequested())
    world.loop.post(StopRequested())
    assert world.errors == [bug]
    assert world.loop.engine is None
    assert all(timer.cancelled for timer in world.timers)


def test_effect_exception_stops_the_loop() -> None:
    world = started()
    world.effects_by_event = {StopRequested: [effect("a"), effect("b")]}

    def raises(done: Effect) -> None:
        raise KeyError("no such group")

    world.on_effect = raises
    world.loop.post(StopRequested())
    assert len(world.errors) == 1
    assert world.done == [effect("a")], "no further effect may run after an exception"


def test_next_engine_receives_the_cached_state() -> None:
    world = started()
    facts: list[Event] = [
        ConditionChanged(group="crm", ok=False),
        ZooKeeperChanged(connected=True),
        RecordRead(path="leader", record=None, version=-1),
        RecordRead(path="plan", record=None, version=-1),
        RecordRead(path="leader", record=None, version=3),
    ]
    for fact in facts:
        world.loop.post(fact)
    world.loop.end()
    between = RecordRead(path="plan", record=None, version=9)
    world.loop.post(between)
    world.handled.clear()
    world.loop.begin(world)
    assert [event for event, _ in world.handled] == [Tick(), facts[0], facts[1], facts[4], between]


def test_deleted_requests_are_dropped_from_the_cache() -> None:
    world = started()
    world.loop.post(RecordRead(path="requests/1", record=Request(id="1", kind="clear"), version=0))
    world.loop.post(RecordRead(path="requests/1", record=None, version=-1))
    assert world.loop.replay.events() == []


def test_records_of_a_lost_connection_are_not_replayed() -> None:
    world = started()
    world.loop.post(ZooKeeperChanged(connected=True))
    world.loop.post(RecordRead(path="plan", record=None, version=9))
    world.loop.post(ZooKeeperChanged(connected=False))
    world.loop.end()
    world.handled.clear()
    world.loop.begin(world)
    assert world.events() == ["Tick", "ZooKeeperChanged"]


def test_intercepted_events_do_not_reach_the_engine() -> None:
    world = started()
    seen: list[Event] = []

    def own(event: Event) -> bool:
        seen.append(event)
        return isinstance(event, WriteAnswered) and event.write < 0

    world.loop.intercept = own
    mine, theirs = (WriteAnswered(write=write, outcome=Outcome.DONE) for write in (-1, 1))
    world.loop.post(mine)
    world.loop.post(theirs)
    assert seen == [mine, theirs]
    assert [event for event, _ in world.handled] == [theirs]


def test_events_are_recorded_in_order() -> None:
    world = started()
    world.now = world.due + 40 * MILLISECOND
    world.loop.post(StopRequested())
    assert [type(event).__name__ for event in world.recorded[-3:]] == [
        "LoopDelayed",
        "Tick",
        "StopRequested",
    ]


def test_idle_callback_runs_when_the_queue_is_empty() -> None:
    world = started()
    calls: list[tuple[Instant, list[str]]] = []
    world.loop.idle = lambda now, due: calls.append((due, world.events()))
    world.effects_by_event = {StopRequested: [effect("a")]}
    world.on_effect = lambda done: world.loop.post(DeadlineSet(serial=1))
    world.loop.post(StopRequested())
    assert calls == [(world.due, ["StopRequested", "DeadlineSet"])], "only after both events"
    at = world.due
    world.wake(at)
    assert calls[1:] == [(at + 100 * MILLISECOND, ["StopRequested", "DeadlineSet", "Tick"])]
