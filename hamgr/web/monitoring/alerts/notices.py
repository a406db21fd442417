"""Defines notices, and derives the conditions that deserve one from the cluster status."""

import hashlib
import math
import time
from collections.abc import Collection, Iterator, Sequence
from typing import Literal, NamedTuple, get_args

from msgspec import Struct
from msgspec.structs import replace

from hamgr.control import KEY_MAX
from hamgr.model.event_log import Entry, EntryKind
from hamgr.status.causes import RootCause, by_cause
from hamgr.status.codes import Trait
from hamgr.status.formatting import MANUAL, format_duration, listed
from hamgr.status.model import ApplicationRow, ClusterStatus, Health, ProblemCode
from hamgr.status.subject import Subject, split_key
from hamgr.web.monitoring.collector import PollResult

Severity = Literal["info", "warning", "critical"]
TROUBLESHOOTING = f"file://{MANUAL}/reference/troubleshooting.md"
OVERFLOW = "too_many_alerts"
"""The key of the condition that stands for those beyond the size of the delivery record."""
_LISTED_MAX = 20
_OUTAGES = {code for code in ProblemCode if code.has(Trait.OUTAGE)}
_SLOW = (
    ProblemCode.PENDING_RESTART,
    ProblemCode.NOT_REPLICATING,
    ProblemCode.NOT_RECOVERABLE,
    ProblemCode.NODE_INELIGIBLE,
    ProblemCode.APP_SETUP,
)
STEP_GRACE_S = 300.0
"""Added to the delay for a problem that a step of planned work causes."""
PENDING_GRACE_S = 1800.0
"""Added to the delay for an automatic restart, a replica's first copy, the first backup, or the
installation or upgrade of an application."""


class Notice(Struct, frozen=True, kw_only=True):
    """One message. The alert command receives these fields as JSON."""

    cluster: str
    sender: str
    """The node that sends the notice."""
    time: float
    """Unix time in seconds."""
    state: Literal["firing", "resolved", "event"]
    key: str
    """Identifies the condition or event, such as "node_offline/n1" or "failover/crm/8"."""
    severity: Severity
    text: str
    link: str = ""
    """The entry of the troubleshooting page, if there is one."""
    applications: tuple[str, ...] = ()
    """The applications that the notice concerns."""

    @property
    def title(self) -> str:
        """A subject line."""
        label = "resolved" if self.state == "resolved" else self.severity
        subject = ": ".join(filter(None, (listed(self.applications), self.key)))
        return f"[hamgr {self.cluster}] {label}: {subject}"


class AlertCondition(NamedTuple):
    """A state of the cluster that needs attention."""

    severity: Severity
    text: str
    link: str = ""
    outage_s: float = 0.0
    """For how long clients have not been served, whether for this reason or for earlier ones."""
    cause: str = ""
    """The conditions with the same cause share a notice. It is empty for one that stands alone."""
    shared_text: str = ""
    """The text of such a notice: the cause and all of its consequences."""
    grace_s: float = 0.0
    """Added to the delay for as long as planned work explains the condition."""


def conditions(observation: PollResult) -> dict[str, AlertCondition]:
    """Return the current conditions by key. All nodes use the same key for the same condition."""
    found: dict[str, AlertCondition] = {}
    for name, condition in _conditions(observation):
        key = _shortened(name)
        if earlier := found.get(key):
            severity = "critical" if earlier.severity == "critical" else condition.severity
            found[key] = AlertCondition(severity, f"{earlier.text}\n{condition.text}")
        else:
            found[key] = condition
    return found


def concerned_applications(status: ClusterStatus, key: str) -> list[ApplicationRow]:
    """Return the application that a key is about. A key about a node concerns them all."""
    name = Subject.parse(split_key(key)[1]).group
    if any(each.name == name for each in status.groups):
        return [each for each in status.applications if name in each.groups]
    # The name of a generated check begins with that of its application.
    own = [each for each in status.applications if f"{name}-".startswith(f"{each.name}-")]
    return own or list(status.applications)


