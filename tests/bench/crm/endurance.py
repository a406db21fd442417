"""Measure whether hamgr's processes grow during an hour of faults in the whole CRM stack.

Installed nodes run handwritten/crm.toml at the default interval, and `hamgr web`. Clients write
through Tryton and directly to PostgreSQL. The faults come from tests.soak, and after every third
the database and the users' address are switched over.

Only a process that keeps running can show a leak. The observed node therefore suffers partitions,
ZooKeeper outages, killed database servers and full disks, but its power cuts and freezes go to
another node, and there is no cold start. Its processes are sampled and its web server is queried
every few seconds, also during faults. Process IDs and start times reveal restarts.

The duration is divided into six windows. The series has the median of each window at the minute at
which it ends. The first window is the warm-up, and growth is the last window minus the second.
Usage is flat if each process grows by at most 2 MiB, 2 descriptors and 2 threads.

If the cluster does not recover from a fault within two minutes, the benchmark counts a repair,
saves the logs in build/endurance, repairs the cluster without restarting it, and continues.
"""

import itertools
import shutil
import sys
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import redirect_stdout
from pathlib import Path

from tests.bench.crm import usage
from tests.bench.crm.usage import WEB, Sample
from tests.bench.measurement import LimitCheck, Measurement, Options, Value
from tests.bench.metrics import Figure
from tests.bench.settings import HAMGR
from tests.integration.install.cluster import VIP
from tests.integration.install.nodes import Node
from tests.integration.postgresql import tryton
from tests.integration.postgresql.cluster import GROUP
from tests.integration.postgresql.crm import UNIT, WEB_GROUP
from tests.lab.node import AGENT
from tests.lab.spec import LabError
from tests.soak import database, health
from tests.soak.__main__ import log, run_fault
from tests.soak.background import repeating
from tests.soak.crm import WEB_VIP, Crm
from tests.soak.faults import Fault, Step, sequence
from tests.soak.run import Miss, Run

OBSERVED = "n1"
SECONDS = 3600.0
WINDOWS = 6
GROWTH = ("growth of memory (MiB)", "growth of descriptors", "growth of threads")
"""The metrics for the fields of `Usage`."""
RESTARTS, REPAIRS, FAILED_SWITCHOVERS = "restarts", "repairs", "failed switchovers"
LOST, TWO_PRIMARIES = "lost acknowledged writes", "writes acknowledged by a former primary"
LIMITS = {**dict.fromkeys(GROWTH, 2), REPAIRS: 0, FAILED_SWITCHOVERS: 0, LOST: 0, TWO_PRIMARIES: 0}
_ACTIVITY = ("faults", "switchovers", "web responses")
_SEED = 1
_RESTARTING_KINDS = ("power-cut", "frozen-node", "frozen-agent")
"""The faults that end processes. A worker that does not respond in time is replaced."""
_KINDS = (
    *_RESTARTING_KINDS,
    "isolation",
    "partition",
    "one-way-partition",
    "full-partition",
    "killed-server",
    "full-data-disk",
    "zookeeper-down",
)
_FAULTS_PER_SWITCHOVER = 3
_RECOVERED_WITHIN_S = 120.0
_SAMPLE_INTERVAL_S = 2.0
_OPPORTUNITIES_PER_SECOND = 2
_WEB_PATHS = ("/metrics", "/api/v1/status", "/api/v1/report.html?since=1h", "/")
_LOGS = Path("build/endurance")
_ERRORS = (Miss, LabError, AssertionError, OSError)


class _CrmRun(Run):
    """A soak run that includes Tryton and `hamgr web`, and keeps the observed node running."""

    def __init__(self, crm: Crm) -> None:
        super().__init__(crm, _RECOVERED_WITHIN_S)
        self.crm, self.observed = crm, crm.site[OBSERVED]
        self.counts = Counter(dict.fromkeys((*_ACTIVITY, REPAIRS, FAILED_SWITCHOVERS), 0))
        self.client = crm.create_opportunities(_OPPORTUNITIES_PER_SECOND)
        self._paths = itertools.cycle(_WEB_PATHS)
        self._needs_repair = False

    def target(self, step: Step) -> Node:
        node = super().target(step)
        if node == self.observed and step.kind in _RESTARTING_KINDS:
            others = self.crm.others(node)
            return others[self.counts["faults"] % len(others)]
        return node

    def recover(self, within_s: float = 0) -> None:
        super().recover(within_s)
        since = time.monotonic_ns()
        self._wait(
            lambda: "" if self.client.has_written_since(since) else "no writes through Tryton",
            time.monotonic() + _RECOVERED_WITHIN_S,
        )

    def step(self, fault: Fault) -> None:
        """Inject a fault and wait for the recovery, or else continue an unfinished repair."""
        try:
            if not self._needs_repair:
                self.counts["faults"] += 1
                misses = len(self.misses)
                run_fault(self, self.counts["faults"], fault, _LOGS)
                self.counts[REPAIRS] += len(self.misses) - misses
                if self.counts["faults"] % _FAULTS_PER_SWITCHOVER == 0:
                    self._switch_over()
                return
        except _ERRORS as error:
            self.counts[REPAIRS] += 1
            logs = _LOGS / f"fault-{self.counts['faults']}"
            log(f"repairing the cluster: {error}; see {logs}")
            self.save_logs(logs)
        try:
            self._repair()
            self._needs_repair = False
        except _ERRORS as error:
            log(f"the repair has not succeeded yet: {error}")
            self._needs_repair = True
            time.sleep(_SAMPLE_INTERVAL_S)

    def query_web(self) -> None:
        """Request the next page from the observed web server."""
        self.counts["web responses"] += bool(health.request(self.observed, next(self._paths)))

    def count_lost(self) -> int:
        """Return the number of acknowledged writes that a member or Tryton lacks. Raises Miss."""
        self.check_all_members()
        self.client.stop()
        lost = set(self.lost)

        def search() -> str:
            try:
                found = self.crm.api().references()
            except tryton.ApiError as error:
                return str(error)
            commits = self.client.commits()
            lost.update(c for c in commits if tryton.reference(c.writer, c.number) not in found)
            return ""

        self._wait(search, time.monotonic() + _RECOVERED_WITHIN_S)
        return len(lost)

    def _switch_over(self) -> None:
        """Move each group to the observed node, or away from it if it is there."""
        for group, address in ((GROUP, VIP), (WEB_GROUP, WEB_VIP)):
            target = "" if self.observed.has_address(address) else f"--to {OBSERVED}"
            result = self.observed.attempt(f"hamgr switchover {group} {target} --yes")
            self.counts[FAILED_SWITCHOVERS if result.returncode else "switchovers"] += 1
            if result.returncode:
                log(f"the switchover of {group} failed: {result.stdout}{result.stderr}")
        self.recover()

    def _repair(self) -> None:
        self.crm.site.heal()
        self.crm.site.each(lambda node: node.attempt(f"systemctl reset-failed {UNIT}"))
        for group in (*self.crm.groups, *self.crm.clone_groups):
            self.observed.attempt(f"hamgr clear {group} --yes")
        self.recover()


