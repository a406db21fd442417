"""The template environment and its filters. All text from the cluster is escaped."""

import re
import time
from datetime import UTC, datetime
from functools import cache

from heroicons.jinja import heroicon_mini
from jinja2 import DictLoader, Environment, PackageLoader, StrictUndefined, pass_context
from jinja2.runtime import Context
from markupsafe import Markup

from hamgr.model.database import backups
from hamgr.status.codes import DESCRIPTIONS
from hamgr.status.drills import describe_drill
from hamgr.status.formatting import (
    MANUAL,
    MANUAL_PAGE,
    format_duration,
    format_progress,
    format_size,
    listed,
    plural,
)
from hamgr.status.traffic import describe_traffic
from hamgr.status.user_impact import CAUSES
from hamgr.web.dashboard.cluster import STALE_AFTER_S
from hamgr.web.monitoring.presentation import figures, format_uptime

_ICONS = {
    "healthy": "check-circle",
    "degraded": "exclamation-triangle",
    "failed": "x-circle",
    "unknown": "question-mark-circle",
    "ready": "arrow-right-circle",
    "idle": "minus-circle",
}


@cache
def environment() -> Environment:
    """Return the environment. The templates are read now, because the disk may hang later."""
    package = PackageLoader("hamgr.web.dashboard")
    result = Environment(
        autoescape=True, undefined=StrictUndefined, trim_blocks=True, lstrip_blocks=True
    )
    result.loader = DictLoader(
        {name: package.get_source(result, name)[0] for name in package.list_templates()}
    )
    result.filters.update(
        ago=_ago,
        clock=_clock,
        drill=describe_drill,
        duration=format_duration,
        figures=figures,
        listed=listed,
        message=_message,
        plural=plural,
        progress=format_progress,
        prose=_prose,
        sentence=_sentence,
        size=format_size,
        span=_span,
        traffic=describe_traffic,
        uptime=format_uptime,
        as_label=lambda name: name.replace("_", " ").capitalize(),
    )
    result.globals.update(
        icons={level: heroicon_mini(name) for level, name in _ICONS.items()},
        backups=backups,
        CAUSES=CAUSES,
        DESCRIPTIONS=DESCRIPTIONS,
        STALE_AFTER_S=STALE_AFTER_S,
    )
    return result


@pass_context
def _prose(context: Context, text: str) -> Markup:
    """Return a message with its `commands` as code elements, and with links to the manual."""
    parts = enumerate(text.split("`"))
    html = Markup().join(Markup("<code>%s</code>") % each if at % 2 else each for at, each in parts)
    link = rf'<a href="{context.get("root", "")}manual/\1">the manual</a>'
    return Markup(re.sub(rf"file://{MANUAL}/({MANUAL_PAGE})", link, str(html)))


@pass_context
def _message(context: Context, text: str) -> Markup:
    """Capitalize a message only if its first word cannot be the name of a node or group."""
    may_capitalize = text.startswith(
        ("a ", "the ", "no ", "service ", "job ", "backups of ", "configuration ")
    )
    return _prose(context, text[0].upper() + text[1:] if may_capitalize else text)


@pass_context
def _sentence(context: Context, text: str) -> Markup:
    return _prose(context, f"{text[:1].upper()}{text[1:].removesuffix('.')}.")


def _span(seconds: float) -> str:
    for unit, size in (("days", 86400), ("h", 3600), ("min", 60)):
        if seconds >= 2 * size:
            return f"{seconds // size:.0f}\xa0{unit}"
    return f"{max(0, seconds):.0f}\xa0s"


def _local(at: float | str) -> datetime:
    parsed = datetime.fromisoformat(at) if isinstance(at, str) else datetime.fromtimestamp(at, UTC)
    return parsed.astimezone()


def _clock(at: float | str, form: str = "%b %d, %H:%M:%S") -> str:
    return _local(at).strftime(form)


def _ago(at: float | str | None) -> str:
    return f"{_span(time.time() - _local(at).timestamp())} ago" if at else "none"
