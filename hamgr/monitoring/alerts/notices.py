"""Defines notices, and derives the conditions that deserve one from the cluster status."""

import hashlib
from collections.abc import Iterator
from typing import Literal, NamedTuple

from msgspec import Struct

from hamgr.control import KEY_MAX
from hamgr.model.event_log import EntryKind
from hamgr.monitoring.collector import Observation
from hamgr.status.model import Health, ProblemCode

Severity = Literal["info", "warning", "critical"]
TROUBLESHOOTING = "file:///usr/share/doc/hamgr/manual/reference/troubleshooting.md"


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

    @property
    def title(self) -> str:
        """A subject line."""
        label = "resolved" if self.state == "resolved" else self.severity
        return f"[hamgr {self.cluster}] {label}: {self.key}"


class Condition(NamedTuple):
    """A state of the cluster that needs attention."""

    severity: Severity
    text: str
    link: str = ""
    outage_s: float = 0.0
    """For how long clients have not been served, whether for this reason or for earlier ones."""


def conditions(observation: Observation) -> dict[str, Condition]:
    """Return the current conditions by key. All nodes use the same key for the same condition."""
    found: dict[str, Condition] = {}
    for name, condition in _conditions(observation):
        key = _shortened(name)
        if earlier := found.get(key):
            severity = "critical" if earlier.severity == "critical" else condition.severity
            found[key] = Condition(severity, f"{earlier.text}\n{condition.text}")
        else:
            found[key] = condition
    return found


def recovery_text(key: str) -> str:
    """Return the text of the notice that the condition with this key has ended."""
    kind, _, subject = key.partition("/")
    texts: dict[str, str] = {
        ProblemCode.NODE_OFFLINE: f"{subject} is online again, or was removed",
        ProblemCode.GROUP_NOT_RUNNING: f"{subject} is running again, in maintenance, or removed",
        "anomaly": f"{subject} is within its usual range again",
    }
    return texts.get(kind, f"`hamgr status` no longer shows the problem {key}")


def _shortened(key: str) -> str:
    if len(key) <= KEY_MAX:
        return key
    return f"{key[: KEY_MAX - 9]}~{hashlib.sha256(key.encode()).hexdigest()[:8]}"


def _conditions(observation: Observation) -> Iterator[tuple[str, Condition]]:
    outages = {
        entry.subject: entry.ended - entry.began
        for entry in observation.entries
        if entry.kind is EntryKind.OUTAGE and entry.ended == observation.time
    }
    for problem in observation.status.problems:
        if problem.code is not ProblemCode.MAINTENANCE:  # An operator has asked for it.
            severity: Severity = "critical" if problem.severity is Health.FAILED else "warning"
            link = f"{TROUBLESHOOTING}#{problem.code}"
            outage_s = outages.get(problem.subject.partition("/")[0], 0) if problem.is_outage else 0
            yield problem.key, Condition(severity, problem.message, link, outage_s)
    for name, agent in observation.agents.items():
        for anomaly in agent.web.anomalies:
            yield f"anomaly/{anomaly.signal}", Condition("warning", f"{name}: {anomaly.text}")
