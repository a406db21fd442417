"""Combines the entries of all observers into one incident for each disturbance or change."""

from collections.abc import Iterator, Mapping, Sequence

from msgspec import Struct
from msgspec.structs import replace

from hamgr.model.event_log import Entry, EntryKind
from hamgr.model.types import GroupName
from hamgr.status.formatting import format_duration, listed
from hamgr.web.monitoring.availability import Interval

_RELATED_S = 10.0
"""Events that are at most this far apart belong to one incident."""
_BRIEF_S = 10.0
"""A shorter problem without an outage is part of normal operation."""
_CONTACT_S = 1.0
"""How much the record of the contact with the majority can lag behind that of an outage."""
_MOVES = (EntryKind.FAILOVER, EntryKind.SWITCHOVER, EntryKind.RESTART)


class Incident(Struct, frozen=True, kw_only=True):
    """Related events. Times are Unix times in seconds."""

    began: float
    ended: float
    """When the incident was last seen."""
    cause: str
    down_s: dict[GroupName, float] = {}
    problems: tuple[str, ...] = ()
    """The keys of the problems that began with it."""
    down_until: dict[GroupName, float] = {}
    """When each group was last seen down. The problems can last longer."""
    is_confirmed: bool = True
    """False if the node has had no contact with a majority since the outage began."""
    is_planned: bool = False
    """All moves were switchovers, and each interruption was brief."""

    @property
    def text(self) -> str:
        """The cause and the outage, in one line."""
        down = ", ".join(f"{name} {format_duration(s)}" for name, s in self.down_s.items())
        if down:
            kind = "pause" if self.is_planned else "outage"
            return f"{self.cause}; {'' if self.is_confirmed else 'possible '}{kind}: {down}"
        lasted = f" (for {format_duration(self.ended - self.began)}); no outage"
        return self.cause + (lasted if self.problems else "")


def incidents(
    entries: Sequence[Entry], states: Mapping[GroupName, Sequence[Interval]], last_contact: float
) -> list[Incident]:
    """Return the incidents, oldest first. `entries` must be ordered by their beginning."""
    distinct = list(distinct_entries(entries))
    events = [
        each
        for each in distinct
        if each.kind in _MOVES
        or (each.kind is EntryKind.PROBLEM and each.ended - each.began >= _BRIEF_S)
    ]
    causes = [each for each in distinct if each.kind is EntryKind.OUTAGE]
    for group, parts in states.items():
        for began, ended, _ in (part for part in parts if part.state == "down"):
            near = (e for e in causes if e.subject == group and abs(e.began - began) <= _RELATED_S)
            unexplained = Entry(id="", kind=EntryKind.OUTAGE, subject=group, began=0, ended=0)
            cause = next(near, unexplained)
            if cause.is_planned:  # An outage that has overrun its plan is a failure.
                later = (e for e in causes if e.subject == group)
                lasting = (e for e in later if began <= e.began <= min(e.ended, ended) - _BRIEF_S)
                cause = next((e for e in lasting if not e.is_planned), cause)
            events.append(replace(cause, began=began, ended=ended))
    related: list[list[Entry]] = []
    until = 0.0
    for event in sorted(events, key=lambda each: each.began):
        if not related or event.began > until + _RELATED_S:
            related.append([])
        related[-1].append(event)
        # A problem can last for weeks, and must not absorb the incidents of that time.
        until = max(until, event.began if event.kind is EntryKind.PROBLEM else event.ended)
    changes = (
        Incident(began=each.began, ended=each.began, cause=each.text)
        for each in distinct
        if each.kind is EntryKind.CONFIGURATION
    )
    disturbances = (_incident(each, last_contact) for each in related)
    return sorted((*disturbances, *changes), key=lambda each: each.began)


def interruptions(entries: Sequence[Entry]) -> frozenset[str]:
    """Return the IDs of the moves and outages."""
    return frozenset(
        each.id
        for each in entries
        if each.kind in _MOVES or (each.kind is EntryKind.OUTAGE and each.ended > each.began)
    )


def distinct_entries(entries: Sequence[Entry]) -> Iterator[Entry]:
    """Yield the first entry of each event."""
    seen_until: dict[tuple[str, str, int, bool], float] = {}
    for entry in entries:
        key = "" if entry.epoch else entry.kind, entry.subject, entry.epoch, entry.is_planned
        is_unique = entry.epoch or entry.kind is EntryKind.CONFIGURATION
        if key not in seen_until or (not is_unique and entry.began > seen_until[key]):
            yield entry
        seen_until[key] = max(seen_until.get(key, 0), entry.ended)


def _incident(events: Sequence[Entry], last_contact: float) -> Incident:
    down_s: dict[GroupName, float] = {}
    outages = [each for each in events if each.kind is EntryKind.OUTAGE]
    for each in outages:
        down_s[each.subject] = down_s.get(each.subject, 0) + each.ended - each.began
    moves = [each for each in events if each.kind in _MOVES]
    cause = next(filter(None, (each.text for each in (*moves, *(outages or events)))), "")
    moved = dict.fromkeys(each.subject for each in moves if each.kind is not EntryKind.RESTART)
    if others := [name for name in moved if name != moves[0].subject]:
        cause += f"; {listed(others)} also moved"
    is_confirmed = bool(cause) or not all(
        each.began > last_contact - _RELATED_S and each.ended > last_contact + _CONTACT_S
        for each in outages
    )
    if not is_confirmed:
        cause = f"no majority is reachable, so the state of {listed(down_s)} is unknown here"
    return Incident(
        began=events[0].began,
        ended=max(each.ended for each in events),
        cause=cause or f"no node was running {listed(down_s)}",
        down_until={each.subject: each.ended for each in outages},
        is_confirmed=is_confirmed,
        is_planned=_is_planned(events),
        down_s=down_s,
        problems=tuple(dict.fromkeys(e.subject for e in events if e.kind is EntryKind.PROBLEM)),
    )


def _is_planned(events: Sequence[Entry]) -> bool:
    """Return whether planned work explains all moves, and everything else that has lasted."""
    others = [
        each for each in events if each.kind is not EntryKind.SWITCHOVER and not each.is_planned
    ]
    return len(others) < len(events) and all(
        each.kind is EntryKind.OUTAGE and each.ended - each.began < _BRIEF_S for each in others
    )
