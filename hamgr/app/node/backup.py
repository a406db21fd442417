"""The job that saves an application's directories and configuration, and expires old backups.

Usage: python -m hamgr.app.node.backup NAME [create] [allow-empty] [accept-deletion] [--order ID]

The job reads this node's copy of the replicated files directly from the disk. If that copy is out
of date, it reads through the network mount. A file is certain to be saved if it exists throughout
two consecutive snapshots. The other copies must confirm what has changed, so that one node's
disk cannot put a damaged file into the backups.

A *recoverable period* is a series of snapshots without a gap. A pause longer than `files_interval`
counts as a gap, unless the job was merely slow. A slow job takes fewer snapshots, but is never
aborted.
"""

import errno
import hashlib
import math
import os
import re
import sys
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from urllib.parse import quote

from msgspec import DecodeError, Struct, json
from msgspec.structs import replace

from hamgr import __version__, programs
from hamgr.adapters.restic import (
    LockedRepository,
    MissingRepository,
    ResticError,
    ResticSnapshot,
    decoded,
    tag_options,
)
from hamgr.adapters.store import load_configuration
from hamgr.admin.provision import bundle, files
from hamgr.app.node import repository as stored
from hamgr.app.node.applied import await_mount
from hamgr.app.node.backup_output import BackupOutput, BackupSummary
from hamgr.app.node.change_detection import changed_paths, needs_one_scan, prepare_detection
from hamgr.app.node.garbled_names import OriginalNames
from hamgr.app.node.orders import TaskContext, run_order, running_operation
from hamgr.app.node.progress import ProgressSink, TaskMeter, show
from hamgr.app.node.repository import (
    CONFIGURATION,
    CONFIGURATION_FILE,
    COUNTS,
    FILES,
    OPERATION_PREFIX,
    RESTORE_PREFIX,
    RETURNED,
    VERIFIED,
    AppRepository,
    SavedConfiguration,
)
from hamgr.app.node.snapshot_cache import SnapshotCache
from hamgr.app.node.takeover import require_archiving
from hamgr.app.secrets import AppError, AppSecrets, secrets_key, unseal
from hamgr.app.tasks import ORDER_OPTION, BackUpFiles
from hamgr.config.apps import prerequisites
from hamgr.config.apps.application import ALLOW_EMPTY, FILES_JOB, KEY_FILE, REPORT, Application
from hamgr.config.load import parse
from hamgr.config.revisions import split_header
from hamgr.config.schema import Config
from hamgr.drivers.replicated_directory.local_copy import CurrentFiles, OutdatedCopy, current_files
from hamgr.files import is_mount_point, write_file
from hamgr.model import retention
from hamgr.model.database.backups import FILES_INTERVAL_S, RECOVERABLE_FROM, RECOVERABLE_UNTIL
from hamgr.model.errors import HamgrError
from hamgr.model.operation import SITE_RECOVERY
from hamgr.model.retention import ACCEPT_DELETION, FILE_UNIT, ContentCount, Shrinkage
from hamgr.model.types import SECOND
from hamgr.options import restore_points
from hamgr.options.times import format_time
from hamgr.ports import AppReport

CREATE = "create"
"""The argument that lets the job create a missing repository. Scheduled runs never pass it."""

