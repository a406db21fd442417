"""Attaches strace to processes of installed nodes, to record or delay their system calls."""

import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from tests.integration.install.nodes import wait_for


@contextmanager
def traced(ids: Sequence[int], *options: str) -> Iterator[None]:
    """Trace the processes or threads with these IDs on this machine, using strace's `options`."""
    with subprocess.Popen(["strace", *options, *(f"--attach={each}" for each in ids)]) as tracer:
        try:
            states = [Path(f"/proc/{each}/status") for each in ids]
            wait_for(lambda: all("TracerPid:\t0" not in s.read_text() for s in states), "strace")
            yield
        finally:
            tracer.terminate()
