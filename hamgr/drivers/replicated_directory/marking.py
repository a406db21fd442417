"""Makes GlusterFS record that a stopped brick lacks files, so that it is healed when it starts.

GlusterFS keeps these *marks* in extended attributes of the other bricks. The functions mount the
volume, so they need a mount namespace of their own.
"""

import errno
import os
import stat
import uuid
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Self

from hamgr import programs
from hamgr.drivers.replicated_directory import volume as volumes
from hamgr.drivers.replicated_directory.brick_client import Mark, unless_deleted
from hamgr.drivers.replicated_directory.brick_format import MARK_PREFIX, handle_name
from hamgr.drivers.replicated_directory.volume import Volume
from hamgr.model.types import NodeName
from hamgr.programs import Unlimited

_MARKING_CLIENT = -12
"""GF_CLIENT_PID_ADD_REPLICA_MOUNT, with which `gluster volume replace-brick` mounts."""
_MARGIN_S = 15
"""Covers the writes in progress. A brick that delays one for longer misses it, and is marked."""


def mark_empty(volume: Volume, node: NodeName) -> None:
    """Record in the local brick that a node lacks all files, as `replace-brick` would."""
    with mounted(volume, "empty", volumes.marking_volfile(volume, node)) as mount:
        _mark_directory(mount, node)


def mark_changes(volume: Volume, node: NodeName, since: int, all_names: bool = False) -> None:
    """Record that a node lacks what has changed since a Unix time of the local clock.

    Without `all_names`, the node must then run `missed_names` for the entries of the directories.
    The node's brick must be stopped, and the other two must run. Raises OSError.
    """
    (third,) = {*volume.hosts} - {volume.node, node}
    with mounted(volume, "changes", volumes.mount_volfile(volume)) as mount, _Errors() as errors:
        for handle, is_directory in _changed(volume, since - _MARGIN_S):
            with errors.deferred(), _unless_on_one_copy(mount):
                # Skip a file whose changes the third copy is marked as lacking; that copy judges
                # the file itself. Another mark could leave every copy marked as outdated, with none
                # to heal from.
                if any(read_mark(handle, third)):
                    continue
                # Open the file by its ID: unlike a path, that survives a rename, and a user cannot
                # redirect it.
                path = mount / ".gfid" / handle.name
                mark = read_mark(handle, node)
                if not is_directory:
                    if not (mark.data and mark.metadata):
                        mark_file(path)
                elif all_names or not (mark.metadata or _mark_metadata(path)):
                    _mark_directory(path, node)


def mark_all_names(volume: Volume, node: NodeName, directories: Iterable[uuid.UUID]) -> None:
    """Let GlusterFS compare each name in these directories with a node's. Raises OSError."""
    with mounted(volume, "names", volumes.mount_volfile(volume)) as mount, _Errors() as errors:
        for directory in directories:
            with errors.deferred():
                _mark_directory(mount / ".gfid" / str(directory), node)


class _Errors:
    """Raises the first error only at the end, so that one file cannot leave the rest unmarked."""

    def __init__(self) -> None:
        self._first: OSError | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_exception: object) -> None:
        if self._first:
            raise self._first

    @contextmanager
    def deferred(self) -> Iterator[None]:
        """Keep the block's OSError for the end, unless its file has just been deleted."""
        try:
            with unless_deleted():
                yield
        except OSError as error:
            self._first = self._first or error


@contextmanager
def _unless_on_one_copy(mount: Path) -> Iterator[None]:
    """Ignore the error for a file that the two running bricks cannot serve together.

    One of them lacks the file if its client crashed while it created or deleted it, so that change
    was never acknowledged. If only the arbiter is current, the stopped brick has the only current
    content, and must not be marked. GlusterFS answers both with ENOTCONN, as if a brick were down.
    Source: `afr_attempt_readsubvol_set` in GlusterFS 10.
    """
    try:
        yield
    except OSError as error:
        if error.errno != errno.ENOTCONN:
            raise
        # Open the root, which fails in the same way only if a brick is down.
        os.scandir(mount).close()


def has_marks(volume: Volume, node: NodeName) -> bool:
    """Return whether the local brick has recorded that a node lacks anything. Raises OSError."""
    handles = volume.directory / "brick/.glusterfs"
    with os.scandir(volume.directory / "indices/xattrop") as index:
        names = (entry.name for entry in index)
        return any(any(read_mark(handles / handle_name(name), node)) for name in names)


def _changed(volume: Volume, since: int) -> Iterator[tuple[Path, bool]]:
    """Yield the handle of each changed file or directory, and whether it is a directory.

    A brick has a hard link for each file, and a symbolic link for each directory, named by its ID.
    """
    for handle in (volume.directory / "brick/.glusterfs").glob("??/??/????????-*"):
        try:
            status = handle.lstat()
            if stat.S_ISLNK(status.st_mode) and status.st_nlink == 1:
                status = handle.stat()
        except OSError:  # It has just been deleted.
            continue
        is_directory = stat.S_ISDIR(status.st_mode)
        if status.st_ctime >= since and (is_directory or stat.S_ISREG(status.st_mode)):
            yield handle, is_directory


def read_mark(handle: Path, node: NodeName) -> Mark:
    """Return what the local brick has recorded that a node lacks; nothing after an error."""
    with suppress(OSError):
        name = MARK_PREFIX + volumes.client_name(node)
        # Follow only a directory's handle. That of a user's symbolic link has a second name.
        is_directory = handle.lstat().st_nlink == 1
        return Mark.decode(os.getxattr(handle, name, follow_symlinks=is_directory))
    return Mark()


def _mark_metadata(path: Path) -> bool:
    """Return False if the copies refuse the write, as they do while they contradict each other."""
    try:
        os.chown(path, -1, -1)
    except OSError:
        return False
    return True


def _mark_directory(path: Path, node: NodeName) -> None:
    os.setxattr(path, "trusted.replace-brick", volumes.client_name(node).encode())


def mark_file(path: Path) -> None:
    """Let the stopped brick miss a write of the data and of the metadata, which changes neither."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
        os.fchown(descriptor, -1, -1)
    finally:
        os.close(descriptor)


@contextmanager
def mounted(volume: Volume, name: str, text: str, *, marks: bool = True) -> Iterator[Path]:
    """Mount the volume file `text` for the block, and yield the mount point. Raises OSError.

    Without `marks`, it is an ordinary client, for which the bricks keep their reserve.
    """
    volfile = volume.run_file(f"{name}.vol")
    mount = volume.run_file(name)
    volfile.write_text(text)
    mount.mkdir(exist_ok=True)
    options = (f"--client-pid={_MARKING_CLIENT}", "--aux-gfid-mount") if marks else ()
    run(volumes.CLIENT, f"--volfile={volfile}", "--log-file=/dev/null", *options, str(mount))
    try:
        yield mount
    finally:
        run("umount", "--lazy", str(mount))


def run(*argv: str) -> str:
    """Run a command and return its output. Raises OSError."""
    result = programs.run(argv, limit_s=Unlimited.LIMITED_ELSEWHERE)
    if result.status:
        raise OSError(f"`{' '.join(argv)}` failed: {result.stderr.strip()}")
    return result.stdout
