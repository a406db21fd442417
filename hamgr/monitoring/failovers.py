"""Picks the outages that the local agent has observed reliably, for counters and notices."""

from collections import Counter

from hamgr.control import AgentStatus, Outage, OutageCause
from hamgr.model.types import SECOND, GroupName, Instant
from hamgr.status.model import ClusterStatus


def is_in_contact(agent: AgentStatus | None, status: ClusterStatus) -> bool:
    """Return whether the local node reaches a majority of the voters, or has a valid lease."""
    if agent is None or agent.snapshot is None:
        return False
    return (
        2 * (status.voters_reachable or 0) > (status.voters or 0) or agent.snapshot.lease_left > 0
    )


def describe(outage: Outage) -> str:
    """Return one sentence about an outage that has ended."""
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
    return f"{outage.group} {event} and was down for {seconds:.2f} s ({cause})"


class FailoverTracker:
    """Yields each outage once, when it has ended."""

    def __init__(self) -> None:
        self.counts: Counter[tuple[GroupName, OutageCause]] = Counter()
        """The outages since this process started."""
        self._run = ""
        self._contact_since: Instant | None = None
        self._seen: set[tuple[GroupName, Instant]] = set()

    def update(self, agent: AgentStatus | None, status: ClusterStatus) -> tuple[Outage, ...]:
        """Return the outages that have ended since the previous call.

        An isolated or frozen node sees its own failure as an outage of every group, so an outage
        counts only if the node was in contact throughout.
        """
        if agent is None:
            return ()
        timeline = agent.timeline
        if not is_in_contact(agent, status):
            self._contact_since = None
            return ()
        if self._contact_since is None or timeline.run != self._run:
            self._run, self._contact_since = timeline.run, timeline.now
        running_since = timeline.running[-1].start if timeline.running else timeline.now
        ended = {
            (outage.group, outage.began): outage
            for outage in timeline.outages
            if outage.ended is not None
            and outage.target
            and outage.cause is not OutageCause.UNKNOWN
            and outage.began >= max(self._contact_since, running_since)
        }
        new = tuple(outage for key, outage in ended.items() if key not in self._seen)
        self._seen = set(ended)
        self.counts.update((outage.group, outage.cause) for outage in new)
        return new
