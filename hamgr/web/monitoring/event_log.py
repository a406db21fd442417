"""Turns consecutive statuses into the entries of the event log. It performs no I/O.

Each web process records what it sees while its node is in contact with the cluster, and copies
from its peers what they saw in its absence. Readers combine the entries of all observers.
"""

import secrets
from collections.abc import Iterator, Mapping

from msgspec.structs import replace

from hamgr.control import AgentStatus, Outage, OutageCause, Timeline
from hamgr.model.event_log import PAGE, TEXT_MAX, Entry, EntryKind
from hamgr.model.probes import GRACE_S
from hamgr.model.types import SECOND, GroupName, InstanceState, Instant, NodeName
from hamgr.status.formatting import format_duration
from hamgr.status.model import ClusterStatus, GroupRow, ProblemCode, Requirement, RequirementState

RECENT_MAX = 600
"""The number of entries that are kept in memory, for alerts and for peers."""
_UNSAVED_MAX = 20_000
_GAP_S = 10.0
"""A state does not continue across a longer pause between two statuses."""
_CAUSE_WAIT_S = 3.0
"""How long the entry for a move waits for an agent to report the cause."""
_OVERDUE_S = 3.0
"""A working primary has a more recent proof that it can commit."""
_POLL_ERROR_S = 1.0
"""How much longer an outage can seem because its end is noticed only at the next poll."""
_PAGE_POLLS = 2
"""Peers poll at the same rate, so they could miss a page that is offered only once."""


