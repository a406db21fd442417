"""Corrects the periods in which a group was active by what the event log says about its clients."""

import math
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise
from typing import Literal, NamedTuple

from hamgr.model.event_log import Entry, EntryKind
from hamgr.model.types import GroupName
from hamgr.status.codes import ProblemCode
from hamgr.web.monitoring.store import ObservedOutage

BOOT_S = 300.0
"""How long after the agents the web processes of a cold start are in contact, at most."""
_PLAN_S = 3.0
"""How long an agent that starts or stops may be in contact without knowing the plan."""

State = Literal["up", "down", "unknown"]


class Interval(NamedTuple):
    """A period, in Unix time, in which a group had one state."""

    start: float
    end: float
    state: State


def served(
    group: GroupName, active: Sequence[Interval], entries: Sequence[Entry]
) -> list[Interval]:
    """Return when clients were served, within the periods that the agents' timelines span."""
    if not active:
        return []
    observed = [each for each in entries if each.kind is EntryKind.OBSERVED]
    own = [each for each in entries if each.subject == group]

    def spans(among: Iterable[Entry], kind: EntryKind, state: State) -> list[Interval]:
        return [Interval(each.began, each.ended, state) for each in among if each.kind is kind]

    combined = overlay(
        spans(own, EntryKind.OUTAGE, "down"),
        (part for part in active if part.state == "down"),
        spans(own, EntryKind.UNVERIFIED, "unknown"),
        (part for part in active if part.state == "up"),
        spans(observed, EntryKind.OBSERVED, "up"),
        cold_starts(active, observed),
    )
    return clip(combined, active[0].start, active[-1].end)


def cold_starts(active: Sequence[Interval], entries: Sequence[Entry]) -> Iterator[Interval]:
    """Yield the gaps after which agents and web processes started, and found the group stopped."""
    observed = [each for each in entries if each.kind is EntryKind.OBSERVED]
    for gap, after in pairwise(active):
        # An agent's first heartbeat can precede its first look at the groups.
        is_stopped = gap.state == "unknown" and any(
            part.state == "down" and 0 <= part.start - gap.end < 1 for part in active
        )
        latest = (after.end if after.state == "down" else gap.end) + BOOT_S
        if is_stopped and any(gap.end <= each.began <= latest for each in observed):
            yield gap._replace(state="down")


def was_left_running(outage: ObservedOutage, booted: float, entries: Sequence[Entry]) -> bool:
    """Return whether an outage is only the time that a new agent needed to find a running group.

    hamgr neither stops nor starts a group in maintenance. A machine that `booted` meanwhile may
    have done both.
    """
    if outage.origin or outage.ended is None:
        return False
    began = outage.began
    ended = outage.ended
    key = f"{ProblemCode.MAINTENANCE}/{outage.group}"
    if not (maintenance := [each for each in entries if each.subject == key]):
        return False
    observed = [each for each in entries if each.kind is EntryKind.OBSERVED]
    before = max((min(e.ended, began) for e in observed if e.began <= began), default=0)
    after = min((max(e.began, ended) for e in observed if e.ended >= ended), default=math.inf)
    failures = (e for e in entries if e.kind is EntryKind.OUTAGE and e.subject == outage.group)
    return (
        booted <= before
        and any(each.began <= before <= each.ended + _PLAN_S for each in maintenance)
        and any(each.began - _PLAN_S <= after <= each.ended for each in maintenance)
        and not any(max(each.began, began) < min(each.ended, ended) for each in failures)
    )


def overlay(*layers: Iterable[Interval]) -> list[Interval]:
    """Return consecutive intervals, each with the state of the first layer that covers it."""
    changes = sorted(
        (time, step, rank, part.state)
        for rank, layer in enumerate(layers)
        for part in layer
        if part.start < part.end
        for time, step in ((part.start, 1), (part.end, -1))
    )
    covering = Counter[tuple[int, State]]()
    result: list[Interval] = []
    for (start, step, rank, changed), (end, *_) in pairwise(changes):
        covering[rank, changed] += step
        if start < end:
            state: State = min(+covering)[1] if +covering else "unknown"
            is_continued = result and result[-1].state == state
            result.append(Interval(result.pop().start if is_continued else start, end, state))
    return result


def clip(parts: Iterable[Interval], since: float, until: float) -> list[Interval]:
    """Return what lies within a period."""
    clipped = (Interval(max(p.start, since), min(p.end, until), p.state) for p in parts)
    return [part for part in clipped if part.start < part.end]
