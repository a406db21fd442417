"""The files' part of a restore.

Each task can be repeated after an interruption, and none uses the database. The functions raise
HamgrError or OSError.
"""

import os
import pwd
import shutil
from contextlib import suppress
from pathlib import Path
from typing import Any

from hamgr.app import tasks
from hamgr.app.node import shipped
from hamgr.app.node.applied import RUN_DIR, await_mount
from hamgr.app.node.mirror import as_user
from hamgr.app.node.orders import TaskContext
from hamgr.app.node.progress import ProgressSink, show
from hamgr.app.node.repository import (
    OPERATION_PREFIX,
    RESTORE_PREFIX,
    RETURNED,
    AppRepository,
    RestorePoint,
)
from hamgr.app.secrets import AppError
from hamgr.client import agent, jobs
from hamgr.client.agent import AgentError
from hamgr.config.apps.application import FILES_JOB, Application
from hamgr.config.schema import Config
from hamgr.databases.backup.scratch import copy_reserve
from hamgr.files import directory_of, sync_directory, sync_tree, write_file
from hamgr.options.times import format_time
from hamgr.status.formatting import format_size

_NOTE_CHARS_MAX = 300


def choose_point(
    config: Config, app: Application, target: float | None, *, accepts_version: bool
) -> tuple[AppRepository, RestorePoint]:
    """Return the backups of the files for a Unix time, or the latest. Compare the versions."""
    repository = AppRepository.open(config, app)
    point = repository.point(target)
    if not accepts_version:
        _require_version(app, repository.version(target))
    if target is not None and not point.is_enclosed:
        # No backup follows the target. Take one now, or the restore would lack the files that were
        # uploaded between the last backup and the target.
        with suppress(AgentError):
            jobs.run(RUN_DIR, app.group("backup"), FILES_JOB)
            repository = AppRepository.open(config, app)
            point = repository.point(target)
    return repository, point


def _require_version(app: Application, saved: str) -> None:
    report = agent.status(RUN_DIR).apps.get(app.name)
    present = report.version if report else ""
    if saved and saved != present:
        raise AppError(
            f"the data is from version {saved}",
            "install that, or add --accept-version to use it with "
            f"{present or 'an unknown version'}",
        )


def caveat(point: RestorePoint) -> str:
    """Return which files can be missing, or ""."""
    if not point.is_enclosed and point.saved_at < point.target:
        return f"files uploaded after {format_time(int(point.saved_at))} can be missing"
    return point.warning


def restore_files(
    repository: AppRepository,
    point: RestorePoint,
    directory: Path,
    progress: ProgressSink | None = None,
) -> None:
    """Restore into a new directory, if that leaves the reserve free."""
    _, size = repository.size(point)
    missing = size + copy_reserve(directory.parent) - shutil.disk_usage(directory.parent).free
    if missing > 0:
        raise AppError(
            f"the files do not fit into {directory.parent}",
            f"free {format_size(missing)}, for example by deleting the replaced data that `hamgr "
            "doctor` lists",
        )
    repository.restore(point, directory, progress, size)
    app = repository.app
    assert app is not None
    # Put the shipped files into each directory that has no backups: it starts empty, and may need
    # the .htaccess file of its software.
    for name in app.profile.directory.keys() - app.saved_directories:
        shipped.fill(app, directory, name)


