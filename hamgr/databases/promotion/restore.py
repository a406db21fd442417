"""Replaces the database with restored or upgraded data (rules R14 and R15).

Invariant: the restored data has no position until it is stored with its own origin, so an
interrupted restore never passes for a copy of the earlier commits.
"""

from msgspec.structs import replace

from hamgr.databases.promotion import election
from hamgr.databases.promotion.local import LocalState
from hamgr.databases.promotion.model import (
    Action,
    Branch,
    CommitLoss,
    Convert,
    Data,
    History,
    Install,
    Stop,
    SyncSet,
)
from hamgr.model.database.state import Ballot, State
from hamgr.model.types import SECOND, Duration, Instant

WAIT_MAX: Duration = 10 * SECOND
"""How long a restore waits for the voters after the server has stopped."""


def obstacle(local: LocalState, timeline: int, now: Instant) -> str | None:
    """Return why this node cannot install restored data with this timeline now, or None."""
    reports = [local.report(State.WAITING), *local.peers(now)]
    record = election.newest_sync_set(reports)
    if primary := local.primary(now):
        return f"{primary.node} has become the primary"
    if record is None:
        return "the database has not been set up; start all of its nodes"
    if not election.has_majority(record, reports):
        return f"most of {', '.join(record.voters)} do not answer; start them"
    if timeline <= newest_timeline(local, now):
        return "a promotion has used the timeline of the restored data"
    return None


def newest_timeline(local: LocalState, now: Instant) -> int:
    """Return the highest timeline number that a reachable member knows of."""
    own = (branch.timeline for branch in local.stored.history)
    return max((local.seen.timeline, *own, *(peer.timeline for peer in local.peers(now))))


def restored_history(ballot: Ballot, timeline: int) -> History:
    """Attribute the whole log to the restore, which puts it above every remembered position."""
    # With its earlier ballots, the restored log would count as lost data (rule R10).
    return (Branch(ballot, 0, timeline, CommitLoss.ACCEPTED),)


def has_every_commit(local: LocalState, record: SyncSet) -> bool:
    """Return whether a former primary may upgrade its data, given the newest record (rule R15)."""
    # Another member may have been promoted without its knowledge, and have later commits.
    return record.primary == local.node


class Restore:
    """One attempt to install the staged data. An ordinary promotion follows it."""

    def __init__(self, local: LocalState, ballot: Ballot, *, is_upgrade: bool = False) -> None:
        self.is_upgrade = self.needs_conversion = is_upgrade
        self.is_abandoned = False
        """The upgrade has failed or been cancelled, so the unchanged data is promoted again."""
        self.failure: str | None = None
        self.is_installed = False
        self.is_complete = False
        """The record names the restored data, unless the attempt is abandoned."""
        self._local = local
        self._ballot = ballot
        self._previous: SyncSet | None = None
        self._stopped_at: Instant | None = None

    def decide(self, now: Instant) -> Action | None:
        """Return the next action."""
        local = self._local
        ballot = self._ballot
        seen = self._local.seen
        if seen.running:
            return Stop(clean=True)
        if self.is_installed and self._previous is not None:
            node = local.node
            old = self._previous
            if not (seen.system and seen.timeline):
                self.failure = seen.problem or "the restored data has disappeared"
                return None
            record = SyncSet(ballot, 0, node, seen.system, (node,), old.voters, ballot)
            former = replace(old, former=None) if self.is_upgrade else None
            local.store(
                sync_set=replace(record, awaits_copy=True, former=former),
                history=restored_history(ballot, seen.timeline),
                data=Data.VALID,
                origin=ballot,
                is_protected=False,
            )
            self.is_complete = True
            return None
        if self.is_abandoned:
            self.is_complete = True
            return None
        self._stopped_at = self._stopped_at or now
        reports = [local.report(State.PROMOTING)]
        reports += [peer for peer in local.peers(now) if peer.promised == ballot]
        self._previous = election.newest_sync_set(reports)
        # A minority can have an outdated record, whose voters the new record would inherit.
        if self._previous is None or not election.has_majority(self._previous, reports):
            if now - self._stopped_at > WAIT_MAX:
                self.failure = "most voters do not answer, so the data was not replaced"
            return None
        if self.is_upgrade and not has_every_commit(local, self._previous):
            self.failure = f"{self._previous.primary} has been promoted meanwhile"
            return None
        if self.needs_conversion:
            self._stopped_at = None
            return Convert(newest_timeline(local, now) + 1)
        local.final = False
        # Without this mark, a member that is interrupted would offer the backup as its copy of the
        # acknowledged commits.
        local.store(data=Data.REBUILDING, before_rewind=None)
        return Install(keep=True)
