"""Restores an application's shared files, with as little downtime as possible.

While the application still serves users, the backup is restored to a local disk and compared with
this node's copy of the shared files. The restored files that differ are *staged*: written to a
working directory on the shared file system. Once the application has stopped, a scan finds the
files that have changed since the comparison, and the staged files are renamed into place. The
rollback of an upgrade skips the comparison, and only scans for changes since its snapshot.

Each task can be repeated after an interruption, also on another node, and none uses the database.
The functions raise HamgrError or OSError.
"""

import fcntl
import math
import os
import pwd
import secrets
import shutil
import sqlite3
import stat
import sys
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from functools import cached_property
from itertools import count
from pathlib import Path
from typing import Any

from hamgr.app import tasks
from hamgr.app.node import bulk_fill, shipped
from hamgr.app.node import repository as stored
from hamgr.app.node.applied import RUN_DIR, await_mount
from hamgr.app.node.file_changes import EntryChange, copy_entry, opened_below, remove_entry
from hamgr.app.node.file_comparison import FileComparison
from hamgr.app.node.manifest import scan
from hamgr.app.node.mirror import as_user
from hamgr.app.node.orders import TaskContext
from hamgr.app.node.progress import ProgressSink, TaskMeter, show
from hamgr.app.node.repository import RESTORE_PREFIX, AppRepository, RestorePoint, covering_paths
from hamgr.app.node.restore_directory import PendingScan, PlanHeader, RestoreDirectory
from hamgr.app.secrets import AppError
from hamgr.client import agent, jobs
from hamgr.client.agent import AgentError
from hamgr.config.apps.application import COPIES, FILES_JOB, Application
from hamgr.config.schema import Config
from hamgr.databases.backup.scratch import copy_reserve
from hamgr.drivers.replicated_directory.local_copy import CurrentFiles, OutdatedCopy, current_files
from hamgr.files import make_directory, remove_tree, sync_tree
from hamgr.options.permissions import unsafe_path
from hamgr.options.times import format_time
from hamgr.status.formatting import format_size

CATCH_UP_S = 60.0
"""How long a restore waits for this node's copy of the files to catch up with the other nodes.
After that time it reads through the mount."""


class FilesDoNotFit(AppError):
    """A disk has no room for the restored files. The application's files have not been changed."""


def choose_point(
    config: Config, app: Application, target: float | None, *, accepts_version: bool
) -> tuple[AppRepository, RestorePoint]:
    """Return the repository, and the snapshots that restore the files to the Unix time `target`.

    None selects the latest backup. Unless `accepts_version` is set, raises AppError if the
    application had another version at that time than it has now.
    """
    repository = AppRepository.open(config, app)
    point = repository.point(target)
    if not accepts_version:
        _require_version(app, repository.version(target))
    if target is not None and not point.is_enclosed:
        # The latest backup is older than the target time, so take another now. Otherwise the
        # restore would lack the files uploaded between the two times.
        with suppress(AgentError):
            jobs.run(RUN_DIR, app.group("backup"), FILES_JOB)
            repository = AppRepository.open(config, app)
            point = repository.point(target)
    return repository, repository.with_code_sources(point)


def _require_version(app: Application, saved: str) -> None:
    report = agent.status(RUN_DIR).apps.get(app.name)
    present = report.version if report else ""
    if saved and saved != present:
        raise other_version(saved, present or "an unknown version")


def other_version(saved: str, present: str) -> AppError:
    """Return the error for a backup from the version `saved`, while `present` is installed."""
    return AppError(
        f"the data is from version {saved}, before the change to {present}",
        "install that version, as `hamgr app downgrade` does after an upgrade, or add "
        "--accept-version",
    )


def caveat(point: RestorePoint) -> str:
    """Return a warning about the files that a restore to `point` may lack, or ""."""
    warning = point.warning
    if not point.is_enclosed and point.saved_at < point.target:
        warning = f"files uploaded after {format_time(int(point.saved_at))} can be missing"
    return "; ".join(filter(None, (warning, point.code_warning)))


def restore_files(
    repository: AppRepository,
    point: RestorePoint,
    directory: Path,
    progress: ProgressSink | None = None,
) -> None:
    """Create `directory`, and restore all files of `point` into it.

    Raises FilesDoNotFit if the files would leave too little free space on the disk.
    """
    _, size = repository.size(point)
    _require_room(directory.parent, size, avoids_alert=True)
    repository.restore(point, directory, progress, size)
    app = repository.app
    assert app is not None
    # Fill each directory that has no backup with the files that come with the software. It would
    # otherwise be empty, and could lack a required file such as .htaccess.
    for name in app.profile.directory.keys() - app.saved_directories:
        shipped.fill(app, directory, name)


