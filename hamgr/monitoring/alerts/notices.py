"""Defines notices, and derives the conditions that deserve one from the cluster status."""

from collections.abc import Iterator
from typing import Literal, NamedTuple

from msgspec import Struct

from hamgr.monitoring.collector import Observation
from hamgr.status.model import Health, ProblemCode

Severity = Literal["info", "warning", "critical"]
_NO_ALERT = (
    # These have a condition for each node or group.
    ProblemCode.NODE_OFFLINE,
    ProblemCode.GROUP_NOT_RUNNING,
    # An operator has asked for this.
    ProblemCode.MAINTENANCE,
)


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

    @property
    def title(self) -> str:
        """A subject line."""
        label = "resolved" if self.state == "resolved" else self.severity
        return f"[hamgr {self.cluster}] {label}: {self.key}"


class Condition(NamedTuple):
    """A state of the cluster that needs attention."""

    severity: Severity
    text: str


def conditions(observation: Observation) -> dict[str, Condition]:
    """Return the current conditions by key. All nodes use the same key for the same condition."""
    found: dict[str, Condition] = {}
    for key, condition in _conditions(observation):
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
        ProblemCode.NODE_OFFLINE: f"{subject} is online again",
        ProblemCode.GROUP_NOT_RUNNING: f"{subject} is running again, in maintenance, or removed",
        "anomaly": f"{subject} is within its usual range again",
    }
    return texts.get(kind, f"`hamgr status` no longer shows the problem {key}")


def _conditions(observation: Observation) -> Iterator[tuple[str, Condition]]:
    status = observation.status
    for node in status.nodes:
        if not node.alive:
            key = f"{ProblemCode.NODE_OFFLINE}/{node.name}"
            yield key, Condition("warning", f"{node.name} is {node.state}")
    for group in status.groups:
        if not group.active and not group.in_maintenance:
            text = ": ".join(filter(None, (f"{group.name} is not running", group.reason)))
            yield f"{ProblemCode.GROUP_NOT_RUNNING}/{group.name}", Condition("critical", text)
    for problem in status.problems:
        if problem.code not in _NO_ALERT:
            is_critical = problem.severity is Health.FAILED
            yield (
                problem.code.value,
                Condition("critical" if is_critical else "warning", problem.message),
            )
    for name, agent in observation.agents.items():
        for anomaly in agent.web.anomalies:
            yield f"anomaly/{anomaly.signal}", Condition("warning", f"{name}: {anomaly.text}")
