"""Runs restic 0.14 or later, as any user. The methods block, and raise OSError.

Secrets reach restic through its environment, which only root and the same user can read.
"""

import os
import re
import shutil
import signal
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path
from typing import IO, Any, Protocol, TypeVar
from urllib.parse import quote, unquote

from msgspec import DecodeError, Struct, json

from hamgr import programs
from hamgr.adapters.process import syscalls
from hamgr.programs import Unlimited

T = TypeVar("T")
PROGRAM = "restic"
TIMEOUT_S = 300.0
LOCK_AGE_MAX_S = 400.0
"""restic renews a lock every five minutes, but itself ignores one only after thirty."""
_BOOT_ID = Path("/proc/sys/kernel/random/boot_id")
_STACK_FRAME = re.compile(r"(?m)^.*\n\s+\S+\.(go|s):\d+.*$")
"""restic appends a stack trace to the errors that it does not expect."""
_SUPERVISED = ("setpriv", "--pdeathsig", "INT", "--")
_ONE_OUTPUT = ("sh", "-c", 'exec "$@" >&2', "sh")
_LOST_PACK = re.compile(r"pack ([0-9a-f]+): (?!not referenced)")
"""An error of `restic check`. A pack that no index refers to is left by any interrupted backup."""


class ResticError(OSError):
    """restic has failed. The message is one line."""


class MissingRepository(ResticError):
    """The storage answers, but has no repository at this path."""


class LockedRepository(ResticError):
    """`forget` and `prune` exclude all other writers. Try again later."""


class _PacksChecked(Exception):
    """`restic check` has compared the index with the packs."""


class Storage(Protocol):
    """The keys of a `backup` table that locate a directory or an S3 bucket."""

    @property
    def repository(self) -> str:
        """`"/PATH"` or `"s3://BUCKET/PATH"`."""

    @property
    def s3_endpoint(self) -> str:
        """`"HOST[:PORT]"`, or "" for Amazon."""

    @property
    def s3_region(self) -> str:
        """The region of the bucket."""

    @property
    def ca_file(self) -> str:
        """The certificate of a private authority, or ""."""


class ResticSnapshot(Struct, frozen=True):
    """An entry of `restic snapshots`."""

    id: str
    time: datetime
    hostname: str = ""
    tags: tuple[str, ...] | None = None

    @property
    def began(self) -> float:
        """The Unix time at which restic began to read the files."""
        return self.time.timestamp()

    def value(self, name: str) -> str:
        """Return a value that `tag_options` has stored, or ""."""
        pairs = (tag.partition("=") for tag in self.tags or ())
        return next((unquote(value) for key, _, value in pairs if key == name), "")


class _Lock(Struct):
    time: datetime
    exclusive: bool = False


def tag_options(**values: object) -> list[str]:
    """Return the options of `restic backup` that store values with the snapshot."""
    return [f"--tag={name}={quote(str(value))}" for name, value in values.items()]


def decoded(text: str, kind: type[T]) -> T:
    """Parse restic's JSON output. Raises ResticError."""
    try:
        return json.decode(text, type=kind)
    except DecodeError as error:
        raise ResticError(f"restic has given an unexpected answer: {error}") from None


