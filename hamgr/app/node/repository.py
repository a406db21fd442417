"""The restic repository of an application's directories and configuration. Only root uses it.

A snapshot's host is the application's identity, and its tags say what it contains. The tag `serial`
numbers the snapshots of each part, so that no clock decides which is the latest. The methods
block, and raise HamgrError or OSError.
"""

import hmac
import math
import os
import pwd
import re
import shutil
import stat
import tempfile
import threading
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import datetime
from functools import cached_property, partial
from itertools import groupby, pairwise
from pathlib import Path

from msgspec import Struct

from hamgr import programs
from hamgr.adapters.restic import MissingRepository, Restic, ResticSnapshot, decoded
from hamgr.app import databases
from hamgr.app.node import hard_links
from hamgr.app.node.progress import ProgressSink, TaskMeter
from hamgr.app.secrets import AppError, AppSecrets, secrets_key, unseal
from hamgr.config.apps.application import Application
from hamgr.config.apps.table import AppBackup
from hamgr.config.schema import Config
from hamgr.files import directory_of, make_directory, sync_directory
from hamgr.model.database.backups import Period
from hamgr.model.retention import ContentCount
from hamgr.model.types import SECOND
from hamgr.options.permissions import unsafe_path
from hamgr.options.times import format_period, format_time
from hamgr.programs import Unlimited

SUBDIRECTORY = "application"
CACHE = Path("/var/cache/hamgr")
FILES = "files"
CONFIGURATION = "configuration"
COUNTS = "counts"
"""The values of the tag `part`. A snapshot of COUNTS has a `ContentCount` in its tag `content`."""
VERIFIED = "verified"
"""A further part, whose tag `snapshot` names a snapshot of a local copy that was still current
after the scan. `restic tag` would need an exclusive lock, which any stale lock denies."""
CONFIGURATION_FILE = "configuration.json"
RESTORE_PREFIX = ".hamgr-restore-"
"""Each restore has such a directory among the shared ones, with the replaced files in `old`."""
RETURNED = "returned"
"""In that directory, the emptied `old` gets this name when the replacement has been undone."""
OPERATION_PREFIX = "operation-"
"""In that directory, an empty file names the operation that has replaced the files."""
_INCLUDES_MAX = 5000
"""restic compares each file with each pattern, so with more it is faster to restore directories."""
_INCLUDE_CHARS_MAX = 1 << 20
"""Half of what Linux allows for a command line by default."""


class SavedConfiguration(Struct, frozen=True, kw_only=True):
    """All that fresh nodes need besides the data. Later versions must be able to read it."""

    app: str
    document: str
    """The text of the revision, which contains the profile."""
    secrets: AppSecrets
    files: dict[str, str]
    """The secrets of fence devices, jobs and the like, by path."""
    version: str
    packages: dict[str, str]
    """The versions of the application, and of the Debian packages that run it."""


@dataclass(frozen=True)
class RestorePoint:
    """The backups that give the directories as they were at one time."""

    target: float
    base: ResticSnapshot | None = None
    """The last snapshot that began before the target; None without saved directories."""
    older: ResticSnapshot | None = None
    """It has the files that were deleted after the target, but before `base` reached them."""
    newer: ResticSnapshot | None = None
    warning: str = ""

    @property
    def saved_at(self) -> float:
        """When the last of the snapshots began, or 0."""
        return last.began if (last := self.newer or self.base) else 0

    @property
    def is_enclosed(self) -> bool:
        """Whether a further backup would add nothing."""
        return self.base is None or self.newer is not None


class _Change(Struct):
    path: str = ""
    modifier: str = ""


class SavedEntry(Struct):
    """A line of `restic ls`. The first one describes the snapshot, and has no path."""

    path: str = ""
    type: str = ""
    size: int = 0
    mode: int = 0
    mtime: datetime | None = None
    ctime: datetime | None = None

    @property
    def unix_mode(self) -> int:
        """The `st_mode` of a file, directory or link. `mode` is Go's `fs.FileMode`."""
        kinds = {"file": stat.S_IFREG, "dir": stat.S_IFDIR, "symlink": stat.S_IFLNK}
        flags = {23: stat.S_ISUID, 22: stat.S_ISGID, 20: stat.S_ISVTX}
        special = sum(flag for bit, flag in flags.items() if self.mode >> bit & 1)
        return kinds.get(self.type, 0) | special | self.mode & 0o777


