"""Reads the flight recorder of a running lab agent.

The agent keeps only its newest entries in memory, which covers a few seconds. It writes all entries
to disk, but with a delay. A complete record therefore needs both sources.
"""

import os
import time
from pathlib import Path
from typing import Any

import msgspec

from hamgr.agent import recorder
from hamgr.model.types import SECOND, Instant
from tests.lab import control

Entry = dict[str, Any]
"""An entry with the keys `at`, `event`, `fields` and `effects`, as `Recorder.tail` returns it."""

_START_TIME_INDEX = 19
"""The position of `starttime` after the command name in /proc/PID/stat (proc(5), field 22)."""


def read(pid: int, run_dir: Path, state_dir: Path, since: Instant) -> list[Entry] | None:
    """Return the entries that the agent process `pid` recorded after `since`, oldest first.

    Return None if the agent does not respond or exits during the call.
    """
    response = control.send_request(run_dir, {"do": "recorder", "count": recorder.TAIL_ENTRIES})
    newest: list[Entry] | None = response.get("entries")
    if newest is None:
        return None
    if len(newest) < recorder.TAIL_ENTRIES or newest[0]["at"] <= since:
        return [entry for entry in newest if entry["at"] > since]
    try:
        # The files also contain the entries of earlier processes, possibly without their last
        # second. The path below /proc is valid in the agent's mount namespace.
        since = max(since, _started_at(pid))
        older = [
            _as_in_memory(entry)
            for entry in recorder.read(Path(f"/proc/{pid}/root{state_dir}"))
            if since < entry.at < newest[0]["at"]
        ]
    except (FileNotFoundError, ProcessLookupError):
        return None
    return older + newest


def _started_at(pid: int) -> Instant:
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2].split()
    after_boot = int(fields[_START_TIME_INDEX]) * SECOND // os.sysconf("SC_CLK_TCK")
    suspended = time.clock_gettime_ns(time.CLOCK_BOOTTIME) - time.monotonic_ns()
    return after_boot - suspended


def _as_in_memory(entry: recorder.RecorderEntry) -> Entry:
    """Convert an entry to the JSON types that the control socket delivers."""
    converted = msgspec.json.decode(msgspec.json.encode(entry), type=Entry)
    del converted["wall_ns"]
    return converted
