"""The program that compares the copies, to find damage of which GlusterFS has no record.

Each host runs it as a unit. It lists its own brick, and for each entry:

1. It looks the name up in a mount. GlusterFS then creates the entry on a copy that lacks it.
2. It compares the content, mode and owner with those on the next host. The hosts thus cover all
   copies. An arbiter does not run the program, and has no vote on contents.
3. If they differ, it reads all copies twice, to tell damage from a write in progress.
4. If two copies agree, it keeps the content of the third (see `outvoted`) and marks that copy as
   outdated. The heal process then replaces it.
5. It reports the entry if the copies still differ.

The entries that a backup has found to differ (see `entry_check`) come first, from step 3 on.

It never writes to a brick itself, so GlusterFS's locks order a repair with the users' writes. The
argument names a file with the `Volume`. The program needs a mount namespace of its own.
"""

import errno
import hashlib
import itertools
import logging
import os
import stat
import sys
import time
import uuid
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from msgspec import json
from msgspec.structs import replace

from hamgr.drivers.replicated_directory import check_state, marking
from hamgr.drivers.replicated_directory import volume as volumes
from hamgr.drivers.replicated_directory.brick_format import ID_ATTRIBUTE, MARK_PREFIX
from hamgr.drivers.replicated_directory.brick_walk import entries, opened, path_of, read_paths
from hamgr.drivers.replicated_directory.check_state import DAY_S, PAUSE_MAX_S, SUSPECTS
from hamgr.drivers.replicated_directory.outvoted import is_outvoted, keep_content
from hamgr.drivers.replicated_directory.volume import Volume
from hamgr.model.types import NodeName
from hamgr.waiting import wait_while

log = logging.getLogger(__name__)

FULL_SPEED_S = 60.0
"""The time after which a run begins to rest."""
REST_FACTOR = 19
"""It then works for a twentieth of the time. A priority would not limit the other bricks' load."""
SAVE_S = 60.0
_PAUSE_FACTOR = 3
"""The pause between two passes, in multiples of the last run. It lasts from a day to a week."""
_SETTLE_S = 2.0
"""It exceeds the time for which the kernel caches a mount's names and attributes."""
_HEAL_S = 60.0
_BATCH = 100
_ID_BYTES = 16
_CHUNK_BYTES = 1 << 20
_ABSENT = (errno.ENOENT, errno.ESTALE, errno.ENOTDIR)
_DAMAGED = (errno.EIO, errno.EUCLEAN, errno.EBADMSG, errno.ENODATA)


class _EntryContent(NamedTuple):
    """What must be equal on all copies. The default describes a missing entry."""

    file_type: int = 0
    digest: bytes = b""
    is_readable: bool = True
    permissions: int = 0
    owner: tuple[int, int] = (0, 0)


class _EntryReading(NamedTuple):
    content: _EntryContent
    changed_at_ns: int = 0


_Readings = dict[NodeName, _EntryReading]


class _Throttle:
    """Limits the share of the time in which the check reads."""

    def __init__(self) -> None:
        self._working_since = time.monotonic() + FULL_SPEED_S

    def rest(self) -> None:
        worked_s = time.monotonic() - self._working_since
        if worked_s > 0.05:
            # A longer step was spent waiting, which needs no rest.
            time.sleep(min(worked_s, 0.5) * REST_FACTOR)
            self._working_since = time.monotonic()