class _Size(Struct):
    total_file_count: int = 0
    total_size: int = 0


def database_key(passphrase: str) -> str:
    """Return the key of the database's backups, from which its user cannot get the passphrase."""
    return hmac.digest(passphrase.encode(), b"database", "sha256").hex()


def require_mounted(path: str) -> None:
    """Raise AppError unless a repository is a directory outside the root file system."""
    if not os.path.isdir(path):
        raise AppError(f"the repository {path} does not exist", "mount it on all nodes")
    if os.stat(path).st_dev == os.stat("/").st_dev:
        raise AppError(
            f"the repository {path} is on this node's own disk, and would be lost with it",
            "mount the same storage there on all nodes",
        )


def prepare_directory(app: Application) -> None:
    """In a mounted repository, give the database's user a directory of its own."""
    if app.backup is None or not (path := app.backup.repository).startswith("/"):
        return
    require_mounted(path)
    # Refuse a path that another user controls: by replacing a directory with a link, that user
    # could have root write elsewhere.
    if problem := unsafe_path(path):
        raise AppError(f"another user controls the repository: {problem}")
    if app.database_backup:
        user = pwd.getpwnam(databases.product(app).system_user)
        directory = Path(str(app.database_backup["repository"]))
        make_directory(directory, 0o750)
        # Correct the owner: the database's user can have had another ID at a lost site.
        change = ("chown", "-R", "-P", f"{user.pw_uid}:{user.pw_gid}", directory)
        if directory.stat().st_uid != user.pw_uid:
            result = programs.run(change, limit_s=Unlimited.GROWS_WITH_DATA)
            result.check(f"export {path} with no_root_squash")
        sync_directory(directory)


