"""The job that copies an application's backup repository to a second one, object by object.

Usage: python -m hamgr.app.node.second_repository NAME [prove]

A scheduled run only adds objects, and replaces catalogs that it has tested, so that damage to the
first repository does not spread. The restore drill runs the job with `prove` after it has restored
the application from the first repository. The job then compares the contents of both repositories,
and removes from the second what has expired in the first.
"""

import os
import shutil
import sys
import tempfile
from collections.abc import Iterable, Mapping
from enum import Enum, auto
from itertools import accumulate
from pathlib import Path, PurePosixPath

from hamgr.adapters.rclone import ObjectStore
from hamgr.app import databases
from hamgr.app.node.applied import read_application
from hamgr.app.node.catalog_check import CatalogCheck
from hamgr.app.node.progress import show
from hamgr.app.node.repository import SUBDIRECTORY, AppRepository, require_mounted, require_original
from hamgr.app.secrets import AppError
from hamgr.files import sync_directory, sync_tree
from hamgr.model.errors import HamgrError
from hamgr.status.formatting import format_size

PROVE = "prove"
_IDENTITY = f"{SUBDIRECTORY}/config"
"""The object that identifies a repository: restic writes it only once, with a random ID."""
_INCOMING = "hamgr-incoming"
_BATCH_BYTES = 2 << 30
"""Limits the work that an interrupted copy to a directory loses."""
_ATTEMPTS = 3


class _Kind(Enum):
    """The role of an object in a repository. Each kind refers to the kinds listed after it."""

    CATALOG = auto()
    """The small files that pgBackRest and hamgr rewrite. All other objects never change."""
    SNAPSHOT = auto()
    INDEX = auto()
    DATA = auto()


def _kind(name: str) -> _Kind | None:
    """Return the kind of the object `name`, or None if it is temporary or belongs to no backup."""
    path = PurePosixPath(name)
    is_temporary = path.parent.name == "locks" or path.suffix == ".tmp" or "-tmp-" in path.name
    if is_temporary or path.parts[0] not in (SUBDIRECTORY, "database"):
        return None
    if name.startswith("database/hamgr/") or name.endswith((".info", ".info.copy", ".history")):
        return _Kind.CATALOG
    return {"snapshots": _Kind.SNAPSHOT, "index": _Kind.INDEX}.get(path.parent.name, _Kind.DATA)


def _is_unfinished(name: str, sizes: Mapping[str, int]) -> bool:
    """Return whether an object is in a backup that pgBackRest can still resume and rewrite."""
    match name.split("/"):
        case ["database", "backup", stanza, label, _, *_] if label != "backup.history":
            return f"database/backup/{stanza}/{label}/backup.manifest" not in sizes
    return False


def _objects(store: ObjectStore, kind: _Kind) -> dict[str, int]:
    sizes = store.sizes()
    return {
        name: size
        for name, size in sizes.items()
        if _kind(name) is kind and not _is_unfinished(name, sizes)
    }


def _transfer(source: ObjectStore, target: ObjectStore, sizes: Mapping[str, int]) -> None:
    """Copy objects so that each appears completely or not at all. `sizes` has their bytes.

    S3 guarantees that. In a directory, rclone 1.60 writes under the final name, and nothing could
    tell the rest of an interrupted run from an object that damage has enlarged in `source`.
    """
    if target.is_bucket:
        source.copy_objects(target, sizes)
        return
    incoming = Path(str(target), _INCOMING)
    for batch in _batches(sizes):
        if incoming.exists():
            shutil.rmtree(incoming)
        incoming.mkdir()
        source.copy_objects(ObjectStore.directory(incoming), batch)
        sync_tree(incoming)
        arrived = {name: Path(str(target), name) for name in batch if (incoming / name).exists()}
        for name, path in arrived.items():
            path.parent.mkdir(parents=True, exist_ok=True)
            (incoming / name).replace(path)
        for directory in {parent for name in arrived for parent in Path(name).parents}:
            sync_directory(str(target) / directory)
        shutil.rmtree(incoming)