HOUR_S = 3600
REDUNDANT_MAX = 500
"""Redundant snapshots (see `_Growth.redundant`) are removed once there are more than this many,
about once a day. Removing them one by one would lock the repository too often."""
CATCH_UP_S = 30
"""How long a backup waits for this node's copy of the files to catch up with the other nodes. After
that time it reads through the mount, which is far slower."""
_RECOUNT_SHARE = 0.05
"""The files of a directory are counted again only when this fraction of them may have changed,
because counting has to list the whole directory."""
_STAT_S = 30
_REPACK = "--max-repack-size=1G"
"""Limits how much data restic rewrites when it removes snapshots, because the next backup has to
wait until the removal has ended."""
_STATUS_EACH_SECOND = ("env", "RESTIC_PROGRESS_FPS=1")
_OWN_MOUNTS = ("unshare", "--mount", "--propagation=slave")
"""A command prefix that gives restic its own mount namespace. With slave propagation, a file system
that the node unmounts is unmounted there too. Otherwise a running backup would keep its device
busy, and the device could not fail over to another node."""
_WITHOUT_LINKS = 'mount -i -o remount,bind,ro,nosymfollow "$0" && cd "$0" && exec "$@"'
"""A shell script that remounts the mount point $0 with symbolic links disabled, and runs a command
there. Otherwise the application could replace a directory with a link during the backup, and trick
root into reading any file."""
_AS_MOUNT = 'mount -i --bind "$0" "$0" && '
_WITHOUT_TRUSTED = ("setpriv", "--bounding-set=-sys_admin", "--inh-caps=-sys_admin", "--")
"""A command prefix that drops CAP_SYS_ADMIN. This hides GlusterFS's `trusted.*` attributes from
restic, because they must not be restored. restic still runs as root, so that the application's user
cannot read the repository's keys from the process."""


class BackupOptions(Struct, frozen=True, kw_only=True):
    """The job's arguments. A scheduled run has none."""

    creates_repository: bool = False
    allows_empty: bool = False
    accepts_deletion: bool = False
    order_id: str = ""

    @classmethod
    def parse(cls, arguments: Sequence[str]) -> "BackupOptions":
        """Return the options for the words after the application's name. Raises AppError."""
        if len(arguments) == 2 and arguments[0] == ORDER_OPTION:
            return cls(order_id=arguments[1])
        if unknown := {*arguments} - {CREATE, ALLOW_EMPTY, ACCEPT_DELETION}:
            raise AppError(f"this job has no argument {min(unknown)}", "use `hamgr app backup`")
        return cls(
            creates_repository=CREATE in arguments,
            allows_empty=ALLOW_EMPTY in arguments or ACCEPT_DELETION in arguments,
            accepts_deletion=ACCEPT_DELETION in arguments,
        )


class _Error(Struct):
    item: str


class _Growth(Struct):
    """What this node remembers about its recent snapshots from one run of the job to the next.

    Losing this record is harmless: redundant snapshots then stay until they expire.
    """

    last: str = ""
    files: int = 0
    has_only_added: bool = False
    """Whether the snapshot `last` contains every file of the snapshot before it, unchanged."""
    redundant: list[str] = []
    """The short IDs of the snapshots that can be removed before they expire. Of three consecutive
    snapshots, the second is redundant if no file was changed or deleted between the first and the
    third. The third then contains all its files."""
    uncounted: dict[str, int] = {}
    """For each directory, an upper bound on the files added, changed or deleted since its files
    were last counted. restic reports only totals, so each change is charged to every directory. A
    directory is absent if the number is unknown."""
    took_s: float = 0
    """The seconds from the start of the snapshot `last` to the end of that run of the job."""