@dataclass(frozen=True)
class Restic:
    """One repository."""

    storage: Storage
    secrets: Mapping[str, str] = field(repr=False)
    """The contents of `encryption_key_file`, `s3_key_file` and `s3_secret_file`, by these keys."""
    subdirectory: str = ""
    """The repository's path within `storage.repository`."""
    cache: Path | None = None
    """A directory on a disk, which only this user can write and which contains nothing else."""

    @property
    def location(self) -> str:
        """The repository as the operator would write it."""
        return f"{self.storage.repository.rstrip('/')}/{self.subdirectory}".rstrip("/")

    @property
    def environment(self) -> dict[str, str]:
        """The complete environment of `command`."""
        storage = self.storage
        location = self.location
        host = storage.s3_endpoint or f"s3.{storage.s3_region}.amazonaws.com"
        values = {
            "PATH": os.environ.get("PATH", os.defpath),
            "TZ": "UTC",
            "RESTIC_REPOSITORY": location.replace("s3://", f"s3:https://{host}/", 1),
            "RESTIC_PASSWORD": self.secrets.get("encryption_key_file", ""),
            "AWS_DEFAULT_REGION": storage.s3_region,
            "AWS_ACCESS_KEY_ID": self.secrets.get("s3_key_file", ""),
            "AWS_SECRET_ACCESS_KEY": self.secrets.get("s3_secret_file", ""),
        }
        return {name: value for name, value in values.items() if value}

    def command(self, *arguments: object) -> list[str]:
        """Return a command line, for a caller that needs a pipe or must not block."""
        authority = [f"--cacert={self.storage.ca_file}"] if self.storage.ca_file else []
        return [PROGRAM, self._cache_option(), *authority, *map(str, arguments)]

    def run(self, *arguments: object, **options: Any) -> str:
        """Run restic, and return its standard output. The options are those of `_execute`.

        A command that only reads should have `--no-lock`. Abandoned locks are removed.
        """
        try:
            return self._execute(arguments, **options)
        except LockedRepository:
            self.remove_stale_locks()
            return self._execute(arguments, **options)

    def create(self) -> None:
        """Create the repository. For a mounted path, `storage.repository` must exist."""
        if (path := self.storage.repository).startswith("/") and not os.path.isdir(path):
            raise ResticError(f"the repository {path} does not exist; mount it")
        self.run("init")

    def snapshots(self, timeout_s: float = TIMEOUT_S) -> list[ResticSnapshot]:
        """Return all readable snapshots, oldest first. Raises MissingRepository."""
        text = self.run("snapshots", "--no-lock", "--json", timeout_s=timeout_s)
        return sorted(decoded(text, list[ResticSnapshot]), key=lambda each: each.time)

    def remove(self, ids: Sequence[str], *prune_options: str) -> None:
        """Delete snapshots, and then the data that no other one needs. Raises LockedRepository."""
        for start in range(0, len(ids), 1000):
            self.run("forget", "--quiet", *ids[start : start + 1000], timeout_s=None)
        self.run("prune", "--quiet", *prune_options, timeout_s=None)

    def prune(self, *options: str) -> bool:
        """Delete data that no snapshot needs. Return whether any was. Raises LockedRepository."""

        def packs() -> set[str]:
            return {*self.run("list", "packs", "--no-lock", "--quiet").split()}

        before = packs()
        self.run("prune", "--quiet", *options, timeout_s=None)
        return bool(before - packs())

    def lost_packs(self) -> list[str]:
        """Return the IDs of the packs that the index names, but that are missing or truncated.

        This reads no pack, and takes no lock. During a `prune`, it can fail or report too much.
        """
        lost = []

        def examine(line: str) -> None:
            if found := _LOST_PACK.match(line):
                lost.append(found[1])
            # End the check before it reads each directory of each snapshot, which can take hours.
            if line.startswith("check snapshots"):
                raise _PacksChecked

        command = ("check", "--no-lock", "--with-cache")
        with suppress(_PacksChecked):
            self.run(*command, prefix=_ONE_OUTPUT, on_error=examine, timeout_s=None)
        return lost

    def remove_stale_locks(self) -> None:
        """Remove the locks of processes that were killed, or whose machine has failed."""
        self._execute(("unlock",))
        names = self._execute(("list", "locks", "--no-lock", "--quiet")).split()
        # A shared lock delays only `remove`. Beside it, a backup could begin at any moment.
        if len(names) == 1:
            with suppress(ResticError):  # Its process has finished.
                lock = decoded(self._execute(("cat", "lock", *names, "--no-lock", "-q")), _Lock)
                if lock.exclusive and time.time() - lock.time.timestamp() > LOCK_AGE_MAX_S:
                    self._execute(("unlock", "--remove-all"))

    def error(self, output: str) -> ResticError:
        """Return the exception for the error output of a failed `command`."""
        where = self.location
        if re.search("config file.*(does not exist|no such file)", output):
            return MissingRepository(f"{where} has no backups")
        if "repository is already locked" in output:
            return LockedRepository(f"another process has locked {where}; try again later")
        if "wrong password" in output:
            return ResticError(f"the passphrase does not decrypt {where}; give the right one")
        if re.search("ciphertext verification failed|nonce is invalid", output):
            return ResticError(f"{where} has damaged data; see `restic check --read-data`")
        if re.search("StreamPack: .*(no such file|does not exist|unexpected EOF)", output):
            return ResticError(f"{where} has lost some of its files; see `restic check`")
        if re.search(f"{re.escape(where)}/.*(no space left|quota exceeded)", output):
            return ResticError(f"{where} is full; add some space, or see docs/how-to/backups.md")
        output = _STACK_FRAME.sub("", output)
        lines = re.findall("Fatal: (.*)", output) or output.strip().splitlines()[-1:] or ["killed"]
        cause = "".join(each if each.isprintable() else " " for each in lines[-1][:400])
        cause = re.sub("^unable to open (config file|repo.* at \\S+): (Stat: )?", "", cause)
        return ResticError(f"restic cannot use {where}: {cause}")

    def _execute(
        self,
        arguments: Iterable[object],
        *,
        stdin: bytes = b"",
        stdout: IO[bytes] | None = None,
        cwd: str | Path = "/",
        prefix: Sequence[str] = (),
        timeout_s: float | None = TIMEOUT_S,
        on_error: Callable[[str], None] | None = None,
    ) -> str:
        """Run restic once, behind the command `prefix`.

        `on_error` gets each line of the error output. If it raises, restic is killed. Otherwise it
        has accepted the files that a backup could not read, so exit status 3 is no failure.
        """
        if shutil.which(PROGRAM) is None:
            raise ResticError("restic is not installed; run `apt-get install restic`")
        errors = deque[str](maxlen=50)
        began = time.monotonic()
        with (
            open(syscalls.memfd_create("in"), "w+b") as given,
            open(syscalls.memfd_create("out"), "rb") as out,
        ):
            given.write(stdin)
            given.seek(0)
            with programs.started(
                [*_SUPERVISED, *prefix, *self.command(*arguments)],
                stop_s=0,
                stdin=given,
                stdout=stdout or out,
                environment=self.environment,
                cwd=cwd,
            ) as child:
                limit_s = timeout_s or threading.TIMEOUT_MAX
                timer = threading.Timer(limit_s, child.send_signal, [signal.SIGKILL])
                try:
                    timer.start()
                    for line in child.error_lines():
                        errors.append(line)
                        if on_error is not None:
                            on_error(f"{line}\n")
                    result = child.wait(limit_s=Unlimited.GROWS_WITH_DATA)
                finally:
                    timer.cancel()
            if result.status in ((0, 3) if on_error else (0,)):
                out.seek(0)
                return out.read().decode(errors="replace")
        if timeout_s and time.monotonic() - began >= timeout_s:
            raise ResticError(f"{self.location} did not answer in {timeout_s:g} s; check it")
        raise self.error("\n".join(errors))

    def _cache_option(self) -> str:
        """Each boot begins a new cache, because restic fails on files that a power cut has torn."""
        if self.cache is not None:
            with suppress(OSError):  # A full disk must not end the backups.
                if not (current := self.cache / _BOOT_ID.read_text().strip()).exists():
                    self.cache.mkdir(0o700, parents=True, exist_ok=True)
                    for old in {*self.cache.iterdir()} - {current}:
                        shutil.rmtree(old, ignore_errors=True)
                    current.mkdir(exist_ok=True)
                return f"--cache-dir={current}"
        return "--no-cache"
