"""Repeats an action in a thread."""

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager


@contextmanager
def repeating(action: Callable[[], object], pause_s: float) -> Iterator[None]:
    """Repeat an action during the block. Its error is raised after the block."""
    done = threading.Event()

    def repeat() -> None:
        action()
        while not done.wait(pause_s):
            action()

    with ThreadPoolExecutor(1) as executor:
        future = executor.submit(repeat)
        try:
            yield
        finally:
            done.set()
        future.result()
