"""Time windows, and the schedules of jobs: cron expressions (crontab(5)), or intervals."""

import re
from datetime import UTC, datetime, tzinfo
from functools import cache, lru_cache
from typing import NewType
from zoneinfo import ZoneInfo

from hamgr.model.types import SECOND
from hamgr.options.values import LongTimeSpan

Schedule = NewType("Schedule", str)
"""The empty string means that the job runs only on request."""
TimeZone = NewType("TimeZone", str)
Window = NewType("Window", str)

_DAYS = ("mon", "tue", "wed", "thu", "fri", "sat", "sun")
_TIME = r"((?:[01]\d|2[0-3]):[0-5]\d)"
_WINDOW = re.compile(rf"((?:(?:{'|'.join(_DAYS)})(?:, ?| ))*){_TIME}-{_TIME}(?: (\S+))?", re.I)
_EVERY = "every "
_ALIASES = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
}
_REMEDY = 'write the five fields of cron, such as "30 2 * * *", or "@daily", or "every 10m"'


def parse_schedule(value: object) -> Schedule:
    """Parse a schedule. Raises ValueError with a remedy."""
    if not isinstance(value, str):
        raise ValueError(f"{value!r} is not a schedule; {_REMEDY}")
    if schedule := " ".join(value.split()):
        next_time(schedule, "UTC", 0)
    return Schedule(schedule)


def parse_time_zone(value: object) -> TimeZone:
    """Parse the name of a time zone. Raises ValueError with a remedy."""
    _zone(str(value))
    return TimeZone(str(value))


def parse_window(value: object) -> Window:
    """Parse "always", "never" or "[DAYS ]HH:MM-HH:MM[ ZONE]". Raises ValueError with a remedy."""
    is_in_window(str(value), 0)
    return Window(str(value))


def is_in_window(window: str, at: float) -> bool:
    """Return whether a Unix time lies in a window. Raises ValueError, like `parse_window`."""
    if window in ("always", "never"):
        return window == "always"
    if not (match := _WINDOW.fullmatch(window)) or match[2] == match[3]:
        raise ValueError(
            f'"{window}" is not a time window; write "always", "never", "02:00-05:00", or '
            '"Sat,Sun 22:00-04:00 Europe/Berlin"'
        )
    days, begin, end, zone = match.groups()
    local = datetime.fromtimestamp(at, _zone(zone or "UTC"))
    now = f"{local:%H:%M}"
    first_day = _DAYS[local.weekday() - (now < begin)]
    is_inside = begin <= now < end if begin < end else not end <= now < begin
    return is_inside and (not days or first_day in days.lower())


@lru_cache(maxsize=1024)
def next_time(schedule: str, time_zone: str, after: float) -> float:
    """Return the first scheduled time later than `after`, in Unix seconds. Raises ValueError.

    The first call for a cron expression or a time zone reads the disk. Validation makes that call.
    """
    if schedule.startswith(_EVERY):
        seconds, rest = divmod(LongTimeSpan.parse(schedule.removeprefix(_EVERY)), SECOND)
        if rest or not seconds:
            raise ValueError(f'"{schedule}" is not valid; write whole seconds, from "every 1s"')
        return (after // seconds + 1) * seconds
    from cronsim import CronSim, CronSimError

    expression = _ALIASES.get(schedule, schedule)
    if len(expression.split()) != 5:
        raise ValueError(f'"{schedule}" is not a schedule; {_REMEDY}')
    try:
        # In the hour that repeats at the end of daylight saving time, a match can lie in the past.
        for match in CronSim(expression, datetime.fromtimestamp(after, _zone(time_zone))):
            if match.timestamp() > after:
                return float(match.timestamp())
    except CronSimError as error:
        raise ValueError(f'"{schedule}" is not valid: {str(error).lower()}; {_REMEDY}') from None
    raise ValueError(f'"{schedule}" matches no date; {_REMEDY}')


@cache
def _zone(name: str) -> tzinfo:
    try:
        if name == "localtime":  # It can differ between the nodes.
            raise KeyError(name)
        return UTC if name == "UTC" else ZoneInfo(name)
    except (KeyError, ValueError, OSError):
        raise ValueError(
            f'"{name}" is not a known time zone; write one that `timedatectl list-timezones` '
            'shows, such as "Europe/Berlin", and install the package tzdata'
        ) from None
