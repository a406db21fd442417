"""Read past events from ZooKeeper's plan history or from the local flight recorder.

Each entry is a dictionary with at least `time` (local time in ISO 8601 format) and `text`.
"""

from collections import deque
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import msgspec

from hamgr.config.load import load
from hamgr.model.errors import HamgrError
from hamgr.model.reasons import Reason
from hamgr.options.issues import ConfigError
from hamgr.status.drills import describe_drill

HistoryEntry = dict[str, Any]


class HistoryUnavailable(HamgrError):
    """The history cannot be read."""


def cluster_history(config_file: Path, limit: int) -> list[HistoryEntry]:
    """Return the last `limit` plan changes and drills, oldest first. Raises HistoryUnavailable."""
    from hamgr.client import zookeeper

    try:
        records, drills = zookeeper.read_history(load(config_file), limit)
    except ConfigError as error:
        raise HistoryUnavailable(str(error)) from None
    except zookeeper.ZooKeeperUnavailable as error:
        raise HistoryUnavailable(
            f"{error}", "use `hamgr history --local` for this node's own log"
        ) from None
    entries: list[HistoryEntry] = [
        {
            "time": _local_time(created_ms / 1000),
            "revision": record.revision,
            "by": record.by,
            "text": f"plan {record.revision} by {record.by}: {line}",
            "line": line,
        }
        for created_ms, record in records
        for line in record.lines
    ]
    for drill in drills:
        # The plan changes keep their order, even if the servers' clocks differ.
        start = _local_time(drill.at)
        later = (datetime.fromisoformat(entry["time"]).timestamp() > drill.at for entry in entries)
        index = next((index for index, is_later in enumerate(later) if is_later), len(entries))
        line = describe_drill(drill)
        entries.insert(index, {"time": start, "text": line, "line": line, "drill": drill})
    return entries[-limit:]


def local_history(state_dir: Path, limit: int, *, all_events: bool) -> list[HistoryEntry]:
    """Return the last `limit` log messages from the flight recorder, oldest first.

    With `all_events`, return the engine's events and their effects instead. Raises
    HistoryUnavailable.
    """
    try:
        return list(deque(_recorded(state_dir, all_events), maxlen=limit))
    except OSError as error:
        raise HistoryUnavailable(str(error)) from None


def _recorded(state_dir: Path, all_events: bool) -> Iterator[HistoryEntry]:
    from hamgr.agent.recorder import read

    is_empty = True
    for step in read(state_dir):
        is_empty = False
        times = {"time": _local_time(step.wall_ns / 1e9), "monotonic_ns": step.at}
        if all_events:
            effects = ", ".join(name for name, _ in step.effects) or "-"
            yield {
                **times,
                "event": step.event,
                "fields": step.fields,
                "effects": step.effects,
                "text": f"{step.event} -> {effects}",
            }
        else:
            yield from (times | _log_entry(log) for name, log in step.effects if name == "Log")
    if is_empty:
        raise HistoryUnavailable(f"no flight recorder data in {state_dir}")


def _log_entry(log: dict[str, Any]) -> HistoryEntry:
    """Return the text, reason code and fields of a recorded log effect."""
    reason = msgspec.convert(log["reason"], Reason)
    text = ": ".join(filter(None, (log["group"], log["node"], str(reason))))
    return {"text": text, **log, "reason": reason.name, "facts": reason.facts}


def _local_time(unix_s: float) -> str:
    return datetime.fromtimestamp(unix_s, UTC).astimezone().isoformat(timespec="milliseconds")
