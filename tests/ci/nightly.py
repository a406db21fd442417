"""`make test-nightly`: run every suite, and record the last result and commit of each.

A run omits the suites that have passed on the present commit, so it continues an interrupted
one. If each has a result for that commit, all run again. Several runs of different suites can
share the record.
"""

import argparse
import fcntl
import json
import random
import threading
import time
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import TypedDict

from tests.ci import stages
from tests.ci.stages import Stage, minutes, say
from tests.ci.suites import ROOT, git

RECORD = ROOT / "build/nightly.json"
_UNCOMMITTED = "+changes"
_SOAK_FAULTS = {"crm": 40, "mariadb": 20, "mysql": 20, "mongodb": 20}
"""The CRM's run gives its PostgreSQL every kind of fault."""
_DEBIAN_13_SUITES = ("acceptance", "install", "mariadb")


class Entry(TypedDict):
    """The last run of a suite."""

    result: str
    """Either "passed" or "failed"."""
    commit: str
    ended: str
    """The time in ISO 8601."""
    seconds: int
    seed: int


def all_suites() -> list[Stage]:
    """Return the suites. Their commands have {seed} in place of a seed."""
    directories = sorted({path.parent.name for path in ROOT.glob("tests/integration/*/test_*.py")})
    commands = {
        "check": "make check",
        "unit-and-mutants": "make test-unit",
        "models": "make check-models PLACE=",
        "seeds": "make sim SEEDS=2000 FIRST={seed}",
        "fuzz": "make fuzz",
        **{name: f"make test-integration SUITE={name}" for name in directories},
        "bench": "make test-bench",
        **{
            f"soak-{name}": f"make crm-soak DATABASE={name} FAULTS={faults} SEED={{seed}}"
            for name, faults in _SOAK_FAULTS.items()
        },
        **{
            f"soak-{name}": f"make app-soak APP={name} FAULTS=30 SEED={{seed}}"
            for name in ("odoo", "wordpress")
        },
        "soak-fencing": "make fence-soak FAULTS=40 SEED={seed}",
        **{
            f"debian-13-{name}": f"make test-integration SUITE={name} RELEASE=trixie"
            for name in _DEBIAN_13_SUITES
        },
        "debian-13-soak": "make crm-soak DATABASE=postgresql FAULTS=20 SEED={seed} RELEASE=trixie",
        "vagrant-up": "make test-vagrant HAMGR_EXAMPLE=crm",
        "vagrant-up-postgresql": "make test-vagrant HAMGR_EXAMPLE=postgresql",
    }
    return [Stage(name, command) for name, command in commands.items()]


def present_commit() -> str:
    """Return the hash of HEAD, with a suffix if the files may differ from it."""
    commit = git("rev-parse", "HEAD")
    return commit if commit and not git("status", "--porcelain") else commit + _UNCOMMITTED


def due(suites: Sequence[Stage], record: Mapping[str, Entry], commit: str) -> list[Stage]:
    """Return the suites to run, beginning with the one that has waited longest."""
    is_known = not commit.endswith(_UNCOMMITTED)
    results = {k: v["result"] for k, v in record.items() if is_known and v["commit"] == commit}
    if any(each.name not in results for each in suites):
        suites = [each for each in suites if results.get(each.name) != "passed"]
    ended = {name: entry["ended"] for name, entry in record.items()}
    return sorted(suites, key=lambda each: ended.get(each.name, ""))


def next_seed(last: Entry | None) -> int:
    """Return a new seed, unless the last one has failed: a new one would hide that failure."""
    return last["seed"] if last and last["result"] == "failed" else random.randrange(10**12)


def run(suites: Sequence[Stage], file: Path, commit: str, interrupted: threading.Event) -> bool:
    """Run the suites that are due, and record each result in `file`. Return whether all passed.

    An interrupted suite keeps its previous entry. Raises ValueError if the file is damaged.
    """
    record, logs, is_ok = _read(file), file.with_suffix(""), True
    for suite in due(suites, record, commit):
        seed = next_seed(record.get(suite.name))
        stage = suite._replace(command=suite.command.format(seed=int(seed)))
        say(f"nightly: {stage.name}: {stage.command}")
        result = stages.run(stage, logs, interrupted)
        if interrupted.is_set():
            say("nightly: interrupted; repeat the command to continue")
            return False
        say(f"nightly: {result}" + ("" if result.has_passed else f"; see {result.log}"))
        is_ok &= result.has_passed
        entry = Entry(
            result="passed" if result.has_passed else "failed",
            commit=commit,
            ended=datetime.now(UTC).isoformat(),
            seconds=round(result.seconds),
            seed=seed,
        )
        record = _store(file, suite.name, entry)
    say("\n".join(_row(each.name, record[each.name]) for each in suites))
    return is_ok


def _read(file: Path) -> dict[str, Entry]:
    return dict(json.loads(file.read_text())) if file.exists() else {}


def _store(file: Path, name: str, entry: Entry) -> dict[str, Entry]:
    """Add an entry to what any run has recorded meanwhile, and return the record."""
    with file.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        record, unfinished = {**_read(file), name: entry}, file.with_suffix(".unfinished")
        unfinished.write_text(json.dumps(record, indent=2) + "\n")
        unfinished.replace(file)
    return record


def _row(name: str, entry: Entry) -> str:
    commit, took = entry["commit"][:12], minutes(entry["seconds"])
    return f"{name:<24} {entry['result']}  {commit}  {entry['ended'][:16]}  {took}"


def main() -> int:
    """Run the command, and return its exit status."""
    suites = {each.name: each for each in all_suites()}
    parser = argparse.ArgumentParser(prog="python -m tests.ci.nightly", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="SUITE", help="run only these suites")
    names = parser.parse_args().names or list(suites)
    if unknown := set(names) - set(suites):
        parser.error(f"there is no suite {min(unknown)}; choose among {', '.join(suites)}")
    began, chosen = time.monotonic(), [suites[name] for name in names]
    try:
        is_ok = run(chosen, RECORD, present_commit(), stages.interruption())
    except json.JSONDecodeError as error:
        say(f"nightly: cannot read {RECORD}: {error}; delete it to run all suites again")
        return 2
    say(f"nightly: {'passed' if is_ok else 'FAILED'} after {minutes(time.monotonic() - began)}")
    return 0 if is_ok else 1


if __name__ == "__main__":
    raise SystemExit(main())
