"""Text helpers shared by problem messages and command output."""

import re
from collections.abc import Iterable

from hamgr.model.operation import StepProgress

MANUAL = "/usr/share/doc/hamgr/manual"
MANUAL_PAGE = r"[a-z][a-z/-]*\.md"
"""A regular expression for the path of a page within the manual."""


def with_manual_links(text: str) -> str:
    """Replace each page of the manual, such as docs/how-to/install.md, with its installed URL."""
    return re.sub(rf"(?<![\w/])docs/({MANUAL_PAGE})", rf"file://{MANUAL}/\1", text)


def format_duration(seconds: float | None) -> str:
    """Format a duration as 31 ms, 4.2 s, 12m05s, 3h07m or 2d04h; None becomes "-"."""
    if seconds is None:
        return "-"
    if seconds < 1:
        return f"{seconds * 1000:.0f} ms"
    if seconds < 60:
        return f"{seconds:.1f} s"
    minutes, rest = divmod(int(seconds), 60)
    if minutes < 60:
        return f"{minutes}m{rest:02}s"
    hours, minutes = divmod(minutes, 60)
    if hours < 24:
        return f"{hours}h{minutes:02}m"
    return f"{hours // 24}d{hours % 24:02}h"


def listed(names: Iterable[str], limit: int = 3) -> str:
    """Join names as in a sentence, and count those beyond the limit."""
    known = list(names)
    if len(known) > limit + 1:
        known[limit:] = [f"{len(known) - limit} more"]
    return " and ".join(filter(None, (", ".join(known[:-1]), *known[-1:])))


def plural(count: int, noun: str) -> str:
    """Return a count followed by a regular noun: "1 node", "2 nodes"."""
    return f"{count} {noun}{'' if count == 1 else 's'}"


def format_size(count: int) -> str:
    """Return a number of bytes in the largest of PostgreSQL's units that it fills."""
    for unit, size in (("GB", 1 << 30), ("MB", 1 << 20), ("kB", 1 << 10)):
        if count >= size:
            return f"{count / size:.1f} {unit}"
    return f"{count} B"


def format_progress(progress: StepProgress) -> str:
    """Return a text such as "1.0 GB of 4.0 GB (25%), about 3m10s left"."""
    if progress.unit == "bytes":
        text = f"{format_size(progress.done)} of {format_size(progress.total)}"
    else:
        text = f"{progress.done} of {plural(progress.total, 'file')}"
    text += f" ({progress.percent}%)"
    seconds = progress.remaining_s
    if not seconds:
        return text
    remaining = f"{seconds} s" if seconds < 60 else format_duration(seconds)
    return f"{text}, about {remaining} left"
