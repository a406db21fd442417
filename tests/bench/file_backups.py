"""Measure one backup of unchanged files, against restic alone.

Usage, as root: python -m tests.bench.file_backups MOUNT_POINT [FILES]

MOUNT_POINT is an empty file system of the kind to measure. The repository is in a temporary
directory. The figures omit the start of the job's Python process.
"""

import os
import shutil
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from hamgr.app.node import repository
from hamgr.app.node.backup import CREATE
from tests.support.file_backups import SavedApplication

FILES, FILES_PER_DIRECTORY = 100_000, 400


def measure(title: str, work: Callable[[], object]) -> None:
    """Print what a child process that does the work has used, with its own children."""
    began = time.monotonic()
    if not (child := os.fork()):
        status = 1
        try:
            work()
            status = 0
        finally:
            os._exit(status)
    _, status, usage = os.wait4(child, 0)
    assert not status, f"{title} has failed"
    sys.stdout.write(
        f"{title}: {time.monotonic() - began:.1f} s, {usage.ru_utime + usage.ru_stime:.1f} s of "
        f"CPU time, {usage.ru_maxrss >> 10} MB in the largest process\n"
    )


def main(mount: Path, count: int) -> None:
    """Create the files, back them up twice, and remove them."""
    with tempfile.TemporaryDirectory() as directory:
        repository.CACHE = Path(directory, "cache")
        own = SavedApplication(mount, Path(directory))
        own.uploads.mkdir()
        try:
            for number in range(count):
                file = own.uploads / f"{number // FILES_PER_DIRECTORY}/{os.urandom(20).hex()}"
                file.parent.mkdir(exist_ok=True)
                file.write_bytes(os.urandom(100))
            measure("first backup", lambda: own.back_up(CREATE))
            measure(f"{count} unchanged files", own.back_up)
            plain = own.repository().restic
            parent = f"--parent={plain.snapshots()[-1].id}"
            measure("restic alone", lambda: plain.run("backup", parent, "uploads", cwd=mount))
        finally:
            shutil.rmtree(own.uploads)


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]) if sys.argv[2:] else FILES)
