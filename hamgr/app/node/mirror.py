"""Copies a directory that is in use to an application's shared files.

Unlike rsync, a further pass reads only the source's metadata and the changed files. Examining each
file on a network file system would make users wait for minutes.
"""

import os
import pwd
import shutil
import stat
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from hamgr.app.node.progress import ProgressSink, TaskMeter
from hamgr.app.secrets import AppError
from hamgr.files import directory_of

_RECENT_NS = 2 * 10**9
"""A file that has changed so recently can change again without getting another modification time,
so the next pass copies it again."""


class _Entry(NamedTuple):
    kind: int
    size: int = 0
    modified_ns: int = 0


class Mirror:
    """Makes `target` equal to `source`, which it never changes. At first, `target` must be empty.

    The application controls the contents of both. Root therefore writes as `owner`, and reads only
    the files that it has reached without following another user's link.
    """

    def __init__(self, source: Path, target: Path, owner: pwd.struct_passwd, token: str) -> None:
        """`token` is the same in all attempts of one adoption, and in no other."""
        self._claim = target.with_name(f".{target.name}.copy-{token}")
        self._source = source
        self._target = target
        self._owner = owner
        self._copied: dict[str, _Entry] = {}

    def update(self, *, is_final: bool = False, progress: ProgressSink | None = None) -> None:
        """Copy what has changed. Raises AppError or OSError.

        Unless `is_final` is set, a file that disappears meanwhile is left to the next pass.
        """
        paths = (self._source.resolve(), self._target.resolve())
        # Refuse directories that contain each other: updating the copy would delete originals.
        if Path(os.path.commonpath(paths)) in paths:
            raise AppError(f"{self._source} overlaps its copy {self._target}", "move it elsewhere")
        if not self._copied:
            with as_user(self._owner):
                self._target.mkdir(exist_ok=True)
                if not self._claim.exists() and os.listdir(self._target):
                    raise AppError(f"{self._target} has files that no copy has made", "move them")
                self._claim.touch()
                self._copied = {name: _entry(each) for name, each in scan(self._target)}
        began = time.time_ns()
        found = dict(scan(self._source))
        if not found and any(each.kind == stat.S_IFREG for each in self._copied.values()):
            raise AppError(
                f"{self._source} is empty now", f"mount it, or else empty {self._target}"
            )
        with as_user(self._owner):
            # Go in reverse order, so that a directory is emptied before it is removed.
            for name in sorted(self._copied, reverse=True):
                if name not in found or _entry(found[name]) != self._copied[name]:
                    is_directory = self._copied.pop(name).kind == stat.S_IFDIR
                    with suppress(FileNotFoundError):
                        (shutil.rmtree if is_directory else os.unlink)(self._target / name)
        missing = [each for each in found if each not in self._copied]
        meter = TaskMeter(progress, "files")
        for done, name in enumerate(missing):
            meter.update(done, len(missing))
            with suppress(*() if is_final else [FileNotFoundError]):
                self._copy(name, found[name])
                entry = _entry(found[name])
                is_recent = abs(began - entry.modified_ns) < _RECENT_NS
                self._copied[name] = entry._replace(size=-1) if is_recent else entry
        meter.finish()

    def _copy(self, name: str, status: os.stat_result) -> None:
        source = self._source / name
        target = self._target / name
        if stat.S_ISDIR(status.st_mode):
            with as_user(self._owner):
                target.mkdir(status.st_mode & 0o777 | 0o700, exist_ok=True)
            return
        if stat.S_ISLNK(status.st_mode):
            text = self._link_text(source)
            with as_user(self._owner):
                target.unlink(missing_ok=True)
                target.symlink_to(text)
        else:
            with open(os.open(source, os.O_NOFOLLOW | os.O_NONBLOCK), "rb") as reader:
                if not os.path.samestat(status, os.fstat(reader.fileno())):
                    raise FileNotFoundError(f"{source} has been replaced during the copy")
                # Flush the original. A power cut could otherwise leave it empty, and the next pass
                # would then empty its copy too.
                os.fsync(reader.fileno())
                with as_user(self._owner), open(target, "wb") as writer:
                    os.fchmod(writer.fileno(), status.st_mode & 0o777 | 0o600)
                    shutil.copyfileobj(reader, writer, 1 << 20)
        # Set the modification time last. An interrupted copy then has a different time from its
        # original, so the next pass repeats it.
        with as_user(self._owner):
            os.utime(target, ns=(status.st_atime_ns, status.st_mtime_ns), follow_symlinks=False)

    def _link_text(self, link: Path) -> str:
        path = os.path.realpath(link)
        if Path(path).is_relative_to(self._source.resolve()):
            return os.path.relpath(path, link.parent.resolve())
        # Keep a link to a system file as it is: each node has that file from its packages.
        if path.startswith(("/usr/", "/etc/")):
            return path
        raise AppError(f"{link} leads to {path}, which only this node has", "move the files here")


@contextmanager
def as_user(owner: pwd.struct_passwd) -> Iterator[None]:
    """Access files as another user, whose symbolic links then give no privileges."""
    user = os.geteuid()
    group = os.getegid()
    groups = os.getgroups()
    if not user:
        os.setgroups([])
    os.setegid(owner.pw_gid)
    os.seteuid(owner.pw_uid)
    try:
        yield
    finally:
        os.seteuid(user)
        os.setegid(group)
        if not user:
            os.setgroups(groups)


def _entry(status: os.stat_result) -> _Entry:
    kind = stat.S_IFMT(status.st_mode)
    if kind == stat.S_IFDIR:
        return _Entry(kind)
    return _Entry(kind, status.st_size if kind == stat.S_IFREG else 0, status.st_mtime_ns)


def scan(root: Path) -> Iterator[tuple[str, os.stat_result]]:
    """Yield the files, links and directories by relative path, each directory before its own."""

    def fail(error: OSError) -> None:
        if not (isinstance(error, FileNotFoundError) and root.exists()):
            raise error

    with directory_of(root / "*") as top:
        for parent, directories, others, descriptor in os.fwalk(dir_fd=top, onerror=fail):
            prefix = f"{parent}/".removeprefix("./")
            for name in (*directories, *others):
                with suppress(FileNotFoundError):
                    status = os.lstat(name, dir_fd=descriptor)
                    if stat.S_IFMT(status.st_mode) in (stat.S_IFREG, stat.S_IFDIR, stat.S_IFLNK):
                        yield prefix + name, status
