"""The restic repository of an application's directories and configuration. Only root uses it.

A snapshot's host name field holds `AppSecrets.identity`, which identifies the installation. The tag
`part` says what the snapshot contains, such as the files or the configuration. The tag `serial`
numbers the snapshots of each part, so that a wrong clock cannot change their order. The methods
block, and raise HamgrError or OSError.
"""

import hmac
import math
import os
import pwd
import re
import stat
import tempfile
import threading
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, replace
from datetime import datetime
from functools import cached_property, partial
from itertools import groupby, pairwise
from pathlib import Path

from msgspec import Struct

from hamgr import programs
from hamgr.adapters.repository_hold import require_not_held
from hamgr.adapters.restic import MissingRepository, Restic, ResticSnapshot, decoded
from hamgr.app import databases
from hamgr.app.node import hard_links
from hamgr.app.node.applied import RUN_DIR
from hamgr.app.node.progress import ProgressSink, TaskMeter
from hamgr.app.secrets import AppError, AppSecrets, secrets_key, unseal
from hamgr.config.apps.application import Application
from hamgr.config.apps.table import AppBackup
from hamgr.config.schema import Config
from hamgr.files import directory_of, make_directory, remove_tree, sync_directory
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
"""FILES, CONFIGURATION and COUNTS are values of the tag `part`, which says what a snapshot
contains. A COUNTS snapshot records the number of files per directory, as a `ContentCount` in its
tag `content`."""
VERIFIED = "verified"
"""The value of the tag `part` for a small marker snapshot that confirms a file snapshot.

The marker says that the node's copy of the files was still up to date when the backup ended, and
not outvoted by the others. Its tag `snapshot` has the file snapshot's ID. Tagging the file snapshot
instead would need an exclusive lock on the repository, and would fail whenever a stale lock exists.
"""
CONFIGURATION_FILE = "configuration.json"
RESTORE_PREFIX = ".hamgr-restore-"
"""The name prefix of the working directory that each restore creates next to the shared
directories. Its subdirectory `old` keeps the files that the restore has replaced."""
RETURNED = "returned"
"""The name that the subdirectory `old` of a restore's working directory gets when the restore is
undone."""
OPERATION_PREFIX = "operation-"
"""The name prefix of an empty file in a restore's working directory. The rest of the name is the ID
of the operation that has replaced the files."""
_THINNED_MAX_S = 3 * 3600
"""An upper bound in seconds on the gap that removing redundant snapshots can leave, as one snapshot
per hour is kept. If removed snapshots leave a longer gap, they must have expired."""
_INCLUDES_MAX = 5000
"""The most --include patterns for one restore. restic compares each file with each pattern, so
beyond this number it is faster to restore whole directories."""
_INCLUDE_CHARS_MAX = 1 << 20
"""The limit on the total length of the included paths: half of Linux's default for a command
line."""


class SavedConfiguration(Struct, frozen=True, kw_only=True):
    """Everything that new nodes need to recover a site, apart from its database and shared files.

    Later versions of hamgr must remain able to read this format.
    """

    app: str
    document: str
    """The text of the cluster's configuration, which includes the application's profile."""
    secrets: AppSecrets
    files: dict[str, str]
    """The secrets of fence devices, jobs and the like, by path."""
    version: str
    packages: dict[str, str]
    """The versions of hamgr and of the Debian packages that run the application, by package
    name."""


