"""Selects the weekly and monthly times that stay restorable after the retention has passed.

A *point* is a Sunday at 04:00 UTC. The calendar fixes these times, so the jobs of the database and
of the files keep the same ones without knowing of each other. Points are counted, and not compared
with the clock, so a pause of the backups or a jump of the clock removes none. Times are Unix times.
"""

import math
from collections.abc import Collection, Iterable, Sequence
from datetime import UTC, datetime

from hamgr.model.retention import DAY_S

WEEK_S = 7 * DAY_S
WEEKLY_POINTS = 4
_MONTH_DAYS = 30
_FIRST_POINT = 3 * DAY_S + 4 * 3600
"""Soon after the default time of the daily backup, so that a point needs little of the log."""


def next_point(at: float) -> int:
    """Return the first point after a time."""
    return int((at - _FIRST_POINT) // WEEK_S + 1) * WEEK_S + _FIRST_POINT


def points_between(start: int, end: int) -> range:
    """Return the points from `start` to `end`, inclusive."""
    return range(next_point(start - 1), end + 1, WEEK_S)


def kept_points(times: Iterable[float], start: float, days: int) -> set[int]:
    """Return the points that must stay restorable, to reach back about `days` days or more.

    `times` are those of the backups; a point needs one in the week before it. `start` is the result
    of `retention_start`. Before it, the last weekly points stay, and the first of each month.
    """
    if not days:
        return set()
    points = {next_point(each) for each in times}
    older = sorted(each for each in points if each < start)
    monthly: dict[tuple[int, int], int] = {}
    for point in older:
        date = datetime.fromtimestamp(point, UTC)
        monthly.setdefault((date.year, date.month), point)
    # The newest of these months may just have begun, so it does not count.
    months = math.ceil(days / _MONTH_DAYS) + 1
    return points.difference(older) | {*older[-WEEKLY_POINTS:], *[*monthly.values()][-months:]}


def last_before(times: Sequence[float], points: Collection[int]) -> list[int]:
    """Return the index of the last backup before each point. `times` are in order of writing.

    If a clock was set back, a point can have several such backups. All of them are returned.
    """
    following = [*map(next_point, times), None]
    return [
        index
        for index in range(len(times))
        if following[index] in points and following[index] != following[index + 1]
    ]
