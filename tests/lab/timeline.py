"""Builds the timeline of a failover from the client, the address watcher and the agents' logs.

All three use CLOCK_MONOTONIC, which namespaces share. The phases are consecutive, start at the last
reply from the old holder, and add up to the outage. A failover has these phases:

    detection     until the first node suspects the old holder
    quorum        until the successor has received the suspicions that it acts on
    decision      until the successor starts the group
    address       until the successor's kernel has the VIP
    first reply   until the client receives a reply

A switchover has these phases instead of the first three:

    stop          until the old holder has stopped the group
    handover      until the successor learns of the stop and starts the group
"""

from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from msgspec import Struct, convert

from hamgr.model.reasons import Code, Reason
from hamgr.model.types import MILLISECOND, Duration, Instant
from tests.lab.outage import Gap
from tests.lab.vip_history import Tenure

Entries = list[dict[str, Any]]
"""The newest flight recorder entries of one agent, as returned by its control socket."""
_SUSPICIONS = (Code.SUSPECTED, Code.PEER_SUSPECTS)
_TIMELINE_CODES = (
    *_SUSPICIONS,
    Code.LEASE_EXPIRED,
    Code.STEPPING_DOWN,
    Code.STOPPING,
    Code.STOPPED,
    Code.STARTING,
    Code.ACTIVE,
    Code.ELECTED,
    Code.PLAN_WRITTEN,
    Code.ZOOKEEPER_DOWN,
    Code.ZOOKEEPER_UP,
    Code.WAITING_FOR_FENCING,
    Code.FENCING,
    Code.FENCED,
    Code.FENCE_FAILED,
    Code.POWERING_ON,
    Code.POWER_ON_FAILED,
)
_DELAY_WARNING_MS = 2.0
"""The watcher polls every millisecond. A longer delay is reported as a sign of overload."""


class TimelineEntry(Struct, frozen=True, kw_only=True):
    """An event, with its time relative to the last reply from the old holder."""

    ms: float
    node: str
    what: str


class Failover(Struct, frozen=True, kw_only=True):
    """The measurements of one move of the VIP, by failover or switchover."""

    outage_ms: float
    origin: str
    target: str
    phases: dict[str, float]
    """The duration of each phase in milliseconds. Empty if the logs are incomplete."""
    timeline: tuple[TimelineEntry, ...]
    address_late_ms: float
    """The maximum error of the time at which the timeline shows the VIP being added."""


class Arrival(NamedTuple):
    """The bounds on the time at which the new holder added the VIP: between `after` and `at`."""

    address: str
    at: Instant
    after: Instant

    @property
    def late(self) -> Duration:
        """The width of the interval."""
        return self.at - self.after


class AgentLog(Struct, frozen=True):
    """One log message from an agent's flight recorder."""

    at: Instant
    node: str
    group: str
    reason: Code
    facts: dict[str, Any]
    text: str = ""


def analyze_failover(
    gap: Gap,
    tenures: Iterable[Tenure],
    recorders: Mapping[str, Entries],
    cause: tuple[Instant, str],
) -> Failover:
    """Analyze the outage `gap`. `cause` is the time and description of the injected event."""
    logs = [log for log in agent_logs(recorders) if min(gap.start, cause[0]) <= log.at <= gap.end]
    starts = [log.at for log in logs if log.node == gap.after and log.reason is Code.STARTING]
    address = arrival(gap, tenures, starts[-1] if starts else gap.start)
    events = [
        (gap.start, gap.before, "last reply"),
        (cause[0], "", cause[1]),
        *((log.at, log.node, log.text) for log in logs),
        *([(address.at, gap.after, f"VIP {address.address} added")] if address else []),
        (gap.end, gap.after, "first reply"),
    ]
    return Failover(
        outage_ms=round(gap.ms, 2),
        origin=gap.before,
        target=gap.after,
        phases=_phases(gap, address, logs, starts),
        timeline=tuple(
            TimelineEntry(ms=_ms(gap.start, at), node=node, what=what)
            for at, node, what in sorted(events, key=lambda event: event[0])
        ),
        address_late_ms=round(address.late / MILLISECOND, 2) if address else 0.0,
    )


def arrival(gap: Gap, tenures: Iterable[Tenure], start: Instant) -> Arrival | None:
    """Return when the new holder added the VIP, no earlier than `start`; None if not observed."""
    tenure = next(
        (
            tenure
            for tenure in tenures
            if tenure.node == gap.after and tenure.earliest <= gap.end < tenure.end
        ),
        None,
    )
    if tenure is None:
        return None
    at = min(tenure.begin, gap.end)
    return Arrival(tenure.address, at, min(at, max(tenure.earliest, start)))


def _phases(
    gap: Gap, address: Arrival | None, logs: list[AgentLog], starts: list[Instant]
) -> dict[str, float]:
    if not starts or address is None:
        return {}
    before = _until_start(gap, logs, starts[-1])
    after = {"address": address.at, "first reply": gap.end}
    ends = {**before, **after} if before else {}
    return {
        name: _ms(begin, end)
        for (name, end), begin in zip(ends.items(), [gap.start, *ends.values()], strict=False)
    }


def _until_start(gap: Gap, logs: list[AgentLog], start: Instant) -> dict[str, Instant]:
    """Return the end time of each phase that precedes the successor's start."""
    suspicions = [
        log
        for log in logs
        if log.reason in _SUSPICIONS
        and gap.before in (log.facts.get("peer"), log.facts.get("suspect"))
    ]
    if suspicions:
        received = [log.at for log in suspicions if log.node == gap.after and log.at <= start]
        return {
            "detection": suspicions[0].at,
            "quorum": max(received, default=suspicions[0].at),
            "decision": start,
        }
    stopped = [
        log.at
        for log in logs
        if log.node == gap.before and log.reason is Code.STOPPED and log.at <= start
    ]
    return {"stop": stopped[-1], "handover": start} if stopped else {}


def agent_logs(recorders: Mapping[str, Entries]) -> list[AgentLog]:
    """Return the failover-related log messages of all agents in chronological order."""
    return sorted(
        (
            AgentLog(entry["at"], node, fields["group"], reason.code, reason.facts, str(reason))
            for node, entries in recorders.items()
            for entry in entries
            for name, fields in entry["effects"]
            if name == "Log"
            and (reason := convert(fields["reason"], Reason)).code in _TIMELINE_CODES
        ),
        key=lambda log: log.at,
    )


def format_timeline(failover: Failover) -> list[str]:
    """Return one line for each event, followed by a line with the phase durations."""
    lines = [f"{event.ms:9.1f} ms  {event.node:<4}{event.what}" for event in failover.timeline]
    if failover.phases:
        phases = ", ".join(f"{name} {ms:.1f}" for name, ms in failover.phases.items())
        lines.append(f"  phases (ms): {phases}")
    if failover.address_late_ms > _DELAY_WARNING_MS:
        lines.append(
            f"  the VIP may have been added up to {failover.address_late_ms:.1f} ms earlier; "
            "machine load delayed the measurement"
        )
    return lines


def _ms(start: Instant, at: Instant) -> float:
    return round((at - start) / MILLISECOND, 2)
