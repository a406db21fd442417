"""Writes Unix times in the form that commands accept."""

from datetime import UTC, datetime


def format_time(at: float) -> str:
    """Return a time in ISO 8601, in UTC, with a fraction only if it has one."""
    return datetime.fromtimestamp(at, UTC).isoformat().replace("+00:00", "Z")


def format_period(start: float, end: float) -> str:
    """Return "START to END"."""
    return f"{format_time(start)} to {format_time(end)}"