class _CopyComparison:
    """Compares and repairs entries. The methods raise OSError if a brick is unreachable."""

    def __init__(self, volume: Volume, stack: ExitStack) -> None:
        self._volume = volume
        self._throttle = _Throttle()
        self._next = volume.hosts[(volume.hosts.index(volume.node) + 1) % volumes.COPIES]
        self._mount = stack.enter_context(
            marking.mounted(volume, "check", volumes.mount_volfile(volume))
        )
        self._roots = {volume.node: volume.directory / "brick"}
        for node in {*volume.hosts} - {volume.node}:
            text = volumes.client_volfile(volume, node)
            self._roots[node] = stack.enter_context(marking.mounted(volume, f"check-{node}", text))

    def is_suspect(self, path: Path) -> bool:
        """Take steps 1 and 2."""
        if not self._is_accessible(path):
            return True
        return not _agree([*self._read_all((self._volume.node, self._next), path).values()])

    def resolve(self, suspects: Sequence[Path]) -> list[Path]:
        """Take steps 3 and 4. Return the entries that still differ."""
        damaged = self._confirm(suspects)
        for node in self._volume.hosts:
            outvoted = [path for path in damaged if _is_outvoted(node, damaged[path])]
            if kept := [path for path in outvoted if self._keep(node, path, damaged[path])]:
                self._mark(node, kept)
        # A heal that takes longer is in the backlog, which the status reports.
        wait_while(lambda: any(map(self._has_marks, damaged)), _HEAL_S, _SETTLE_S)
        return list(self._confirm(damaged))

    def _confirm(self, paths: Iterable[Path]) -> dict[Path, _Readings]:
        first = {path: found for path in paths if (found := self._difference(path))}
        if first:
            time.sleep(_SETTLE_S)
        return {path: found for path, found in first.items() if self._difference(path) == found}

    def _difference(self, path: Path) -> _Readings | None:
        """Return all copies of an entry if they differ, and GlusterFS does not know that."""
        is_accessible = self._is_accessible(path)
        if self._has_marks(path):
            return None
        readings = self._read_all(self._roots, path)
        for node, root in self._roots.items():
            # The directory that a client leaves when it exits would look like an empty copy.
            if node != self._volume.node and not root.is_mount():
                raise OSError(f"the copy on {node} is not connected")
        if not is_accessible:
            # The copies give the name different IDs or types. A mark cannot repair that, so let no
            # copy be outvoted.
            unreadable = _EntryContent(is_readable=False)
            readings = {node: each._replace(content=unreadable) for node, each in readings.items()}
        if _agree([*readings.values()]):
            return None
        return None if any(map(self._has_marks, (path, *path.parents))) else readings

    @contextmanager
    def _opened(self, node: NodeName, path: Path) -> Iterator[int]:
        """Yield an O_PATH descriptor of an entry on one copy.

        Another node's copy is asked for the local entry's ID, never for its name. If the name had
        no ID, because it has lost it or is just being created, the brick would invent one that the
        other copies do not share, and the entry would become unusable on all nodes.
        """
        if node != self._volume.node and path.parts:
            with opened(self._roots[self._volume.node], path) as entry:
                identity = os.getxattr(path_of(entry), ID_ATTRIBUTE)
            if len(identity) != _ID_BYTES:
                raise OSError(errno.ENODATA, "the ID is damaged")
            path = Path(".gfid", str(uuid.UUID(bytes=identity)))
        with opened(self._roots[node], path) as entry:
            yield entry

    def _is_accessible(self, path: Path) -> bool:
        try:
            with opened(self._mount, path):
                return True
        except OSError as error:
            return _content_after(error).is_readable

    def _has_marks(self, path: Path) -> bool:
        """Return whether a copy records a change of an entry that is in progress or was missed."""
        names = ("dirty", *map(volumes.client_name, self._volume.hosts))
        for node, name in itertools.product(self._roots, names):
            with suppress(OSError), self._opened(node, path) as entry:
                if any(os.getxattr(path_of(entry), MARK_PREFIX + name)):
                    return True
        return False

    def _read_all(self, nodes: Iterable[NodeName], path: Path) -> _Readings:
        readings = {node: self._read(node, path) for node in nodes}
        arbiter = self._volume.arbiter
        if arbiter in readings and readings[arbiter].content.file_type == stat.S_IFREG:
            # The arbiter's file is empty, which must not confirm a file that has lost its content.
            # Let it agree with the servers' files, unless they contradict each other.
            stored = (each.content for node, each in readings.items() if node != arbiter)
            digests = {each.digest for each in stored if each.file_type == stat.S_IFREG}
            digest = digests.pop() if len(digests) == 1 else b"undecided"
            content = readings[arbiter].content._replace(digest=digest)
            readings[arbiter] = readings[arbiter]._replace(content=content)
        return readings

    def _read(self, node: NodeName, path: Path) -> _EntryReading:
        self._throttle.rest()
        try:
            with self._opened(node, path) as entry:
                status = os.fstat(entry)
                if not status.st_nlink:  # The copy has lost the name, and kept only the ID.
                    return _EntryReading(_EntryContent())
                digest = b""
                if stat.S_ISREG(status.st_mode):
                    digest = self._digest(entry) if status.st_size else b""
                elif stat.S_ISLNK(status.st_mode):
                    digest = os.readlink(b"", dir_fd=entry)
        except OSError as error:
            return _EntryReading(_content_after(error))
        content = _EntryContent(
            file_type=stat.S_IFMT(status.st_mode),
            digest=digest,
            permissions=stat.S_IMODE(status.st_mode),
            # Each node gives the top directory the user's group, whose ID can differ between them.
            owner=(status.st_uid, status.st_gid if path.parts else 0),
        )
        return _EntryReading(content, status.st_ctime_ns)

    def _digest(self, entry: int) -> bytes:
        digest = hashlib.sha256()
        with open(os.open(path_of(entry), os.O_RDONLY | os.O_NOATIME), "rb", buffering=0) as file:
            while chunk := file.read(_CHUNK_BYTES):
                digest.update(chunk)
                self._throttle.rest()
            # Drop the pages, so that a second reading is fresh, and the database keeps its cache.
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        return digest.digest()

    def _keep(self, node: NodeName, path: Path, readings: _Readings) -> bool:
        """Save the content of a node's file, if it differs. Return whether it may be replaced."""
        content = readings[node].content
        is_intact = all(each.content.digest == content.digest for each in readings.values())
        if content.file_type != stat.S_IFREG or not content.digest or is_intact:
            return True
        try:
            with self._opened(node, path) as entry:
                if not stat.S_ISREG(os.fstat(entry).st_mode):
                    return False
                kept = keep_content(self._volume.directory, path_of(entry), path, content.digest)
        except OSError as error:
            log.warning("cannot keep the content of %a on %s: %s", str(path), node, error)
            return False
        log.warning("the content of %a on %s is kept in %a", str(path), node, str(kept))
        return True

    def _mark(self, node: NodeName, paths: Iterable[Path]) -> None:
        """Mark files through a mount that seeks the node's brick where nothing listens."""
        volume = self._volume
        nowhere = "::1" if ":" in volume.addresses[node] else "127.0.0.1"
        text = volumes.mount_volfile(volume).replace(
            f"remote-host {volume.addresses[node]}\n", f"remote-host {nowhere}\n"
        )
        with marking.mounted(volume, "damage", text) as mount:
            for path in paths:
                # Ignore errors: a file that could not be marked still differs, and is reported.
                with suppress(OSError), opened(mount, path) as entry:
                    if self._has_marks(path):
                        continue
                    log.warning("repairing %a on %s; check that disk", str(path), node)
                    if stat.S_ISREG(os.fstat(entry).st_mode):
                        marking.mark_file(path_of(entry))
                    else:
                        os.chown(path_of(entry), -1, -1)


