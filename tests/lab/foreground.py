"""Runs a command on this terminal and lets it handle Ctrl-C."""

import signal
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager


def run(argv: Sequence[str], environment: Mapping[str, str]) -> int:
    """Run a command and return its exit status. SIGINT affects only the command."""
    with _uninterrupted(), subprocess.Popen(argv, env=environment) as command:
        return command.wait()


@contextmanager
def _uninterrupted() -> Iterator[None]:
    """Discard SIGINT in this process without changing its effect on child processes.

    A KeyboardInterrupt inside Popen.wait can lose the exit status. The signal gets an empty handler
    because children would inherit SIG_IGN.
    """
    previous_handler = signal.getsignal(signal.SIGINT)
    if previous_handler is not signal.SIG_IGN:
        signal.signal(signal.SIGINT, lambda number, frame: None)
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, previous_handler)
