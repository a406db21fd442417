"""The program that fills a new volume from the plain directory, and finally replaces that.

The users work in the plain directory meanwhile, so no fault of the volume affects them. For the
switch, the agent unmounts the directory and writes a request. The program copies the last changes,
and discards the directory with one rename, which alone decides where the files are after a crash.
tests/models/plain_directory.pml checks this.

The argument names a file with the `Volume`. The program needs a mount namespace of its own.
"""

import fcntl
import os
import shutil
import signal
import sqlite3
import sys
import time
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path

from msgspec import json

from hamgr import files
from hamgr.drivers.replicated_directory import brick_format, bulk, growth_state, marking, plain
from hamgr.drivers.replicated_directory import volume as volumes
from hamgr.drivers.replicated_directory.brick_walk import entries, opened, path_of
from hamgr.drivers.replicated_directory.growth_state import GrowthPhase, GrowthProgress
from hamgr.drivers.replicated_directory.tree_copy import TreeCopy, require_copyable
from hamgr.drivers.replicated_directory.volume import PLAIN, SWITCH, SWITCH_LOCK, Volume
from hamgr.files import set_synchronous
from hamgr.waiting import wait_until, wait_while

PASS_MAX_S = 5.0
"""The longest pass after which a switch is offered."""
SCAN_MAX_S = 1.0
"""The last pass also scans the whole directory if that takes no longer."""
_PAUSE_S = 1.0
_CONNECT_S = 30.0
_SPARE_PERCENT = volumes.RESERVE_PERCENT + 2


class _Growth:
    def __init__(self, volume: Volume) -> None:
        self._volume = volume
        self._source = volume.directory / PLAIN
        self._activity = "files to count them"
        self._steps = 0
        self._read_bytes = 0
        self._report_at = 0.0

    def run(self) -> None:
        volume = self._volume
        records = volume.directory / volumes.GROWTH
        files.make_directory(records)
        set_synchronous(records, is_set=False)
        file = records / "entries"
        with (
            marking.mounted(volume, "growth", volumes.mount_volfile(volume), marks=False) as mount,
            closing(TreeCopy(self._source, mount, file, self._step, self._read)) as copy,
        ):
            if copy.is_empty:
                self._fill(copy, mount)
            self._activity = "files in the search for changes"
            while not self._pass(copy):
                wait_until(self._request, _PAUSE_S, 0.05)

    def _fill(self, copy: TreeCopy, mount: Path) -> None:
        if wait_while(lambda: bulk.lacks_copy(mount), _CONNECT_S):
            raise ConnectionError("a new copy does not answer")
        # The cleanup changes the stamp of each file, and frees space.
        if wait_while(lambda: plain.needs_cleanup(self._volume.directory), _CONNECT_S):
            raise OSError("the former copy is still being removed")
        count = _examine(self._source, self._step)
        self._steps = 0
        self._activity = f"of {count} files"
        try:
            brick_format.require_tested_version()
        except OSError as error:
            sys.stderr.write(f"copying the files one by one, which takes longer: {error}\n")
            return
        if count >= bulk.FILES_MIN:
            copy.fill()

    def _pass(self, copy: TreeCopy) -> bool:
        """Copy the changes. Return whether the volume has replaced the plain directory."""
        request = self._request()
        if request:  # Look before the pass, because a container could write and end during it.
            plain.require_unmounted(self._source)
        began = time.monotonic()
        self._steps = 0
        self._read_bytes = 0
        self._report_at = began + PASS_MAX_S
        copy.needs_scan |= bool(request) and copy.scan_s <= SCAN_MAX_S
        copy.update()
        if request:
            return self._finish(request)
        if (took_s := time.monotonic() - began) <= PASS_MAX_S:
            self._report(GrowthPhase.READY, "")
        else:
            advice = "; raise the sysctl fs.inotify.max_user_watches" if copy.lacks_watches else ""
            self._report(GrowthPhase.COPYING, f"the latest changes took {took_s:.0f} s{advice}")
        return False

    def _finish(self, request: bytes) -> bool:
        # Write once more, because a pass without changes does not show that the volume works.
        os.chown(self._volume.run_file("growth"), self._source.stat().st_uid, -1)
        with self._volume.run_file(SWITCH_LOCK).open("a") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if self._request() != request:
                return False
            plain.discard(self._volume, self._source)
            self._volume.run_file(SWITCH).unlink()
        return True

    def _request(self) -> bytes:
        with suppress(FileNotFoundError):
            return self._volume.run_file(SWITCH).read_bytes()
        return b""

    def _step(self) -> None:
        self._steps += 1
        self._report_progress()

    def _read(self, size: int) -> None:
        self._read_bytes += size
        self._report_progress()

    def _report_progress(self) -> None:
        """The operation fails if the text stays the same for long, even within one large file."""
        if time.monotonic() >= self._report_at:
            self._report_at = time.monotonic() + PASS_MAX_S
            detail = f"has read {self._steps} {self._activity} ({self._read_bytes >> 20} MiB)"
            self._report(GrowthPhase.COPYING, detail)

    def _report(self, phase: GrowthPhase, detail: str) -> None:
        if not self._request():  # The agent would take another phase for a failed switch.
            growth_state.save(self._volume, GrowthProgress(phase, detail))


def _examine(source: Path, on_step: Callable[[], None]) -> int:
    """Return the number of entries. Raises OSError unless all can be copied, and fit twice."""
    count = size = 0
    for path in entries(source, Path(), ()):
        on_step()
        count += 1
        with suppress(OSError):
            size += (source / path).lstat().st_blocks * 512
        with suppress(FileNotFoundError, NotADirectoryError), opened(source, path) as descriptor:
            require_copyable(path_of(descriptor))
    disk = shutil.disk_usage(source)
    missing = disk.used + size - disk.total * (100 - _SPARE_PERCENT) // 100
    if missing > 0:
        raise OSError(
            f"the disk of {volumes.DATA} must hold the files twice until the switch; free or add "
            f"{(missing >> 20) + 1} MiB"
        )
    return count


def grow(volume: Volume) -> None:
    """Work until the volume has the files. Raises SystemExit after a failure, which it reports."""
    result = GrowthProgress(detail="the copying was interrupted, and will continue")
    try:
        if plain.exists(volume):
            _Growth(volume).run()
        plain.discard(volume, volume.directory / volumes.GROWTH)
    except (OSError, sqlite3.Error) as error:
        # Leave out the file's name, which can be confidential.
        cause = getattr(error, "strerror", None) or error
        result = GrowthProgress(detail=f"the copying will be tried again: {cause}")
        sys.exit(str(error))
    finally:
        done = GrowthProgress(GrowthPhase.DONE, "")
        growth_state.save(volume, result if plain.exists(volume) else done)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    grow(json.decode(Path(sys.argv[1]).read_bytes(), type=Volume))
