"""Derives the recoverable periods from the contents of the repository.

A backup reaches as far as the archive has every WAL file after it. Its recovery follows promotions,
but no later restore, so a time always means the database as it was at that time. A period ends
before the last commit in those files, because PostgreSQL stops only when it reads a later commit.
The coroutines raise ServerError or OSError.
"""

import math
import re
import tempfile
from collections.abc import Iterable, Mapping
from contextlib import suppress
from datetime import datetime
from pathlib import Path
from typing import Annotated, NamedTuple

from msgspec import DecodeError, Meta, json

from hamgr.adapters.process.worker_server import run_blocking
from hamgr.databases.backup import periods
from hamgr.databases.postgresql.archive_state import CONFLICT, CREATION, ArchiveState
from hamgr.databases.postgresql.layout import DEBIAN_PROGRAMS, debian_version_of
from hamgr.databases.postgresql.pgbackrest.repository import (
    BackupInfo,
    PgbackrestError,
    Repository,
    Stanza,
    execute,
)
from hamgr.databases.postgresql.programs import format_lsn, parse_lsn
from hamgr.databases.postgresql.timelines import Lineage, history_name, timeline_of
from hamgr.databases.runtime.system import ServerError
from hamgr.model.database.backups import Backup, Period
from hamgr.model.retention import is_future
from hamgr.options.times import format_time

_SEGMENT = re.compile(r"(?m)\b([0-9A-F]{24})-[0-9a-f]{40}(\.(zst|gz|lz4|bz2))?$")
_HISTORY = re.compile(r"(?m)^([0-9A-F]{8})\.history$")
_DIRECTORY = re.compile(r"(?m)^[0-9A-F]{16}$")
_LAST_COMMIT = '"$0" -r Transaction "$1" | grep "desc: COMMIT" | tail -n 1'
_LAST_END = '"$0" -r Transaction "$@" | grep -E "desc: (COMMIT|ABORT|PREPARE)" | tail -n 1'
_COMMIT = re.compile(r"lsn: (\w+/\w+),.*?(\d{4}-\d\d-\d\d [\d:.]+)")
_COMMITS_MAX = 10000
_OwnerKey = Annotated[str, Meta(pattern=r"^\d{1,10}@")]


def ignore_advice(stray: Lineage) -> str:
    """Return the remedy for a timeline that may be that of a test copy."""
    return (
        f"if that is a test copy, stop it and run `hamgr database ignore-timeline GROUP "
        f"{stray.timeline}`"
    )


class _DamagedFileError(Exception):
    """A WAL file has proved to be damaged, and counts as missing from now on."""


class Commit(NamedTuple):
    """A commit record."""

    time: float
    offset: int


class Chain(NamedTuple):
    """A backup, and the archived WAL that follows it without a gap."""

    backup: BackupInfo
    lineage: Lineage
    end: int
    """The offset of the first missing file."""
    last_commit: Commit | None
    """The last commit after the end of the backup."""
    limit: float = math.inf
    """The Unix time after which the WAL may create a tablespace, which a recovery refuses."""

    @property
    def is_misdated(self) -> bool:
        """Whether a clock was set back after the backup. Only its last commit can be restored."""
        commit = self.last_commit
        return commit is not None and is_future(self.backup.timestamp.stop, commit.time)

    @property
    def period(self) -> Period | None:
        """The times to which the backup can be recovered. pgBackRest rounds its times down."""
        start = self.backup.timestamp.stop + 1
        end = math.ceil(self.last_commit.time) - 1 if self.last_commit else 0
        if self.is_misdated:
            return Period(end, end)
        end = int(min(end, self.limit))
        return Period(start, end) if start <= end else None


def merge_periods(chains: Iterable[Chain]) -> tuple[Period, ...]:
    """Return the union of the periods, oldest first."""
    return periods.merge(each.period for each in chains if each.period)


def _choose(chains: Iterable[Chain], target: float | None, label: str) -> Chain:
    usable = [each for each in chains if each.period]
    if not (known := merge_periods(usable)):
        raise ServerError(
            f"the repository has no backup {label}".strip()
            + " with the WAL that it needs; see `hamgr database backup --list`"
        )
    if target is None:
        return max(usable, key=_progress)
    dated = (each for each in usable if not each.is_misdated)
    if found := [c for c in dated if c.period and c.period.start <= target <= c.period.end]:
        return max(found, key=lambda each: (each.lineage.timeline, each.backup.timestamp.stop))
    raise periods.outside(target, known)


def _progress(chain: Chain) -> tuple[int, int, int]:
    """Order the chains by their positions in the WAL, which no wrong clock affects."""
    assert chain.last_commit is not None
    return chain.lineage.timeline, chain.last_commit.offset, parse_lsn(chain.backup.lsn.stop or "")


