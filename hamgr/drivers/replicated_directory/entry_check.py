"""The program that compares some entries of the local copy with those of the other copies.

A backup runs it for what has changed, because a disk can alter or lose a file without GlusterFS's
knowledge. It only reads; `check` repairs. tests/models/damaged_copy.pml checks its rule.

Usage: python -m hamgr.drivers.replicated_directory.entry_check DIRECTORY COPIES OWN OTHER...

DIRECTORY is `Volume.directory`. OWN and OTHER are volume files as for `brick_client`, and the first
COPIES of OTHER store contents. The input has relative paths, each followed by a null byte. A file's
content is compared, and a directory's list of names. The entries that no other copy confirms are
printed in the same format. The exit status is a `Verdict`, or 1 after an error.
"""

import enum
import errno
import hashlib
import heapq
import os
import stat
import sys
import time
import uuid
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from itertools import islice
from pathlib import Path
from typing import NamedTuple, TypeVar

from hamgr.drivers.replicated_directory import brick_client
from hamgr.drivers.replicated_directory.brick_client import BrickClient
from hamgr.drivers.replicated_directory.brick_format import ID_ATTRIBUTE, MARK_PREFIX
from hamgr.drivers.replicated_directory.brick_walk import opened, path_of, read_paths, write_paths
from hamgr.drivers.replicated_directory.outvoted import is_outvoted

_T = TypeVar("_T")
_SETTLE_S = 2.0
"""The pause between two readings. A write in progress has reached another copy by then."""
_THREADS = 8
_BATCH = 1000
_BLOCK_BYTES = 1 << 16
_LOST_MAX = 10_000
"""The most missing names that one run reports for a directory. This limits the memory."""


class Verdict(enum.IntEnum):
    """The worst result for any entry."""

    CONFIRMED = 0
    UNDECIDED = 3
    """The copies differ, and there is no majority."""
    OUTVOTED = 4
    """The local copy is wrong, because both others agree."""


class _Difference(NamedTuple):
    """An entry that no other copy has confirmed. Two readings are equal unless it has changed."""

    question: Path
    """The path in the input: the file itself, or the directory that lacks it."""
    path: Path
    verdict: Verdict
    evidence: object


class _Comparison:
    def __init__(self, brick: Path, others: Sequence[BrickClient], servers: Sequence[BrickClient]):
        self._brick = brick
        self._others = others
        self._servers = servers

    def lasting_differences(self, paths: Iterable[Path]) -> Iterator[_Difference]:
        """Yield the differences that are found twice, and so are not writes in progress."""
        found = self._differences(paths)
        while first := {*islice(found, _LOST_MAX)}:
            time.sleep(_SETTLE_S)
            yield from first.intersection(self._differences({each.question for each in first}))

    def _differences(self, paths: Iterable[Path]) -> Iterator[_Difference]:
        remaining = iter(paths)
        with ThreadPoolExecutor(_THREADS) as pool:
            while batch := [*islice(remaining, _BATCH)]:
                for differences in pool.map(self._examine, batch):
                    yield from differences

    def _examine(self, path: Path) -> list[_Difference]:
        with suppress(FileNotFoundError, NotADirectoryError), opened(self._brick, path) as entry:
            status = os.fstat(entry)
            if not (stat.S_ISREG(status.st_mode) or stat.S_ISDIR(status.st_mode)):
                return []
            if (file := _id_of(entry)) is None:
                # Something other than GlusterFS has put this entry on the disk. The other copies
                # cannot be asked for it (see `check`), and the repair needs both of them.
                verdict = Verdict.OUTVOTED if len(self._others) > 1 else Verdict.UNDECIDED
                return [_Difference(path, path, verdict, status.st_ctime_ns)]
            if stat.S_ISDIR(status.st_mode):
                return self._lost_names(path, entry, file)
            return self._other_content(path, entry, file)
        return []

    def _other_content(self, path: Path, entry: int, file: uuid.UUID) -> list[_Difference]:
        with open(os.open(path_of(entry), os.O_RDONLY | os.O_NOATIME), "rb", buffering=0) as local:
            own = _digest(iter(partial(local.read, _BLOCK_BYTES), b""))
            size = local.tell()
        digests = []
        for digest in _answers(self._servers, lambda each: _digest(each.content(file, size))):
            if digest == own:
                return []
            digests.append(digest)
        if not digests or _is_being_written(entry):
            return []
        evidence = (own, *digests, os.fstat(entry).st_ctime_ns)
        return [_Difference(path, path, _verdict(own, digests), evidence)]

    def _lost_names(self, path: Path, entry: int, directory: uuid.UUID) -> list[_Difference]:
        def is_lost(name: str) -> bool:
            return not os.access(name, os.F_OK, dir_fd=entry, follow_symlinks=False)

        def lost_entries(other: BrickClient) -> dict[str, int]:
            lost = (each for each in other.entries(directory) if is_lost(each[0]))
            return dict(heapq.nsmallest(_LOST_MAX, lost))

        # List only the names at first. That is far faster than a list with the inode numbers, which
        # tell a lost file from a name that the application keeps creating and deleting.
        suspicions = _answers(self._others, lambda each: any(map(is_lost, each.names(directory))))
        if not next(suspicions, False):
            return []
        lists = [*_answers(self._others, lost_entries)]
        inodes = {name: [each.get(name) for each in lists] for name in (lists[0] if lists else ())}
        return [
            _Difference(path, path / name, _verdict(None, found), tuple(found))
            for name, found in inodes.items()
            if None not in found
        ]