class AppRepository:
    """An application's backups. The list of snapshots is read once, and then kept."""

    def __init__(
        self, backup: AppBackup, texts: Mapping[str, str], app: Application | None = None
    ) -> None:
        """`texts` has the table's files by path. Creating and restoring need `app`."""
        if missing := [path for path in backup.secret_files.values() if path not in texts]:
            raise AppError(f"the nodes have no copy of {missing[0]}", "run `hamgr app configure`")
        secrets = {key: texts[path].strip() for key, path in backup.secret_files.items()}
        cache = CACHE / app.name / "restic" if app else None
        self.restic = Restic(backup, secrets, SUBDIRECTORY, cache)
        self.app = app

    @classmethod
    def open(cls, config: Config, app: Application) -> "AppRepository":
        """Return the repository of an application that has been installed on this node."""
        if app.backup is None:
            raise AppError(f"{app.name} has no backups", "run `hamgr app configure --backup`")
        secrets = unseal(app.state.secrets, secrets_key(config), app.name)
        return cls(app.backup, secrets.copies, app)

    @cached_property
    def snapshots(self) -> list[ResticSnapshot]:
        """All snapshots, oldest first."""
        return self.restic.snapshots()

    def part(self, name: str) -> list[ResticSnapshot]:
        """Return the snapshots of a part in order of writing, without the unverified ones."""
        found = [each for each in self.snapshots if each.value("part") == name]
        if name == FILES:
            verified = {each.value("snapshot") for each in self.part(VERIFIED)}
            found = [each for each in found if not each.value("source") or each.id[:8] in verified]
        return sorted(found, key=_serial)

    def unused_after(self, removed: Collection[str]) -> set[str]:
        """Return the IDs of unverified snapshots, and of verifications that a removal orphans."""
        kept = {each.id[:8] for each in self.part(FILES) if each.id not in removed}
        files = (each for each in self.snapshots if each.value("part") == FILES)
        orphans = {each.id for each in self.part(VERIFIED) if each.value("snapshot") not in kept}
        return orphans | {each.id for each in files if each.id[:8] not in kept}

    def next_serial(self, part: str) -> int:
        """Return the tag `serial` for a new snapshot of a part."""
        return max(map(_serial, self.part(part)), default=0) + 1

    @property
    def saved_at(self) -> float:
        """When the latest backup began, as a Unix time. The repository must have one."""
        return max(each.began for name in (FILES, CONFIGURATION) for each in self.part(name)[-1:])

    def counts(self) -> list[ContentCount]:
        """Return the stored numbers of files, in order of writing."""
        return [decoded(each.value("content"), ContentCount) for each in self.part(COUNTS)]

    def count_files(self, snapshot: str, directories: Collection[str]) -> dict[str, int]:
        """Return how many files that are not empty a snapshot has in one or more directories."""
        counts = dict.fromkeys(directories, 0)
        paths = (f"/{name}" for name in directories)
        for entry in self.entries(snapshot, *paths):
            if entry.type == "file" and entry.size:
                counts[entry.path.split("/")[1]] += 1
        return counts

    @property
    def site(self) -> int:
        """The `StoredApp.site` of the cluster that has last taken over the repository."""
        return max((int(each.value("site") or 0) for each in self.snapshots), default=0)

    def require_owner(self, app: Application, secrets: AppSecrets) -> None:
        """Refuse a repository to which this cluster must neither add nor expire anything."""
        where = self.restic.storage.repository
        if any(each.hostname != secrets.identity for each in self.snapshots if each.value("part")):
            raise AppError(
                f"{where} has the backups of another installation",
                "choose another path, or recover that one with `hamgr init --from-backup`",
            )
        if self.site > app.state.site:
            raise AppError(
                f"another site took over {where} at {format_time(self.site)}",
                "send all users there, or give this site another repository",
            )

    def create(self) -> None:
        """Create the repository unless it exists."""
        try:
            self.snapshots  # noqa: B018
        except MissingRepository:
            assert self.app is not None
            prepare_directory(self.app)
            self.restic.create()

    def configuration(self) -> SavedConfiguration:
        """Return the latest configuration of the site that owns the repository."""
        if not (saved := self.part(CONFIGURATION)):
            raise AppError(f"{self.restic.location} has no configuration", "check the address")
        last = max(reversed(saved), key=lambda each: int(each.value("site") or 0))
        text = self.restic.run("dump", "--no-lock", last.id, f"/{CONFIGURATION_FILE}")
        return decoded(text, SavedConfiguration)

    def periods(self) -> list[Period]:
        """Return the periods in which the files were saved without a pause."""
        groups = groupby(self.part(FILES), lambda each: each.value("since"))
        runs = [[*run] for since, run in groups if since]
        return sorted(Period(int(run[0].began), int(run[-1].began)) for run in runs)

    def version(self, target: float | None) -> str:
        """Return `AppReport.version` at a Unix time, or the latest. It is "" if it was unknown."""
        at = math.inf if target is None else target
        saved = self.part(CONFIGURATION)
        versions = [each.value("version") for each in saved if each.began <= at or each is saved[0]]
        return next(filter(None, reversed(versions)), "")

    def point(self, target: float | None) -> RestorePoint:
        """Return the backups for a Unix time, or the latest ones for None."""
        assert self.app is not None
        at = math.inf if target is None else target
        files = self.part(FILES)
        if not self.app.saved_directories:
            return RestorePoint(at)
        assert self.app.backup is not None
        count = len(files)
        if target is not None:
            count = _written_until(files, target, self.app.backup.files_interval / SECOND)
        if not count:
            known = ", ".join(format_period(each.start, each.end) for each in self.periods())
            raise AppError(
                "no backup has the files of that time", f"recoverable: {known or 'none'}"
            )
        older, base, newer = [None, *files, None][count - 1 : count + 2]
        assert base is not None
        warning = ""
        is_late = _interval_s(files[count : count + 2]) > self.app.backup.files_interval / SECOND
        since = base.value("since")
        if newer and (is_late or not since or since != newer.value("since")):
            gap = format_period(int(base.began), int(newer.began))
            warning = f"no files were saved from {gap}; those that existed only then are missing"
        if sum(each.start < at < each.end for each in self.periods()) > 1:
            warning = "a clock was set back, so that time has occurred twice; check the files"
        return RestorePoint(at, base, older, newer, warning)

    def size(self, point: RestorePoint) -> tuple[int, int]:
        """Return about how many files and bytes a restore writes."""
        if point.base is None:
            return 0, 0
        size = decoded(self.restic.run("stats", "--no-lock", "--json", point.base.id), _Size)
        return size.total_file_count, size.total_size

    def entries(self, snapshot: str, *paths: str) -> Iterator[SavedEntry]:
        """Yield a snapshot's entries, or those below absolute paths."""
        lines = self._lines("ls", "--no-lock", "--json", "--recursive", snapshot, *paths)
        entries = (decoded(line, SavedEntry) for line in lines)
        return (entry for entry in entries if entry.path)

    def _lines(self, *command: str) -> Iterator[str]:
        # The list of a million files has 300 MB, so it is kept out of memory.
        with tempfile.TemporaryFile(dir="/var/tmp") as listing:
            self.restic.run(*command, stdout=listing, timeout_s=None)
            listing.seek(0)
            yield from (line.decode(errors="replace") for line in listing if line.strip())

    def restore(
        self,
        point: RestorePoint,
        target: Path,
        progress: ProgressSink | None = None,
        size: int = 0,
        paths: Sequence[str] = (),
    ) -> None:
        """Create `target`, with each saved directory in it. All belongs to the application's user.

        That user may own the parent. The result also has the files that were deleted shortly before
        the point, or created shortly after it. After a failure, the caller removes `target`.
        `progress` gets the written share of `size` bytes. With `paths` from `covering_paths`, other
        entries can be missing.
        """
        assert self.app is not None
        owner = pwd.getpwnam(self.app.user)
        # Run restic's commands in parallel: each spends half a second on deriving its key.
        with _private_directory(target) as own, ThreadPoolExecutor() as pool:
            if point.base is not None:
                others = [*filter(None, (point.older, point.newer))]
                differences = pool.map(partial(self._differences, paths, point.base), others)
                thread = threading.get_native_id()
                meter = TaskMeter(progress, "bytes")
                with meter.polling(lambda: (_written_by_child(thread), size)):
                    self._add(point, point.base, own, [*map(_pattern, paths)])
                for snapshot, patterns in zip(others, differences, strict=True):
                    if patterns:
                        self._add(point, snapshot, own, patterns)
            for name in self.app.saved_directories:
                (own / name).mkdir(exist_ok=True)
            # Correct the owners, because the user's ID can differ at another site. Change the top
            # directory last, so that the user cannot interfere while root works in it.
            for parent, directories, files in os.walk(own, onerror=_raise):
                for path in (Path(parent, name) for name in (*directories, *files)):
                    if path.lstat()[stat.ST_UID : stat.ST_GID + 1] != (owner.pw_uid, owner.pw_gid):
                        os.lchown(path, owner.pw_uid, owner.pw_gid)
            os.chown(own, owner.pw_uid, owner.pw_gid)

    def _add(
        self, point: RestorePoint, snapshot: ResticSnapshot, target: Path, patterns: list[str]
    ) -> None:
        """Add the files of a snapshot that `target` lacks, or has as they were at another time.

        Without `patterns`, all of its files are considered.
        """

        def is_better(new: float, present: float) -> bool:
            if snapshot is point.older:
                return new <= point.target < present
            return present < new <= point.target

        # Restore into an empty directory: among existing files, restic could write through a link
        # that another snapshot has put there.
        fresh = target / ".hamgr-snapshot"
        fresh.mkdir()
        options = [f"--include={each}" for each in patterns]
        command = ("restore", "--no-lock", "--quiet", f"--target={fresh}", *options, snapshot.id)
        self.restic.run(*command, timeout_s=None)
        hard_links.separate(self.restic, snapshot.id, fresh)
        _merge(fresh, target, is_better)
        shutil.rmtree(fresh)

    def _differences(
        self, paths: Sequence[str], base: ResticSnapshot, other: ResticSnapshot
    ) -> list[str]:
        """Return patterns for the files that `other` has added or changed, or else for `paths`."""
        if not paths:
            lines = self._lines("diff", "--no-lock", "--json", base.id, other.id)
            changes = (decoded(line, _Change) for line in lines)
            changed = (each.path for each in changes if each.modifier not in ("", "-"))
            paths = covering_paths(path[1:] for path in changed if not path.endswith("/"))
        return [*map(_pattern, paths)]


