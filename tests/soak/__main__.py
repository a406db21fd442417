"""Inject random faults into a replicated database under writes, and check that nothing is lost.

Example: `make crm-soak FAULTS=200 SEED=1`

The database runs on three installed nodes under the shipped units. A fault is one of the kinds that
--kinds lists, or a pair of them. Clients write through the VIP and to each node's own address.
"Verification" in docs/developer/replication.md defines the counts of the last line.

The exit status is 1 if a count from "lost" on is not 0, except "decisions" and those that the run
announces as reported only.

To examine a failure, add `--site NAME`. The run then stops and keeps the nodes, and the same
command with `--first NUMBER` continues. `python -m tests.integration.install --site NAME down`
removes them.
"""

import argparse
import itertools
import random
import shutil
import signal
import sys
import time
from collections import Counter, deque
from contextlib import suppress
from pathlib import Path

from hamgr.databases.promotion.model import CommitMode
from hamgr.model.types import SECOND
from hamgr.options.times import format_period, format_time
from tests.integration.install import images
from tests.lab.spec import LabError
from tests.soak.backups import FREQUENT_JOBS, WithRepositoryHost, wrong_commits
from tests.soak.crm import Crm
from tests.soak.database import Database, Options, running
from tests.soak.faults import CRM_KINDS, KINDS, Fault, sequence, single
from tests.soak.known_failures import KNOWN_FAILURES, REPORTED_ONLY
from tests.soak.mariadb import Mariadb
from tests.soak.postgresql import Postgresql
from tests.soak.run import FINDINGS, Miss, Run
from tests.soak.self_electing import Mongodb, Mysql

DATABASES: dict[str, type[Database]] = {
    "crm": Crm,
    "postgresql": Postgresql,
    "mariadb": Mariadb,
    "mysql": Mysql,
    "mongodb": Mongodb,
}


def log(line: str) -> None:
    """Print a line and flush it."""
    sys.stdout.write(f"{line}\n")
    sys.stdout.flush()


def run_fault(run: Run, number: int, fault: Fault, logs: Path, until_healthy: bool = False) -> None:
    """Inject a fault, wait for the recovery, and print the result. Raises Miss or LabError."""
    began, before = time.monotonic_ns(), run.findings()
    prefix, result = f"{number:4}  {time.strftime('%H:%M:%S')}", "not recovered"
    try:
        run.inject(fault)
        took_s = (time.monotonic_ns() - began) / SECOND
        if until_healthy:
            result = "not healthy"
            run.require_healthy()
        result = f"outage {run.outage_s(began):5.1f} s  recovered after {took_s:5.1f} s"
    finally:
        new = run.findings() - before
        findings = "".join(f"  {name.upper()} {count}" for name, count in new.items())
        cause = f" ({run.misses[-1]})" if new["manual repairs"] else ""
        log(f"{prefix}  {result}  {' + '.join(run.events)}{findings}{cause}")
        if new:
            run.save_logs(logs / f"fault-{number}")


def run_cluster(
    run: Run, faults: deque[tuple[int, Fault]], totals: Counter[str], arguments: argparse.Namespace
) -> None:
    """Inject faults until none is left or the cluster does not recover."""
    number = faults[0][0] if faults else 0
    try:
        run.start()
        if arguments.disable_fsync:
            assert isinstance(run.database, Postgresql)
            run.database.disable_fsync()
            run.recover()
        if arguments.quiet:
            run.stay_quiet(arguments.quiet * 60)
        while faults:
            number, fault = faults.popleft()
            totals["faults"] += 1
            # A pair may begin before the status is `healthy` again.
            until_healthy = not faults or len(faults[0][1].steps) == 1
            run_fault(run, number, fault, arguments.logs, until_healthy)
        run.check_all_members()
        for line in run.check_monitoring():
            log(f"downtime of {line}")
        if isinstance(run.database, WithRepositoryHost):
            check_restores(run, run.database, totals, arguments)
    except Miss as error:
        log(f"giving this cluster up: {error}; see {arguments.logs / f'fault-{number}'}")
        if arguments.site or not run.events:
            raise
    finally:
        totals.update(run.findings(), acknowledged=len(run.commits()), decisions=run.decisions)
        totals["after healthy"] += run.after_healthy
        run.save_logs(arguments.logs / f"fault-{number}")


