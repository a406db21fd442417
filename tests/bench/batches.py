"""Schedule benchmark runs in batches. Each batch runs one system in a new lab."""

import fcntl
import itertools
import os
import time
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from msgspec import Struct

from hamgr.model.types import SECOND
from tests.bench import frames, idle
from tests.bench.keepalived import Keepalived
from tests.bench.measurement import Logger
from tests.bench.metrics import Failure, Results
from tests.bench.pacemaker import Pacemaker
from tests.bench.runner import execute_run
from tests.bench.scenarios import SCENARIOS, Scenario
from tests.bench.settings import HAMGR, SETTINGS, SHORTEST, Setting, Topology
from tests.bench.system import Hamgr, SystemUnderTest
from tests.lab.lab import Lab
from tests.lab.spec import LabError

LOCK = Path("/run/hamgr-bench.lock")
SCENARIO_NAMES = (idle.NAME, *(scenario.name for scenario in SCENARIOS))
_LAB_S = {True: 10.0, False: 2.0}
_READY_S = {True: 3.0, False: 2.0}
"""Estimated seconds to start a lab and to recover from a fault. The key is True for hamgr."""
_STEP_S = 0.2
_FAILURES = 2
"""After this many failures, the remaining runs of a batch are skipped."""


class Batch(Struct, frozen=True):
    """The runs of one system in one lab."""

    setting: Setting
    topology: Topology
    runs: tuple[tuple[Scenario, int], ...]
    """Pairs of scenario and run count."""
    idle_s: float = 0.0
    """Duration of the idle measurement; 0 disables it."""

    @property
    def seconds(self) -> float:
        """The estimated duration of the batch."""
        is_hamgr = self.setting.system == HAMGR
        ready_s = _READY_S[is_hamgr] + (0 if is_hamgr else 4 * self.setting.interval / SECOND)
        return (
            _LAB_S[is_hamgr]
            + self.idle_s
            + sum(
                count * (ready_s + scenario.hold(self.setting) + scenario.after_s)
                for scenario, count in self.runs
            )
        )


@contextmanager
def benchmark_lock(within_s: float, log: Logger = lambda text: None) -> Iterator[None]:
    """Hold the machine-wide benchmark lock. Raise LabError if it is not free in `within_s`."""
    descriptor = os.open(LOCK, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        end = time.monotonic() + within_s
        while not _try_lock(descriptor):
            if time.monotonic() > end:
                raise LabError(f"another benchmark is running and holds {LOCK}")
            log("waiting for another benchmark to finish")
            log = _discard
            time.sleep(_STEP_S)
        yield
    finally:
        os.close(descriptor)


def _discard(text: str) -> None:
    """Discard a message."""


def _try_lock(descriptor: int) -> bool:
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def plan_batches(
    names: Collection[str] = SCENARIO_NAMES,
    runs: int = 0,
    settings: Sequence[Setting] = SETTINGS,
    idle_s: float = 0.0,
) -> list[Batch]:
    """Return the batches for the named scenarios.

    A nonzero `runs` overrides their run counts, and a nonzero `idle_s` the idle duration.
    """
    labs = dict.fromkeys((scenario.batch, scenario.topology) for scenario in SCENARIOS)
    batches = []
    for (number, topology), setting in itertools.product(labs, settings):
        kind = (setting.system, setting.interval)
        wanted = tuple(
            (scenario, runs or scenario.runs[kind])
            for scenario in SCENARIOS
            if (scenario.batch, scenario.topology) == (number, topology)
            and scenario.name in names
            and kind in scenario.runs
        )
        measure_idle = (
            number == 1
            and idle.NAME in names
            and setting.interval != SHORTEST
            and setting.advert_ring == 1
        )
        if wanted or measure_idle:
            batches.append(
                Batch(
                    setting,
                    topology,
                    wanted,
                    (idle_s or idle.seconds(setting)) if measure_idle else 0.0,
                )
            )
    return batches


@contextmanager
def start_system(setting: Setting, topology: Topology) -> Iterator[SystemUnderTest]:
    """Start a system in a new lab, and remove the lab on exit."""
    with Lab.running(setting.spec(topology)) as lab:
        frames.count(lab)
        if setting.system == HAMGR:
            yield Hamgr(setting, lab)
        else:
            system = Pacemaker(setting, lab) if setting.is_pacemaker else Keepalived(setting, lab)
            system.start()
            yield system


def run_batch(batch: Batch, results: Results, log: Logger) -> None:
    """Execute a batch and add its results to `results`.

    A failed run is recorded as a failure, and the next run gets a new lab. Skipped runs are also
    recorded as failures, so that partial results cannot be taken for complete ones.
    """
    steps = _steps(batch)
    failures = 0
    while steps and failures < _FAILURES:
        try:
            with start_system(batch.setting, batch.topology) as system:
                while steps:
                    _run_step(system, steps[0], batch, results, log)
                    del steps[0]
        except (LabError, OSError) as error:  # OSError: a crashed system resets its connections.
            failures += 1
            reason = (
                str(error) if isinstance(error, LabError) else f"{type(error).__name__}: {error}"
            )
            _record_failure(
                batch, _name(steps.pop(0)) if steps else "teardown", reason, results, log
            )
    for step in steps:
        _record_failure(batch, _name(step), f"skipped after {failures} failures", results, log)


def _record_failure(batch: Batch, name: str, reason: str, results: Results, log: Logger) -> None:
    results.failures.append(
        Failure(
            system=batch.setting.system,
            interval_ms=batch.setting.interval_ms,
            scenario=name,
            reason=reason,
        )
    )
    log(f"{batch.setting}  {name}: {reason.splitlines()[0]}")


Step = tuple[Scenario | None, int]
"""A scenario and a run number. None as the scenario selects the idle measurement."""


def _steps(batch: Batch) -> list[Step]:
    costs: list[Step] = [(None, 0)] if batch.idle_s else []
    return costs + [(scenario, number) for scenario, count in batch.runs for number in range(count)]


def _name(step: Step) -> str:
    return step[0].name if step[0] is not None else idle.NAME


def _run_step(
    system: SystemUnderTest, step: Step, batch: Batch, results: Results, log: Logger
) -> None:
    scenario, number = step
    if scenario is None:
        costs = idle.measure(system, batch.idle_s)
        results.systems.append(costs)
        log(f"{batch.setting}  idle  {costs.cpu_percent:.2f} % of a core, {costs.pss_mib:.1f} MiB")
        return
    run = execute_run(system, scenario, number)
    results.runs.append(run)
    owners = f", on two nodes for {run.two_owners_ms:.1f} ms" if run.two_owners_ms else ""
    log(
        f"{batch.setting}  {scenario.name} {number}  outage {run.outage_ms:.1f} ms, "
        f"down {run.down_ms:.0f} ms, takeovers {run.takeovers}{owners}"
    )
