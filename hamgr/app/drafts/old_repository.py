"""Reads the repository of another site, and never writes to it. Raises HamgrError or OSError."""

import os
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path, PurePosixPath
from typing import Any

from msgspec import structs

from hamgr.adapters.rclone import ObjectStore
from hamgr.app.node.repository import SUBDIRECTORY, require_mounted
from hamgr.app.node.second_repository import SecondRepository
from hamgr.app.secrets import AppError
from hamgr.config.apps.application import Application
from hamgr.config.apps.table import AppBackup
from hamgr.files import make_directory
from hamgr.model.types import SECOND
from hamgr.options.backup import validate
from hamgr.options.convert import convert
from hamgr.options.issues import Issues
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
    """Return the keys of a `backup` table for another place with the same credentials."""
    if repository.startswith("/"):
        access = {k: v for k, v in access.items() if not k.startswith("s3_") and k != "ca_file"}
    return {**access, "repository": repository}


def silence_s(app: Application) -> float:
    """Return the seconds within which a running site writes a backup, even without users."""
    assert app.backup is not None
    return app.backup.archive_interval / SECOND + _UPLOAD_S


def require_unused(store: ObjectStore, within_s: float) -> None:
    """Raise AppError if an object appears within that time. This relies on no site's clock."""
    before = store.sizes().items()
    if not wait_while(lambda: store.sizes().items() <= before, within_s, within_s / _LISTINGS):
        raise AppError(
            f"a running site still writes to {store}",
            "switch its nodes off, or add --rehearse to only try the recovery",
        )


@dataclass(frozen=True, kw_only=True)
class WorkingCopy:
    """A copy of the old repository, from which a site is restored.

    It is needed because restic and pgBackRest cannot read the earlier versions of objects.
    """

    source: ObjectStore
    parent: ObjectStore
    """The place of the new backups. The copy is a subdirectory, which those do not use."""
    name: str

    @property
    def location(self) -> str:
        """The copy's value of `backup.repository`."""
        return f"{str(self.parent).rstrip('/')}/{self.name}"

    def fill(self) -> None:
        """Create or complete the copy."""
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