def _verdict(own: object, answers: Sequence[object]) -> Verdict:
    """Judge an entry by the other copies' answers, of which none equals the local one."""
    return Verdict.OUTVOTED if is_outvoted(own, answers) else Verdict.UNDECIDED


def _answers(bricks: Iterable[BrickClient], ask: Callable[[BrickClient], _T]) -> Iterator[_T]:
    """Ask one brick after another. One that fails or lacks the entry has no vote."""
    for brick in bricks:
        with suppress(OSError):
            yield ask(brick)


def _id_of(entry: int) -> uuid.UUID | None:
    try:
        return uuid.UUID(bytes=os.getxattr(path_of(entry), ID_ATTRIBUTE))
    except ValueError:
        return None
    except OSError as error:
        if error.errno != errno.ENODATA:
            raise
        return None


def _is_being_written(entry: int) -> bool:
    """GlusterFS marks a file on all copies before it writes to any, however slow a disk is."""
    key = MARK_PREFIX + "dirty"
    return key in os.listxattr(path_of(entry)) and any(os.getxattr(path_of(entry), key))


def _digest(blocks: Iterable[bytes]) -> bytes:
    digest = hashlib.sha256()
    for block in blocks:
        digest.update(block)
    return digest.digest()


def _compare(directory: str, copies: str, *volfiles: str) -> Verdict:
    own, *others = (BrickClient(Path(each)) for each in volfiles)
    # Give a slow third brick the full time, because without its vote a damaged file would count.
    answering = brick_client.connect_all(own, others)
    servers = [each for each in others[: int(copies)] if each in answering]
    others = [each for each in others if each in answering]
    if not others:
        raise OSError("no other copy answers")
    comparison = _Comparison(Path(directory, "brick"), others, servers)
    verdict = Verdict.CONFIRMED
    for difference in comparison.lasting_differences(read_paths(sys.stdin.buffer)):
        write_paths(sys.stdout.buffer, [difference.path])
        verdict = max(verdict, difference.verdict)
    sys.stdout.flush()
    return verdict


if __name__ == "__main__":
    try:
        exit_status = int(_compare(*sys.argv[1:]))
    except OSError as failure:
        # Omit the file's name, which can be confidential, because the status shows this message.
        os.write(sys.stderr.fileno(), (failure.strerror or str(failure)).encode())
        exit_status = 1
    os._exit(exit_status)  # The library's threads could crash during an ordinary exit.
