"""Process priorities and manual garbage collection."""

import gc
import threading
import time
import weakref

import pytest

from hamgr import deadman
from hamgr.adapters.runtime import realtime
from hamgr.adapters.runtime.realtime import ManualCollector

pytestmark = pytest.mark.quick


def test_deadman_has_a_higher_priority_than_the_agent():
    assert deadman.PRIORITY > realtime.PRIORITY


@pytest.fixture
def garbage():
    before, made = list(gc.callbacks), ManualCollector()
    made.settle()
    yield made
    gc.callbacks[:] = before
    gc.unfreeze()
    gc.enable()


def collections(garbage: ManualCollector, since: int, until: int) -> int:
    """Return the number of collections that overlap the interval."""
    return sum(began < until and ended > since for began, ended in garbage.collections)


def litter(count: int) -> None:
    for _ in range(count):
        cycle: list = []
        cycle.append(cycle)


def test_collection_runs_only_on_request(garbage):
    since = time.monotonic_ns()
    litter(100_000)
    assert not collections(garbage, since, time.monotonic_ns())
    garbage.collect()
    assert collections(garbage, since, time.monotonic_ns())


def test_collection_by_other_code_is_recorded(garbage):
    before = time.monotonic_ns()
    since = time.monotonic_ns()
    thread = threading.Thread(target=gc.collect)
    thread.start()
    thread.join()
    assert collections(garbage, since, time.monotonic_ns())
    assert not collections(garbage, before, since)


def test_cycles_are_freed_when_asked(garbage):
    litter(10_000)
    before = len(gc.get_objects())
    garbage.collect()
    assert len(gc.get_objects()) <= before - 10_000


def test_cycle_that_survives_a_rejoin_is_freed_later(garbage):
    engine = threading.Event()
    engine.cycle = engine
    reference = weakref.ref(engine)
    garbage.settle()
    del engine
    garbage.collect()
    assert reference() is None
