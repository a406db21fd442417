"""Reads and copies the objects of a backup repository with rclone 1.60 or later.

The objects stay encrypted, so no function needs the passphrase. All block, and raise HamgrError or
OSError. The keys reach rclone through its environment, which other users cannot read.
"""

import os
import shutil
import ssl
import tempfile
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Self

from msgspec import Struct, json

from hamgr import programs
from hamgr.model.errors import HamgrError
from hamgr.options.backup import BackupSettings
from hamgr.options.times import format_time
from hamgr.programs import ProgramResult, Unlimited

PROGRAM = "rclone"
_NO_DIRECTORY = 3
"""An exit status; see "List of exit codes" in rclone(1)."""
_REMEDY = "check the repository's address and keys"
_LISTED = "--files-from-raw=-"


class StorageError(HamgrError):
    """The objects of a repository cannot be read or copied."""


class _Object(Struct, rename="pascal"):
    path: str
    size: int


@dataclass(frozen=True)
class ObjectStore:
    """The directory or the part of a bucket that `settings.repository` names."""

    settings: BackupSettings
    texts: Mapping[str, str] = field(default_factory=dict, repr=False)
    """The contents of the files with the S3 keys, by path."""
    as_of: float | None = None
    """A Unix time by the S3 service's clock. The store then is read-only, and has the objects of
    that time, even if they have since been deleted or overwritten. The bucket needs versioning."""

    def __post_init__(self) -> None:
        if self.as_of is not None and not self.is_bucket:
            raise StorageError(
                f"{self} is a directory, which keeps no earlier versions",
                "mount a snapshot of that storage instead",
            )

    def __str__(self) -> str:
        return self.settings.repository

    @classmethod
    def directory(cls, path: Path | str) -> Self:
        """Return the store for an absolute path."""
        return cls(BackupSettings(repository=str(path)))

    @property
    def is_bucket(self) -> bool:
        """Whether the objects are in S3."""
        return self.settings.url.scheme == "s3"

    @property
    def endpoint(self) -> str:
        """The `HOST[:PORT]` of the S3 service."""
        return self.settings.s3_endpoint or f"s3.{self.settings.s3_region}.amazonaws.com"

    @property
    def access_key(self) -> str:
        """The access key, or "" for the role of an EC2 instance."""
        return self.texts.get(self.settings.s3_key_file, "").strip()

    @property
    def secret_key(self) -> str:
        """The secret of `access_key`."""
        return self.texts.get(self.settings.s3_secret_file, "").strip()

    def sizes(self) -> dict[str, int]:
        """Return the bytes of each object, by relative path."""
        options = ("--recursive", "--files-only", "--no-modtime", "--no-mimetype")
        result = _run("lsjson", [self], *options)
        if result.status == _NO_DIRECTORY:
            raise StorageError(f"{self} does not exist", "create or mount it")
        listed = json.decode(result.check(_REMEDY).stdout, type=list[_Object])
        return {each.path: each.size for each in listed}

    def copy_to(self, target: "ObjectStore", *patterns: str) -> None:
        """Copy all objects, or those that match rclone's patterns, such as "/application/**".

        A repetition continues an interrupted copy. Nothing is deleted.
        """
        filters = (f"--include={each}" for each in patterns)
        _run("copy", [self, target], "--checksum", *filters).check(_REMEDY)

    def copy_objects(self, target: "ObjectStore", paths: Collection[str]) -> None:
        """Copy those of the objects that still exist, and replace any that the target has."""
        if paths:
            _run("copy", [self, target], "--ignore-times", _LISTED, paths=paths).check(_REMEDY)

    def delete(self, paths: Collection[str]) -> None:
        """Delete objects. A bucket with versioning keeps their contents."""
        if paths:
            _run("delete", [self], _LISTED, paths=paths).check(_REMEDY)

    def differences(self, other: "ObjectStore", paths: Collection[str]) -> set[str]:
        """Read objects from both stores, and return the paths that have not proved to be equal."""
        result = _run("check", [self, other], "--download", "--match=-", _LISTED, paths=paths)
        return {*paths} - {*result.stdout.splitlines()}


def _remote_settings(store: ObjectStore) -> dict[str, str]:
    values = {
        "TYPE": "s3",
        "PROVIDER": "Other" if store.settings.s3_endpoint else "AWS",
        "ENDPOINT": f"https://{store.endpoint}",
        "REGION": store.settings.s3_region,
        "ENV_AUTH": "false" if store.access_key else "true",
        "ACCESS_KEY_ID": store.access_key,
        "SECRET_ACCESS_KEY": store.secret_key,
        # rclone would otherwise try to create the bucket, which restricted keys cannot do.
        "NO_CHECK_BUCKET": "true",
    }
    if store.as_of is not None:
        values["VERSION_AT"] = format_time(store.as_of)
    return values


@contextmanager
def _authority_options(stores: list[ObjectStore]) -> Iterator[list[str]]:
    """Combine the certificates, because rclone 1.60 accepts one file for both stores."""
    files = {each.settings.ca_file for each in stores if each.is_bucket}
    if not any(files):
        yield []
        return
    public = ssl.get_default_verify_paths().cafile or os.devnull
    with tempfile.NamedTemporaryFile() as bundle:
        bundle.write(b"\n".join(Path(each or public).read_bytes() for each in files))
        bundle.flush()
        yield [f"--ca-cert={bundle.name}"]


@contextmanager
def invocation(
    command: str, stores: list[ObjectStore], *options: str
) -> Iterator[tuple[list[str], dict[str, str]]]:
    """Yield the arguments and the environment of an rclone command, which run within the block."""
    if shutil.which(PROGRAM, path=programs.PATH) is None:
        raise StorageError("rclone is not installed", "run `apt-get install rclone`")
    environment = {**programs.CLEAN_ENVIRONMENT, "HOME": "/nonexistent"}
    locations = []
    for number, store in enumerate(stores):
        location = str(store).replace("s3://", f"store{number}:", 1)
        # Without the final slash, rclone asks whether the path is an object. Some services say so
        # of a directory, which rclone then lists as empty.
        locations.append(f"{location.rstrip('/')}/")
        for key, value in _remote_settings(store).items():
            environment[f"RCLONE_CONFIG_STORE{number}_{key}"] = value
    common = ("--config=/dev/null", "--quiet", "--fast-list", "--low-level-retries=4")
    with _authority_options(stores) as authority:
        yield [PROGRAM, command, *common, *authority, *options, *locations], environment


def _run(
    command: str, stores: list[ObjectStore], *options: str, paths: Collection[str] = ()
) -> ProgramResult:
    with invocation(command, stores, *options) as (argv, environment):
        return programs.run(
            argv,
            limit_s=Unlimited.GROWS_WITH_DATA,
            input="".join(f"{path}\n" for path in paths),
            environment=environment,
        )