class EventLog:
    """The recent entries. Alerts read them here, so that a failed disk suppresses none."""

    def __init__(self) -> None:
        self.recent: dict[str, Entry] = {}
        """By ID, in the order of their last change."""
        self.unsaved: dict[str, Entry] = {}
        self.holders: dict[GroupName, NodeName] = {}
        """The node on which each group was last seen active."""
        self._open: dict[tuple[EntryKind, str], Entry] = {}
        self._causes: dict[GroupName, str] = {}
        """The key of the requirement behind each current outage."""
        self._moved_at: dict[GroupName, float] = {}
        self._stalls: dict[GroupName, Entry] = {}
        """The overdue proofs of commits. One counts as an outage if a failure follows."""
        self._first_timeline: Timeline | None = None
        """The local agent's timeline when the contact began."""
        self._ended: set[tuple[GroupName, Instant]] = set()
        self._peers: set[NodeName] = set()
        self._pages: list[tuple[Entry, ...]] = []
        self._updated_at = 0.0

    def add(self, entry: Entry) -> None:
        """Add an entry, or extend the known one with its ID."""
        if (known := self.recent.get(entry.id)) and known.ended >= entry.ended:
            return
        for entries, limit in ((self.recent, RECENT_MAX), (self.unsaved, _UNSAVED_MAX)):
            entries.pop(entry.id, None)
            entries[entry.id] = entry
            if len(entries) > limit:
                del entries[next(iter(entries))]

    def interrupt(self) -> None:
        """End all lasting states, because this node cannot judge the cluster."""
        self._open = {}
        self._causes = {}
        self._peers = set()
        self._stalls = {}
        self._first_timeline = None

    def update(
        self, now: float, status: ClusterStatus, agents: Mapping[NodeName, AgentStatus]
    ) -> tuple[Outage, ...]:
        """Record the status, at the Unix time `now`, of a node that is in contact.

        Return the outages whose end the local agent has just observed.
        """
        if not 0 <= now - self._updated_at <= _GAP_S:
            self.interrupt()
        previous, self._open = self._open, {}
        self._updated_at = now
        # A node that returns has failed its own probes, which only its peers can contradict.
        is_complete = all(node.name in agents for node in status.nodes if node.alive)
        for kind, subject, problem in self._states(status):
            age_s = (problem.violated_for_s or 0) if problem else 0
            is_planned = problem is not None and problem.is_planned
            text = problem.text if problem else ""
            if is_planned:
                text = f"planned: {text}"
            began = now - (age_s if is_complete else min(age_s, GRACE_S))
            if kind is EntryKind.OUTAGE and subject in self._stalls:
                began = min(began, self._stalls[subject].began)
            entry = previous.get((kind, subject))
            if entry is None:
                entry = new_entry(kind, subject, began, text)
            elif entry.is_planned != is_planned:
                # A problem that outlasts the planned work must not remain excused by its entry.
                entry = new_entry(kind, subject, entry.ended, text)
            self._open[kind, subject] = entry = replace(entry, ended=now, is_planned=is_planned)
            self.add(entry)
        local = agents.get(status.node or "")
        failovers = self._newly_ended(local.timeline) if local else ()
        for outage in failovers:
            key = (EntryKind.OUTAGE, outage.group)
            stall = self._stalls.pop(outage.group, None)
            unserved = filter(None, (stall, previous.get(key), self._open.get(key)))
            self._add_move(outage, now, max((now - each.began for each in unserved), default=0))
            if stall:
                self.add(replace(stall, ended=now))
        self._follow_commits(status, now)
        for group in status.groups:
            self._follow_holder(group, agents, now)
        self._exchange({name: each for name, each in agents.items() if name != status.node})
        return failovers

    def next_page(self) -> tuple[Entry, ...]:
        """Return the entries to offer to the peers until the next poll."""
        return self._pages.pop(0) if self._pages else ()

    def _newly_ended(self, timeline: Timeline) -> tuple[Outage, ...]:
        """Return each outage once, and only if this node was in contact throughout.

        An isolated or frozen node sees its own failure as an outage of every group.
        """
        if self._first_timeline is None or self._first_timeline.run != timeline.run:
            self._first_timeline = timeline
        running_since = timeline.running[-1].start if timeline.running else timeline.now
        ended = {
            (each.group, each.began): each
            for each in timeline.outages
            if each.ended is not None and each.target and each.cause is not OutageCause.UNKNOWN
            if each.began >= max(self._first_timeline.now, running_since)
        }
        known, self._ended = self._ended, set(ended)
        return tuple(outage for key, outage in ended.items() if key not in known)

    def _follow_commits(self, status: ClusterStatus, now: float) -> None:
        ages: dict[GroupName, float] = {}
        for each in (*status.problems, *status.met):
            if each.code is ProblemCode.NOT_COMMITTING and each.age_s is not None:
                group = each.about.group
                ages[group] = max(ages.get(group, 0), each.violated_for_s or each.age_s)
        self._stalls = {
            group: stall
            for group, stall in self._stalls.items()
            if group not in ages and now - stall.ended <= _GAP_S
        }
        for group, age_s in ages.items():
            if age_s >= _OVERDUE_S:
                text = f"the database of {group} did not commit"
                stall = new_entry(EntryKind.OUTAGE, group, now - age_s, text)
                self._stalls[group] = replace(stall, ended=now)

    def _states(self, status: ClusterStatus) -> Iterator[tuple[EntryKind, str, Requirement | None]]:
        yield EntryKind.OBSERVED, status.node or "", None
        for problem in status.problems[: RECENT_MAX // 2]:
            yield EntryKind.PROBLEM, problem.key, problem
        causes, self._causes = self._causes, {}
        served = {
            each.about.group for each in status.met if each.code is ProblemCode.END_TO_END_FAILING
        }
        for group in status.groups:
            own = [each for each in status.problems if each.about.group == group.name]
            if group.name in served:  # A check that only reads passes while commits wait.
                own = [each for each in own if each.code is ProblemCode.NOT_COMMITTING]
            # Only evidence ends an outage. A probe has none just after a move, for example.
            failing = [each for each in own if each.is_outage] or [
                each
                for each in own
                if each.state is RequirementState.UNKNOWN and each.key == causes.get(group.name)
            ]
            if failing:
                cause = max(failing, key=lambda each: each.violated_for_s or 0)
                self._causes[group.name] = cause.key
                yield EntryKind.OUTAGE, group.name, cause
            elif group.name not in served and (
                group.is_unmonitored
                or any(each.state is InstanceState.BLOCKED for each in group.services)
            ):
                yield EntryKind.UNVERIFIED, group.name, None

    def _follow_holder(
        self, group: GroupRow, agents: Mapping[NodeName, AgentStatus], now: float
    ) -> None:
        """Record a move that happened while this process was stopped or out of contact."""
        name = group.name
        holder = group.holder
        if not holder or group.active != (holder,):
            return
        if (origin := self.holders.setdefault(name, holder)) == holder:
            self._moved_at.pop(name, None)
        elif now - self._moved_at.setdefault(name, now) >= _CAUSE_WAIT_S:
            self.holders[name] = holder
            epoch = group.epoch or 0
            timeline = agents[holder].timeline if holder in agents else None
            for outage in timeline.outages if timeline else ():
                is_move = outage.origin not in ("", holder) and outage.group == name
                if timeline and is_move and outage.ended and outage.epoch == epoch:
                    self._add_move(outage, now - (timeline.now - outage.ended) / SECOND)
            cause = OutageCause.UNKNOWN
            self._add_move(
                Outage(group=name, cause=cause, origin=origin, target=holder, epoch=epoch, began=0),
                self._moved_at.pop(name),
            )

    def _add_move(self, outage: Outage, ended: float, unserved_s: float = 0) -> None:
        is_planned = outage.cause is OutageCause.PLANNED
        kind = EntryKind.SWITCHOVER if is_planned else EntryKind.FAILOVER
        if outage.origin == outage.target or not outage.epoch:
            if is_planned:
                return
            kind = EntryKind.RESTART
        elif any(
            (e.subject, e.epoch) == (outage.group, outage.epoch) for e in self.recent.values()
        ):
            return
        began = ended - ((outage.ended or outage.began) - outage.began) / SECOND
        entry = new_entry(kind, outage.group, began, describe(outage, unserved_s))
        self.add(
            replace(entry, ended=ended, epoch=0 if kind is EntryKind.RESTART else outage.epoch)
        )

    def _exchange(self, peers: Mapping[NodeName, AgentStatus]) -> None:
        recording = {name for name, peer in peers.items() if peer.web.is_running}
        if recording - self._peers:
            entries = sorted(self.recent.values(), key=lambda each: each.ended, reverse=True)
            pages = (tuple(entries[at : at + PAGE]) for at in range(0, len(entries), PAGE))
            self._pages = [page for page in pages for _ in range(_PAGE_POLLS)]
        self._peers = recording
        node = next(subject for kind, subject in self._open if kind is EntryKind.OBSERVED)
        own = [e for e in self.recent.values() if (e.kind, e.subject) == (EntryKind.OBSERVED, node)]
        for entry in (entry for name in recording for entry in peers[name].web.entries):
            if not any(seen.began <= entry.began and entry.ended <= seen.ended for seen in own):
                self.add(entry)


def is_in_contact(agent: AgentStatus | None, status: ClusterStatus) -> bool:
    """Return whether the local node reaches a majority of the voters, or has a valid lease."""
    if agent is None or agent.snapshot is None:
        return False
    return (
        2 * (status.voters_reachable or 0) > (status.voters or 0) or agent.snapshot.lease_left > 0
    )


def describe(outage: Outage, unserved_s: float = 0) -> str:
    """Return one sentence about an outage that has ended.

    An agent counts only from when it noticed a failure. `unserved_s` is what the probes show.
    """
    if outage.cause is OutageCause.UNKNOWN:
        return (
            f"{outage.group} moved from {outage.origin} to {outage.target} while this node was "
            "out of contact; run `hamgr history --plan` for the cause"
        )
    seconds = ((outage.ended or outage.began) - outage.began) / SECOND
    cause = ": ".join(filter(None, (outage.cause.replace("_", " "), outage.detail)))
    event = (
        f"restarted on {outage.target}"
        if outage.origin == outage.target
        else f"moved from {outage.origin} to {outage.target}"
    )
    duration = format_duration(seconds)
    if unserved_s > seconds + _POLL_ERROR_S:
        duration = f"at least {format_duration(unserved_s)}"
    elif outage.cause is OutageCause.LOCAL_FAILURE:
        duration = f"at least {duration}"
    if outage.cause is OutageCause.PLANNED:
        return f"{outage.group} {event} in {duration} ({cause})"
    return f"{outage.group} {event} and was down for {duration} ({cause})"


def new_entry(kind: EntryKind, subject: str, at: float, text: str) -> Entry:
    """Return an entry with a new ID and no duration."""
    return Entry(
        id=secrets.token_hex(8),
        kind=kind,
        subject=subject[:TEXT_MAX],
        began=at,
        ended=at,
        text=text[:TEXT_MAX],
    )
