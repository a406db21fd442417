"""Runs pgBackRest. All coroutines raise ServerError or OSError."""

import os
import re
import shutil
import tempfile
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from pathlib import Path

from msgspec import DecodeError, Struct, field, json
from msgspec.structs import replace

from hamgr.adapters.process.worker_server import run_blocking
from hamgr.databases.backup import programs
from hamgr.databases.backup.programs import INFO_TIMEOUT_S, TIMEOUT_S
from hamgr.databases.postgresql.pgbackrest import settings
from hamgr.databases.postgresql.pgbackrest.bucket import Bucket
from hamgr.databases.runtime.backup_tasks import Progress
from hamgr.databases.runtime.system import ServerError, last_lines
from hamgr.options.backup import BackupSettings
from hamgr.options.times import format_time
from hamgr.progress import ProgressEstimator

FILE_BYTES_MAX = 1100 << 20
"""The largest WAL file that PostgreSQL supports, with a margin for its compressed form."""
_INFO_FILES = ("archive.info", "archive.info.copy")

# These are followed by a file and a command.
_TO_FILE = ("sh", "-c", 'exec "$@" >"$0"')
_FROM_FILE = ("sh", "-c", 'exec "$@" <"$0"')

# Exit statuses (src/build/error/error.yaml in pgBackRest).
OTHER_DATABASE = 44
OTHER_CONTENT = 45
WRONG_HOST = 72
_UNDECRYPTABLE = 95

# Status codes of `pgbackrest info`.
_NO_STANZA = (1, 3)
_UNREADABLE = 99

DECOMPRESSORS = {".zst": "zstd -dc", ".gz": "gzip -dc", ".lz4": "lz4 -dc", ".bz2": "bzip2 -dc"}
_CONTROL = re.compile(r"[\x00-\x1f]")
"""With a wrong key or a damaged file, pgBackRest puts random bytes into its JSON, unescaped."""
_ITSELF = "."
"""How `repo-ls` names its argument. Plain output has that name only if the argument is a file."""
_QUIET = ("--log-level-console=off", "--log-level-stderr=error")


class PgbackrestError(ServerError):
    """A program has failed."""

    def __init__(self, output: str, status: int) -> None:
        super().__init__(first_error(output))
        self.output = output
        self.status = status


class TakenOverError(ServerError):
    """A cluster that was recovered from the repository owns it now."""


execute = partial(programs.execute, error=PgbackrestError)