def _batches(sizes: Mapping[str, int]) -> Iterable[list[str]]:
    batches: dict[int, list[str]] = {}
    for name, total in zip(sizes, accumulate(sizes.values()), strict=True):
        batches.setdefault(total // _BATCH_BYTES, []).append(name)
    return batches.values()


class SecondRepository:
    """Keeps the repository `second` equal to `first`, to which backups may be written meanwhile.

    The methods raise HamgrError or OSError.
    """

    def __init__(
        self, first: ObjectStore, second: ObjectStore, check: CatalogCheck | None = None
    ) -> None:
        """Without `check`, the catalogs are copied even if they are damaged."""
        self._check = check
        self._first = first
        self._second = second

    def update(self) -> dict[str, int]:
        """Copy the objects that the second repository lacks.

        Returns the size in bytes of each of the first repository's objects, by path, except for the
        catalogs.
        """
        for _ in range(_ATTEMPTS):
            with tempfile.TemporaryDirectory() as directory:
                copied = self._copy(ObjectStore.directory(directory))
            if copied is not None:
                return copied
        raise AppError(f"backups kept expiring in {self._first} during the copy", "try again")

    def _copy(self, stage: ObjectStore) -> dict[str, int] | None:
        """Make one attempt at `update`. Return None if restic has removed an index meanwhile.

        Objects are listed in the order catalogs, snapshots, indexes, data, and written in the
        reverse order. The second repository thus never has a backup without its data, even after an
        interruption or a concurrent backup. The temporary store `stage` holds the catalogs until
        they are written.
        """
        first = self._first
        second = self._second
        present = second.sizes()
        self._require_same_origin(present)

        def add(objects: Mapping[str, int]) -> None:
            new = {name: size for name, size in objects.items() if name not in present}
            _transfer(first, second, new)

        catalogs = _objects(first, _Kind.CATALOG)
        first.copy_objects(stage, catalogs)
        snapshots = _objects(first, _Kind.SNAPSHOT)
        indexes = _objects(first, _Kind.INDEX)
        data = _objects(first, _Kind.DATA)
        add(data)
        if indexes.keys() - first.sizes().keys():
            return None
        add(indexes)
        if indexes.keys() - second.sizes().keys():
            return None
        add(snapshots)
        if self._check:
            self._check.require_intact(Path(str(stage)), present)
        _transfer(stage, second, stage.sizes())
        return snapshots | indexes | data

    def _require_same_origin(self, present: Mapping[str, int]) -> None:
        if not any(size for name, size in present.items() if _kind(name)):
            _transfer(self._first, self._second, {_IDENTITY: 0})
        if self._first.differences(self._second, [_IDENTITY]):
            raise AppError(
                f"{self._second} is not a copy of {self._first}, or one of them is unreadable",
                "check both, or give an empty place as backup.second_repository",
            )

    def prove(self) -> dict[str, int]:
        """Like `update`, but also compare all contents, and delete what has expired."""
        copied = self.update()
        different = self._first.differences(self._second, copied)
        existing = self._first.sizes().keys()
        if damaged := different & existing:
            raise AppError(
                f"{len(damaged)} objects differ in {self._second}, such as {min(damaged)}",
                "find the damaged repository; an object that you delete here is copied again",
            )
        # Delete the objects that the first repository no longer has. Keep those that vanished
        # during this run: restic may have repacked their data into objects that have not been
        # copied yet.
        expired = self._second.sizes().keys() - existing - copied.keys()
        for kind in _Kind:
            self._second.delete([name for name in expired if _kind(name) is kind])
        return copied


def main(name: str, *arguments: str) -> None:
    """Run the job. The last line of the output is the result. Exit with status 1 on failure."""
    os.nice(10)
    os.umask(0o077)
    try:
        config, app, secrets = read_application(name)
        if app.backup is None or (settings := app.backup.second) is None:
            raise AppError(f"this node knows no second repository of {name}", "try again")
        require_original(settings)
        AppRepository.open(config, app).require_owner(app, secrets)
        second = ObjectStore(settings, secrets.copies)
        if not second.is_bucket:
            require_mounted(settings.repository)
        # Refuse to write if another cluster owns the second repository. A cluster that was
        # recovered from that repository writes its own backups there.
        if _objects(second, _Kind.SNAPSHOT):
            AppRepository(settings, secrets.copies).require_owner(app, secrets)
        user = databases.managed_server(config, app).settings.user
        check = CatalogCheck(user, secrets.copies[app.database_key_file].strip())
        copy = SecondRepository(ObjectStore(app.backup, secrets.copies), second, check)
        sizes = copy.prove() if PROVE in arguments else copy.update()
        show(f"{second} has a copy of {format_size(sum(sizes.values()))}")
    except (HamgrError, OSError) as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main(*sys.argv[1:])