def ended_problems(
    observation: PollResult, since: float, minimum_s: float, known: Collection[str]
) -> AlertCondition | None:
    """Summarize the problems and outages of at least `minimum_s` that ended after `since`.

    The conditions with the `known` keys have their own notices, and are omitted.
    """
    down = {Subject.parse(text).group for code, text in map(split_key, known) if code in _OUTAGES}

    def is_unreported(entry: Entry) -> bool:
        if entry.kind is EntryKind.OUTAGE:
            return entry.subject not in down and not entry.is_planned
        is_wanted = split_key(entry.subject)[0] == ProblemCode.MAINTENANCE
        if entry.is_planned:
            is_wanted = entry.ended - entry.began < minimum_s + _grace_s(entry.subject)
        is_known = _shortened(entry.subject) in known
        return entry.kind is EntryKind.PROBLEM and not (is_wanted or is_known)

    found = {
        (entry.kind, entry.subject): AlertCondition(
            "critical" if entry.kind is EntryKind.OUTAGE else "warning",
            f"{entry.kind} at {time.strftime('%H:%M:%S %Z', time.localtime(entry.began))} "
            f"for {format_duration(entry.ended - entry.began)}: {entry.text}",
        )
        for entry in observation.entries
        if since < entry.ended < observation.time and entry.ended - entry.began >= minimum_s
        if is_unreported(entry)
    }
    heading = "these problems ended before an alert was delivered; run `hamgr history`"
    return combined(heading, list(found.values())) if found else None


def combined(heading: str, several: Sequence[AlertCondition]) -> AlertCondition:
    """Return one condition that lists the most severe of one or more."""
    ordered = sorted(several, key=lambda each: each.severity != "critical")
    lines = [heading, *(each.text for each in ordered[:_LISTED_MAX])]
    if len(ordered) > _LISTED_MAX:
        lines.append(f"and {len(ordered) - _LISTED_MAX} more")
    return AlertCondition(ordered[0].severity, "\n".join(lines))


def digest(notices: Sequence[Notice]) -> Notice:
    """Return one notice that lists one or more in order, under the subject of the most severe."""
    if len(notices) == 1:
        return notices[0]
    first = max(notices, key=lambda each: get_args(Severity).index(each.severity))
    return replace(
        first,
        key=f"{first.key} and {len(notices) - 1} more",
        text="\n\n".join(f"{each.title}\n{each.text}" for each in notices),
    )


def recovery_text(key: str) -> str:
    """Return the text of the notice that the condition with this key has ended."""
    kind, subject = split_key(key)
    texts: dict[str, str] = {
        ProblemCode.NODE_OFFLINE: f"{subject} is online again, or was removed",
        ProblemCode.GROUP_NOT_RUNNING: f"{subject} is running again, in maintenance, or removed",
        OVERFLOW: "each problem has its own alert again",
        "anomaly": f"{subject} is within its usual range again",
    }
    return texts.get(kind, f"`hamgr status` no longer shows the problem {key}")


def _grace_s(key: str) -> float:
    if (code := split_key(key)[0]) in _OUTAGES:
        return math.inf  # The status stops calling it planned when the operation overruns.
    # Each warning needs a limit here, because an operation waits for its tasks without one, and the
    # status cannot tell the operation's warnings from unrelated ones of the same kind.
    return PENDING_GRACE_S if code in _SLOW else STEP_GRACE_S


def _shortened(key: str) -> str:
    if len(key) <= KEY_MAX:
        return key
    return f"{key[: KEY_MAX - 9]}~{hashlib.sha256(key.encode()).hexdigest()[:8]}"


def _cause_text(cause: RootCause) -> str:
    lines = [f"- {p.message if cause.shows_remedy(p) else p.text}" for p in cause.consequences]
    if len(lines) > _LISTED_MAX:
        lines[_LISTED_MAX:] = [f"and {len(lines) - _LISTED_MAX} more; run `hamgr status`"]
    return "\n".join((cause.problem.message, *(["Consequences:", *lines] if lines else ())))


def _conditions(observation: PollResult) -> Iterator[tuple[str, AlertCondition]]:
    outages = {
        entry.subject: entry.ended - entry.began
        for entry in observation.entries
        if entry.kind is EntryKind.OUTAGE and entry.ended == observation.time
    }
    for cause in by_cause(observation.status.problems):
        link = f"{TROUBLESHOOTING}#{cause.problem.code}"
        text = _cause_text(cause)
        for problem in (cause.problem, *cause.consequences):
            if problem.code is ProblemCode.MAINTENANCE:
                continue  # An operator has asked for it.
            severity: Severity = "critical" if problem.severity is Health.FAILED else "warning"
            outage_s = outages.get(problem.about.group, 0) if problem.is_outage else 0
            shared = cause.problem.key if cause.consequences else ""
            grace_s = _grace_s(problem.key) if problem.is_planned else 0
            yield (
                problem.key,
                AlertCondition(severity, problem.message, link, outage_s, shared, text, grace_s),
            )
    for name, agent in observation.agents.items():
        for anomaly in agent.web.anomalies:
            yield f"anomaly/{anomaly.signal}", AlertCondition("warning", f"{name}: {anomaly.text}")
