"""Tests new `parameters` before the commit of a revision (rule 36.1).

No server is started, because an option can name the files of the running one.
"""

import os
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path

from hamgr import programs
from hamgr.adapters.process import progress
from hamgr.options.values import Scalar

TIMEOUT_S = 40.0
Error = tuple[str, str, str]
"""The key, the message and the remedy."""
Parameters = Mapping[str, Scalar]


def changed(new: Parameters, old: Parameters | None) -> dict[str, str]:
    """Return the options that are new or have another value."""
    return {name: str(value) for name, value in new.items() if value != (old or {}).get(name)}


def storage_errors(
    new: Parameters, old: Parameters | None, fixed: Collection[str]
) -> Iterator[Error]:
    """Yield missing directories, and changes of the `fixed` options, which describe the data."""
    for name in sorted(fixed):
        if old is not None and new.get(name) != old.get(name):
            yield (
                f"parameters.{name}",
                "the server does not start unless this option matches its existing data",
                "keep the value, or use --no-test if the new one matches",
            )
    for name, value in changed(new, old).items():
        parent = Path(value.partition(":")[0]).parent
        if parent.is_absolute() and not os.path.isdir(parent):
            yield f"parameters.{name}", f"{parent} is missing", "create it for the server's user"


def rejection(argv: Sequence[str]) -> str:
    """Run a check of the options. Return its output if it fails, or "".

    Raises OSError or TimeoutExpired.
    """
    result = progress.run(argv, TIMEOUT_S, stderr=programs.TO_STDOUT)
    return (result.stdout.strip() or f"status {result.returncode}") if result.returncode else ""