class AppBackupRun:
    """One run of an application's backup job. The methods raise HamgrError or OSError."""

    def __init__(
        self, app: Application, secrets: AppSecrets, progress: ProgressSink | None = None
    ) -> None:
        assert app.backup is not None
        self._progress = progress
        self._app = app
        self._secrets = secrets
        self._settings = app.backup
        self._repository = AppRepository(app.backup, secrets.copies, app)
        self._restic = self._repository.restic
        self._interval_s = app.backup.files_interval / SECOND
        self._growth_file = stored.CACHE / app.name / "growth.json"
        self._cache = SnapshotCache(self._restic, stored.CACHE / app.name / "snapshots.json")
        self._growth = _Growth()
        with suppress(OSError, DecodeError):
            self._growth = json.decode(self._growth_file.read_bytes(), type=_Growth)

    def save_directories(self, *, users_wait: bool = False) -> str:
        """Take an exact snapshot of the directories, and leave the configuration and expiry alone.

        Returns the snapshot's short ID, or "" if the application has no directories to save. With
        `users_wait`, it fails unless one scan suffices, as it does after an earlier call here.
        """
        self._require_repository()
        lines = [*self._save_files(allows_empty=False, is_exact=True, users_wait=users_wait)]
        # `hamgr status` takes values such as the recoverable period from the output of the job's
        # last run. Print them in this run too, or they would vanish from the status.
        for line in self._with_shrinkage(lines):
            show(line)
        self._cache.store(self._repository.snapshots)
        return self._growth.last if self._app.saved_directories else ""

    def run(self, saved: SavedConfiguration, options: BackupOptions) -> Iterator[str]:
        """Back up the configuration and the files, and then remove the obsolete snapshots.

        Yields the lines of the job's output.
        """
        if options.creates_repository:
            stored.require_original(self._settings)
            self._repository.create()
        self._require_repository()
        if options == BackupOptions() and self._may_be_returned():
            yield from self._with_shrinkage(["the files are saved when the restore has ended"])
            return
        try:
            self._save_configuration(saved)
            restores = self._restores()
            lines = [*self._save_files(allows_empty=options.allows_empty)]
            # Skip the file count if a restore has finished during the snapshot. The snapshot can
            # then mix files from before and after the restore.
            if self._app.saved_directories and restores == self._restores():
                self._save_count(restores, is_accepted=options.accepts_deletion)
        except ResticError:
            # The repository may be full, so try to make room for the next run.
            with suppress(ResticError):
                self.remove_obsolete(
                    time.time(), is_urgent=True, is_accepted=options.accepts_deletion
                )
            raise
        yield from self._with_shrinkage(lines)
        with suppress(LockedRepository):
            self.remove_obsolete(time.time())
        if self._app.saved_directories:
            self._note_duration()
            self._cache.store(self._repository.snapshots)

    def _require_repository(self) -> None:
        stored.require_original(self._settings)
        if snapshots := self._cache.take():
            self._repository.snapshots = snapshots
        try:
            self._repository.require_owner(self._app, self._secrets)
        except MissingRepository as error:
            # Do not create the repository unasked: the path may be an empty mount point, and the
            # backups would then go to this node's own disk.
            raise AppError(
                str(error), "mount it, or run `hamgr app backup` to begin anew"
            ) from None
        if self._repository.snapshots and self._repository.site < self._app.state.site:
            require_archiving(self._app)

    def _may_be_returned(self) -> bool:
        """Return whether a restore has replaced the shared files, and can still be undone.

        A restore can be undone until its operation ends. A snapshot taken before the undo would
        contain files that do not match the database.
        """
        replaced = [*Path(self._app.files).glob(f"{RESTORE_PREFIX}*/old")]
        request = running_operation(self._app.name) if replaced else None
        if request is None:
            return False
        # A site's recovery never puts files back, and waits for the first backup before it ends.
        if request.operation and request.operation.name == SITE_RECOVERY:
            return False
        name = f"{OPERATION_PREFIX}{request.id}"
        return any(os.path.lexists(each.parent / name) for each in replaced)

    def _restores(self) -> tuple[str, ...]:
        """Return the names of the `.hamgr-restore-*` directories whose restores have finished."""
        begun = (each.parent for each in Path(self._app.files).glob(f"{RESTORE_PREFIX}*/old"))
        return tuple(
            sorted(quote(os.fsencode(each.name)) for each in begun if not any(each.glob("new/*")))
        )

    def _save_count(self, restores: tuple[str, ...], *, is_accepted: bool) -> None:
        """Store the latest snapshot's number of files per directory, to detect mass deletions.

        Counting is slow, so a directory keeps its previous count if few files have changed. All
        directories are counted after a restore, and when the operator accepts a deletion.
        """
        last = next(reversed(self._repository.counts()), ContentCount(counts={}))
        is_forced = is_accepted or restores != last.restores
        names = self._app.saved_directories
        uncounted = self._growth.uncounted

        def is_due(name: str) -> bool:
            if is_forced or name not in uncounted or name not in last.counts:
                return True
            changes_min = max(last.counts[name] * _RECOUNT_SHARE, FILE_UNIT.loss_min / 2)
            return uncounted[name] >= changes_min

        due = [name for name in names if is_due(name)]
        if not due:
            return
        counts = {name: last.counts[name] for name in names if name not in due}
        counts |= self._repository.count_files(self._growth.last, due)
        if is_forced or counts != last.counts:
            count = ContentCount(counts=counts, restores=restores, is_accepted=is_accepted)
            content = json.encode(count)
            self._save_content(self._backup(part=COUNTS, content=content.decode()), content)
        self._store_growth(replace(self._growth, uncounted=uncounted | dict.fromkeys(due, 0)))

    def _shrinkage(self) -> Shrinkage | None:
        """Return a large drop in the number of files that still needs attention, or None.

        Directories that have been removed from the profile are ignored.
        """
        names = self._app.saved_directories
        history = (
            replace(each, counts={name: each.counts.get(name, 0) for name in names})
            for each in self._repository.counts()
        )
        return retention.find_shrinkage(history, FILE_UNIT)

    def _with_shrinkage(self, lines: list[str]) -> list[str]:
        if shrinkage := self._shrinkage():
            return [*lines[:-1], shrinkage.job_value, shrinkage.added_to(lines[-1])]
        return lines

    def _backup(self, part: str, **tags: object) -> list[str]:
        serial = self._repository.next_serial(part)
        own = tag_options(site=self._app.state.site, part=part, serial=serial, **tags)
        return ["backup", "--quiet", "--json", f"--host={self._secrets.identity}", *own]

    def _save_configuration(self, saved: SavedConfiguration) -> None:
        content = json.encode(saved, order="sorted")
        checksum = hashlib.sha256(content).hexdigest()
        if checksum in (each.value("sum") for each in self._repository.part(CONFIGURATION)[-1:]):
            return
        command = self._backup(part=CONFIGURATION, sum=checksum, version=saved.version)
        self._save_content([*command, f"--stdin-filename={CONFIGURATION_FILE}"], content)

    def _save_content(self, command: list[str], content: bytes) -> None:
        began = time.time()
        output = self._restic.run(*command, "--stdin", stdin=content)
        self._note_snapshot(command, began, decoded(output.strip().split("\n")[-1], BackupSummary))

    def _note_snapshot(self, command: list[str], began: float, summary: BackupSummary) -> None:
        """Add a new snapshot to the list in memory, so that restic need not list them all again."""
        tags = tuple(each.removeprefix("--tag=") for each in command if each.startswith("--tag="))
        at = datetime.fromtimestamp(began, UTC)
        snapshot = ResticSnapshot(summary.snapshot_id, at, self._secrets.identity, tags)
        self._repository.snapshots.append(snapshot)

    def _save_files(
        self, *, allows_empty: bool, is_exact: bool = False, users_wait: bool = False
    ) -> Iterator[str]:
        app = self._app
        if not app.saved_directories:
            yield "the configuration is saved"
            return
        last = self._last()
        used = self._used_directories()
        if last and not allows_empty:
            # Exempt directories of code, or uninstalling the only plugin would stop all backups.
            data = {name for name in app.saved_directories if not app.profile.directory[name].code}
            for name in data.intersection(last.value("used").split()) - used:
                raise AppError(
                    f"{app.files}/{name} has become empty",
                    "run `hamgr app restore`, or `hamgr app backup --accept-deletion`",
                )
        # Users need not wait for a copy that was already out of date in the preceding backup.
        has_read_mount = last is not None and not last.value("source")
        within_s = 0 if users_wait and has_read_mount else CATCH_UP_S
        result = self._scan(used, within_s, users_wait=users_wait)
        new = self._repository.part(FILES)[-1]
        # Take a second snapshot if the first is not good enough. An operation (`is_exact`) needs
        # an exact snapshot, and the tag `unchecked` means that changes may have been missed. Other
        # runs need a snapshot in a recoverable period. The first snapshot after a gap is in none
        # (it has no tag `since`), and the second starts a new period.
        if new.value("unchecked") if is_exact else not new.value("since"):
            self._scan(used, within_s)
        yield from self._period_values()
        # Report the first snapshot's result. The second scan above would count no new files.
        yield result

    def _period_values(self) -> Iterator[str]:
        series = self._repository.series()[-1]
        first = series[0]
        last = series[-1]
        if last.value("since"):
            yield f"hamgr-value {RECOVERABLE_FROM}={format_time(int(first.began))}"
            yield f"hamgr-value {RECOVERABLE_UNTIL}={format_time(int(last.began))}"
        # Report how long a new file can go without a backup, if that exceeds the configured
        # interval. The worst case is two runs: one run just misses the file, and the next must
        # finish to save it.
        interval_s = 2 * self._growth.took_s
        if interval_s > self._interval_s:
            yield f"hamgr-value {FILES_INTERVAL_S}={math.ceil(interval_s)}"

    def _last(self) -> ResticSnapshot | None:
        return next(reversed(self._repository.part(FILES)), None)

    def _took_s(self, last: ResticSnapshot) -> float:
        """Return the duration in seconds of the backup run that took the snapshot `last`.

        Only the node that took the snapshot knows the exact duration. Other nodes estimate it from
        the snapshot's tag `took`, which is the duration of the preceding run.
        """
        is_own = last.id[:8] == self._growth.last
        return self._growth.took_s if is_own else float(last.value("took") or 0)

    def _note_duration(self) -> None:
        took_s = time.time() - self._repository.part(FILES)[-1].began
        self._store_growth(replace(self._growth, took_s=max(0, took_s)))

    def _period(self, last: ResticSnapshot, began: float) -> str:
        """Return a new snapshot's tag `since`: the Unix time at which its recoverable period began.

        Returns "" if the period has been interrupted since the previous snapshot, `last`. `began`
        is the Unix time at which the job began to prepare the new snapshot.
        """
        # End the period at a takeover, because a restore refuses the times between the snapshots of
        # two clusters (rule 28.7).
        if int(last.value("site") or 0) != self._app.state.site:
            return ""
        # End the period if the last snapshot is too old. Tolerate the wait for the next scheduled
        # run plus the duration of two backups, because a failover can abort one backup.
        needed_s = self._interval_s / 2 + 2 * self._took_s(last)
        if not 0 <= began - last.began < max(self._interval_s, needed_s):
            return ""
        # End the period if a restore has replaced the files since the last snapshot, because files
        # uploaded just before the restore are in no backup. An undone restore counts too: the last
        # snapshot may contain files that the undo has taken away again.
        root = Path(self._app.files)
        replaced = [
            *root.glob(f"{RESTORE_PREFIX}*/old"),
            *root.glob(f"{RESTORE_PREFIX}*/{RETURNED}"),
        ]
        if any(last.began <= each.lstat().st_ctime < began + HOUR_S for each in replaced):
            return ""
        return last.value("since") or str(int(began))

    def _scan(self, used: set[str], within_s: float, *, users_wait: bool = False) -> str:
        """Take a snapshot of the files, and return a message that says how many were saved.

        Waits up to `within_s` seconds for this node's copy of the files to be up to date, and
        otherwise reads through the mount. `used` names the directories that are not empty.
        """
        due_at = time.time()
        source = current_files(self._app.files, within_s)
        if users_wait and not needs_one_scan(self._repository.part(FILES), source):
            raise AppError(
                "the backup would keep users waiting for unchanged files, because it has just "
                "moved to another copy of them",
                "see `hamgr status`, and repeat the command",
            )
        if source.obstacle:
            show(f"reading the files through the mount, because {source.obstacle}")
        top = source.directory
        names = [name for name in self._app.saved_directories if os.path.lexists(top / name)]
        last = self._last()
        detection = prepare_detection(self._repository.part(FILES), source, names)
        began = time.time()
        command = self._backup(
            part=FILES,
            since=self._period(last, due_at) if last else "",
            step=round(began - last.began) if last else 0,
            took=round(self._took_s(last)) if last else 0,
            used=" ".join(sorted(used)),
            source=source.copy_id,
            unchecked=detection.unchecked,
        )
        with BackupOutput(TaskMeter(self._progress, "bytes")) as output:
            self._read(source, [*command, *detection.options], names, output)
            summary = output.summary()
            if source.is_local and not last:
                show("comparing the files with the other copies")
            # restic reports the changes since the parent. If another copy has made a snapshot since
            # then, compare with that one, or a file that this copy has lost meanwhile would not be
            # missed. That reads the list of all files again, but users never wait for it.
            if detection.parent is last:
                changed = output.changed_paths()
            else:
                changed = changed_paths(self._repository, last, summary.snapshot_id)
            self._verify(source, summary.snapshot_id, changed)
        self._note_snapshot(command, began, summary)
        if source.is_local:
            short_id = summary.snapshot_id[:8]
            self._save_content(self._backup(part=VERIFIED, snapshot=short_id), VERIFIED.encode())
        self._note_growth(last if detection.parent is last else None, summary)
        self._note_duration()
        return (
            f"saved {summary.total_files_processed} files, of which "
            f"{summary.files_new + summary.files_changed} are new or changed"
        )

    def _read(
        self, source: CurrentFiles, command: list[str], names: list[str], output: BackupOutput
    ) -> None:
        top = source.directory
        command[command.index("--quiet")] = "-vv"
        command += [f"--exclude={top / path}" for path in self._app.shared_caches]
        script = _AS_MOUNT + _WITHOUT_LINKS if source.is_local else _WITHOUT_LINKS
        confined = (*_OWN_MOUNTS, "sh", "-c", script, str(top), *_WITHOUT_TRUSTED)
        with output.pipe() as stdout:
            self._restic.run(
                *command,
                "--",
                *names,
                prefix=(*_STATUS_EACH_SECOND, *confined),
                stdout=stdout,
                timeout_s=None,
                on_error=partial(_refuse_incomplete, source, time.time()),
            )

    def _verify(self, source: CurrentFiles, snapshot_id: str, changed: Iterable[Path]) -> None:
        """Have the other copies confirm a new snapshot. `changed` has the paths from restic."""
        names = OriginalNames(source.directory)
        try:
            source.verify(path for shown in changed for path in names.paths(shown))
        except OutdatedCopy:
            # The local copy fell behind during the scan, or its disk has damaged a file, so discard
            # the snapshot. A failure to do so is harmless: restores ignore an unverified snapshot,
            # and `remove_obsolete` deletes it later.
            with suppress(ResticError):
                self._restic.run("forget", "--quiet", snapshot_id)
            raise

    def _used_directories(self) -> set[str]:
        """Return the directories that are not empty."""
        mount = self._app.files
        used = set[str]()
        if not is_mount_point(mount):
            raise AppError(f"{mount} is not mounted", "see `hamgr status`")
        if not os.access(mount, os.W_OK):
            raise AppError(f"root could not restore {mount}", "export it with no_root_squash")
        for name in self._app.saved_directories:
            path = f"{mount}/{name}"
            if os.path.islink(path):
                raise AppError(f"{path} is a symbolic link", "replace it with a directory")
            with suppress(FileNotFoundError), os.scandir(path) as entries:
                used.update([name] if next(entries, None) else [])
        return used

    def _note_growth(self, parent: ResticSnapshot | None, new: BackupSummary) -> None:
        old = self._growth
        is_next = parent is not None and parent.id[:8] == old.last
        has_only_added = is_next and (new.files_changed, new.files_unmodified) == (0, old.files)
        existing = {each.id[:8] for each in self._repository.snapshots}
        redundant = [each for each in old.redundant if each in existing]
        redundant += [old.last] if has_only_added and old.has_only_added else []
        uncounted = {}
        if is_next:
            changes = new.files_new + old.files - new.files_unmodified
            uncounted = {name: count + changes for name, count in old.uncounted.items()}
        self._store_growth(
            _Growth(
                last=new.snapshot_id[:8],
                files=new.total_files_processed,
                has_only_added=has_only_added,
                redundant=redundant,
                uncounted=uncounted,
            )
        )

    def _store_growth(self, growth: _Growth) -> None:
        self._growth = growth
        with suppress(OSError):
            write_file(self._growth_file, json.encode(self._growth), durable=False)

    def _expired(self, now: float, days: int) -> list[ResticSnapshot]:
        """Return the snapshots that are older than the retention of `days`, and can be removed.

        Snapshots that a *point* needs are not returned. A point is one of the weekly or monthly
        times that stay restorable after the retention has passed (see `restore_points`).
        """
        repository = self._repository
        start = retention.retention_start((each.began for each in repository.snapshots), now, days)
        files = repository.part(FILES)
        times = [each.began for each in files]
        points = restore_points.kept_points(times, start, self._settings.point_days)
        starts = dict.fromkeys((FILES, CONFIGURATION, COUNTS), start)
        if self._settings.point_days:
            # Keep the saved configurations back to the oldest weekly or monthly restore point. If
            # the file snapshots yield no such point, keep all configurations, because an old
            # database backup may still need one.
            starts[CONFIGURATION] = min(start, *points) if points else -math.inf
            # If a restore point lies less than a day before `start`, keep all snapshots after that
            # point. Removing them could leave a gap too short for `is_expired_between` to detect,
            # so a time in the gap would wrongly appear restorable.
            starts[FILES] = min([start, *(at for at in points if at > start - retention.DAY_S)])
        # Keep two snapshots before each restore point and two after it. A restore uses two before
        # and one after. It needs the fourth only if a snapshot began in the same second as the
        # point.
        kept = {
            each.id
            for index in restore_points.last_before(times, points)
            for each in files[max(0, index - 1) : index + 3]
        }
        expired = []
        for name, since in starts.items():
            part = repository.part(name)
            count = retention.expired_count([each.began for each in part], since, now)
            # Keep one extra snapshot. A restore to the oldest retained time needs two earlier
            # snapshots, and `expired_count` leaves only one.
            if name != COUNTS:
                count = max(0, count - 1)
            expired += [each for each in part[:count] if each.id not in kept]
        return expired

    def remove_obsolete(
        self, now: float, *, is_urgent: bool = False, is_accepted: bool = False
    ) -> None:
        """Remove expired and redundant snapshots, once enough of them have accumulated.

        With `is_urgent`, expired snapshots are removed at once. After a large drop in the number of
        files, nothing expires until the operator accepts the loss (`is_accepted`), because only the
        old snapshots have the lost files.
        """
        saved = self._repository.part(FILES)
        days = self._settings.retention_days
        expired = self._expired(now, days) if is_accepted or not self._shrinkage() else []
        is_due = is_urgent or bool(self._expired(now, days + 1))
        # Select the redundant snapshots to remove. Keep the first and last snapshot of each
        # recoverable period. Also keep one per hour: a restore adds the files of the first snapshot
        # after its target time, and should not add files from many hours later. Keep the
        # successor of an expired snapshot, because it may have the only usable code for a point.
        expired_ids = {each.id for each in expired}
        redundant = [
            each
            for before, each, after in zip(saved, saved[1:], saved[2:], strict=False)
            if each.id[:8] in self._growth.redundant
            and before.id not in expired_ids
            and before.value("since") == after.value("since")
            and before.began // HOUR_S == each.began // HOUR_S
            and not stored.is_expired_between(each, after)
        ]
        if (is_due and expired) or len(redundant) > REDUNDANT_MAX:
            removed = {each.id for each in (*expired, *redundant)}
            self._restic.remove(sorted(removed | self._repository.unused_after(removed)), _REPACK)