def check_restores(
    run: Run, database: WithRepositoryHost, totals: Counter[str], arguments: argparse.Namespace
) -> None:
    """Restore to random times in the reported periods, and to the end of each."""
    database.wait_recoverable()
    periods, rng = database.periods(), random.Random(arguments.seed)
    log(f"recoverable: {', '.join(format_period(p.start, p.end) for p in periods)}")
    chosen = rng.choices(periods, [p.end - p.start + 1 for p in periods], k=arguments.restores)
    for target in (*(rng.uniform(p.start, p.end) for p in chosen), *(p.end for p in periods)):
        try:
            rows = database.rows_at(target)
        except LabError as error:
            log(str(error))
            totals.update(("restores", "wrong restores"))
            continue
        wrong = wrong_commits(rows, run.commits(), target)
        log(f"restore to {format_time(target)}: rows {len(rows)}  wrong {len(wrong)} {wrong[:3]}")
        totals.update({"restores": 1, "wrong restores": int(bool(wrong))})


def parse_arguments() -> argparse.Namespace:
    """Return the command line's options."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--faults", type=int, default=100)
    add("--seed", type=int, default=1)
    add("--database", choices=list(DATABASES), default="postgresql")
    add("--mode", type=CommitMode, choices=list(CommitMode), default=CommitMode.SYNCHRONOUS)
    add("--kinds", nargs="+", choices=list(KINDS), metavar="KIND", help=", ".join(KINDS))
    add("--all-kinds", action="store_true", help="include the kinds that are known to fail")
    add("--each", action="store_true", help="inject each kind once and alone, in the given order")
    add("--quiet", type=float, metavar="MINUTES", help="inject no faults, and count the alerts")
    add("--first", type=int, default=1, help="skip the earlier faults")
    add("--site", default="", help="keep the nodes under this name, and reuse them if they exist")
    add("--within", type=float, default=120, help="seconds allowed for a recovery")
    add("--timing", default=Options().timing, help="as for `hamgr init`")
    add("--disable-fsync", action="store_true", help="make PostgreSQL lose commits")
    add("--restores", type=int, default=0, help="take backups, and restore to so many random times")
    add("--logs", type=Path, default=Path("build/crm-soak"))
    arguments = parser.parse_args()
    if min(arguments.faults, arguments.first) < 1:
        parser.error("--faults and --first must be at least 1")
    needs_postgresql = arguments.disable_fsync or arguments.mode is not CommitMode.SYNCHRONOUS
    if (needs_postgresql or arguments.restores) and arguments.database != "postgresql":
        parser.error("--mode, --restores and --disable-fsync need --database postgresql")
    if arguments.database != "crm" and CRM_KINDS.keys() & set(arguments.kinds or ()):
        parser.error("these kinds need --database crm")
    arguments.logs /= f"{arguments.database}-{images.RELEASE}-{arguments.mode}-{arguments.seed}"
    return arguments


def choose_faults(arguments: argparse.Namespace) -> deque[tuple[int, Fault]]:
    """Return the numbered faults of this run, and print the kinds that are known to fail."""
    if arguments.quiet:
        return deque()
    known = KNOWN_FAILURES[arguments.database]
    kinds = arguments.kinds or [kind for kind in KINDS if arguments.all_kinds or kind not in known]
    kinds = [kind for kind in kinds if arguments.database == "crm" or kind not in CRM_KINDS]
    for kind, failure in known.items():
        log(f"known to fail, {'included' if kind in kinds else 'excluded'}: {kind}: {failure}")
    faults = map(single, kinds) if arguments.each else sequence(arguments.seed, kinds)
    skipped = arguments.first - 1
    return deque(itertools.islice(enumerate(faults, 1), skipped, skipped + arguments.faults))


def main() -> int:
    """Run the soak test and return the exit status."""
    arguments = parse_arguments()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # Remove the nodes in that case too.
    shutil.rmtree(arguments.logs, ignore_errors=True)
    faults, keys = choose_faults(arguments), FREQUENT_JOBS if arguments.restores else ""
    options = Options(arguments.mode, arguments.timing, keys, alerts=True)
    allowed = [*REPORTED_ONLY, *(["lost"] if arguments.mode is CommitMode.ASYNCHRONOUS else [])]
    log(f"reported only: {', '.join(allowed)}")
    kind = WithRepositoryHost if arguments.restores else DATABASES[arguments.database]
    totals, is_complete = Counter[str](), False
    try:
        with suppress(KeyboardInterrupt):
            while not is_complete:
                log(f"starting a {arguments.database} cluster on Debian {images.RELEASE}")
                with running(kind, options, arguments.site) as database:
                    run_cluster(Run(database, arguments.within), faults, totals, arguments)
                is_complete = not faults
    finally:
        log(f"the logs are in {arguments.logs}" + "; the run is incomplete" * (not is_complete))
        counts = ("faults", "after healthy", "acknowledged", *FINDINGS, "decisions")
        restores = ("restores", "wrong restores") if arguments.restores else ()
        log("  ".join(f"{name} {totals[name]}" for name in (*counts, *restores)))
    failures = [name for name in (*FINDINGS, "wrong restores") if name not in allowed]
    return int(not is_complete or any(totals[name] for name in failures))


if __name__ == "__main__":
    sys.exit(main())
