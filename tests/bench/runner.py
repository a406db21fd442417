"""Execute one benchmark run: inject a fault, observe its effects and restore the system."""

import time

from hamgr.model.types import SECOND
from tests.bench import frames
from tests.bench.analysis import Observed, Recorders, analyze
from tests.bench.cpu_load import CpuTimes
from tests.bench.frames import Counted
from tests.bench.metrics import Run, RunTimes
from tests.bench.scenarios import Injection, RunContext, Scenario
from tests.bench.stalls import StallMonitor
from tests.bench.system import SystemUnderTest
from tests.lab.spec import VIP, VIP6, LabError

_SERVED_WITHIN_S = 20.0
_HEARTBEAT_WITHIN_S = 5.0
_GOLDEN = 0.6180339887
"""The fractional parts of multiples of the golden ratio are evenly spread for any run count."""


def execute_run(system: SystemUnderTest, scenario: Scenario, number: int) -> Run:
    """Execute one run, restore the system and return the metrics. Raise LabError on timeout."""
    system.wait_ready()
    scenario.prepare(system)
    with (
        system.lab.watch() as watcher,
        system.lab.probe() as client,
        StallMonitor(system.lab.directory) as monitor,
    ):
        context = RunContext(system, client, watcher, client.wait_served(_SERVED_WITHIN_S))
        monitor.wait_started()
        wait_for_offset(system, context.holder, number)
        observed = _observe(context, scenario)
        return analyze(
            system.setting, scenario.name, number, observed._replace(stalls=monitor.finish())
        )


def _observe(context: RunContext, scenario: Scenario) -> Observed:
    system = context.system
    busy, sent = CpuTimes.now(), _sent(context, scenario)
    injection = scenario.fault(context)
    recorders = _hold_fault(context, scenario, injection)
    repaired, served = time.monotonic_ns(), bool(context.client.served_by)
    rate = _rate(sent, _sent(context, scenario), (repaired - injection.at) / SECOND)
    system.restore()
    time.sleep(scenario.after_s)
    return Observed(
        times=RunTimes(injection.at, repaired, time.monotonic_ns()),
        dead=injection.dead,
        served=served,
        seen=context.client.finish(),
        tenures={vip: context.watcher.tenures(vip) for vip in (VIP, VIP6)},
        recorders=recorders,
        heartbeats_per_s=rate,
        busy_percent=CpuTimes.now().percent_since(busy),
    )


def wait_for_offset(system: SystemUnderTest, holder: str, number: int) -> None:
    """Sleep until an offset after the holder's next heartbeat that depends on the run number.

    Failure detection counts from the last heartbeat, so the outage varies with this offset by up to
    one interval. Using the same evenly spread offsets for each system reduces the number of runs
    needed.
    """
    setting = system.setting
    at = frames.wait_heartbeat(
        system.lab, holder, setting.advert_ring, system.heartbeat, _HEARTBEAT_WITHIN_S
    )
    until = at + int((0.5 + number * _GOLDEN) % 1 * setting.interval)
    time.sleep(max(0, until - time.monotonic_ns()) / SECOND)


def _hold_fault(context: RunContext, scenario: Scenario, injection: Injection) -> Recorders:
    """Wait for the duration of the fault and return the flight recorder entries.

    The entries are read when another node first replies. They are empty if no other node does.
    """
    recorders: Recorders = {}
    setting, start = context.system.setting, injection.at
    if setting.is_pacemaker:
        context.client.wait_served(_SERVED_WITHIN_S, other_than={context.holder})
        start = time.monotonic_ns()
    end = start + int(scenario.hold(setting) * SECOND)
    timeout_s = (end - time.monotonic_ns()) / SECOND
    try:
        context.client.wait_served(
            max(timeout_s, _SERVED_WITHIN_S) if scenario.until_served else timeout_s,
            other_than=set(injection.dead) or {context.holder},
        )
        # The outage can begin shortly before the recorded time of the fault.
        recorders = context.system.recorders(injection.at - SECOND)
    except LabError:
        if scenario.until_served:
            raise
    time.sleep(max(0, end - time.monotonic_ns()) / SECOND)
    return recorders


def _sent(context: RunContext, scenario: Scenario) -> dict[str, Counted]:
    return frames.counted(context.system.lab) if scenario.counted else {}


def _rate(before: dict[str, Counted], after: dict[str, Counted], elapsed_s: float) -> float | None:
    """Return the mean heartbeats per node and second, or None if they were not counted."""
    if not before:
        return None
    heartbeats = sum(after[node].heartbeats - before[node].heartbeats for node in before)
    return round(heartbeats / len(before) / elapsed_s, 2)