def _require_room(directory: Path, size: int, *, avoids_alert: bool = False) -> None:
    reserve = copy_reserve(directory, avoids_alert=avoids_alert)
    missing = size + reserve - shutil.disk_usage(directory).free
    if size and missing > 0:
        raise FilesDoNotFit(
            f"the files do not fit into {directory}",
            f"free {format_size(missing)}, for example by deleting the replaced data that `hamgr "
            "doctor` lists",
        )


class StagedFiles:
    """The steps of one restore of the shared files: `stage`, `replace` and, to undo, `put_back`."""

    def __init__(
        self,
        config: Config,
        app: Application,
        files: tasks.FileSelection,
        progress: ProgressSink | None = None,
    ) -> None:
        self._config = config
        self._app = app
        self._files = files
        self._progress = progress
        self._user = pwd.getpwnam(app.user)
        path = Path(app.files, f"{RESTORE_PREFIX}{files.label}")
        self._directory = RestoreDirectory(path, self._user)
        self._damaged = 0

    def stage(self) -> None:
        """Restore the files that differ from the backup into the restore's working directory.

        The live files stay unchanged. If an earlier call has finished, its result is reused.
        """
        if self._app.profile.directory:
            self._plan(is_stopped=bool(self._files.snapshot))
        elif self._app.backup:
            self._choose_point()

    def replace(self, operation_id: str) -> str:
        """Replace the live files with the staged files. The application must be stopped.

        Returns a note for the operator: which files may be missing, and where the replaced files
        are.
        """
        if not self._app.profile.directory:
            self.stage()
            return ""
        self._plan(is_stopped=True)
        self._directory.apply(operation_id, self._progress)
        remove_tree(_lists_directory(self._app), ignore_errors=True)
        header = self._directory.header() or PlanHeader()
        notes = (header.caveat, f"the replaced files are in {self._directory.old}")
        return "; ".join(filter(None, notes))

    def put_back(self) -> None:
        """Move the replaced files back into place, even if `replace` was interrupted."""
        self._directory.undo(self._progress)

    @cached_property
    def _repository(self) -> AppRepository:
        return AppRepository.open(self._config, self._app)

    def _choose_point(self) -> RestorePoint:
        files = self._files
        for snapshot in self._repository.snapshots if files.snapshot else ():
            if snapshot.id.startswith(files.snapshot):
                return RestorePoint.of_snapshot(snapshot)
        _, point = choose_point(
            self._config, self._app, files.target, accepts_version=files.accepts_version
        )
        if files.needs_later_backup and not point.is_enclosed:
            raise AppError(
                "an unfinished command may have replaced only a part of the data",
                f"repeat that, or give a time before {format_time(int(point.saved_at))}",
            )
        return point

    def _plan(self, *, is_stopped: bool) -> None:
        if not self._app.backup:
            raise AppError("hamgr has no backups of the files", "add --database-only to keep them")
        if self._directory.has_begun():
            return
        try:
            self._continue_plan(is_stopped=is_stopped)
        except OutdatedCopy:
            self._continue_plan(is_stopped=is_stopped)

    def _continue_plan(self, *, is_stopped: bool) -> None:
        header = self._directory.header()
        if header and not self._directory.is_prepared():
            header = None
        if header and not header.pending:
            return
        source = current_files(self._app.files, CATCH_UP_S)
        if header and header.pending and self._can_scan(header.pending, source):
            if is_stopped:
                self._complete_plan(header.caveat, header.pending, source)
            return
        point = self._choose_point()
        discard(self._app)
        # Restore only the differing files if this node keeps a local copy of the shared files.
        # Finding them needs a scan while the application is stopped. Without a local copy, as with
        # NFS, that scan is slow, so restore whole directories while the application still runs. The
        # rollback of an upgrade (`snapshot`) always scans, because the application is stopped
        # already.
        if source.is_local or source.obstacle or self._files.snapshot:
            try:
                self._plan_differences(point, source, is_stopped=is_stopped)
                return
            except FilesDoNotFit as error:
                discard(self._app)
                show(f"restoring all files, which is slow, because {error.cause}")
        else:
            show("restoring the files")
        self._plan_whole(point)

    def _can_scan(self, pending: PendingScan, source: CurrentFiles) -> bool:
        lists = _lists_directory(self._app) / pending.lists
        return pending.copy_id == source.copy_id and lists.exists()

    def _plan_whole(self, point: RestorePoint) -> None:
        """Restore all directories into the staging area, and plan to replace each as a whole."""
        names = self._app.profile.directory
        changes = [EntryChange(os.fsencode(name), is_staged=True) for name in names]
        self._directory.prepare(changes)
        restore_files(self._repository, point, self._directory.new, self._progress)
        with as_user(self._user):
            for name in names:
                (self._directory.new / name).mkdir(exist_ok=True)
            sync_tree(self._directory.new)
        self._directory.write_plan(PlanHeader(caveat(point)), changes)

    def _plan_differences(
        self, point: RestorePoint, source: CurrentFiles, *, is_stopped: bool
    ) -> None:
        snapshot = self._files.snapshot
        pending = PendingScan(
            lists=secrets.token_hex(8),
            copy_id=source.copy_id,
            snapshots=(point.base, point.older, point.newer),
            code_sources=point.code_sources,
        )
        with self._comparison(pending, source) as comparison:
            if snapshot and point.base and point == RestorePoint.of_snapshot(point.base):
                comparison.load(self._repository.entries(point.base.id))
                if point.base.value("source") != source.copy_id:
                    comparison.foreign_since = point.base.began
                self._stage_changed(comparison, point)
            else:
                for name in comparison.directories:
                    comparison.doubt(name)
                self._stage_doubtful(comparison, point, [], *self._repository.size(point))
            # Reset the directories that have no backups, such as the sessions. Skip this in the
            # rollback of an upgrade, so that users stay logged in: nobody has been served since the
            # snapshot, so the sessions match the restored database.
            if not snapshot:
                self._stage_unsaved(comparison)
            self._directory.prepare(comparison.changes())
            # If the application is stopped, this comparison is final, so check that this node's
            # copy of the files was up to date throughout. If it is running, no check is needed: the
            # final scan after the stop finds any change that was replicated late.
            if is_stopped:
                source.verify()
            whole = {EntryChange(name, is_staged=True) for name in comparison.directories}
            whole.difference_update(comparison.changes())
            needs_scan = bool(whole) and not is_stopped
            comparison.lists.commit()
            header = PlanHeader(self._with_damage(caveat(point)), pending if needs_scan else None)
            self._directory.write_plan(header, comparison.changes())

    def _note_damage(self, path: bytes) -> None:
        self._damaged += 1
        # Write the file's name only to the log, because it can be confidential.
        sys.stderr.write(f"{os.fsdecode(path)!a} differs from its backup, but has the same time\n")

    def _with_damage(self, note: str) -> str:
        if not self._damaged:
            return note
        warning = (
            f"{self._damaged} of the replaced files differed from the backup although they were "
            "not modified; check which version is damaged: `hamgr app logs` names them"
        )
        return "; ".join(filter(None, (note, warning)))

    def _complete_plan(self, note: str, pending: PendingScan, source: CurrentFiles) -> None:
        target = math.inf if self._files.target is None else self._files.target
        point = RestorePoint(target, *pending.snapshots, code_sources=pending.code_sources)
        self._directory.withdraw_plan()
        with self._comparison(pending, source) as comparison:
            self._stage_changed(comparison, point)
            self._directory.prepare(comparison.changes(only_new=True))
            source.verify()
            self._directory.write_plan(PlanHeader(note), comparison.changes())

    def _stage_changed(self, comparison: FileComparison, point: RestorePoint) -> None:
        show("searching for changed files")
        comparison.scan()
        if paths := covering_paths(map(os.fsdecode, comparison.doubtful())):
            size = sum(comparison.known_bytes(os.fsencode(path)) for path in paths)
            self._stage_doubtful(comparison, point, paths, 0, size)

    def _stage_doubtful(
        self,
        comparison: FileComparison,
        point: RestorePoint,
        paths: list[str],
        entries: int,
        size: int,
    ) -> None:
        """Restore files to a local disk, and stage those that differ from the live files.

        Only `paths` are restored, or everything if that list is empty. `entries` and `size` are the
        expected numbers of files and bytes.
        """
        with _scratch(self._app, size) as scratch:
            show("restoring the files")
            restored = scratch / "files"
            self._repository.restore(point, restored, self._progress, size, paths)
            show("comparing the files")
            with self._counting(entries) as advance:
                comparison.compare(restored, advance)
            self._stage_entries(comparison, restored)

    def _stage_entries(self, comparison: FileComparison, restored: Path) -> None:
        def sources() -> Iterator[tuple[Path, str]]:
            for change in comparison.changes(only_new=True):
                if isinstance(change, EntryChange) and change.is_staged:
                    yield restored / os.fsdecode(change.path), change.staged_name

        entries = 0
        size = 0
        for source, _ in sources():
            for each in _sizes(source):
                entries += 1
                size += each
        _require_room(Path(self._app.files), size)
        show("writing the files that differ")
        with self._directory.opened(b"new") as new, self._counting(entries) as advance:
            for source, name in sources():
                remove_entry(new, name)
                target = self._directory.new / name
                if not bulk_fill.copy_tree(self._app, source, target, self._progress):
                    copy_entry(source, new, name, self._user, advance)
            os.fsync(new)

    def _stage_unsaved(self, comparison: FileComparison) -> None:
        """Replace the directories without backups, such as the sessions, with empty ones.

        A session from before the restore could refer to a different user in the restored database.
        """
        for name in self._app.profile.directory.keys() - self._app.saved_directories:
            shipped.fill(self._app, self._directory.new, name)
            with as_user(self._user):
                (self._directory.new / name).mkdir(exist_ok=True)
            comparison.add(EntryChange(os.fsencode(name), is_staged=True))

    @contextmanager
    def _comparison(self, pending: PendingScan, source: CurrentFiles) -> Iterator[FileComparison]:
        file = _lists_directory(self._app) / pending.lists
        make_directory(file.parent)
        try:
            with (
                self._directory.opened(b"new", creates=True),
                closing(sqlite3.connect(file)) as lists,
            ):
                # By default, a power cut can undo the latest commit. The plan would then refer to
                # empty lists, and the final scan would remove all files as newly added.
                lists.execute("PRAGMA synchronous = EXTRA")
                yield FileComparison(
                    lists=lists,
                    present=source.directory,
                    is_local=source.is_local,
                    directories=[*map(os.fsencode, self._app.saved_directories)],
                    ignored={*map(os.fsencode, self._app.shared_caches)},
                    owner=self._user.pw_uid,
                    on_damage=self._note_damage,
                )
        except sqlite3.Error as error:
            raise AppError(f"cannot use {file}: {error}", "check that disk's free space") from None

    @contextmanager
    def _counting(self, total: int) -> Iterator[Callable[[], None]]:
        meter = TaskMeter(self._progress, "files")
        done = count(1)
        yield lambda: meter.update(next(done), total)
        meter.finish()


