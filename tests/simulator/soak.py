"""A resumable soak test that runs new seeds until it is stopped.

A state file records the next seed, so no seed runs twice. Totals are kept separately for each
version of the source code, because passing runs are no evidence for a different version.
"""

import hashlib
import itertools
import os
import signal
import time
from collections import Counter
from contextlib import suppress
from pathlib import Path

import msgspec
from msgspec import Struct, field

from tests.simulator.batch import Options, Output, Progress, Totals, describe_failure, run_seeds
from tests.simulator.coverage import table
from tests.simulator.sources import DECISION_PACKAGES, source_files

SAVE_EVERY_S = 20
PACKAGES = (*DECISION_PACKAGES, "tests.simulator")
"""The packages whose code determines the result of a seed."""


class VersionResults(Struct):
    """The results for one version of the code and one set of options."""

    code: str
    """The digest of the source code."""
    options: Options
    totals: Totals = field(default_factory=Totals)
    failures: list[str] = field(default_factory=list)
    """The violation and the reproduction command of each failed run."""


class SoakState(Struct):
    """The content of the state file."""

    next_seed: int = 0
    parts: list[VersionResults] = field(default_factory=list)

    def part(self, code: str, options: Options) -> VersionResults:
        """Return the results for this code digest and these options, creating them if needed."""
        for part in self.parts:
            if (part.code, part.options) == (code, options):
                return part
        self.parts.append(VersionResults(code, options))
        return self.parts[-1]


def soak(
    path: str, options: Options, *, hours: float, seeds: int, jobs: int, output: Output
) -> int:
    """Run seeds until a limit is reached or SIGINT or SIGTERM arrives. Return 1 if any failed.

    A value of 0 for `hours` or `seeds` means no limit. Raises OSError if the state file cannot be
    written, and msgspec.DecodeError if its content is invalid.
    """
    file = Path(path)
    state = msgspec.json.decode(file.read_bytes(), type=SoakState) if file.exists() else SoakState()
    part = state.part(digest(), options)
    output(f"soak: from seed {state.next_seed}; {part.totals.seeds} run with this version; {file}")
    began = saved = time.monotonic()
    progress = Progress(seeds, output)
    chosen = (
        itertools.count(state.next_seed)
        if not seeds
        else range(state.next_seed, state.next_seed + seeds)
    )
    session = Totals()
    with suppress(KeyboardInterrupt), _SigtermAsInterrupt():
        for result in run_seeds(chosen, options, jobs):
            for totals in (part.totals, session):
                totals.add(result)
            state.next_seed = result.seed + 1
            if result.violations:
                part.failures.append(describe_failure(result, options))
                output(part.failures[-1])
            progress.step(session)
            if time.monotonic() - saved > SAVE_EVERY_S:
                saved = time.monotonic()
                _save(file, state)
            if hours and time.monotonic() - began > hours * 3600:
                break
    _save(file, state)
    for line in table(Counter(part.totals.counts), part.totals.seeds):
        output(line)
    output("")
    output(f"this session  {session.summary(progress.took_s)}")
    output(f"this version  {part.totals.summary()}")
    return 1 if part.totals.failed else 0


def digest() -> str:
    """Return a digest of the source code that determines the results."""
    checksum = hashlib.sha256()
    for module, path in source_files(*PACKAGES).items():
        checksum.update(module.encode() + b"\0" + path.read_bytes())
    return checksum.hexdigest()[:16]


class _SigtermAsInterrupt:
    """A context in which SIGTERM raises KeyboardInterrupt, so that progress is saved."""

    def __enter__(self) -> None:
        self._former = signal.signal(signal.SIGTERM, signal.default_int_handler)

    def __exit__(self, *_: object) -> None:
        signal.signal(signal.SIGTERM, self._former)


def _save(file: Path, state: SoakState) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    draft = file.with_suffix(".new")
    draft.write_bytes(msgspec.json.format(msgspec.json.encode(state)))
    os.replace(draft, file)
