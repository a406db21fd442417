"""Collects the JSON lines that a child process prints."""

import subprocess
import threading
import time
from collections.abc import Callable, Sequence
from typing import Any

import msgspec

from tests.lab.spec import LabError

Line = dict[str, Any]
_END_WITHIN_S = 5.0


class JsonLinesProcess:
    """A child process and its output so far. The process must exit when its input closes."""

    def __init__(self, argv: Sequence[str]) -> None:
        self._process = subprocess.Popen(
            argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True
        )
        self._lines: list[Line] = []
        self._changed = threading.Condition()
        self._ended = self._asked_to_end = False
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    @property
    def lines(self) -> list[Line]:
        """The lines that the process has printed so far."""
        with self._changed:
            return list(self._lines)

    @property
    def broken(self) -> bool:
        """Whether the process exited early or had to be killed, so that output may be missing."""
        with self._changed:
            return self._ended and not self._asked_to_end

    def wait(
        self, predicate: Callable[[list[Line]], bool], within_s: float, description: str
    ) -> list[Line]:
        """Return all lines once they satisfy `predicate`. Raises LabError on timeout or exit."""
        deadline = time.monotonic() + within_s
        with self._changed:
            while not predicate(self._lines):
                remaining = deadline - time.monotonic()
                if self._ended:
                    raise LabError(f"{self._process.args!r} exited while waiting for {description}")
                if remaining <= 0:
                    raise LabError(
                        f"timed out after {within_s:g} s waiting for {description}; "
                        f"last output: {self._lines[-3:]}"
                    )
                self._changed.wait(remaining)
            return list(self._lines)

    def after(self, count: int, within_s: float) -> list[Line]:
        """Wait for lines after the first `count` and return them; empty on timeout."""
        with self._changed:
            self._changed.wait_for(lambda: len(self._lines) > count or self._ended, within_s)
            return self._lines[count:]

    def close(self) -> None:
        """Stop the process and read its remaining output."""
        assert self._process.stdin is not None
        with self._changed:
            self._asked_to_end |= not self._ended
        self._process.stdin.close()
        try:
            self._process.wait(_END_WITHIN_S)
        except subprocess.TimeoutExpired:
            self._asked_to_end = False
            self._process.kill()
            self._process.wait()
        self._reader.join()
        if self._process.stdout is not None:
            self._process.stdout.close()

    def _read(self) -> None:
        assert self._process.stdout is not None
        for raw in self._process.stdout:
            with self._changed:
                self._lines.append(msgspec.json.decode(raw, type=Line))
                self._changed.notify_all()
        with self._changed:
            self._ended = True
            self._changed.notify_all()
