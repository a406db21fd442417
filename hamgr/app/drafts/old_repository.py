"""Reads another site's backup repository, and never writes to it.

The functions raise HamgrError or OSError.
"""

import os
import tempfile
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path, PurePosixPath
from typing import Any

from msgspec import structs

from hamgr.adapters.rclone import ObjectStore
from hamgr.adapters.restic import MissingRepository
from hamgr.app.node.repository import (
    FILES,
    SUBDIRECTORY,
    AppRepository,
    database_key,
    require_mounted,
)
from hamgr.app.node.second_repository import SecondRepository
from hamgr.app.secrets import AppError
from hamgr.config.apps.application import Application
from hamgr.config.apps.table import POSTGRESQL, AppBackup
from hamgr.files import make_directory
from hamgr.model.types import SECOND
from hamgr.options.backup import validate
from hamgr.options.convert import convert
from hamgr.options.issues import Issues
from hamgr.options.times import format_time
from hamgr.waiting import wait_while

_UPLOAD_S = 30
_LISTINGS = 10


def backup_settings(access: Mapping[str, Any]) -> AppBackup:
    """Return the validated settings for the keys of a `backup` table."""
    issues = Issues({})
    if backup := convert(AppBackup, dict(access), issues, ("backup",)):
        validate(backup, ("backup",), issues)
    if backup is None or issues.errors:
        raise AppError("\n".join(f"{each.key}: {each.text}" for each in issues.errors))
    return backup


def access_to(repository: str, access: Mapping[str, Any]) -> dict[str, Any]:
    """Return the `backup` table `access`, changed to point to `repository`.

    The S3 settings and credentials are kept, unless `repository` is a local directory.
    """
    if repository.startswith("/"):
        access = {k: v for k, v in access.items() if not k.startswith("s3_") and k != "ca_file"}
    return {**access, "repository": repository}


def silence_s(app: Application) -> float:
    """Return the longest time, in seconds, that a running cluster goes without a backup write.

    The limit holds even while no user is working.
    """
    assert app.backup is not None
    return app.backup.archive_interval / SECOND + _UPLOAD_S


def database_site(app: Application, backup: AppBackup, texts: Mapping[str, str]) -> int:
    """Return the highest `backup.site` with which the database has been saved, or 0.

    `texts` has the content of each secret file that `backup` names, by path.
    """
    stanza = app.database_backup["stanza"]
    if app.product == POSTGRESQL:
        name = f"database/hamgr/{stanza}.site"
        with tempfile.TemporaryDirectory() as directory:
            ObjectStore(backup, texts).copy_objects(ObjectStore.directory(directory), [name])
            file = Path(directory, name)
            sites = [file.read_text(errors="replace")] if file.exists() else []
    else:
        restic = AppRepository(backup, texts).restic
        key = database_key(restic.secrets["encryption_key_file"])
        secrets = {**restic.secrets, "encryption_key_file": key}
        restic = replace(restic, secrets=secrets, subdirectory=f"database/mariadb/{stanza}")
        try:
            sites = [each.value("site") for each in restic.snapshots()]
        except MissingRepository:
            return 0
    return max((int(each) for each in sites if each.isdecimal()), default=0)


def require_matching_files(
    app: Application, backup: AppBackup, texts: Mapping[str, str], at: float | None
) -> None:
    """Raise AppError if the database of the Unix time `at` can be of a later site than the files.

    None selects the latest. A survivor saves its database before its files. If it had missed
    writes, its records refer to files that the former nodes have since changed or deleted (rule
    28.7).
    """
    if not (app.backup and app.saved_directories):
        return
    site = database_site(app, backup, texts)
    # A `backup.site` that the operator has set is recorded only by the database.
    if site <= app.backup.site:
        return
    repository = AppRepository(backup, texts)
    files = repository.part(FILES)
    if not files or repository.files_site >= site:
        return
    # Only the last takeover is known. Another can have happened since the files were saved.
    safe_until = min(site - 1, files[-1].began)
    if at is None or at > safe_until:
        raise AppError(
            f"the cluster that took over at {format_time(site)} has saved its database but no "
            "files, so the former cluster's files may not match the records",
            "if it still runs, use `hamgr app restore --database-only`; otherwise give --to "
            f"{format_time(int(safe_until))} for the former cluster's data, or add "
            "--accept-former-files, and take missing files from `hamgr app restore --copy`",
        )


def require_unused(store: ObjectStore, within_s: float) -> None:
    """Watch `store` for `within_s` seconds, and raise AppError if another site writes to it.

    Listings are compared instead of timestamps, so a wrong clock at either site does no harm.
    """
    before = store.sizes().items()
    if not wait_while(lambda: store.sizes().items() <= before, within_s, within_s / _LISTINGS):
        raise AppError(
            f"a running site still writes to {store}",
            "switch its nodes off, or add --rehearse to only try the recovery",
        )


@dataclass(frozen=True, kw_only=True)
class WorkingCopy:
    """A temporary duplicate of the lost site's backup repository, from which the data is restored.

    An S3 bucket with versioning still has the backups that an intruder has deleted or overwritten.
    restic and pgBackRest cannot read such earlier versions, so they are copied here first.
    """

    source: ObjectStore
    parent: ObjectStore
    """The repository for the new cluster's backups. `source` is copied into the subdirectory `name`
    of this repository. The new backups do not use that subdirectory."""
    name: str

    @property
    def location(self) -> str:
        """The path or URL of the duplicated repository, in the format of `backup.repository`."""
        return f"{str(self.parent).rstrip('/')}/{self.name}"

    def fill(self) -> None:
        """Copy the backups from `source` to `location`, or complete an interrupted attempt."""
        self._require_free_place()
        settings = structs.replace(self.parent.settings, repository=self.location)
        copy = replace(self.parent, settings=settings)
        if not copy.is_bucket:
            require_mounted(str(self.parent))
            make_directory(Path(self.location), 0o755)
        if f"{SUBDIRECTORY}/config" not in self.source.sizes():
            raise AppError(f"{self.source} has no backups", "check the address, and --as-of")
        if self.source.as_of is None:
            SecondRepository(self.source, copy).update()
            return
        self.source.copy_to(copy, f"/{SUBDIRECTORY}/**", "/database/**")
        copy.delete([name for name in copy.sizes() if PurePosixPath(name).parent.name == "locks"])

    def _require_free_place(self) -> None:
        remedy = "give --backup an empty place"
        if _path(self.parent).is_relative_to(_path(self.source)):
            raise AppError(f"{self.parent} is part of the old repository", remedy)
        if any(name.startswith((f"{SUBDIRECTORY}/", "database/")) for name in self.parent.sizes()):
            raise AppError(f"{self.parent} has backups already", remedy)


def _path(store: ObjectStore) -> PurePosixPath:
    return PurePosixPath(str(store) if store.is_bucket else os.path.realpath(str(store)))
