"""Summaries of fence agent output for messages, with secrets masked."""

import base64
import re
import shlex
from collections.abc import Iterable
from urllib.parse import quote, quote_plus

from hamgr.adapters.process.client import SUMMARY_CHARS_MAX, CommandResult

MASK = "***"
_LOG = re.compile(r"^\d{4}-\d\d-\d\d \d\d:\d\d:\d\d,\d+ (?:[A-Z]+: )?")
"""The log prefix of fence agents, such as "2026-11-27 23:56:30,123 ERROR: "."""
_SPECIAL = re.compile(r"[^\w@%+=:,./-]", re.ASCII)
"""Characters that shell quoting escapes with a backslash, as in bash's printf %q."""
_TAIL_FULL = 4000
"""Captured output of at least this many bytes may have been truncated at its start."""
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
        (
            line[:SUMMARY_CHARS_MAX]
            for line in reversed([*lines])
            if any(char.isalnum() for char in line)
        ),
        "",
    )


def masked(text: str, secrets: tuple[str, ...]) -> str:
    """Return the text with each secret masked, including its quoted and encoded forms."""
    forms = sorted(
        {form for secret in secrets if secret for form in _forms(secret)}, key=len, reverse=True
    )
    if forms and len(text.encode()) >= _TAIL_FULL:
        text = text[len(forms[0]) :]  # The truncated text may begin with the end of a secret.
    for form in forms:
        text = text.replace(form, MASK)
    return text


def _forms(secret: str) -> tuple[str, ...]:
    return (
        secret,
        shlex.quote(secret),
        repr(secret)[1:-1],
        quote(secret),
        quote(secret, ""),
        quote_plus(secret),
        _SPECIAL.sub(r"\\\g<0>", secret),
        base64.b64encode(secret.encode()).decode(),
    )