def _refuse_incomplete(source: CurrentFiles, began: float, line: str) -> None:
    """Examine a line of restic's errors, and raise AppError if the snapshot would be incomplete.

    An error about a file that has been deleted or created since the scan `began` is ignored.
    """
    if "does not exist, skipping" in line:
        raise AppError("a directory has disappeared during the backup", "check the file system")
    try:
        item = json.decode(line, type=_Error).item
    except DecodeError:
        return
    if re.search(r'"Err":2\b|no such file', line):
        return
    # Check whether the file has been deleted. restic 0.14 omits the cause from some errors.
    try:
        os.lstat(source.directory / item)
    except OSError as error:
        if error.errno == errno.ENOENT and (source.is_local or is_mount_point(source.directory)):
            return
    # restic also fails on a file that is deleted and created again while it reads, or that gains an
    # attribute. The scan could equally have missed a new file, and the next one must read it.
    # A time in the future proves nothing, and would hide the error from the next scans too.
    if began < _birth_time(source.directory / item) <= time.time():
        return
    # Write the file's name only to the log, because it can be confidential. The AppError below
    # appears in `hamgr status`.
    sys.stderr.write(line)
    raise AppError("a file cannot be read", "`hamgr app logs` names it")


def _birth_time(path: Path) -> float:
    """Return the Unix time of a file's creation, or 0 if that is unknown."""
    result = programs.attempt(
        ("stat", "--format=%.9W", "--", path),
        limit_s=_STAT_S,
        environment=programs.CLEAN_ENVIRONMENT,
    )
    return float(result.stdout) if result.ok else 0


