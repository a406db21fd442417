"""Execute one benchmark run: inject a fault, observe its effects and restore the system."""

import time

from hamgr.lab.spec import VIP, VIP6, LabError
from hamgr.model.types import SECOND
from tests.bench import frames
from tests.bench.account import Observed, Recorders, account
from tests.bench.busy import Busy
from tests.bench.contender import Contender
from tests.bench.figures import Course, Run
from tests.bench.frames import Counted
from tests.bench.pulse import Pulse
from tests.bench.scenarios import Cause, Scenario, Stage

_SERVED_WITHIN_S = 20.0
_HEARTBEAT_WITHIN_S = 5.0
_GOLDEN = 0.6180339887
"""The fractional parts of multiples of the golden ratio are evenly spread for any run count."""


def perform(contender: Contender, scenario: Scenario, number: int) -> Run:
    """Execute one run, restore the system and return the metrics. Raise LabError on timeout."""
    contender.wait_ready()
    scenario.prepare(contender)
    with (
        contender.lab.watch() as eyes,
        contender.lab.probe() as client,
        Pulse(contender.lab.directory) as pulse,
    ):
        stage = Stage(contender, client, eyes, client.wait_served(_SERVED_WITHIN_S))
        pulse.wait_beating()
        _wait_for_offset(stage, number)
        observed = _observe(stage, scenario)
        return account(
            contender.setting, scenario.name, number, observed._replace(still=pulse.finish())
        )


def _observe(stage: Stage, scenario: Scenario) -> Observed:
    contender = stage.contender
    busy, sent = Busy.now(), _sent(stage, scenario)
    injection = scenario.fault(stage)
    recorders = _hold_fault(stage, scenario, injection)
    mended, served = time.monotonic_ns(), bool(stage.client.served_by)
    rate = _rate(sent, _sent(stage, scenario), (mended - injection.at) / SECOND)
    contender.restore()
    time.sleep(scenario.after_s)
    return Observed(
        course=Course(injection.at, mended, time.monotonic_ns()),
        dead=injection.dead,
        served=served,
        seen=stage.client.finish(),
        tenures={vip: stage.eyes.tenures(vip) for vip in (VIP, VIP6)},
        recorders=recorders,
        heartbeats_per_s=rate,
        busy_percent=Busy.now().percent_since(busy),
    )


def _wait_for_offset(stage: Stage, number: int) -> None:
    """Sleep until an offset after the holder's next heartbeat that depends on the run number.

    Failure detection counts from the last heartbeat, so the outage varies with this offset by up to
    one interval. Using the same evenly spread offsets for each system reduces the number of runs
    needed.
    """
    setting = stage.contender.setting
    at = frames.wait_heartbeat(
        stage.contender.lab,
        stage.owner,
        setting.advert_ring,
        stage.contender.heartbeat,
        _HEARTBEAT_WITHIN_S,
    )
    until = at + int((0.5 + number * _GOLDEN) % 1 * setting.interval)
    time.sleep(max(0, until - time.monotonic_ns()) / SECOND)


def _hold_fault(stage: Stage, scenario: Scenario, injection: Cause) -> Recorders:
    """Wait for the duration of the fault and return the flight recorder entries.

    The entries are read when another node first replies. They are empty if no other node does.
    """
    recorders: Recorders = {}
    end = injection.at + int(scenario.hold(stage.contender.setting) * SECOND)
    timeout_s = (end - time.monotonic_ns()) / SECOND
    try:
        stage.client.wait_served(
            max(timeout_s, _SERVED_WITHIN_S) if scenario.until_served else timeout_s,
            other_than=set(injection.dead) or {stage.owner},
        )
        recorders = stage.contender.recorders()
    except LabError:
        if scenario.until_served:
            raise
    time.sleep(max(0, end - time.monotonic_ns()) / SECOND)
    return recorders


def _sent(stage: Stage, scenario: Scenario) -> dict[str, Counted]:
    return frames.counted(stage.contender.lab) if scenario.counted else {}


def _rate(before: dict[str, Counted], after: dict[str, Counted], elapsed_s: float) -> float | None:
    """Return the mean heartbeats per node and second, or None if they were not counted."""
    if not before:
        return None
    heartbeats = sum(after[node].heartbeats - before[node].heartbeats for node in before)
    return round(heartbeats / len(before) / elapsed_s, 2)
