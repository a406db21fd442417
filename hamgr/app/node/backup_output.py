"""Reads the output of `restic backup --json` while restic runs.

With `-vv`, restic prints a line for each file. That is 200 MB for a million files, so only the
paths of the changed entries are kept. The format is described under "Scripting" in restic's manual.
"""

import os
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import IO

from msgspec import Struct

from hamgr.adapters.restic import decoded
from hamgr.app.node.progress import TaskMeter
from hamgr.drivers.replicated_directory.brick_walk import read_paths, write_paths

_IN_MEMORY_BYTES = 1 << 20


class BackupSummary(Struct):
    """restic's last message."""

    snapshot_id: str
    files_new: int = 0
    files_changed: int = 0
    files_unmodified: int = 0
    total_files_processed: int = 0


class _Status(Struct):
    bytes_done: int = 0
    total_bytes: int = 0


class _EntryStatus(Struct):
    item: str


class BackupOutput(AbstractContextManager["BackupOutput"]):
    """What one run of restic has reported. The methods raise OSError."""

    def __init__(self, meter: TaskMeter) -> None:
        self._meter = meter
        self._summary = ""
        self._changed = tempfile.SpooledTemporaryFile(_IN_MEMORY_BYTES, dir="/var/tmp")  # noqa: SIM115

    def __exit__(self, *_: object) -> None:
        self._changed.close()

    @contextmanager
    def pipe(self) -> Iterator[IO[bytes]]:
        """Yield the standard output for restic, which must end within the block."""
        reading, writing = os.pipe()
        with ThreadPoolExecutor(1) as pool:
            reader = pool.submit(self._read, reading)
            try:
                with open(writing, "wb") as output:
                    yield output
            finally:
                # Prefer the reader's error, because it has closed the pipe, and so ended restic.
                reader.result()

    def summary(self) -> BackupSummary:
        """Return the totals. Raises ResticError if restic has not finished."""
        return decoded(self._summary, BackupSummary)

    def changed_paths(self) -> Iterator[Path]:
        """Yield the relative paths of what differs from the parent snapshot. This needs `-vv`.

        These are the new and modified files, and all directories above a new, modified or removed
        entry. A name that is not UTF-8 is garbled (see `garbled_names`).
        """
        self._changed.seek(0)
        yield from read_paths(self._changed)

    def _read(self, descriptor: int) -> None:
        # A file's name cannot imitate a key, because its quotation marks are escaped.
        with open(descriptor, encoding="utf-8", errors="replace", newline="\n") as lines:
            for line in lines:
                if '"action":"unchanged"' not in line:
                    self._note(line)
        self._meter.finish()

    def _note(self, line: str) -> None:
        if '"message_type":"verbose_status"' in line:
            if item := decoded(line, _EntryStatus).item.strip("/"):
                write_paths(self._changed, [Path(item)])
        elif '"message_type":"status"' in line:
            status = decoded(line, _Status)
            self._meter.update(status.bytes_done, status.total_bytes)
        elif '"message_type":"summary"' in line:
            self._summary = line
