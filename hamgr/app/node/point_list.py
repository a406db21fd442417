"""Lists the weekly and monthly times to which both the database and the files can be restored."""

from collections.abc import Sequence

from msgspec import Struct

from hamgr.app.node.repository import AppRepository
from hamgr.model.database.backups import Backup, Period
from hamgr.options.restore_points import points_between


class ListedPoint(Struct, frozen=True, kw_only=True):
    """A weekly or monthly restore point, as `hamgr app backup --list` shows it."""

    time: int
    database_bytes: int
    """The stored size of the database backups that this point needs, without transaction logs.
    MariaDB's backups share data and have no separate sizes, so the database's size serves as an
    upper bound."""
    file_bytes: int
    """The stored size of this point's files, including unchanged files shared with other points."""
    version: str
    packages: dict[str, str]
    """The versions of the packages with which the application ran at that time, by package name."""


def list_points(
    repository: AppRepository, periods: Sequence[Period], backups: Sequence[Backup]
) -> list[ListedPoint]:
    """Return the points in the recoverable periods, oldest first. Raises HamgrError or OSError."""
    times = {at for each in periods for at in points_between(each.start, each.end)}
    return [
        ListedPoint(
            time=at,
            database_bytes=_database_bytes(backups, at),
            file_bytes=repository.stored_bytes(repository.point(at)),
            version=repository.version(at),
            packages=repository.configuration(max(at, repository.configured_at)).packages,
        )
        for at in sorted(times)
    ]


def _database_bytes(backups: Sequence[Backup], at: int) -> int:
    earlier = [each for each in backups if each.finished_at < at]
    fulls = [each for each in earlier if each.is_full]
    return sum(each.stored_bytes or each.database_bytes for each in {*earlier[-1:], *fulls[-1:]})