def _measure(options: Options) -> Iterator[Value]:
    shutil.rmtree(_LOGS, ignore_errors=True)
    with database.running(Crm, database.Options(timing="bare-metal")) as crm:
        run = _CrmRun(crm)
        try:
            run.start()
            yield from _observe(run, options.seconds or SECONDS)
            yield from (Value(metric, HAMGR, count) for metric, count in run.counts.items())
            yield Value("acknowledged writes, SQL", HAMGR, len(run.commits()))
            yield Value("acknowledged writes, Tryton", HAMGR, len(run.client.commits()))
            yield Value(LOST, HAMGR, run.count_lost())
            yield Value(TWO_PRIMARIES, HAMGR, len(run.by_former_primaries))
        except Miss as error:
            raise LabError(f"the cluster has not recovered: {error}; see {_LOGS}") from error
        finally:
            run.save_logs(_LOGS / "end")


def _observe(run: _CrmRun, seconds: float) -> Iterator[Value]:
    """Inject faults for `seconds`. Yield each window when it has ended, and then the growth."""
    samples: list[Sample] = []
    faults, window_s, began = sequence(_SEED, _KINDS), seconds / WINDOWS, time.monotonic()

    def take_sample() -> None:
        samples.extend(list(usage.sample(run.observed, time.monotonic() - began)))

    with repeating(take_sample, _SAMPLE_INTERVAL_S), repeating(run.query_web, _SAMPLE_INTERVAL_S):
        for end_s in (window_s * number for number in range(1, WINDOWS + 1)):
            while time.monotonic() - began < end_s:
                with redirect_stdout(sys.stderr):  # Standard output is for the report.
                    run.step(next(faults))
            window, minute = usage.medians(samples, end_s - window_s, end_s), round(end_s / 60, 2)
            for name, used in window.items():
                yield Value("memory (MiB)", name, used.memory_mib, minute)
            descriptors = sum(used.descriptors for used in window.values())
            yield Value("descriptors", "all processes", descriptors, minute)
    yield from summarize(samples, seconds)


def summarize(samples: Sequence[Sample], seconds: float) -> Iterator[Value]:
    """Yield the restarts and the growth of each process. The agent and web server are required."""
    window_s = seconds / WINDOWS
    early = usage.medians(samples, window_s, 2 * window_s)
    last = usage.medians(samples, seconds - window_s, seconds)
    names = dict.fromkeys(each.name for each in samples)
    for name in (AGENT, WEB):
        if name not in names:
            raise LabError(f"{OBSERVED}: {name} never ran; see its log in {_LOGS}")
    for name in names:
        yield Value(RESTARTS, name, usage.restarts(samples, name))
        if name in early and name in last:
            for metric, before, after in zip(GROWTH, early[name], last[name], strict=True):
                yield Value(metric, name, after - before)


def check_limits(figures: Sequence[Figure]) -> Iterator[LimitCheck]:
    """Check the worst process for each metric, and that the observed processes kept working."""
    for metric, limit in LIMITS.items():
        if matching := [figure for figure in figures if figure.metric == metric]:
            worst = max(matching, key=lambda figure: figure.value)
            yield LimitCheck(f"endurance, {metric}, {worst.system}", worst.value, limit)
    for figure in figures:
        if figure.metric == RESTARTS and figure.system in (AGENT, "deadman", WEB):
            yield LimitCheck(f"endurance, {RESTARTS}, {figure.system}", figure.value, 0)
        elif figure.metric in _ACTIVITY:
            yield LimitCheck(f"endurance, no {figure.metric}", float(not figure.value), 0)


ENDURANCE = Measurement("endurance", 63, _measure, check_limits)