def describe(backup: BackupInfo) -> Backup:
    """Return what commands show of a backup."""
    return Backup(
        label=backup.label,
        is_full=backup.type == "full",
        finished_at=backup.timestamp.stop,
        database_bytes=backup.info.size,
        stored_bytes=backup.info.repository.delta,
        has_page_errors=bool(backup.error),
    )


class Catalog:
    """The contents of a stanza, as of the last `refresh`."""

    def __init__(self, repository: Repository, stanza: Stanza, programs: Path) -> None:
        self.repository = repository
        self.stanza = stanza
        self.programs = programs
        if debian_version_of(programs):
            self.programs = DEBIAN_PROGRAMS / stanza.db[-1].version / "bin"
        self.segments: dict[str, str] = {}
        """The name under which each WAL file is stored."""
        self.timelines = {1}
        """The timelines whose history is known."""
        self._lineages = {1: Lineage.parse(1, "")}
        self._commits: dict[str, Commit | None] = {}
        self.segment_bytes = 0
        """The size of a WAL file, which is known once there is a chain."""
        self._creations: dict[int, int] = {}
        """The repository's copy of the values of CREATION, for a site that lacks the state."""
        self._creations_path = f"hamgr/{repository.stanza}.tablespaces"
        self.owners: dict[str, bool] = {}
        """By `Lineage.key`: True if a primary of hamgr has written the timeline, and False if an
        operator has said that a copy has. `timelines` omits such a copy."""
        self._owners_path = f"hamgr/{repository.stanza}.timelines"
        self._newest_history = 1
        self._damaged: set[str] = set()
        self._deleted: set[str] = set()
        """The labels that pgBackRest still lists, although some of their files are missing."""

    @classmethod
    async def read(cls, repository: Repository, programs: Path) -> "Catalog":
        """Return the catalog of a stanza that must exist."""
        if (stanza := await repository.read_stanza()) is None:
            raise ServerError(
                f"{repository.settings.repository} has no backups of {repository.stanza}",
                "check backup.repository and backup.stanza",
            )
        catalog = cls(repository, stanza, programs)
        await catalog.refresh()
        return catalog

    async def as_of(self, backup: BackupInfo) -> "Catalog":
        """Return the catalog of the major version that a backup has."""
        if (stanza := self.stanza.as_of(backup)) == self.stanza:
            return self
        catalog = Catalog(self.repository, stanza, self.programs)
        await catalog.refresh()
        return catalog

    @property
    def backups(self) -> list[BackupInfo]:
        """The backups of the stanza's current major version, oldest first."""
        current = self.stanza.db[-1].id
        return [
            each
            for each in self.stanza.backup
            if each.database.id == current
            and self._deleted.isdisjoint((each.label, *(each.reference or ())))
        ]

    @property
    def newest_timeline(self) -> int:
        """The highest timeline of any archived file."""
        return max(self._newest_history, timeline_of(max(self.segments, default="1")))

    @property
    def used_timelines(self) -> set[int]:
        """The timelines that any server has archived, or has announced in `owners`."""
        announced = (int(key.partition("@")[0]) for key in self.owners)
        return {*self.timelines, *announced, *map(timeline_of, self.segments)}

    async def refresh(self, since: str = "") -> None:
        """List the repository: all of it, or only the WAL files from the one named `since`."""
        repository = self.repository
        stanza = self.stanza
        if stanza.backup and not since:
            self._deleted = await repository.incomplete_backups(stanza.backup)
        if not since:
            with suppress(PgbackrestError, DecodeError):  # A restore must work without this file.
                text = await repository.read_plain(self._creations_path)
                self._creations = json.decode(text or "{}", type=dict[int, int])
            with suppress(PgbackrestError):
                await self._read_owners()
        text = await repository.list_archive(stanza, recurse=not since)
        self.timelines = {1, *(int(name, 16) for name in _HISTORY.findall(text))}
        # Forget the cached lineages, because a history file can have been overwritten.
        self._lineages = {1: self._lineages[1]}
        self._newest_history = max(self.timelines)
        await self._omit_copies()
        for directory in _DIRECTORY.findall(text) if since else ():
            if directory >= since[:16]:
                text += await repository.list_archive(stanza, directory, recurse=False)

        def parse() -> dict[str, str]:
            kept = {name: each for name, each in self.segments.items() if name < since}
            return kept | {match[1]: match[0] for match in _SEGMENT.finditer(text)}

        self.segments = await run_blocking(parse)

    async def record_owner(self, lineage: Lineage, *, is_own: bool) -> None:
        """Add the newest timeline of a lineage to `owners`, and to the repository."""
        await self._read_owners()
        owners = self.owners | {lineage.key: is_own}
        await self.repository.write_plain(self._owners_path, json.encode(owners))
        self.owners = owners

    async def take_over(self, own: Lineage) -> None:
        """Record this cluster's `backup.site`, and that `own` is the lineage to restore.

        A survivor that has missed failovers has a lower timeline than the former nodes had. A
        restore follows the highest one, and would lack everything that the survivor commits.
        """
        for timeline in sorted(self.timelines):
            if timeline > own.timeline:
                await self.record_owner(await self.lineage(timeline), is_own=False)
        await self.repository.record_site()
        await self.refresh()

    async def stray(self) -> Lineage | None:
        """Return the newest lineage if nothing shows that a primary of hamgr has written it."""
        newest = await self.lineage(max(self.timelines))
        own = [int(key.partition("@")[0]) for key, is_own in self.owners.items() if is_own]
        with_backup = (timeline_of(each.archive.stop or "0") for each in self.backups)
        # Without recorded owners, a failover cannot be told from another server's promotion. Only a
        # restore is then suspect, because hamgr follows each of its own with a backup.
        is_checked = bool(own) or newest.last_restore == newest.timeline
        return newest if is_checked and newest.timeline > max([1, *own, *with_backup]) else None

    async def describe_fork(self, lineage: Lineage) -> str:
        """Say where and when the newest timeline of a lineage has left its parent."""
        timeline = lineage.timeline
        offset = lineage.starts[-1]
        at = await self.repository.archived_at(self.stanza, history_name(timeline))
        return (
            f"another server has archived timeline {timeline}"
            + (f" at {format_time(at)}" if at else "")
            + f", which leaves timeline {lineage.timeline_at(offset - 1)} at {format_lsn(offset)}"
        )

    async def _read_owners(self) -> None:
        with suppress(DecodeError):
            text = await self.repository.read_plain(self._owners_path)
            self.owners = json.decode(text or "{}", type=dict[_OwnerKey, bool])

    async def _omit_copies(self) -> None:
        numbers = {key.partition("@")[0] for key, is_own in self.owners.items() if not is_own}
        for timeline in [each for each in self.timelines if each > 1 and str(each) in numbers]:
            if self.owners.get((await self.lineage(timeline)).key) is False:
                self.timelines.remove(timeline)
                del self._lineages[timeline]

    async def store_creations(self, state: ArchiveState) -> None:
        """Record in the repository when tablespaces were created."""
        if (creations := self._all_creations(state)) != self._creations:
            await self.repository.write_plain(self._creations_path, json.encode(creations))
            self._creations = creations

    def _all_creations(self, state: ArchiveState) -> dict[int, int]:
        return self._creations | state.by_timeline(CREATION)

    async def lineage(self, timeline: int) -> Lineage:
        """Return the archived history of one of `timelines`."""
        if timeline not in self._lineages:
            text = await self.repository.read_history(self.stanza, history_name(timeline))
            self._lineages[timeline] = Lineage.parse(timeline, text)
        return self._lineages[timeline]

    async def choose(
        self, state: ArchiveState, target: float | None, label: str = "", last_restore: int = 0
    ) -> Chain:
        """Return the chain for a time, or with None for the last commit of the present data.

        `label` selects a backup. `last_restore` is that of the local data's lineage.
        """

        async def candidates(along: Lineage | None = None) -> list[Chain]:
            chains = await self.chains(state, along)
            # Lift the limit of a backup that the operator names: it is only an estimate, and a
            # recovery beyond it may work.
            if label:
                chains = [c._replace(limit=math.inf) for c in chains if c.backup.label == label]
            return chains

        chain = _choose(await candidates(), target, label)
        stray = None if label else await self.stray()
        if stray and (target is None or chain.lineage == stray):
            raise ServerError(
                f"{await self.describe_fork(stray)}",
                f"{ignore_advice(stray)}; to restore its data instead, name a backup with --backup",
            )
        if target is not None:
            return chain
        assert chain.period is not None
        remedy = f"give a time up to {format_time(chain.period.end)}"
        newest = await self.lineage(max(self.timelines))
        if chain.lineage.last_restore < (restored := max(newest.last_restore, last_restore)):
            continued = [
                each
                for each in await candidates(along=newest)
                if each.last_commit and newest.timeline_at(each.last_commit.offset) >= restored
            ]
            if not continued:
                raise ServerError(
                    "the repository has no commit since the last restore",
                    f"wait for the next backup, or for the replaced data {remedy}",
                )
            chain = _choose(continued, None, label)
        if chain.last_commit and chain.last_commit.time > chain.limit:
            raise ServerError(
                "a tablespace is newer than the last backup", f"take one, or {remedy}"
            )
        return chain

    async def chains(self, state: ArchiveState, along: Lineage | None = None) -> list[Chain]:
        """Return the chain of each backup that has its own WAL, oldest first.

        With `along`, the chains follow that lineage through its restores. Their periods then
        include discarded times.
        """
        while True:
            with suppress(_DamagedFileError):
                return await self._chains(state, along)

    async def after_last_transaction(self, chain: Chain, end: int) -> int:
        """Return an offset within the last record before `end` that ends a transaction.

        The result is not before the end of the backup. A record that spans two files is missed.
        """
        start = parse_lsn(chain.backup.lsn.stop or "")
        size = self.segment_bytes
        for offset in range((end - 1) // size * size, start - size, -size):
            name = chain.lineage.file_at(offset, size)
            limit = [f"--end={format_lsn(end)}"] if end < offset + size else []
            with tempfile.TemporaryDirectory(dir=self.repository.directory) as directory:
                file = Path(directory, name)
                program = self.programs / "pg_waldump"
                if not await self.repository.fetch(self.stanza, self.segments[name], file):
                    raise ServerError(f"the WAL file {name} is damaged", "choose an earlier time")
                line = await execute("sh", "-c", _LAST_END, program, *limit, file)
            if match := _COMMIT.search(line):
                return max(start, parse_lsn(match[1]) + 1)
        return start

    def _is_usable(self, name: str) -> bool:
        return name in self.segments and name not in self._damaged

    async def _chains(self, state: ArchiveState, along: Lineage | None) -> list[Chain]:
        conflicts = state.by_timeline(CONFLICT)
        creations = self._all_creations(state)
        chains: list[Chain] = []
        known: dict[tuple[int, int], int] = {}
        for backup in reversed(self.backups):
            name = backup.archive.stop or ""
            if not (self._is_usable(name) and backup.lsn.start and backup.lsn.stop):
                continue
            start = parse_lsn(backup.lsn.start)
            stop = parse_lsn(backup.lsn.stop)
            lineage = along or await self._continuation(timeline_of(name), stop)
            if lineage is None or lineage.timeline_at(stop - 1) != timeline_of(name):
                continue
            if not self.segment_bytes:
                await self._commit_in(name)
            end = await self._first_missing(lineage, start, conflicts, known)
            if end >= stop:
                commit = await self._last_commit(lineage, stop, end)
                later = (at for at, after in creations.items() if backup.timestamp.start < after)
                chains.insert(0, Chain(backup, lineage, end, commit, min(later, default=math.inf)))
        return chains

    async def _continuation(self, timeline: int, end: int) -> Lineage | None:
        """Return the newest lineage that continues a log through promotions alone."""
        for candidate in sorted((t for t in self.timelines if t >= timeline), reverse=True):
            if any(
                candidate >= newer.last_restore > timeline and candidate in newer.timelines
                for newer in self._lineages.values()
            ):
                continue  # It descends from a later restore, so its file need not be read.
            lineage = await self.lineage(candidate)
            if lineage.last_restore <= timeline == lineage.timeline_at(end - 1):
                return lineage
        return None

    async def _first_missing(
        self,
        lineage: Lineage,
        start: int,
        conflicts: Mapping[int, int],
        known: dict[tuple[int, int], int],
    ) -> int:
        """`known` collects the results by timeline and start, so that no file is visited twice."""
        size = self.segment_bytes
        first = start - start % size

        def search() -> int:
            offset = first
            while (lineage.timeline, offset) not in known:
                name = lineage.file_at(offset, size)
                if not self._is_usable(name) or offset < conflicts.get(timeline_of(name), 0):
                    return offset
                offset += size
            return known[lineage.timeline, offset]

        known[lineage.timeline, first] = end = await run_blocking(search)
        return end

    async def _last_commit(self, lineage: Lineage, start: int, end: int) -> Commit | None:
        size = self.segment_bytes
        for offset in range(end - size, start - size, -size):
            if commit := await self._commit_in(lineage.file_at(offset, size)):
                return commit if commit.offset >= start else None
        return None

    async def _commit_in(self, name: str) -> Commit | None:
        stored = self.segments[name]
        if stored not in self._commits:
            with tempfile.TemporaryDirectory(dir=self.repository.directory) as directory:
                file = Path(directory, name)
                if not await self.repository.fetch(self.stanza, stored, file):
                    self._damaged.add(name)
                    raise _DamagedFileError
                self.segment_bytes = self.segment_bytes or (await run_blocking(file.stat)).st_size
                line = await execute("sh", "-c", _LAST_COMMIT, self.programs / "pg_waldump", file)
            if len(self._commits) > _COMMITS_MAX:
                self._commits.clear()
            self._commits[stored] = None
            if match := _COMMIT.search(line):
                at = datetime.fromisoformat(f"{match[2]}Z").timestamp()
                self._commits[stored] = Commit(at, parse_lsn(match[1]))
        return self._commits[stored]
