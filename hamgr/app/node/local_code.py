"""Finds the code that an application has added on this node since the time of a restore.

Backups do not contain the directories of a profile's `writable_code`, so an intruder's code there
would outlast a restore. The application must work without what it has put there, because a failover
leaves that behind too.
"""

import hashlib
import os
import stat
from collections.abc import Container, Iterable, Iterator, Mapping
from pathlib import Path

from hamgr import programs
from hamgr.programs import Unlimited

_QUERY_S = 30.0


def changed_entries(
    directory: Path, user_id: int, since: int, packages: Iterable[str], skipped: Container[str]
) -> Iterator[str]:
    """Yield the names in `directory` at or below which a user's file has changed.

    `since` is a Unix time. It is compared with the time of an inode's change, which the user cannot
    set. A subdirectory counts as a whole, so that no data is separated from the .htaccess file that
    protects it. The paths in `skipped`, and the intact files of the Debian `packages`, never count.
    Raises OSError and ProgramError.
    """
    packaged = _packaged_checksums(packages)
    for path in sorted(directory.iterdir()):
        if str(path) in skipped or _is_intact(path, packaged):
            continue
        search = ("find", str(path), "-uid", str(user_id), "-newerct", f"@{since}")
        result = programs.run((*search, "-printf", "1", "-quit"), limit_s=Unlimited.GROWS_WITH_DATA)
        if result.check().stdout:
            yield path.name


def _packaged_checksums(packages: Iterable[str]) -> dict[Path, str]:
    found = {}
    for package in packages:
        argv = ("dpkg-query", "--control-show", package, "md5sums")
        for line in programs.run(argv, limit_s=_QUERY_S).stdout.splitlines():
            checksum, name = line.split(maxsplit=1)
            found[Path("/", name)] = checksum
    return found


def _is_intact(path: Path, packaged: Mapping[Path, str]) -> bool:
    if path not in packaged or not stat.S_ISREG(path.lstat().st_mode):
        return False
    with open(os.open(path, os.O_NOFOLLOW | os.O_NONBLOCK), "rb") as reader:
        return hashlib.file_digest(reader, "md5").hexdigest() == packaged[path]
