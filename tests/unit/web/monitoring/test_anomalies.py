"""Anomaly detection on simulated measurements, one per second."""

import math
import random
from collections.abc import Callable, Iterator

import pytest

from hamgr.control import LINKS
from hamgr.ports import CheckStatus
from hamgr.web.monitoring.anomalies import (
    CHECK,
    LAG,
    LOSS,
    ROUND_TRIP,
    SIGNALS,
    ZOOKEEPER,
    AnomalyDetector,
    Signal,
    SignalReader,
)
from hamgr.web.monitoring.samples import Metric, Sample, Series
from tests.unit.status.cluster import status

pytestmark = pytest.mark.quick


HOUR, DAY = 3600, 86400
USUAL = {LOSS: 0.1, ROUND_TRIP: 0.4, ZOOKEEPER: 1.5, LAG: 0.2, CHECK: 12.0}


def noise(signal: Signal, seed: int, extra: Callable[[int], float]) -> Iterator[float]:
    """Yield values with a long tail, a daily cycle, and a burst of up to 20 s every 10 minutes."""
    rng, burst_until = random.Random(f"{signal.name}{seed}"), 0
    for second in range(DAY):
        if rng.random() < 1 / 600:
            burst_until = second + rng.randint(1, 20)
        level = USUAL[signal] * (1 + 0.5 * math.sin(2 * math.pi * second / DAY))
        level = level * (100 if second < burst_until else 1) + extra(second)
        if signal is LOSS:
            yield 10.0 * sum(rng.random() < level / 100 for _ in range(10))
        else:
            yield level * rng.lognormvariate(0, 0.6)


def warnings(signal: Signal, values: Iterator[float]) -> Iterator[tuple[int, bool]]:
    """Yield the second of each start (True) and end (False) of a warning."""
    detector, is_warning = AnomalyDetector(), False
    for second, value in enumerate(values):
        detector.add(second, {(signal, "x"): value})
        if bool(detector.anomalies) != is_warning:
            is_warning = not is_warning
            yield second, is_warning


@pytest.mark.ci
def test_day_of_ordinary_noise_raises_at_most_one_warning() -> None:
    changes = [each for s in SIGNALS for each in warnings(s, noise(s, 1, lambda _: 0))]
    assert sum(is_start for _, is_start in changes) <= 1


@pytest.mark.parametrize(
    ("signal", "after_an_hour"),
    [(LOSS, 30), (ROUND_TRIP, 50), (ZOOKEEPER, 200), (LAG, 200), (CHECK, 500)],
)
def test_gradual_rise_warns_in_its_first_quarter(signal: Signal, after_an_hour: float) -> None:
    values = noise(signal, 2, lambda second: max(0, second - HOUR) / HOUR * after_an_hour)
    second, _ = next(warnings(signal, values))
    assert HOUR < second < 1.25 * HOUR


def test_loss_that_exists_from_the_start_never_becomes_usual() -> None:
    values = (20.0 for _ in range(2 * HOUR))
    assert [is_start for _, is_start in warnings(LOSS, values)] == [True]


def test_warning_ends_after_the_cause() -> None:
    values = noise(ZOOKEEPER, 3, lambda second: 100 * (HOUR < second < HOUR + 600))
    changes = warnings(ZOOKEEPER, values)
    assert HOUR < next(changes)[0] < HOUR + 120
    assert HOUR + 600 < next(changes)[0] < HOUR + 900


def test_signals_are_read_from_the_counters_of_both_nodes() -> None:
    offset_us = 9_000_000_000

    def read(reader: SignalReader, step: int) -> dict[Signal, float]:
        counters = {
            LINKS: {"received.n1.0": 9 * step, "transit_us.n1.0": offset_us + 300},
            "heartbeats": {"lost.n1.0": step},
            "zookeeper": {"ping_us": 1500},
        }
        check = CheckStatus(
            name="c", kind="tcp", state="passing", samples=2 * step, latency_sum_ms=8 * step
        )
        peer = status(node="n1", counters={LINKS: {"transit_us.n2.0": 200 - offset_us}})
        lags = {Series(Metric.LAG_BYTES, "crm", f"db@n{n}"): Sample(n * 2.0**20) for n in (2, 3)}
        values = reader.read(status(counters=counters, checks=(check,)), {"n1": peer}, lags)
        return {signal: value for (signal, _), value in values.items()}

    reader = SignalReader()
    read(reader, 1)
    assert read(reader, 2) == {LOSS: 10, ROUND_TRIP: 0.5, ZOOKEEPER: 1.5, LAG: 2, CHECK: 4}
