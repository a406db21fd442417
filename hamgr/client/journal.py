"""Read the agent's most recent entries from the systemd journal."""

import threading
from contextlib import suppress
from pathlib import Path
from typing import Any

from hamgr.status.model import JournalEntry

WARNINGS_MAX = 5
TIMEOUT_S = 1.0
LEVELS = ("emergency", "alert", "critical", "error", "warning", "notice", "info", "debug")
"""Names of the syslog(3) priorities, indexed by number."""
WARNING = LEVELS.index("warning")

_AGENT = {"SYSLOG_IDENTIFIER": "hamgr", "_UID": "0"}
"""Any process can log under the identifier hamgr, but only journald can set `_UID`."""
_SYSTEMD = {"UNIT": "hamgr.service", "_PID": "1"}
"""Messages from systemd about the unit, such as the report that the agent was killed."""


def recent_logs(
    directory: Path | None = None, timeout_s: float = TIMEOUT_S
) -> tuple[JournalEntry, ...]:
    """Return the agent's latest warnings and errors and its very last entry, oldest first.

    `directory` contains journal files; None selects the system journal. The result is empty if
    systemd-python or the journal is missing, or if reading takes longer than `timeout_s`.
    """
    entries: list[JournalEntry] = []

    def read() -> None:
        with suppress(ImportError, OSError):
            entries.extend(_read(directory))

    # A daemon thread can be abandoned if the journal's disk hangs.
    thread = threading.Thread(target=read, daemon=True, name="journal reader")
    thread.start()
    thread.join(timeout_s)
    return tuple(entries)


def _read(directory: Path | None) -> list[JournalEntry]:
    from systemd.journal import Reader

    with Reader(path=str(directory) if directory else None) as reader:
        reader.add_match(**_AGENT)
        last = _newest(reader, 1)
        reader.flush_matches()
        reader.log_level(WARNING)
        reader.add_match(**_AGENT)
        reader.add_disjunction()
        reader.log_level(WARNING)
        reader.add_match(**_SYSTEMD)
        entries = _newest(reader, WARNINGS_MAX) | last
    return [_convert(entries[key]) for key in sorted(entries)]


def _newest(reader: Any, count: int) -> dict[tuple[Any, str], dict[str, Any]]:
    """Return up to `count` of the newest matching entries, keyed by timestamp and cursor."""
    reader.seek_tail()
    entries = {}
    for _ in range(count):
        if not (entry := reader.get_previous()):
            break
        entries[entry["__REALTIME_TIMESTAMP"], entry["__CURSOR"]] = entry
    return entries


def _convert(entry: dict[str, Any]) -> JournalEntry:
    message = entry.get("MESSAGE", "")
    priority = entry.get("PRIORITY")
    return JournalEntry(
        time=entry["__REALTIME_TIMESTAMP"].astimezone().isoformat(timespec="milliseconds"),
        level=LEVELS[priority] if isinstance(priority, int) and 0 <= priority < len(LEVELS) else "",
        by=str(entry.get("SYSLOG_IDENTIFIER", "")),
        text=message if isinstance(message, str) else repr(message),
    )