def _agree(readings: Sequence[_EntryReading]) -> bool:
    first = readings[0].content
    return first.is_readable and all(each.content == first for each in readings)


def _is_outvoted(node: NodeName, readings: _Readings) -> bool:
    others = [reading.content for host, reading in readings.items() if host != node]
    return others[0].is_readable and is_outvoted(readings[node].content, others)


def _content_after(error: OSError) -> _EntryContent:
    """Return what an error says about an entry. Raise it if it concerns the whole copy."""
    if error.errno not in (*_ABSENT, *_DAMAGED):
        raise error
    return _EntryContent(is_readable=error.errno in _ABSENT)


def _batches(
    comparison: _CopyComparison, brick: Path, start: int
) -> Iterator[tuple[int, list[Path]]]:
    """Yield the position and the new suspects from time to time.

    Deletions shift the positions, so a pass that is continued can leave some entries to the next.
    """
    suspects = []
    position = start
    save_at = time.monotonic() + SAVE_S
    paths = itertools.chain(entries(brick, Path()), [Path()])
    for path in itertools.islice(paths, start, None):
        position += 1
        if comparison.is_suspect(path):
            suspects.append(path)
        if len(suspects) == _BATCH or time.monotonic() >= save_at:
            yield position, suspects
            suspects = []
            save_at = time.monotonic() + SAVE_S
    yield position, suspects


def _listed(known: Iterable[bytes], differing: Sequence[Path]) -> tuple[bytes, ...]:
    for path in differing:
        log.error("the copies of %a differ, and cannot be repaired", str(path))
    return tuple(dict.fromkeys((*known, *map(bytes, differing))))[:_BATCH]


def _resolve_suspects(
    comparison: _CopyComparison, directory: Path, state: check_state.ComparisonState
) -> check_state.ComparisonState:
    """Repair or report the entries in the file SUSPECTS, if it exists. Return the new state."""
    try:
        file = (directory / SUSPECTS).open("rb")
    except FileNotFoundError:
        return state
    with file:
        paths = read_paths(file)
        while batch := [*itertools.islice(paths, _BATCH)]:
            state = replace(state, differing=_listed(state.differing, comparison.resolve(batch)))
            check_state.save(directory, state)
        # Keep a list that another backup has stored meanwhile.
        if os.fstat(file.fileno()).st_nlink:
            (directory / SUSPECTS).unlink()
    return state


def check(volume: Volume) -> None:
    """Examine the reported entries again, and finish a pass. Raises OSError.

    If a backup has found differences, a pass that is not due is omitted.
    """
    began = time.monotonic()
    state = check_state.load(volume.directory)
    with ExitStack() as stack:
        comparison = _CopyComparison(volume, stack)
        reported = [Path(os.fsdecode(each)) for each in state.differing]
        state = replace(state, differing=_listed((), comparison.resolve(reported)))
        check_state.save(volume.directory, state)
        state = _resolve_suspects(comparison, volume.directory, state)
        if state.has_suspects and not state.is_pass_due(time.time()):
            return
        for position, suspects in _batches(comparison, volume.directory / "brick", state.position):
            state = _resolve_suspects(comparison, volume.directory, state)
            differing = _listed(state.differing, comparison.resolve(suspects))
            state = replace(state, due_at=time.time(), position=position, differing=differing)
            check_state.save(volume.directory, state)
    log.info("compared %d entries of %s", state.position, volume.path)
    pause_s = max(DAY_S, _PAUSE_FACTOR * (time.monotonic() - began))
    due_at = time.time() + min(pause_s, PAUSE_MAX_S)
    check_state.save(volume.directory, replace(state, due_at=due_at, position=0))


def main(file: Path) -> None:
    """Check the volume that a file describes. Exit with 1 if the pass is incomplete."""
    logging.basicConfig(level=logging.INFO, format="%(message)s")
    volume = json.decode(file.read_bytes(), type=Volume)
    if volume.node not in volume.data_hosts:
        sys.exit(f"{volume.node} has no copy; start this unit on {', '.join(volume.data_hosts)}")
    try:
        check(volume)
    except OSError as error:
        sys.exit(f"the comparison was interrupted: {error}; it continues when all copies work")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
