"""Runs pgBackRest. All coroutines raise ServerError or OSError."""

import asyncio
import os
import re
import signal
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path

from msgspec import DecodeError, Struct, field, json

from hamgr.adapters.process.worker_server import run_blocking
from hamgr.drivers.postgresql.pgbackrest import settings
from hamgr.drivers.postgresql.pgbackrest.settings import BackupSettings
from hamgr.drivers.replicated.system import ServerError, last_lines

Progress = Callable[[str], None]
TIMEOUT_S = 300.0
"""The limit of every command but a backup and a restore."""
INFO_TIMEOUT_S = 45.0
"""The limit of the first command of any work, which is how soon an outage is reported."""
# Exit statuses (src/build/error/error.yaml in pgBackRest).
OTHER_DATABASE, OTHER_CONTENT, WRONG_HOST = 44, 45, 72
_UNDECRYPTABLE = 95
_NO_STANZA, _UNREADABLE = (1, 3), 99
"""Status codes of `pgbackrest info`."""
DECOMPRESSORS = {".zst": "zstd -dc", ".gz": "gzip -dc", ".lz4": "lz4 -dc", ".bz2": "bzip2 -dc"}
_CONTROL = re.compile(r"[\x00-\x1f]")
"""With a wrong passphrase, pgBackRest quotes random bytes, and does not escape them in JSON."""
_QUIET = ("--log-level-console=off", "--log-level-stderr=error")
_SUPERVISED = ("setpriv", "--pdeathsig", "INT", "--")
"""Ends a program with its parent. For PostgreSQL, the signal means a fast shutdown."""


class ProgramError(ServerError):
    """A program has failed."""

    def __init__(self, output: str, status: int) -> None:
        super().__init__(first_error(output))
        self.output, self.status = output, status


async def execute(
    *argv: object,
    timeout_s: float | None = TIMEOUT_S,
    on_line: Callable[[str], None] | None = None,
    stdin: bytes = b"",
) -> str:
    """Run a program, and return all of its standard output, unless `on_line` takes the output.

    A cancellation kills it without waiting, because it may be hung on a network file system.
    """
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(
        *_SUPERVISED,
        *map(str, argv),
        stdin=pipe,
        stdout=pipe,
        stderr=asyncio.subprocess.STDOUT if on_line else pipe,
        env={"PATH": os.environ.get("PATH", os.defpath), "LC_ALL": "C", "TZ": "UTC"},
        cwd="/",
        start_new_session=True,
        limit=1 << 24,
    )
    assert process.stdout is not None
    tail = b""
    try:
        async with asyncio.timeout(timeout_s):
            while on_line and (line := await process.stdout.readline()):
                tail = (tail + line)[-16384:]
                on_line(line.decode(errors="replace"))
            output, errors = await process.communicate(stdin or b"\n")
    except TimeoutError:
        raise ServerError(f"the repository did not answer in {timeout_s:g} s") from None
    finally:
        if process.returncode is None:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
    if process.returncode:
        text = (tail + output[-8192:] + (errors or b"")).decode(errors="replace")
        raise ProgramError(text, process.returncode)
    return output.decode(errors="replace")


def first_error(output: str) -> str:
    """Return the first error of pgBackRest or PostgreSQL as one line. Later ones result from it."""
    match = re.search(r"(?:ERROR|FATAL|PANIC): +(?:\[\d+\]: )?(.*(?:\n +\S.*)?)", output)
    return _readable(match[1] if match else last_lines(output))


def _readable(error: str) -> str:
    if re.search("(?s)info file.*(CryptoError|FormatError)", error):
        return "the repository cannot be decrypted, or is damaged; check backup.encryption_key_file"
    return " ".join(_CONTROL.sub(" ", error).split())[:400]


def percentage(activity: str, progress: Progress) -> Callable[[str], None]:
    """Return an `on_line` that reports how far a backup or a restore has come."""

    def on_line(line: str) -> None:
        if match := re.search(r"B, (\d+)(\.\d+)?%\)", line):
            progress(f"{activity}: {int(match[1]) // 5 * 5}%")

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
    db: list[_Database] = []
    backup: list[BackupInfo] = []
    repo: list[_Repository] = []


class _File(Struct):
    size: int = 0


