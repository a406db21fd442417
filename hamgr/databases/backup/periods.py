"""The periods to which a database can be restored."""

from collections.abc import Iterable, Sequence

from hamgr.databases.runtime.system import ServerError
from hamgr.model.database.backups import Period
from hamgr.options.times import format_period, format_time


def merge(periods: Iterable[Period]) -> tuple[Period, ...]:
    """Return the union of the periods, oldest first."""
    merged: list[Period] = []
    for period in sorted(periods):
        if merged and period.start <= merged[-1].end:
            merged[-1] = Period(merged[-1].start, max(period.end, merged[-1].end))
        else:
            merged.append(period)
    return tuple(merged)


def outside(at: float, periods: Sequence[Period]) -> ServerError:
    """Return the error for a time that is in none of the periods."""
    return ServerError(
        f"{format_time(at)} cannot be restored; choose a time from "
        + ", or from ".join(format_period(each.start, each.end) for each in periods[-8:])
    )
