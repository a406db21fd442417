"""Inject a random sequence of node faults and fence device faults into a real cluster.

Example: `make fence-soak FAULTS=100 SEED=1`

Each fault hits the holder of group app, which crashes, freezes, is partitioned, or fails to stop
the group during a switchover. Its BMC may ignore, refuse or delay the power-off, hang, or be
unreachable. The power strip at level 2 may refuse as well. In some runs the fencing agent is
killed. The cluster is repaired after each fault.

The exit status is 1 if a VIP or service was on two nodes, a node was fenced twice for one fault, or
no node took over.
"""

import argparse
import random
import statistics
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from hamgr.model.reasons import Code
from hamgr.model.types import MILLISECOND, Instant
from tests.integration.fencing.fencing_lab import (
    NODES,
    STRIP,
    FencedCluster,
    FenceDevices,
    heal,
    lab_with_devices,
    room,
    service_overlaps,
    shared,
)
from tests.integration.fencing.power import HANGS, IGNORES, LATE, NORMAL, REFUSES
from tests.integration.lab.services import restart_killed_agent, wait
from tests.lab.hook import FAIL
from tests.lab.lab import Lab
from tests.lab.spec import LabError

CRASH, FREEZE, ISOLATE, STUCK = "crashes", "freezes", "is isolated", "cannot stop"
AWAY = "away"
"""An additional device mode: the devices are disconnected from the network."""
_WITHIN_S = 60.0
_GROUP = "app"


class Fault(NamedTuple):
    """The node fault, the modes of the two devices, and whether the fencer is killed."""

    kind: str
    board: str
    strip: str
    fencer_killed: bool

    def __str__(self) -> str:
        return (
            f"{self.kind}, BMC {self.board or 'normal'}, strip {self.strip or 'normal'}"
            f"{', fencing agent killed' if self.fencer_killed else ''}"
        )


class Outcome(NamedTuple):
    """The takeover time, the number of redundant power-offs, and the violations of one fault."""

    takeover_ms: float
    loops: int
    faults: list[str]


def random_fault(rng: random.Random) -> Fault:
    """Return a random fault."""
    kind = rng.choice((CRASH, FREEZE, FREEZE, ISOLATE, ISOLATE, STUCK))
    board = rng.choice((NORMAL, NORMAL, NORMAL, NORMAL, IGNORES, REFUSES, HANGS, LATE, AWAY))
    # If the strip worked, it would reboot the node, and the late BMC would then power it off again.
    # No timeout can prevent that, so the combination is excluded.
    strip = REFUSES if board == LATE or rng.random() < 0.2 else NORMAL
    return Fault(kind, board, strip, rng.random() < 0.15)


def inject(room: FencedCluster, holder: str, fault: Fault) -> Instant:
    """Inject a fault and return its time."""
    lab, power = room.lab, room.power
    power.set_mode(NORMAL if fault.board == AWAY else fault.board, f"ipmi-{holder}")
    power.set_mode(fault.strip, STRIP)
    if fault.board == AWAY:
        power.network(up=False)
    if fault.kind == STUCK:
        lab.hook(holder, "stop", FAIL, f"{_GROUP}s")
        at = time.monotonic_ns()
        lab.hamgr(holder, "switchover", _GROUP, "--yes", "--timeout", "1")
        return at
    if fault.kind == CRASH:
        return lab.crash(holder)
    return lab.freeze_all(holder) if fault.kind == FREEZE else lab.isolate(holder)


def await_takeover(room: FencedCluster, fault: Fault, since: Instant, holder: str) -> None:
    """Kill the fencing agent if the fault requires it, repair the devices, and wait for takeover.

    The node whose agent was killed may also be fenced, because it may hold the other group.
    """

    def taken() -> bool:
        return any(node != holder for node in room.active(_GROUP))

    def events(reason: Code) -> bool:
        return bool(room.logged(since, reason))

    if fault.fencer_killed:
        wait(lambda: events(Code.FENCING), lambda: "fencing did not start", _WITHIN_S)
        fencer = room.logged(since, Code.FENCING)[0].node
        with suppress(LabError):  # The node has just been fenced itself.
            room.lab.kill_agent(fencer)
            restart_killed_agent(room.lab, fencer)
    wait(lambda: taken() or events(Code.FENCE_FAILED), lambda: "no node took over", _WITHIN_S)
    room.power.repair()
    wait(taken, lambda: f"no node took over: {room.active(_GROUP)}", _WITHIN_S)


def run_fault(room: FencedCluster, fault: Fault) -> Outcome:
    """Inject one fault, repair the cluster and return the outcome."""
    holder = room.holder(_GROUP)
    began = time.monotonic_ns()
    since = inject(room, holder, fault)
    faults: list[str] = []
    try:
        await_takeover(room, fault, since, holder)
    except AssertionError as error:
        faults.append(f"{error}")
    started = [
        run
        for run in room.lab.hook_runs()
        if run.begin > since
        and run.ok
        and (run.group, run.action) == (_GROUP, "start")
        and run.node != holder
    ]
    takeover = (started[0].end - since) / MILLISECOND if started else float("nan")
    heal(room.lab, room.power)
    power_offs = [did.node for did in room.power.power_offs(began)]
    wrong = [] if fault.fencer_killed else [node for node in power_offs if node != holder]
    faults += [f"{node} was fenced instead of {holder}" for node in wrong]
    crashed = (holder,) if fault.kind == CRASH else ()
    faults += service_overlaps(room, began, *crashed)
    return Outcome(takeover, sum(max(0, power_offs.count(node) - 1) for node in NODES), faults)


def soak(lab: Lab, devices: FenceDevices, faults: int, seed: int) -> bool:
    """Run `faults` random faults, print the results, and return whether all checks passed."""
    rng = random.Random(seed)
    takeovers, loops, wrong = list[float](), 0, list[str]()
    with room(lab, devices) as cluster:
        for number in range(1, faults + 1):
            fault = random_fault(rng)
            outcome = run_fault(cluster, fault)
            takeovers.append(outcome.takeover_ms)
            loops += outcome.loops
            problems = [
                *outcome.faults,
                *([f"{outcome.loops} redundant power-offs"] if outcome.loops else []),
            ]
            wrong += problems
            log(
                f"{number:4}  {outcome.takeover_ms:8.0f} ms  {fault}"
                f"{''.join(f'; {problem}' for problem in problems)}"
            )
        overlap = shared(cluster)
    log(
        f"faults {faults}  two holders {overlap / MILLISECOND:g} ms  fencing loops {loops}  "
        f"takeover median {statistics.median(takeovers):.0f} ms"
    )
    return not (overlap or loops or wrong)


def log(line: str) -> None:
    """Print a line and flush it."""
    sys.stdout.write(f"{line}\n")
    sys.stdout.flush()


def main() -> int:
    """Run the soak test and return the exit status."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--faults", type=int, default=100)
    parser.add_argument("--seed", type=int, default=1)
    arguments = parser.parse_args()
    with (
        tempfile.TemporaryDirectory() as folder,
        lab_with_devices("fsoak", Path(folder)) as (lab, devices),
    ):
        return 0 if soak(lab, devices, arguments.faults, arguments.seed) else 1


if __name__ == "__main__":
    sys.exit(main())