def _backup_sizes(listing: str) -> dict[str, int]:
    """Return the bytes of data in each directory that has a manifest. Raises ServerError."""
    try:
        files = json.decode(listing, type=dict[str, _File])
    except DecodeError as error:
        raise ServerError(f"pgBackRest lists the backups wrongly: {error}") from None
    sizes: Counter[str] = Counter()
    labels = set()
    for path, file in files.items():
        label, _, name = path.partition("/")
        if "/" in name:
            sizes[label] += file.size
        elif name == "backup.manifest" and file.size:
            labels.add(label)
    return {label: sizes[label] for label in labels}


class Repository:
    """One stanza, as the generated configuration in `directory` describes it."""

    def __init__(self, backup: BackupSettings, directory: Path, stanza: str) -> None:
        self.settings, self.directory, self.stanza = backup, directory, stanza
        self.command = settings.command(directory, stanza)

    async def read_stanza(self, label: str = "") -> Stanza | None:
        """Return the stanza, or None if it is missing. Only `label` gives tablespaces."""
        only = [f"--set={label}"] if label else []
        try:
            output = await self._query("info", "--output=json", *only, timeout_s=INFO_TIMEOUT_S)
            [stanza] = json.decode(_CONTROL.sub(" ", output), type=tuple[Stanza])
        except DecodeError as error:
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
        except ProgramError:
            raise ServerError(f"the repository {url.path} does not exist; mount it") from None
        await execute(*self.command, "stanza-create")

    async def list_archive(self, stanza: Stanza, directory: str = "", *, recurse: bool) -> str:
        """Return the paths in a directory of the WAL archive, one on each line."""
        path = self.archive_path(stanza, directory)
        return await self._query("repo-ls", *(["--recurse"] if recurse else []), path)

    async def incomplete_backups(self, backups: Iterable[BackupInfo]) -> set[str]:
        """Return the labels of the backups that have lost their manifest or any stored byte."""
        text = await self._query("repo-ls", "--recurse", "--output=json", f"backup/{self.stanza}")
        sizes = await run_blocking(lambda: _backup_sizes(text))
        return {b.label for b in backups if sizes.get(b.label, -1) < b.info.repository.delta}

    async def read_history(self, stanza: Stanza, name: str) -> str:
        """Return the text of an archived history file."""
        return await self._query("repo-get", self.archive_path(stanza, name))

    async def read_plain(self, path: str) -> str:
        """Return the text of a file that is not encrypted, or "" if it is missing."""
        try:
            return await self._query("repo-get", "--raw", "--ignore-missing", path)
        except ProgramError as error:
            if error.status != 1:
                raise
            return ""

    def archive_path(self, stanza: Stanza, path: str) -> str:
        """Return the location in the repository of a path within the WAL archive."""
        current = stanza.db[-1]
        return f"archive/{self.stanza}/{current.version}-{current.id}/{path}".rstrip("/")

    async def fetch(self, stanza: Stanza, stored_name: str, target: Path) -> bool:
        """Copy a WAL file from the archive. Return False if it is damaged.

        Unlike archive-get, this needs no data directory.
        """
        program, packed = DECOMPRESSORS.get(Path(stored_name).suffix, "cat"), f"{target}.packed"
        path = self.archive_path(stanza, f"{stored_name[:16]}/{stored_name}")
        try:
            await execute(
                "sh", "-c", 'exec "$@" >"$0"', packed, *self.command, *_QUIET, "repo-get", path
            )
        except ProgramError as error:
            if error.status != _UNDECRYPTABLE or "info file" in error.output:
                raise
            return False
        # A missing program or a full disk fails the script. Only damage changes the checksum.
        script = f'hash {program.split()[0]} && {program} <"$0" | cat >"$1" && sha1sum <"$1"'
        return (await execute("sh", "-c", script, packed, target))[:40] in stored_name

    async def push(self, file: Path) -> None:
        """Archive a file. This succeeds if the archive has an identical one."""
        await execute(*settings.push_command(self.directory, self.stanza), file)

    async def _query(self, *arguments: str, timeout_s: float = TIMEOUT_S) -> str:
        return await execute(*self.command, *_QUIET, *arguments, timeout_s=timeout_s)