def covering_paths(paths: Iterable[str]) -> list[str]:
    """Return relative paths as they are, or their directories if they are too many for restic."""
    found = set[tuple[str, ...]]()
    depth = None
    chars = 0
    for path in paths:
        parts = tuple(path.split("/")[:depth])
        if parts not in found:
            found.add(parts)
            chars += len("/".join(parts))
        while len(found) > _INCLUDES_MAX or chars > _INCLUDE_CHARS_MAX:
            depth = max(map(len, found)) - 1
            found = {each[:depth] for each in found}
            chars = sum(len("/".join(each)) for each in found)
    return sorted("/".join(each) for each in found)


def _pattern(path: str) -> str:
    # Replace unusual characters with the wildcard "?": a name can contain other wildcards, and
    # bytes that JSON cannot represent.
    return "/" + re.sub(r"(?a)[^\w/.-]", "?", path)


def _written_by_child(thread: int) -> int:
    """Return the bytes that a thread's child process has written (proc(5)). Raises OSError.

    Before version 0.16, restic itself reports no progress of a restore.
    """
    for child in Path(f"/proc/self/task/{thread}/children").read_text().split():
        if written := re.search(r"wchar: (\d+)", Path(f"/proc/{child}/io").read_text()):
            return int(written[1])
    raise ProcessLookupError


