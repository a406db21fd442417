"""A log file of bounded size, whose disk cannot delay the caller."""

import logging
import os
import threading
from contextlib import suppress
from functools import partial
from pathlib import Path
from queue import Full, Queue

log = logging.getLogger(__name__)

FILE_BYTES_MAX = 20_000_000
FILES_MAX = 10
"""The current file, and the older ones with the suffixes .1 to .9."""
_PENDING_MAX = 16


class AccessLog:
    """Writes in its own thread, because the worker must follow a failover while a disk hangs."""

    def __init__(self, file: Path, bytes_max: int = FILE_BYTES_MAX) -> None:
        self._file = file
        self._bytes_max = bytes_max
        self._pending = Queue[bytes](_PENDING_MAX)
        threading.Thread(target=self._run, name="access log", daemon=True).start()

    def append(self, lines: bytes) -> None:
        """Have complete lines written. They are lost if the disk fails or does not keep up."""
        with suppress(Full):
            self._pending.put_nowait(lines)

    def _run(self) -> None:
        is_failing = False
        while True:
            try:
                self._write(self._pending.get())
                is_failing = False
            except OSError as error:
                if not is_failing:
                    log.warning("requests are not logged: %s; check %s", error, self._file.parent)
                is_failing = True

    def _write(self, lines: bytes) -> None:
        """Open the file each time, so that an administrator can move or delete it."""
        self._file.parent.mkdir(0o700, parents=True, exist_ok=True)
        if self._file.exists() and self._file.stat().st_size + len(lines) > self._bytes_max:
            for number in range(FILES_MAX - 1, 1, -1):
                with suppress(FileNotFoundError):
                    os.replace(f"{self._file}.{number - 1}", f"{self._file}.{number}")
            self._file.replace(f"{self._file}.1")
        with open(self._file, "ab", opener=partial(os.open, mode=0o600)) as file:
            file.write(lines)