def _size_limit(directory: Path) -> tuple[str, ...]:
    """Return a prefix with which a command cannot fill a directory. A change of role needs room."""
    blocks = min(FILE_BYTES_MAX, shutil.disk_usage(directory).free * 3 // 4) // 512
    return "sh", "-c", 'trap "" XFSZ; ulimit -f "$0" && exec "$@"', str(blocks)


def first_error(output: str) -> str:
    """Return the first error of pgBackRest or PostgreSQL as one line. Later ones result from it."""
    match = re.search(r"(?:ERROR|FATAL|PANIC): +(?:\[\d+\]: )?(.*(?:\n +\S.*)?)", output)
    return _readable(match[1] if match else last_lines(output))


def damaged_backup(label: str) -> str:
    """Return the message about a backup that cannot be restored."""
    remedy = "choose an earlier one with --backup, and take a full backup"
    return f"backup {label} is damaged or unreadable; {remedy}"


def _readable(error: str) -> str:
    if re.search("(?s)info file.*(CryptoError|FormatError)", error):
        return "the repository cannot be decrypted, or is damaged; check backup.encryption_key_file"
    if match := re.search(r"load backup manifest file '\S*/(\S+)/backup.manifest'", error):
        return damaged_backup(match[1])
    return " ".join(_CONTROL.sub(" ", error).split())[:400]


def percentage(activity: str, progress: Progress, total_bytes: int = 0) -> Callable[[str], None]:
    """Return an `on_line` that reports how far a backup or a restore has come.

    pgBackRest logs only a percentage, so an amount is reported only if `total_bytes` is given.
    """
    estimator = ProgressEstimator("bytes")

    def on_line(line: str) -> None:
        if match := re.search(r"B, (\d+(?:\.\d+)?)%\)", line):
            percent = float(match[1])
            done = int(total_bytes * percent / 100)
            measured = estimator.update(done, total_bytes) if total_bytes else None
            progress(f"{activity}: {int(percent) // 5 * 5}%", measured)

    return on_line


class _Span(Struct):
    start: str | None = None
    stop: str | None = None


class _Times(Struct):
    start: int
    stop: int


class _Stored(Struct):
    delta: int


class _Sizes(Struct):
    size: int
    repository: _Stored


class _Database(Struct):
    id: int
    system: int = field(name="system-id", default=0)
    version: str = ""


class _Tablespace(Struct):
    oid: int
    destination: str


class _Status(Struct):
    code: int
    message: str


class _Repository(Struct):
    status: _Status


class BackupInfo(Struct):
    """A backup in the output of `pgbackrest info`."""

    label: str
    type: str
    database: _Database
    archive: _Span
    timestamp: _Times
    info: _Sizes
    lsn: _Span = field(default_factory=_Span)
    error: bool | None = None
    reference: list[str] | None = None
    """The labels of the backups that this one needs."""
    tablespace: list[_Tablespace] | None = None


class Stanza(Struct):
    """The output of `pgbackrest info`. The last entry of `db` is the current major version."""

    status: _Status
    name: str = ""
    db: list[_Database] = []
    backup: list[BackupInfo] = []
    repo: list[_Repository] = []

    @property
    def key(self) -> bytes:
        """Identifies the current entry of `db`."""
        return f"{self.db[-1].id} {self.db[-1].system}\n".encode()

    def as_of(self, backup: BackupInfo) -> "Stanza":
        """Return the stanza without the major versions that have followed a backup."""
        return replace(self, db=[each for each in self.db if each.id <= backup.database.id])


def decode_info(output: str) -> list[Stanza]:
    """Return the stanzas in the output of `pgbackrest info --output=json`. Raises DecodeError."""
    return json.decode(_CONTROL.sub(" ", output), type=list[Stanza])


class _File(Struct):
    size: int = 0
    time: int = 0
    type: str = "file"


def _backup_sizes(files: dict[str, _File]) -> dict[str, int]:
    """Return the bytes of data in each directory that has a manifest."""
    sizes: Counter[str] = Counter()
    labels = set()
    for path, file in files.items():
        label, _, name = path.partition("/")
        if "/" in name:
            sizes[label] += file.size
        elif name == "backup.manifest" and file.size:
            labels.add(label)
    return {label: sizes[label] for label in labels}


def sites_path(stanza: str) -> str:
    """Return the file in a repository that has the `backup.site` of each takeover (rule 28.7)."""
    return f"hamgr/{stanza}.sites"


def decode_sites(text: str) -> set[int]:
    """Return the numbers in the text of `sites_path`, or none if that is empty or damaged."""
    try:
        return json.decode(text, type=set[int])
    except DecodeError:
        return set()


class Repository:
    """One stanza, as the generated configuration in `directory` describes it."""

    def __init__(self, backup: BackupSettings, directory: Path, stanza: str) -> None:
        self.settings = backup
        self.directory = directory
        self.stanza = stanza
        self.command = settings.command(directory, stanza)
        self._is_in_bucket = backup.url.scheme == "s3"
        self._bucket = Bucket(backup, directory / settings.CONFIG_FILE)
        self._saved_info = directory / f"archive.info-{backup.checksum}"

    async def read_stanza(self, label: str = "") -> Stanza | None:
        """Return the stanza, or None if it is missing. Only `label` gives tablespaces."""
        only = [f"--set={label}"] if label else []
        try:
            output = await self._query("info", "--output=json", *only, timeout_s=INFO_TIMEOUT_S)
            [stanza] = decode_info(output)
        except (DecodeError, ValueError) as error:
            raise ServerError(f"pgBackRest describes the repository wrongly: {error}") from None
        if stanza.status.code in _NO_STANZA:
            return None
        if stanza.status.code == _UNREADABLE or not stanza.db:
            cause = _readable((stanza.repo[0] if stanza.repo else stanza).status.message)
            raise ServerError(f"cannot read {self.settings.repository}: {cause}")
        return stanza

    async def create_stanza(self) -> None:
        """Create the stanza for the running primary."""
        url = self.settings.url
        try:
            if not url.scheme:
                await execute("test", "-d", url.path)
        except PgbackrestError:
            raise ServerError(f"the repository {url.path} does not exist", "mount it") from None
        await execute(*self.command, "stanza-create")

    async def save_archive_info(self) -> None:
        """Keep a copy of archive.info, which has the key of the WAL files, in its encrypted form.

        pgBackRest cannot recreate the file and never rewrites it, so lifecycle rules delete it.
        """
        with (
            suppress(PgbackrestError),
            tempfile.TemporaryDirectory(dir=self.directory) as directory,
        ):
            file = Path(directory, _INFO_FILES[0])
            await self._download(file, "--raw", f"archive/{self.stanza}/{file.name}")
            os.replace(file, self._saved_info)

    async def restore_archive_info(self) -> bool:
        """Put the saved archive.info back into a stanza that has lost it. Return whether it had."""

        async def has_info(kind: str) -> bool:
            names = await self.list_names(f"{kind}/{self.stanza}", timeout_s=INFO_TIMEOUT_S)
            return f"{kind}.info" in names

        if (
            not self._saved_info.exists()
            or await has_info("archive")
            or not await has_info("backup")
        ):
            return False
        for name in _INFO_FILES:
            put = (*self.command, "repo-put", "--raw", f"archive/{self.stanza}/{name}")
            await execute(*_FROM_FILE, self._saved_info, *put)
        return True

    async def list_archive(self, stanza: Stanza, directory: str = "", *, recurse: bool) -> str:
        """Return the paths in a directory of the WAL archive, one on each line."""
        return await self.list_names(self.archive_path(stanza, directory), recurse=recurse)

    async def list_names(
        self, directory: str, *, recurse: bool = False, timeout_s: float = TIMEOUT_S
    ) -> str:
        """Return the paths in a directory of the repository, one on each line."""
        options = ["--recurse"] if recurse else []
        text = await self._query("repo-ls", *options, directory, timeout_s=timeout_s)
        if text.strip() == _ITSELF and self._is_in_bucket:
            return await self._bucket.names(directory, recurse=recurse)
        return text

    async def remove_archived(self, stanza: Stanza, path: str) -> None:
        """Delete a whole directory of the WAL archive, or one file in it."""
        location = self.archive_path(stanza, path)
        if self._is_in_bucket and "/" not in path and await self._appears_as_file(location):
            await self._bucket.empty(location)
        else:
            await execute(*self.command, "repo-rm", "--recurse", location)

    async def _appears_as_file(self, directory: str) -> bool:
        return (await self._query("repo-ls", directory)).strip() == _ITSELF

    async def _list_files(self, directory: str, *, recurse: bool) -> dict[str, _File]:
        options = ["--recurse"] if recurse else []
        text = await self._query("repo-ls", "--output=json", *options, directory)
        try:
            files = await run_blocking(lambda: json.decode(text, type=dict[str, _File]))
            appears_as_file = _ITSELF in files and files[_ITSELF].type == "file"
            if not (appears_as_file and self._is_in_bucket):
                return files
            objects = await self._bucket.objects(directory, recurse=recurse)
        except DecodeError as error:
            raise ServerError(f"the list of the repository's files is invalid: {error}") from None
        return {each.path: _File(each.size, int(each.mod_time.timestamp())) for each in objects}

    async def incomplete_backups(self, backups: Iterable[BackupInfo]) -> set[str]:
        """Return the labels of the backups that have lost their manifest or any stored byte."""
        files = await self._list_files(f"backup/{self.stanza}", recurse=True)
        sizes = await run_blocking(lambda: _backup_sizes(files))
        return {b.label for b in backups if sizes.get(b.label, -1) < b.info.repository.delta}

    async def read_history(self, stanza: Stanza, name: str) -> str:
        """Return the text of an archived history file."""
        return await self._query("repo-get", self.archive_path(stanza, name))

    async def archived_at(self, stanza: Stanza, name: str) -> int:
        """Return the Unix time at which a history file was archived, or 0 if it is unknown."""
        files = await self._list_files(self.archive_path(stanza, ""), recurse=False)
        return files.get(name, _File()).time

    async def read_plain(self, path: str) -> str:
        """Return the text of a file that is not encrypted, or "" if it is missing."""
        try:
            return await self._query("repo-get", "--raw", "--ignore-missing", path)
        except PgbackrestError as error:
            if error.status != 1:
                raise
            return ""

    async def write_plain(self, path: str, content: bytes) -> None:
        """Store a file without encryption."""
        await execute(*self.command, "repo-put", "--raw", path, stdin=content)

    async def require_latest_site(self) -> int:
        """Return the highest `backup.site` of a cluster that has archived here (rule 28.7).

        Raises TakenOverError if that is higher than this cluster's.
        """
        site = max(await self._read_sites(), default=0)
        if site > self.settings.site:
            raise TakenOverError(
                f"another cluster took over the repository at {format_time(site)}",
                f"send all clients there; if it is lost for good, set backup.site = {site + 1}",
            )
        return site

    async def record_site(self) -> None:
        """Exclude the clusters with a lower `backup.site`."""
        sites = await self._read_sites() | {self.settings.site}
        await self.write_plain(sites_path(self.stanza), json.encode(sorted(sites)))

    async def _read_sites(self) -> set[int]:
        return decode_sites(await self.read_plain(sites_path(self.stanza)))

    def archive_path(self, stanza: Stanza, path: str) -> str:
        """Return the location in the repository of a path within the WAL archive."""
        current = stanza.db[-1]
        return f"archive/{self.stanza}/{current.version}-{current.id}/{path}".rstrip("/")

    async def fetch(self, stanza: Stanza, stored_name: str, target: Path) -> bool:
        """Copy a WAL file from the archive. Return False if it is damaged.

        Unlike archive-get, this needs no data directory.
        """
        program = DECOMPRESSORS.get(Path(stored_name).suffix, "cat")
        packed = target.with_suffix(".packed")
        path = self.archive_path(stanza, f"{stored_name[:16]}/{stored_name}")
        try:
            await self._download(packed, path)
        except PgbackrestError as error:
            if error.status != _UNDECRYPTABLE or "info file" in error.output:
                raise
            return False
        # A missing program or a full disk fails the script. Only damage changes the checksum.
        script = f'hash {program.split()[0]} && {program} <"$0" | cat >"$1" && sha1sum <"$1"'
        checksum = await execute(*_size_limit(target.parent), "sh", "-c", script, packed, target)
        return checksum[:40] in stored_name

    async def push(self, file: Path) -> None:
        """Archive a file. This succeeds if the archive has an identical one."""
        await execute(*settings.push_command(self.directory, self.stanza), file)

    async def _download(self, target: Path, *arguments: str) -> None:
        get = (*self.command, *_QUIET, "repo-get", *arguments)
        await execute(*_size_limit(target.parent), *_TO_FILE, target, *get)

    async def _query(self, *arguments: str, timeout_s: float = TIMEOUT_S) -> str:
        return await execute(*self.command, *_QUIET, *arguments, timeout_s=timeout_s)