def _interval_s(following: list[ResticSnapshot]) -> float:
    """Return the time from a snapshot's beginning to the end of the first of the next two.

    The tag `step` has the seconds since the predecessor began, and `took` how long that one took.
    """
    if not following:
        return 0
    return float(following[0].value("step") or 0) + float(following[-1].value("took") or 0)


def _serial(snapshot: ResticSnapshot) -> int:
    return int(snapshot.value("serial") or 0)


def _written_until(files: list[ResticSnapshot], at: float, interval_s: float) -> int:
    """Return how many of the snapshots, which are in order of writing, began up to a Unix time.

    If a clock was set back, several snapshots seem to be the last before that time. The one in the
    longest period around the time is chosen, because a clock is right for longer than it is wrong.
    """

    def rank(index: int) -> tuple[float, float]:
        base = files[index]
        since = base.value("since")
        period = [each.began for each in files if since and each.value("since") == since]
        period = period or [base.began]
        is_around = at < period[-1] + (interval_s if base is files[-1] else 0)
        return (period[-1] - period[0] if is_around else -1), base.began

    times = [*(int(each.began) for each in files), math.inf]
    candidates = [
        index
        for index, (began, following) in enumerate(pairwise(times))
        if began <= at and not began <= following <= at
    ]
    return max(candidates, key=rank, default=-1) + 1


def _merge(source: Path, target: Path, is_better: Callable[[float, float], bool]) -> None:
    """Move entries without following a link. `is_better` compares two modification times."""
    for name in os.listdir(source):
        new = (source / name).lstat()
        try:
            present = (target / name).lstat()
        except FileNotFoundError:
            os.rename(source / name, target / name)
            continue
        if stat.S_ISDIR(new.st_mode) and stat.S_ISDIR(present.st_mode):
            _merge(source / name, target / name, is_better)
        elif is_better(new.st_mtime, present.st_mtime):
            (shutil.rmtree if stat.S_ISDIR(present.st_mode) else os.unlink)(target / name)
            os.rename(source / name, target / name)


def _raise(error: OSError) -> None:
    raise error


@contextmanager
def _private_directory(path: Path) -> Iterator[Path]:
    """Create a directory, and yield a path to it that the parent's owner cannot redirect."""
    with directory_of(path) as parent:
        os.mkdir(path.name, 0o700, dir_fd=parent)
        descriptor = os.open(path.name, os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=parent)
    try:
        status = os.fstat(descriptor)
        if status.st_uid != os.geteuid() or status.st_mode & 0o077 or os.listdir(descriptor):
            raise AppError(f"{path} does not belong to root", "export it with no_root_squash")
        yield Path(f"/proc/{os.getpid()}/fd/{descriptor}")
    finally:
        os.close(descriptor)
