"""Lists and deletes the directories of a bucket that pgBackRest mistakes for files.

`repo-ls` and `repo-rm` first ask whether their path is an object. Some S3 services, such as
SeaweedFS with versioning, say so of each directory. The archive would then appear to be empty, and
would never expire. All coroutines raise ServerError or OSError.
"""

from configparser import RawConfigParser
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path

from msgspec import Struct, json
from msgspec.structs import replace

from hamgr.adapters import rclone
from hamgr.databases.backup.programs import execute
from hamgr.databases.postgresql.pgbackrest.settings import SECRET_OPTIONS
from hamgr.databases.runtime.system import ServerError
from hamgr.options.backup import BackupSettings


class StoredObject(Struct, rename="pascal"):
    """An entry in the output of `rclone lsjson`. The size is in bytes."""

    path: str
    size: int
    mod_time: datetime


@dataclass(frozen=True)
class Bucket:
    """A repository in S3. Its keys are in `config_file`, the configuration of pgBackRest."""

    settings: BackupSettings
    config_file: Path

    async def names(self, directory: str, *, recurse: bool) -> str:
        """Return the relative paths in a directory, one on each line."""
        return await self._run("lsf", directory, "--dir-slash=false", f"--recursive={recurse}")

    async def objects(self, directory: str, *, recurse: bool) -> list[StoredObject]:
        """Return the files in a directory. Also raises DecodeError."""
        options = ("--files-only", "--use-server-modtime", "--no-mimetype")
        text = await self._run("lsjson", directory, *options, f"--recursive={recurse}")
        return json.decode(text, type=list[StoredObject])

    async def empty(self, directory: str) -> None:
        """Delete all files below a directory."""
        await self._run("delete", directory)

    async def _run(self, command: str, directory: str, *options: str) -> str:
        config = RawConfigParser(delimiters="=")
        config.read(self.config_file)
        secrets = {
            path: config.get("global", SECRET_OPTIONS[key], fallback="")
            for key, path in self.settings.secret_files.items()
        }
        location = f"{self.settings.repository.rstrip('/')}/{directory}"
        store = rclone.ObjectStore(replace(self.settings, repository=location), secrets)
        try:
            with rclone.invocation(command, [store], *options) as (argv, environment):
                return await execute(*argv, environment=environment)
        except rclone.StorageError as error:
            raise ServerError(f"pgBackRest cannot list this bucket, and {error}") from None
