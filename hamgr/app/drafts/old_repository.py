"""Reads another site's backup repository, and never writes to it.

The functions raise HamgrError or OSError.
"""

import math
import os
import tempfile
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path, PurePosixPath
from typing import Any

from msgspec import structs

from hamgr.adapters.rclone import ObjectStore
from hamgr.adapters.restic import MissingRepository
from hamgr.app.node.repository import SUBDIRECTORY, AppRepository, database_key, require_mounted
from hamgr.app.node.second_repository import SecondRepository
from hamgr.app.secrets import AppError
from hamgr.config.apps.application import Application
from hamgr.config.apps.table import POSTGRESQL, AppBackup
from hamgr.databases.postgresql.pgbackrest.repository import decode_sites, sites_path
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


def database_sites(app: Application, backup: AppBackup, texts: Mapping[str, str]) -> set[int]:
    """Return each `backup.site` other than 0 with which the database has been saved.

    `texts` has the content of each secret file that `backup` names, by path.
    """
    stanza = str(app.database_backup["stanza"])
    if app.product == POSTGRESQL:
        name = f"database/{sites_path(stanza)}"
        with tempfile.TemporaryDirectory() as directory:
            ObjectStore(backup, texts).copy_objects(ObjectStore.directory(directory), [name])
            file = Path(directory, name)
            return decode_sites(file.read_text(errors="replace")) if file.exists() else set()
    restic = AppRepository(backup, texts).restic
    key = database_key(restic.secrets["encryption_key_file"])
    secrets = {**restic.secrets, "encryption_key_file": key}
    restic = replace(restic, secrets=secrets, subdirectory=f"database/mariadb/{stanza}")
    try:
        tags = {each.value("site") for each in restic.snapshots()}
    except MissingRepository:
        return set()
    return {int(each) for each in tags if each.isdecimal()}


def require_matching_files(
    app: Application, backup: AppBackup, texts: Mapping[str, str], at: float | None
) -> None:
    """Raise AppError if the database of the Unix time `at` and the files can be of two sites.

    None selects the latest. A survivor saves its database before its files. If it had missed
    writes, its records refer to files that the former nodes have since changed or deleted (rule
    28.7).
    """
    if not (app.backup and app.saved_directories):
        return
    repository = AppRepository(backup, texts)
    site = repository.files_site(app, at)
    if site is None:
        return
    files = repository.files_by_site()
    # A `backup.site` that the operator has set is recorded only by the database.
    recovered = {each for each in database_sites(app, backup, texts) if each > app.backup.site}
    # PostgreSQL records its site before any files are saved (rule 28.10). MariaDB needs a whole
    # backup for that, and the site can be lost before it ends.
    if at is None and app.product != POSTGRESQL and site > max({*recovered, app.backup.site}):
        raise AppError(
            f"the cluster that took over at {format_time(site)} has saved files but no database, "
            "so they may not match the former cluster's records",
            "give --to with an earlier time, or add --accept-former-files",
        )
    takeover = min((each for each in {*recovered, *files} if each > site), default=None)
    if takeover is None:
        return
    # Neither limit is enough. A former node can save files after the takeover, and the number of a
    # site is later than its takeover if a wrong clock has used the lower numbers.
    safe_until = min(takeover - 1, files[site][-1].began)
    if at is not None and at <= safe_until:
        return
    alternative = "use `hamgr app restore --database-only` if that cluster still runs"
    if resumed := [saved[0].began for each, saved in files.items() if each > site]:
        alternative = f"{format_time(math.ceil(resumed[0]))} for later data"
    raise AppError(
        f"a cluster took over at {format_time(takeover)}, and had saved no files by the time to "
        "restore, so the former cluster's files may not match the records",
        f"give --to {format_time(int(safe_until))} for the former cluster's data, or "
        f"{alternative}; otherwise add --accept-former-files, and take missing files from `hamgr "
        "app restore --copy`",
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
