"""Line coverage of fuzz inputs, and corpus minimization."""

import sys
from collections.abc import Iterable
from pathlib import Path
from types import FrameType
from typing import Any

import hamgr
from tests.fuzz.heartbeats import Receiver, play

PACKAGE = str(Path(hamgr.__file__).parent)
Step = tuple[str, int, int]
"""A line transition: file, previous line (0 on function entry) and current line."""


def reached(target: type[Receiver], data: bytes) -> frozenset[Step]:
    """Return all line transitions in hamgr that an input executes."""
    steps: set[Step] = set()

    def called(frame: FrameType, _: str, __: Any) -> Any:
        name = frame.f_code.co_filename
        if not name.startswith(PACKAGE):
            return None
        before = 0

        def ran(frame: FrameType, event: str, _: Any) -> Any:
            nonlocal before
            if event == "line":
                steps.add((name, before, frame.f_lineno))
                before = frame.f_lineno
            return ran

        return ran

    previous = sys.gettrace()
    sys.settrace(called)
    try:
        play(target, data)
    finally:
        sys.settrace(previous)
    return frozenset(steps)


def fewest(target: type[Receiver], inputs: Iterable[bytes]) -> tuple[list[bytes], frozenset[Step]]:
    """Return a minimized corpus and its coverage. Shorter inputs are preferred."""
    kept, steps = list[bytes](), frozenset[Step]()
    for data in sorted(inputs, key=lambda data: (len(data), data)):
        covered = reached(target, data)
        if not covered <= steps:
            kept.append(data)
            steps |= covered
    return kept, steps