@dataclass(frozen=True)
class RestorePoint:
    """The snapshots needed to restore the shared directories to the Unix time `target`."""

    target: float
    base: ResticSnapshot | None = None
    """The last snapshot that began before the target time, or None if the application has no
    directories that are backed up."""
    older: ResticSnapshot | None = None
    """The snapshot before `base`. It supplies the files that existed at the target time, but were
    deleted before the scan for `base` reached them."""
    newer: ResticSnapshot | None = None
    warning: str = ""
    code_sources: dict[str, str] | None = None
    """The ID of the snapshot for each directory of code that does not come from `base`.
    `AppRepository.with_code_sources` sets this and `code_warning`."""
    code_warning: str = ""
    """Which directories of code may lack something that they had at the target time."""

    @classmethod
    def of_snapshot(cls, snapshot: ResticSnapshot) -> "RestorePoint":
        """Return the point that restores exactly the contents of one snapshot."""
        return cls(snapshot.began, snapshot, code_sources={})

    def has_code_from(self, snapshot: ResticSnapshot, name: str) -> bool:
        """Return whether `snapshot` supplies the directory of code `name`."""
        assert self.base is not None and self.code_sources is not None
        return self.code_sources.get(name, self.base.id) == snapshot.id

    @property
    def saved_at(self) -> float:
        """The Unix time at which this point's newest snapshot began, or 0 if it has none."""
        return last.began if (last := self.newer or self.base) else 0

    @property
    def is_enclosed(self) -> bool:
        """Whether a snapshot from after the target time exists, or there are no files to restore.

        In both cases, taking another backup now would add nothing to the restore.
        """
        return self.base is None or self.newer is not None


class SavedChange(Struct):
    """A line of `restic diff`. The last one has statistics, and no path."""

    path: str = ""
    """It begins with a slash, and that of a directory ends with one."""
    modifier: str = ""

    @property
    def is_removal(self) -> bool:
        """Whether the later snapshot lacks the entry."""
        return self.modifier == "-"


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
        """`mode`, which restic gives as Go's `fs.FileMode`, converted to a Unix `st_mode`."""
        kinds = {"file": stat.S_IFREG, "dir": stat.S_IFDIR, "symlink": stat.S_IFLNK}
        flags = {23: stat.S_ISUID, 22: stat.S_ISGID, 20: stat.S_ISVTX}
        special = sum(flag for bit, flag in flags.items() if self.mode >> bit & 1)
        return kinds.get(self.type, 0) | special | self.mode & 0o777


class _Size(Struct):
    total_file_count: int = 0
    total_size: int = 0


def database_key(passphrase: str) -> str:
    """Derive the encryption key of the database's backups from the repository's passphrase.

    The database's system user gets this key. The derivation is one-way, so that user cannot learn
    the passphrase.
    """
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


def require_original(backup: AppBackup) -> None:
    """Raise AppError if this machine may be a copy of the repository's owner (rule 28.12)."""
    require_not_held(RUN_DIR, backup.repository, "app", AppError)


