"""The files' part of a restore, and the job of `hamgr app restore` on the primary's node.

Usage: python -m hamgr.app.node.staged_files NAME ACTION LABEL TARGET [accept-version] [enclosed]
    [snapshot=ID]

Each action can be repeated after an interruption. The functions raise AppError and OSError.
"""

import os
import pwd
import shutil
import sys
import time
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from hamgr.app.node import shipped
from hamgr.app.node.database import LocalServer, await_pooler, read_application, show
from hamgr.app.node.mirror import as_user
from hamgr.app.node.repository import RESTORE_PREFIX, AppRepository, RestorePoint
from hamgr.app.secrets import AppError
from hamgr.client import agent, jobs
from hamgr.client.agent import AgentDown, AgentRefused
from hamgr.config.apps.application import DATABASE_PASSWORD, FILES_JOB, Application
from hamgr.config.schema import Config
from hamgr.databases.backup.scratch import copy_reserve
from hamgr.files import directory_of, sync_directory, sync_tree, write_file
from hamgr.options.times import format_time
from hamgr.status.formatting import format_size

RUN_DIR = Path("/run/hamgr")
MOUNT_WAIT_S = 180


def choose_point(
    config: Config, app: Application, target: float | None, *, accepts_version: bool
) -> tuple[AppRepository, RestorePoint]:
    """Return the backups of the files for a Unix time, or the latest. Compare the versions."""
    repository = AppRepository.open(config, app)
    point = repository.point(target)
    if not accepts_version:
        _require_version(app, repository.version(target))
    if target is not None and not point.is_enclosed:
        # Take a backup first: the files that were uploaded just before the target are in none yet.
        with suppress(AgentDown, AgentRefused):
            jobs.run(RUN_DIR, app.group("backup"), FILES_JOB)
            repository = AppRepository.open(config, app)
            point = repository.point(target)
    return repository, point


def _require_version(app: Application, saved: str) -> None:
    report = agent.status(RUN_DIR).apps.get(app.name)
    present = report.version if report else ""
    if saved and saved != present:
        raise AppError(
            f"the data is from version {saved}; install that, or add --accept-version to use it "
            f"with {present or 'an unknown version'}"
        )


def caveat(point: RestorePoint) -> str:
    """Return which files can be missing, or ""."""
    if not point.is_enclosed and point.saved_at < point.target:
        return f"files uploaded after {format_time(int(point.saved_at))} can be missing"
    return point.warning


def restore_files(repository: AppRepository, point: RestorePoint, directory: Path) -> None:
    """Restore into a new directory, if that leaves the reserve free."""
    _, size = repository.size(point)
    missing = size + copy_reserve(directory.parent) - shutil.disk_usage(directory.parent).free
    if missing > 0:
        raise AppError(
            f"the files do not fit into {directory.parent}; free {format_size(missing)}, for "
            "example by deleting the replaced data that `hamgr doctor` lists"
        )
    repository.restore(point, directory)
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
        self._new, self._old, self._note = (self._directory / n for n in ("new", "old", "note"))

    def stage(self, config: Config, target: float | None, options: Collection[str]) -> None:
        """Restore the files beside the present ones, unless that has been done."""
        app = self._app
        if app.profile.directory and self._note.exists():
            return
        if not app.backup and app.profile.directory:
            raise AppError("hamgr has no backups of the files; add --database-only to keep them")
        if not app.backup:
            return
        if app.profile.directory and self._is_unchanged(config, options):
            self.discard()
            with as_user(self._user):
                self._directory.mkdir(0o700, exist_ok=True)
                # Stage an empty directory, with which `replace` keeps all present directories.
                self._new.mkdir()
                write_file(self._note, b"")
            return
        accepts_version = "accept-version" in options
        repository, point = choose_point(config, app, target, accepts_version=accepts_version)
        if "enclosed" in options and not point.is_enclosed:
            raise AppError(
                "an unfinished command may have replaced only the database; repeat that, or give "
                f"a time before {format_time(int(point.saved_at))}"
            )
        if not app.profile.directory:
            return
        self.discard()
        with as_user(self._user):
            self._directory.mkdir(0o700, exist_ok=True)
        show("restoring the files")
        restore_files(repository, point, self._new)
        with as_user(self._user):
            # Replace the directories without backups, such as the sessions, with empty ones: an old
            # session could identify a different user in the restored database.
            for name in app.profile.directory:
                (self._new / name).mkdir(exist_ok=True)
            sync_tree(self._new)
            write_file(self._note, caveat(point).encode())

    def _is_unchanged(self, config: Config, options: Collection[str]) -> bool:
        """Writing all files again can take hours, and would end the users' sessions."""
        values = dict(each.partition("=")[::2] for each in options)
        if snapshot := values.get("snapshot"):
            with suppress(OSError):
                return AppRepository.open(config, self._app).is_unchanged(snapshot, self._root)
        return False

    def replace(self) -> str:
        """Put the staged directories into place. Return what the operator must know."""
        if not self._app.profile.directory:
            return ""
        with as_user(self._user):
            self._old.mkdir(exist_ok=True)
            for name in self._app.profile.directory:
                new = self._new / name
                present = self._root / name
                old = self._old / name
                if os.path.lexists(new):
                    if os.path.lexists(present) and not os.path.lexists(old):
                        present.rename(old)
                    new.rename(present)
            for directory in (self._old, self._new, self._root):
                sync_directory(directory)
            # Join the note into one line: a second line would be read as a value of the job.
            note = " ".join(self._note.read_text(errors="replace").split())
            notes = (note, f"the replaced files are in {self._old}")
        return "; ".join(filter(None, notes))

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


def _await_mount(app: Application) -> None:
    """A node that has just become the primary may not have mounted the files yet."""
    deadline = time.monotonic() + MOUNT_WAIT_S
    while app.profile.directory and not os.path.ismount(app.files):
        if time.monotonic() > deadline:
            raise AppError(f"{app.files} is not mounted; see `hamgr status`")
        time.sleep(1)


def main(name: str, action: str, label: str, target: str, *options: str) -> None:
    """Run `compare`, `stage`, `replace`, `log-in` or `discard`. Exit with status 1 on failure."""
    try:
        config, app, secrets = read_application(name)
        _await_mount(app)
        files = StagedFiles(app, label)
        at = None if target == "latest" else float(target)
        if action == "compare" and app.backup and "accept-version" not in options:
            _require_version(app, AppRepository.open(config, app).version(at))
        if action == "discard":
            files.discard()
        if action in ("stage", "replace"):
            files.stage(config, at, options)
        if action in ("replace", "log-in"):
            notes = files.replace() if action == "replace" else ""
            password = secrets.value(DATABASE_PASSWORD)
            LocalServer(app, config.group[app.group("db")].service[0].settings).set_owner(password)
            await_pooler(app, password)
            show(f"hamgr-value notes={notes}")
    except (AppError, OSError, AgentDown, AgentRefused) as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main(*sys.argv[1:])