def _sizes(path: Path) -> Iterator[int]:
    """Yield the size in bytes of `path` and, for a directory, of every entry below it."""
    status = path.lstat()
    yield status.st_size
    if stat.S_ISDIR(status.st_mode):
        yield from (each.st_size for _, each in scan(path))


def _lists_directory(app: Application) -> Path:
    return stored.CACHE / app.name / "comparison"


def _scratch_directory(app: Application) -> Path:
    parent = app.backup and app.backup.drill_directory
    return Path(parent or COPIES, app.copy_unit("restore").removesuffix(".service"))


@contextmanager
def _scratch(app: Application, size: int) -> Iterator[Path]:
    """Yield an empty local directory with room for `size` bytes, which only root can reach."""
    path = _scratch_directory(app)
    make_directory(path.parent, 0o711)
    if problem := unsafe_path(str(path.parent)):
        raise AppError(f"another user controls {path.parent}: {problem.cause}", problem.remedy)
    remove_tree(path, ignore_errors=True)
    _require_room(path.parent, size)
    path.mkdir(0o700)
    with opened_below(path) as descriptor:
        # Lock the directory while it is in use. The node's periodic setup deletes unlocked
        # directories here, because it assumes that a power cut has left them behind.
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        try:
            yield path
        finally:
            remove_tree(path, ignore_errors=True)


def discard(app: Application) -> None:
    """Delete the staged and temporary files of all restores, but keep the replaced files."""
    for path in Path(app.files).glob(f"{RESTORE_PREFIX}*"):
        RestoreDirectory(path, pwd.getpwnam(app.user)).discard()
    for path in (_lists_directory(app), _scratch_directory(app)):
        remove_tree(path, ignore_errors=True)


def execute(request: tasks.NodeTask[Any], context: TaskContext) -> str | None:
    """Execute one task of a restore. Return a note for the operator for ReplaceFiles, else None."""
    app = context.app
    if isinstance(request, tasks.CompareVersion):
        if app.backup:
            _require_version(app, AppRepository.open(context.config, app).version(request.target))
        return None
    await_mount(app)
    match request:
        case tasks.StageFiles(files=files):
            StagedFiles(context.config, app, files, context.progress).stage()
        case tasks.ReplaceFiles(files=files):
            staged = StagedFiles(context.config, app, files, context.progress)
            return staged.replace(context.operation_id)
        case tasks.ReturnFiles(files=files):
            StagedFiles(context.config, app, files, context.progress).put_back()
        case tasks.DiscardStagedFiles():
            discard(app)
    return None
