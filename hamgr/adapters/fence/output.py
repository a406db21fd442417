"""Summaries of fence agent output for messages, with secrets masked."""

import re
from collections.abc import Iterable

from hamgr.adapters.process.client import CommandResult, join_lines
from hamgr.adapters.process.masking import masked

_LOG = re.compile(r"^\d{4}-\d\d-\d\d \d\d:\d\d:\d\d,\d+ (?:[A-Z]+: )?")
"""The log prefix of fence agents, such as "2026-11-27 23:56:30,123 ERROR: "."""
NOT_INSTALLED = "install its package (Debian: fence-agents)"


def summarize(ended: CommandResult, secrets: Iterable[str], *, well: bool) -> str:
    """Return the last meaningful output line, preceded by the exit status unless `well`."""
    line = last_line(masked(ended.output, tuple(secrets)))
    if ended.exec_failed:
        return f"{line}; {NOT_INSTALLED}" if "/fence_" in line else line
    return line if well else ": ".join(filter(None, (ended.status, line)))


def last_line(text: str) -> str:
    """Return the last line that contains a letter or digit, without its log prefix."""
    lines = (
        "".join(char if char.isprintable() else " " for char in _LOG.sub("", line)).strip()
        for line in text.splitlines()
    )
    return next(
        (join_lines([line]) for line in reversed([*lines]) if any(char.isalnum() for char in line)),
        "",
    )