def prepare_directory(app: Application) -> None:
    """If the repository is a mounted directory, create a subdirectory for the database's backups.

    The subdirectory belongs to the database's system user.
    """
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
        # Correct the owner. If another cluster wrote these backups, the database's system user may
        # have had a different numeric ID there.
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
        """Set up the access to the repository that `backup` describes.

        `texts` maps the path of each secret file that `backup` names to its content. `app` is
        needed only to create the repository or to restore files.
        """
        if missing := [path for path in backup.secret_files.values() if path not in texts]:
            raise AppError(f"the nodes have no copy of {missing[0]}", "run `hamgr app configure`")
        secrets = {key: texts[path].strip() for key, path in backup.secret_files.items()}
        cache = CACHE / app.name / "restic" if app else None
        self.restic = Restic(backup, secrets, SUBDIRECTORY, cache)
        self.app = app
        self._code_changes: dict[str, dict[str, float]] = {}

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
        """Return the snapshots whose tag `part` is `name`, by site and then in order of writing.

        A snapshot of a node's local copy is omitted unless a VERIFIED marker confirms that the copy
        was up to date.
        """
        found = [each for each in self.snapshots if each.value("part") == name]
        if name == FILES:
            verified = {each.value("snapshot") for each in self.part(VERIFIED)}
            found = [each for each in found if not each.value("source") or each.id[:8] in verified]
        # A former node can finish a backup after a survivor has taken the repository over. That
        # snapshot must not become the latest, or a restore would lack the survivor's files.
        return sorted(found, key=lambda each: (_site(each), _serial(each)))

    def unused_after(self, removed: Collection[str]) -> set[str]:
        """Return the IDs of the snapshots that are useless once those in `removed` are gone.

        These are the file snapshots that are removed or were never verified, and the VERIFIED
        markers that refer to no remaining snapshot.
        """
        kept = {each.id[:8] for each in self.part(FILES) if each.id not in removed}
        files = (each for each in self.snapshots if each.value("part") == FILES)
        orphans = {each.id for each in self.part(VERIFIED) if each.value("snapshot") not in kept}
        return orphans | {each.id for each in files if each.id[:8] not in kept}

    def next_serial(self, part: str) -> int:
        """Return the tag `serial` for a new snapshot of a part."""
        return max(map(_serial, self.part(part)), default=0) + 1

    @property
    def saved_at(self) -> float:
        """The Unix time at which the latest backup began. At least one backup must exist."""
        return max(each.began for name in (FILES, CONFIGURATION) for each in self.part(name)[-1:])

    def counts(self) -> list[ContentCount]:
        """Return the recorded numbers of files per directory, oldest record first."""
        return [decoded(each.value("content"), ContentCount) for each in self.part(COUNTS)]

    def count_files(self, snapshot: str, directories: Collection[str]) -> dict[str, int]:
        """Return the number of non-empty files that a snapshot has in each of `directories`."""
        counts = dict.fromkeys(directories, 0)
        paths = (f"/{name}" for name in directories)
        for entry in self.entries(snapshot, *paths):
            if entry.type == "file" and entry.size:
                counts[entry.path.split("/")[1]] += 1
        return counts

    @property
    def site(self) -> int:
        """The number (`StoredApp.site`) of the cluster that owns the repository.

        A cluster that is recovered from these backups takes them over by writing a higher number.
        """
        return max(map(_site, self.snapshots), default=0)

    def files_by_site(self) -> dict[int, list[ResticSnapshot]]:
        """Return the file snapshots in order of writing, by the number of their cluster."""
        return {site: [*files] for site, files in groupby(self.part(FILES), _site)}

    def files_site(self, app: Application, target: float | None) -> int | None:
        """Return the number of the cluster that has saved `point(target).base`.

        Returns None if no snapshot of the files is that old.
        """
        earlier = self.part(FILES)[: self._count_until(app, target)]
        return _site(earlier[-1]) if earlier else None

    def _count_until(self, app: Application, target: float | None) -> int:
        assert app.backup is not None
        files = self.part(FILES)
        if target is None:
            return len(files)
        return _written_until(files, target, app.backup.files_interval / SECOND)

    def require_owner(self, app: Application, secrets: AppSecrets) -> None:
        """Raise AppError if this cluster must not add or remove snapshots.

        That is the case if the repository has another installation's backups, or if a cluster
        recovered from these backups has taken it over.
        """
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

    def configuration(self, at: float = math.inf) -> SavedConfiguration:
        """Return the saved configuration as of the Unix time `at`, by default the latest.

        If several clusters have saved one, the cluster that owned the repository at `at` wins.
        """
        if not (saved := self.part(CONFIGURATION)):
            raise AppError(f"{self.restic.location} has no configuration", "check the address")
        if not (saved := [each for each in saved if each.began <= at]):
            first = format_time(math.ceil(self.configured_at))
            raise AppError("no backup has the configuration of that time", f"the first is {first}")
        text = self.restic.run("dump", "--no-lock", saved[-1].id, f"/{CONFIGURATION_FILE}")
        return decoded(text, SavedConfiguration)

    @property
    def configured_at(self) -> float:
        """The Unix time of the oldest saved configuration, or 0 without one."""
        return min((each.began for each in self.part(CONFIGURATION)), default=0)

    def series(self) -> list[list[ResticSnapshot]]:
        """Return the file snapshots in order of writing, split into uninterrupted series.

        A new series begins where the backups have paused, and where snapshots have expired.
        """
        files = self.part(FILES)
        found = [files[:1]] if files else []
        for before, each in pairwise(files):
            if before.value("since") != each.value("since") or is_expired_between(before, each):
                found.append([])
            found[-1].append(each)
        return found

    def periods(self) -> list[Period]:
        """Return the periods in which the files were saved without a pause."""
        runs = [run for run in self.series() if run[0].value("since")]
        return sorted(Period(int(run[0].began), int(run[-1].began)) for run in runs)

    def version(self, target: float | None) -> str:
        """Return the version that the application had at a Unix time, or "" if that is unknown.

        If `target` is None, returns the latest saved version.
        """
        at = math.inf if target is None else target
        saved = self.part(CONFIGURATION)
        versions = [each.value("version") for each in saved if each.began <= at or each is saved[0]]
        return next(filter(None, reversed(versions)), "")

    def point(self, target: float | None) -> RestorePoint:
        """Return the snapshots for a restore to the Unix time `target`. None selects the latest."""
        assert self.app is not None
        at = math.inf if target is None else target
        files = self.part(FILES)
        if not self.app.saved_directories:
            return RestorePoint(at)
        assert self.app.backup is not None
        count = self._count_until(self.app, target)
        older, base, newer = [None, None, *files, None][count : count + 3]
        if base and newer and (is_expired_between(base, newer) or _is_jump(files[:count], newer)):
            base = base if int(at) == int(base.began) else None
            newer = base
        if base is None:
            known = ", ".join(format_period(each.start, each.end) for each in self.periods())
            raise AppError(
                "no backup has the files of that time", f"recoverable: {known or 'none'}"
            )
        if older and is_expired_between(older, base):
            older = None
        warning = ""
        is_late = _interval_s(files[count : count + 2]) > self.app.backup.files_interval / SECOND
        since = base.value("since")
        if newer and (is_late or not since or since != newer.value("since")):
            gap = format_period(int(base.began), int(newer.began))
            warning = f"no files were saved from {gap}; those that existed only then are missing"
        if sum(each.start < at < each.end for each in self.periods()) > 1:
            warning = "a clock was set back, so that time has occurred twice; check the files"
        return RestorePoint(at, base, older, newer, warning)

    def with_code_sources(self, point: RestorePoint) -> RestorePoint:
        """Return `point` with a snapshot chosen for each directory of code, unless it has them.

        This lists all code in up to three snapshots, so call it before users have to wait. Raises
        AppError if a directory is only saved with changes from after the target time.
        """
        if point.code_sources is not None:
            return point
        if point.base is None or point.target == math.inf:
            return replace(point, code_sources={})
        sources = {}
        notes = []
        for name in self._code_directories:
            source = self._code_source(point, name)
            if source is not point.base:
                sources[name] = source.id
            is_changed = point.newer and self._changed_at(point.newer, name) > point.target
            if is_changed or source is point.older:
                notes.append(
                    f"{name} has changed after that time, so it returns to its backup of "
                    f"{format_time(int(source.began))}; install again what it lacks"
                )
        return replace(point, code_sources=sources, code_warning="; ".join(notes))

    @property
    def _code_directories(self) -> list[str]:
        assert self.app is not None
        directories = self.app.profile.directory
        return [name for name in self.app.saved_directories if directories[name].code]

    def _code_source(self, point: RestorePoint, name: str) -> ResticSnapshot:
        """Return the one snapshot that supplies the directory of code `name`.

        It is the latest in which nothing there has changed after the target time. A merge would
        run an intruder's later files, or mix two versions of a plugin. Raises AppError.
        """
        base = point.base
        assert base is not None
        if point.newer and (changed := self._changed_at(point.newer, name)) <= point.target:
            return base if changed < base.began else point.newer
        changed = self._changed_at(base, name)
        if changed <= point.target:
            return base
        # The scan for `base` may have reached the directory after the target time.
        older = point.older
        if changed == math.inf:
            return older if older and self._changed_at(older, name) <= point.target else base
        if older:
            # A site ends one scan before it begins the next. A later ctime in `older` is therefore
            # from a wrong clock. It stays in all backups, and must not prevent every restore.
            ended = base.began if _site(older) == _site(base) else math.inf
            if not point.target < self._changed_at(older, name) < ended:
                return older
        following = point.newer.began if point.newer and point.newer is not base else changed
        raise AppError(
            f"the only backup of {name} for that time has code that was changed afterwards",
            "choose an earlier point of `hamgr app backup --list`; if you trust that code, give "
            f"the time {format_time(math.ceil(min(changed, following)))}",
        )

    def _changed_at(self, snapshot: ResticSnapshot, name: str) -> float:
        """Return the latest ctime in a directory of code, or infinity if the snapshot lacks it.

        Unlike an mtime, the application cannot set it. That of a directory also shows a deletion,
        and the arrival of older files by a rename.
        """
        if snapshot.id not in self._code_changes:
            latest: dict[str, float] = {}
            for entry in self.entries(snapshot.id, *(f"/{d}" for d in self._code_directories)):
                top = entry.path.split("/")[1]
                changed = entry.ctime.timestamp() if entry.ctime else math.inf
                latest[top] = max(changed, latest.get(top, 0))
            self._code_changes[snapshot.id] = latest
        return self._code_changes[snapshot.id].get(name, math.inf)

    def size(self, point: RestorePoint) -> tuple[int, int]:
        """Return about how many files and bytes a restore writes."""
        size = self._statistics(point, "restore-size")
        return size.total_file_count, size.total_size

    def stored_bytes(self, point: RestorePoint) -> int:
        """Return the bytes that `point.base` uses in the repository.

        This includes the data that it shares with other snapshots.
        """
        return self._statistics(point, "raw-data").total_size

    def _statistics(self, point: RestorePoint, mode: str) -> _Size:
        if point.base is None:
            return _Size()
        command = ("stats", "--no-lock", "--json", f"--mode={mode}", point.base.id)
        # Set no time limit, because restic reads every directory of the snapshot.
        return decoded(self.restic.run(*command, timeout_s=None), _Size)

    def entries(self, snapshot: str, *paths: str) -> Iterator[SavedEntry]:
        """Yield all entries of a snapshot, or only the entries below the absolute `paths`."""
        lines = self._lines("ls", "--no-lock", "--json", "--recursive", snapshot, *paths)
        entries = (decoded(line, SavedEntry) for line in lines)
        return (entry for entry in entries if entry.path)

    def changes(self, earlier: str, later: str) -> Iterator[SavedChange]:
        """Yield the entries that were added, removed or given another content or type."""
        lines = self._lines("diff", "--no-lock", "--json", earlier, later)
        changes = (decoded(line, SavedChange) for line in lines)
        return (change for change in changes if change.path)

    def _lines(self, *command: str) -> Iterator[str]:
        # Buffer restic's output in a temporary file, and not in memory: the listing of a million
        # files takes 300 MB.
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
        """Create the directory `target`, and restore each saved directory into it as of `point`.

        The result belongs to the application's user. That user cannot redirect root's writes, even
        if it owns the parent of `target`. The snapshots just before and after `point` are merged,
        so the result includes files deleted shortly before the point or created shortly after it.
        Directories of code are never merged. After a failure, the caller must remove `target`.

        `progress` is told how many of the expected `size` bytes have been written. `paths`, a
        result of `covering_paths`, limits the restore to those paths.
        """
        assert self.app is not None
        point = self.with_code_sources(point)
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
                    for name in () if paths else self._code_directories:
                        if point.has_code_from(snapshot, name):
                            patterns.append(_pattern(name))
                    if patterns:
                        self._add(point, snapshot, own, patterns)
            for name in self.app.saved_directories:
                (own / name).mkdir(exist_ok=True)
            # Give all files to the application's user, whose numeric ID may differ from the one in
            # the backup. Change the top directory last, so that the user cannot enter it while root
            # works there.
            for parent, directories, files in os.walk(own, onerror=_raise):
                for path in (Path(parent, name) for name in (*directories, *files)):
                    if path.lstat()[stat.ST_UID : stat.ST_GID + 1] != (owner.pw_uid, owner.pw_gid):
                        os.lchown(path, owner.pw_uid, owner.pw_gid)
            os.chown(own, owner.pw_uid, owner.pw_gid)

    def _add(
        self, point: RestorePoint, snapshot: ResticSnapshot, target: Path, patterns: list[str]
    ) -> None:
        """Merge the files of one snapshot into `target`.

        A file is added if `target` lacks it. If both have the file, the latest version modified by
        the time `point.target` is preferred. `patterns`, unless empty, selects the files to
        consider.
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
        for name in {*self._code_directories}.intersection(os.listdir(fresh)):
            if not point.has_code_from(snapshot, name):
                _remove(fresh / name)
        _merge(fresh, target, is_better)
        remove_tree(fresh)

    def _differences(
        self, paths: Sequence[str], base: ResticSnapshot, other: ResticSnapshot
    ) -> list[str]:
        """Return restic's --include patterns for the files to take from the snapshot `other`.

        They match `paths` if any are given, and otherwise the files that are new or different in
        `other` compared with `base`.
        """
        if not paths:
            changes = self.changes(base.id, other.id)
            changed = (each.path for each in changes if not each.is_removal)
            paths = covering_paths(path[1:] for path in changed if not path.endswith("/"))
        return [*map(_pattern, paths)]


def is_expired_between(earlier: ResticSnapshot, later: ResticSnapshot) -> bool:
    """Return whether snapshots have expired between `earlier` and `later`, which are now adjacent.

    Each snapshot's tag `step` has the seconds since the previous snapshot began. This tells when
    the original predecessor of `later` began. If that was hours away from `earlier`, the snapshots
    in between have expired.
    """
    if 0 <= later.began - earlier.began <= _THINNED_MAX_S:
        return False
    step = later.value("step")
    return bool(step) and abs(later.began - float(step) - earlier.began) > _THINNED_MAX_S


def _is_jump(earlier: Sequence[ResticSnapshot], later: ResticSnapshot) -> bool:
    """Return whether the last snapshot in `earlier` was dated by a clock that was far behind.

    `earlier` is in order of writing, and `later` was written next. For example, snapshots dated 10
    May, 1 May and 11 May suggest a pause from 1 to 11 May. A restore to 5 May must not use the last
    two, because both were really taken after the first.
    """
    start = earlier[-1].began + _THINNED_MAX_S
    return any(start < each.began < later.began for each in earlier)


def covering_paths(paths: Iterable[str]) -> list[str]:
    """Return a list of relative paths that covers `paths` and is short enough for restic.

    If there are too many paths, the deepest are replaced by their parents until the list fits.
    """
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
    # Replace each unusual character with the wildcard "?". restic could take such a character for
    # pattern syntax, or may have garbled it in its JSON output.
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
    """Return the seconds from the start of a snapshot A to the end of the next snapshot, B.

    `following` has the snapshots after A: [B, C], [B], or [], for which the result is 0. B's tag
    `step` is the time between the starts of A and B. C's tag `took` is B's duration. Without C, A's
    duration serves as an estimate.
    """
    if not following:
        return 0
    return float(following[0].value("step") or 0) + float(following[-1].value("took") or 0)


def _site(snapshot: ResticSnapshot) -> int:
    return int(snapshot.value("site") or 0)


def _serial(snapshot: ResticSnapshot) -> int:
    return int(snapshot.value("serial") or 0)


def _written_until(files: list[ResticSnapshot], at: float, interval_s: float) -> int:
    """Return how many of the snapshots `files` had begun by the Unix time `at`.

    `files` is in order of writing. If a clock was set back, `at` fits into several places in that
    list. The place in the longest unbroken series of snapshots (equal tags `since`) is chosen,
    because a clock is usually right for longer than it is wrong.
    """

    def rank(index: int) -> tuple[float, float]:
        base = files[index]
        if any(is_expired_between(base, each) for each in files[index + 1 : index + 2]):
            return -1, base.began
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
    """Move the entries of `source` into `target` recursively, without following links.

    An existing entry is replaced only if `is_better(new, present)` holds for the modification
    times.
    """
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
            _remove(target / name)
            os.rename(source / name, target / name)


def _remove(path: Path) -> None:
    (remove_tree if stat.S_ISDIR(path.lstat().st_mode) else os.unlink)(path)


def _raise(error: OSError) -> None:
    raise error


@contextmanager
def _private_directory(path: Path) -> Iterator[Path]:
    """Create a directory that only root can use, and yield a path to it through /proc.

    That path stays correct even if the parent's owner replaces the directory with a link.
    """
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
