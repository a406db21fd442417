"""Measure the wall time of `hamgr status` and of `patronictl list`.

Each command is the script that pip installs, with compiled bytecode. It runs on the primary of an
idle cluster of three PostgreSQL servers, and writes to a pipe. One cluster runs at a time. A timer
on the node measures from the start of the process to its exit, after a warm-up.

Patroni's ZooKeeper has neither TLS nor authentication, which shortens its connection setup.
"""

import json
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from statistics import median

from tests.bench.crm import command_timer, patroni
from tests.bench.crm.hamgr_system import Hamgr, running_hamgr
from tests.bench.crm.patroni import Patroni, running_patroni
from tests.bench.crm.system import System
from tests.bench.measurement import LimitCheck, Measurement, Options, Value, values
from tests.bench.metrics import Figure
from tests.lab.spec import LabError

WALL_TIME = "wall time (ms)"
RUNS = 20
RATIO_MAX = 0.5
_SETTLE_S = 5.0
"""Lets the JVMs and the replicas finish the work of their start."""


def _measure(options: Options) -> Iterator[Value]:
    runs = options.runs or RUNS
    with running_hamgr(with_tryton=False, secure=True, durable=True) as ours:
        yield from _time(ours, [str(Path(sys.executable).with_name("hamgr")), "status"], runs)
    with running_patroni() as theirs:
        patronictl = str(patroni.ENVIRONMENT / "bin/patronictl")
        yield from _time(theirs, [patronictl, "-c", patroni.CONFIGURATION, "list"], runs)


def _time(system: System, command: Sequence[str], runs: int) -> Iterator[Value]:
    time.sleep(_SETTLE_S)
    timer = (sys.executable, "-P", command_timer.__file__, str(runs))
    result = json.loads(system.lab.output(system.primary(), [*timer, *command]))
    if not all(node in result["output"] for node in system.cluster.nodes):
        raise LabError(f"{' '.join(command)} does not list all nodes:\n{result['output']}")
    for seconds in result["seconds"]:
        yield Value(WALL_TIME, system.name, seconds * 1000)


def _limits(figures: Sequence[Figure]) -> Iterator[LimitCheck]:
    ours, theirs = (values(figures, WALL_TIME, name) for name in (Hamgr.name, Patroni.name))
    if ours and theirs:
        ratio = median(ours) / median(theirs)
        yield LimitCheck("status_time, hamgr status / patronictl list", ratio, RATIO_MAX)


STATUS_TIME = Measurement("status_time", 2, _measure, _limits)
