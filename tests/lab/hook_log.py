"""Reads the log that `tests.lab.hook` writes."""

from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from hamgr.model.types import NEVER, Instant
from tests.lab import hook


class HookRun(NamedTuple):
    """One run of one hook."""

    node: str
    group: str
    service: str
    action: str
    epoch: int
    planned: bool
    facts: dict[str, str]
    """The HAMGR_* variables, by lower-case name without the prefix."""
    begin: Instant
    end: Instant
    """NEVER if the hook is still running or was killed."""
    ok: bool


def hook_runs(lab: Path) -> list[HookRun]:
    """Return all hook runs of a lab in order of their start."""
    log_file = lab / hook.RECORD
    text = log_file.read_bytes() if log_file.exists() else b""
    raw = text[: text.rfind(b"\n") + 1].splitlines()  # Skip an incomplete last line.
    runs: list[HookRun] = []
    index_by_pid: dict[int, int] = {}
    for line in (msgspec.json.decode(encoded, type=dict[str, Any]) for encoded in raw):
        if (facts := line.get("facts")) is not None:
            index_by_pid[line["run"]] = len(runs)
            runs.append(
                HookRun(
                    facts["node"],
                    facts["group"],
                    facts["service"],
                    facts["action"],
                    int(facts["epoch"]),
                    facts["planned"] == "1",
                    facts,
                    line["at"],
                    NEVER,
                    False,
                )
            )
        else:
            index = index_by_pid.pop(line["run"])
            runs[index] = runs[index]._replace(end=line["at"], ok=line["ok"])
    return runs