def saved_configuration(
    text: str, config: Config, app: Application, secrets: AppSecrets
) -> SavedConfiguration:
    """Collect the configuration, secrets and versions needed to rebuild a lost cluster.

    `text` is the configuration document from which `config` was parsed.
    """
    paths = bundle.shared_files(config).keys() - {*bundle.required_files(config), KEY_FILE}
    paths |= {config.alerts.urls_file} - {""}
    texts = {}
    version = ""
    for path in paths:
        # Skip a secret file that this node cannot read. Such a file need exist only on the nodes
        # that can run the group which uses it.
        with suppress(OSError, UnicodeError):
            texts[path] = Path(path).read_text()
    with suppress(OSError, DecodeError, KeyError):
        version = json.decode(REPORT.read_bytes(), type=dict[str, AppReport])[app.name].version
    software = prerequisites.package_versions(prerequisites.packages(app))
    return SavedConfiguration(
        app=app.name,
        document=text,
        secrets=secrets,
        files=texts,
        version=version,
        packages={"hamgr": __version__, **software},
    )


def _execute(task: BackUpFiles, context: TaskContext) -> str:
    await_mount(context.app)
    run = AppBackupRun(context.app, context.secrets, context.progress)
    return run.save_directories(users_wait=task.users_wait)


def main(name: str, *arguments: str) -> None:
    """Run the job. The last line of the output is the result. Exit with status 1 on failure."""
    try:
        options = BackupOptions.parse(arguments)
        if options.order_id:
            run_order(name, FILES_JOB, options.order_id, _execute)
            return
        text = split_header(load_configuration(Path(files.APPLIED).parent).document).document
        config = parse(text, placeholders=True).config
        app = config.applications.get(name) if config else None
        if config is None or app is None or app.backup is None:
            raise AppError(f"this node has not stored the `backup` table of {name}", "try again")
        secrets = unseal(app.state.secrets, secrets_key(config), name)
        saved = saved_configuration(text, config, app, secrets)
        for line in AppBackupRun(app, secrets).run(saved, options):
            show(line)
    except (HamgrError, OSError) as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main(*sys.argv[1:])