class StagedFiles:
    """The directory of one restore among the shared files.

    It has the restored directories in `new`, and the replaced ones in `old`. The file `note` shows
    that `new` was complete. The application can change all of it, so root acts as its user,
    or follows none of its links.
    """

    def __init__(self, app: Application, label: str) -> None:
        self._app = app
        self._user = pwd.getpwnam(app.user)
        self._root = Path(app.files)
        self._directory = self._root / f"{RESTORE_PREFIX}{label}"
        self._new = self._directory / "new"
        self._old = self._directory / "old"
        self._note = self._directory / "note"

    def stage(self, config: Config, files: tasks.FileSelection, progress: ProgressSink) -> None:
        """Restore the files beside the present ones, unless that has been done."""
        app = self._app
        if app.profile.directory and self._note.exists():
            return
        if not app.backup and app.profile.directory:
            raise AppError("hamgr has no backups of the files", "add --database-only to keep them")
        if not app.backup:
            return
        if app.profile.directory and self._is_unchanged(config, files.snapshot):
            self.discard()
            with as_user(self._user):
                self._directory.mkdir(0o700, exist_ok=True)
                # Stage an empty directory, with which `replace` keeps all present directories.
                self._new.mkdir()
                write_file(self._note, b"")
            return
        repository, point = choose_point(
            config, app, files.target, accepts_version=files.accepts_version
        )
        if files.needs_later_backup and not point.is_enclosed:
            raise AppError(
                "an unfinished command may have replaced only a part of the data",
                f"repeat that, or give a time before {format_time(int(point.saved_at))}",
            )
        if not app.profile.directory:
            return
        self.discard()
        with as_user(self._user):
            self._directory.mkdir(0o700, exist_ok=True)
        show("restoring the files")
        restore_files(repository, point, self._new, progress)
        with as_user(self._user):
            # Replace the directories without backups, such as the sessions, with empty ones: an old
            # session could identify a different user in the restored database.
            for name in app.profile.directory:
                (self._new / name).mkdir(exist_ok=True)
            sync_tree(self._new)
            write_file(self._note, caveat(point).encode())

    def _is_unchanged(self, config: Config, snapshot: str) -> bool:
        """Return whether the present files equal a snapshot, so that they can be kept.

        Writing all files again can take hours, and would end the users' sessions.
        """
        if snapshot:
            with suppress(OSError):
                return AppRepository.open(config, self._app).is_unchanged(snapshot, self._root)
        return False

    def replace(self, operation_id: str) -> str:
        """Put the staged directories into place. Return what the operator must know."""
        if not self._app.profile.directory:
            return ""
        with as_user(self._user):
            (self._directory / f"{OPERATION_PREFIX}{operation_id}").touch()
            self._old.mkdir(exist_ok=True)
            for name in self._app.profile.directory:
                new = self._new / name
                present = self._root / name
                old = self._old / name
                if os.path.lexists(new):
                    if not os.path.lexists(old):
                        # `put_back` recognizes a replaced directory by its entry in `old`, so a
                        # missing directory needs one too.
                        with suppress(FileExistsError):
                            present.mkdir()
                        present.rename(old)
                    new.rename(present)
            for directory in (self._old, self._new, self._root):
                sync_directory(directory)
            # The application can have changed the note, which goes into this node's status.
            with self._note.open(errors="replace") as file:
                note = " ".join(file.read(_NOTE_CHARS_MAX).split())
            notes = (note, f"the replaced files are in {self._old}")
        return "; ".join(filter(None, notes))

    def put_back(self) -> None:
        """Undo all or a part of `replace`. The restored directories are then staged again."""
        with as_user(self._user):
            if not self._old.exists():
                return
            self._new.mkdir(exist_ok=True)
            for name in self._app.profile.directory:
                new = self._new / name
                present = self._root / name
                old = self._old / name
                if os.path.lexists(old):
                    if os.path.lexists(present) and not os.path.lexists(new):
                        present.rename(new)
                    old.rename(present)
            for directory in (self._old, self._new, self._root):
                sync_directory(directory)
            # The backup job takes `old` for a finished restore, which excuses a loss of files.
            self._old.rename(self._directory / RETURNED)
            sync_directory(self._directory)

    def discard(self) -> None:
        """Remove what any restore has staged, and keep what it has replaced."""
        for directory in self._root.glob(f"{RESTORE_PREFIX}*"):
            with as_user(self._user):
                (directory / "note").unlink(missing_ok=True)
            # Remove `new` as root, who owns it until it is complete.
            with directory_of(directory / "new") as parent:
                shutil.rmtree("new", ignore_errors=True, dir_fd=parent)
            with as_user(self._user), suppress(OSError):
                directory.rmdir()


def execute(request: tasks.NodeTask[Any], context: TaskContext) -> str | None:
    """Do the work of one of a restore's requests, and return its result."""
    app = context.app
    if isinstance(request, tasks.CompareVersion):
        if app.backup:
            _require_version(app, AppRepository.open(context.config, app).version(request.target))
        return None
    await_mount(app)
    match request:
        case tasks.StageFiles(files=files):
            StagedFiles(app, files.label).stage(context.config, files, context.progress)
        case tasks.ReplaceFiles(files=files):
            staged = StagedFiles(app, files.label)
            staged.stage(context.config, files, context.progress)
            return staged.replace(context.operation_id)
        case tasks.ReturnFiles(files=files):
            StagedFiles(app, files.label).put_back()
        case tasks.DiscardStagedFiles():
            StagedFiles(app, label="").discard()
    return None
