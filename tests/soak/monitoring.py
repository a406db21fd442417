"""Compares the alerts and the reported downtime with what the clients experienced."""

import json
import time
from collections.abc import Iterable, Mapping, Sequence
from itertools import pairwise
from typing import NamedTuple

from hamgr.model.probes import INTERVAL_S
from hamgr.model.types import SECOND, Instant
from tests.integration.install.nodes import Node
from tests.soak.background import repeating
from tests.soak.database import Database
from tests.unit.web.monitoring.receivers import titles

MUST_ALERT = 30 * SECOND
DELIVERY = 30 * SECOND
"""How long after an outage its alert may arrive. The fault may have partitioned the receiver."""
_PAUSE_MAX = SECOND
"""A longer time between two successes of a client is an outage."""
_SLOW_MAX = 10 * SECOND
"""Under a CPU quota, a shorter one can be a single slow answer, which hamgr counts as uptime."""
USERS = "all users"
"""Stands for the summary of the report among the groups."""
Span = tuple[Instant, Instant]


class Alert(NamedTuple):
    """A notice that asks for attention."""

    at: Instant
    title: str
    resolved: Instant = 0

    @property
    def is_about_outage(self) -> bool:
        return any(mark in self.title for mark in ("] critical:", "failover/", "restart/"))


def receive_alerts(database: Database) -> list[Alert]:
    """Return a list to which the alerts of `Options.alerts` are appended."""
    alerts: list[Alert] = []

    def add(title: str) -> None:
        if "] warning:" in title or "] critical:" in title:
            alerts.append(Alert(time.monotonic_ns(), title))
        elif "] resolved:" in title:
            for index, each in enumerate(alerts):
                if each.title.replace("] critical:", "] resolved:") == title and not each.resolved:
                    alerts[index] = each._replace(resolved=time.monotonic_ns())

    def collect() -> None:
        while database.notices:
            for title in titles(database.notices.pop(0)):
                add(title)

    database.cleanup.enter_context(repeating(collect, 0.2))
    return alerts


def outages(successes: Sequence[Instant], since: Instant) -> list[Span]:
    """Return the outages of a client that have ended, without their time before `since`."""
    spans = ((max(a, since), b) for a, b in pairwise(successes))
    return [(a, b) for a, b in spans if b - a > _PAUSE_MAX]


def seconds(spans: Iterable[Span]) -> float:
    """Return the time that at least one of the spans covers."""
    total = until = 0
    for began, ended in sorted(spans):
        total += max(0, ended - max(began, until))
        until = max(until, ended)
    return total / SECOND


def missed(spans: Iterable[Span], alerts: Sequence[Alert], excused: Sequence[Span]) -> list[Span]:
    """Return the long outages without an alert. No node was left in the `excused` periods."""
    return [
        (began, ended)
        for began, ended in spans
        if ended - began > MUST_ALERT
        and not any(start < ended and began < end for start, end in excused)
        and not any(
            # The alert of the previous fault can still be firing.
            began <= each.at <= ended + DELIVERY or each.at < ended <= each.resolved
            for each in alerts
            if each.is_about_outage
        )
    ]


def timeline(spans: Mapping[str, Sequence[Span]], alerts: Sequence[Alert]) -> str:
    """Return a line for each outage of a client and for each alert, with the Unix time."""
    events = [(each.at, f"alert {each.title}") for each in alerts]
    for group, own in spans.items():
        events += ((a, f"outage {group} {(b - a) / SECOND:.1f} s") for a, b in own)
    offset = time.time_ns() - time.monotonic_ns()
    return "".join(f"{(at + offset) / SECOND:.1f} {text}\n" for at, text in sorted(events))


def reported_downtime(node: Node, since: Instant) -> dict[str, float]:
    """Return the seconds of downtime of each group according to a node. Raises LabError."""
    age_s = max(1, (time.monotonic_ns() - since) // SECOND)
    report = json.loads(node.run(f"hamgr report --json --since {age_s + 1}s"))
    groups = {group["name"]: group["down_s"] for group in report["groups"]}
    return groups | {USERS: report["summary"]["down_s"]}


def slow_answers(spans: Iterable[Span], cpu_quotas: Sequence[Span]) -> list[Span]:
    """Return the short outages that began while a node had a CPU quota."""
    return [
        (began, ended)
        for began, ended in spans
        if ended - began < _SLOW_MAX and any(start <= began < end for start, end in cpu_quotas)
    ]


def reported_as_slow(
    spans: Iterable[Span], cpu_quotas: Sequence[Span], alerts: Sequence[Alert]
) -> list[Span]:
    """Return the outages that began under a CPU quota, and led to a warning about a service.

    For a client with a short timeout, a series of slow answers is one long outage.
    """
    warned = [each.at for each in alerts if "] warning: service_problem/" in each.title]
    return [
        (began, ended)
        for began, ended in spans
        if any(start <= began < end for start, end in cpu_quotas)
        and any(began <= at <= ended + DELIVERY for at in warned)
    ]


def agrees(reported_s: float, observed_s: float, faults: int, slow_s: float = 0) -> bool:
    """Whether two downtimes differ by at most 10 %, or one probe interval per fault.

    The report may also omit `slow_s` of the observed seconds.
    """
    tolerance_s = max(observed_s / 10, max(1, faults) * INTERVAL_S)
    return -tolerance_s - slow_s <= reported_s - observed_s <= tolerance_s
