"""Inject random faults into a replicated database under writes, and check that nothing is lost.

Example: `make crm-soak FAULTS=200 SEED=1`

A fault is one of the kinds that --kinds lists, or a pair of them. Clients write through the VIP and
to each node's own address. After a fault is undone, writes must resume and all members must
replicate within 120 seconds. A miss counts as a manual repair, and so does a single fault that
stops writes for that long although a cluster must tolerate it. The repair is a new cluster.

"lost" counts the acknowledged commits that a member lacks. "two primaries" counts the commits that
a primary acknowledged although they were sent after a later primary had acknowledged one.

The exit status is 1 unless all three counts are 0. Asynchronous mode is allowed to lose commits.
"""

import argparse
import itertools
import shutil
import sys
import time
from collections import Counter, deque
from contextlib import suppress
from pathlib import Path

from hamgr.lab.spec import LabError
from hamgr.model.types import SECOND
from hamgr.replication.model import Mode
from tests.soak.database import DATABASES, Options, factory
from tests.soak.faults import KINDS, Fault, sequence
from tests.soak.run import Miss, Run, seconds_since

RECHECKED = 10 * SECOND
"""The check after a fault includes the commits of this time before it. The last check has all."""


def log(line: str) -> None:
    """Print a line and flush it."""
    sys.stdout.write(f"{line}\n")
    sys.stdout.flush()


def run_fault(run: Run, number: int, fault: Fault, logs: Path) -> None:
    """Inject a fault, wait for the recovery, and print the result. Raises Miss or LabError."""
    began, before = time.monotonic_ns(), (len(run.lost), len(run.by_former_primaries))
    result = "interrupted"
    prefix = f"{number:4}  {time.strftime('%H:%M:%S')}"
    try:
        run.disturb(fault)
        undone = time.monotonic_ns()
        run.recover()
        result = f"outage {run.outage_s(began):5.1f} s  recovery {seconds_since(undone):5.1f} s"
        run.check(began - RECHECKED)
    except (Miss, LabError) as error:
        result = f"MISS ({error})"
        raise
    finally:
        lost, former = len(run.lost) - before[0], len(run.by_former_primaries) - before[1]
        findings = f"  LOST {lost}" * bool(lost) + f"  TWO PRIMARIES {former}" * bool(former)
        log(f"{prefix}  {result}  {' + '.join(run.events)}{findings}")
        if findings:
            run.save_logs(logs / f"fault-{number}")


def run_cluster(
    run: Run, faults: deque[tuple[int, Fault]], totals: Counter[str], logs: Path
) -> None:
    """Inject faults until none is left or the cluster needs a repair."""
    number = faults[0][0]
    try:
        run.recover()
        while faults:
            number, fault = faults.popleft()
            totals["faults"] += 1
            run_fault(run, number, fault, logs)
        run.check_all_members()
    except (Miss, LabError) as error:
        totals["manual repairs"] += 1
        log(f"replacing the cluster: {error}; see {logs / f'fault-{number}'}")
        if not run.events:
            raise
    finally:
        run.save_logs(logs / f"fault-{number}")
        totals["acknowledged"] += len(run.commits())
        totals["lost"] += len(run.lost)
        totals["two primaries"] += len(run.by_former_primaries)


def parse_arguments() -> argparse.Namespace:
    """Return the command line's options."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--faults", type=int, default=100)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--database", choices=DATABASES, default=DATABASES[0])
    parser.add_argument("--mode", type=Mode, choices=list(Mode), default=Mode.SYNCHRONOUS)
    parser.add_argument("--kinds", nargs="+", choices=list(KINDS), default=list(KINDS))
    parser.add_argument("--first", type=int, default=1, help="skip the seed's earlier faults")
    parser.add_argument("--within", type=float, default=120, help="seconds allowed for a recovery")
    parser.add_argument("--interval", type=int, default=200, help="heartbeat interval in ms")
    parser.add_argument("--logs", type=Path, default=Path("build/crm-soak"))
    return parser.parse_args()


def main() -> int:
    """Run the soak test and return the exit status."""
    arguments = parse_arguments()
    logs = arguments.logs / f"{arguments.database}-{arguments.mode}-{arguments.seed}"
    shutil.rmtree(logs, ignore_errors=True)
    numbered = enumerate(sequence(arguments.seed, arguments.kinds), 1)
    skipped = arguments.first - 1
    faults = deque(itertools.islice(numbered, skipped, skipped + arguments.faults))
    names = ("faults", "acknowledged", "lost", "two primaries", "manual repairs")
    totals, is_complete = Counter[str](), False
    with suppress(KeyboardInterrupt):
        while faults:
            log(f"starting a {arguments.database} cluster in {arguments.mode} mode")
            with factory(arguments.database)(
                Options(arguments.mode, arguments.interval)
            ) as cluster:
                run_cluster(Run(cluster, arguments.mode, arguments.within), faults, totals, logs)
        is_complete = True
    log(f"the logs are in {logs}" + "; the run was interrupted" * (not is_complete))
    log("  ".join(f"{name} {totals[name]}" for name in names))
    has_lost = totals["lost"] and arguments.mode is not Mode.ASYNCHRONOUS
    return int(
        bool(has_lost or totals["two primaries"] or totals["manual repairs"] or not is_complete)
    )


if __name__ == "__main__":
    sys.exit(main())
