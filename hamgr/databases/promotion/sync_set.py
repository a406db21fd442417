"""Changes the sync set on the primary as replicas fail and return (rule R7).

Invariant: every record that a candidate can read from a majority is true. If it has several
members, each acknowledged commit is on at least two of them.
"""

from collections.abc import Collection, Iterable, Mapping

from msgspec.structs import replace

from hamgr.databases.promotion.model import (
    CommitMode,
    Policy,
    PromotionObservation,
    PromotionReport,
    SetSyncReplicas,
    SyncReplicas,
    SyncSet,
)
from hamgr.model.database import remedies
from hamgr.model.database.state import State
from hamgr.model.types import SECOND, Duration, Instant, NodeName, majority

JOIN_LAG: Duration = 2 * SECOND
"""A replica joins the sync set when it has flushed what the primary had this long ago."""


def is_committed(record: SyncSet, reports: Iterable[PromotionReport]) -> bool:
    """Return whether a majority of the record's voters has stored it."""
    stored = sum(report.node in record.voters and report.sync_set == record for report in reports)
    return stored >= majority(record.voters)


def sync_replicas_for(
    policy: Policy, record: SyncSet, members: Collection[NodeName]
) -> SyncReplicas:
    """Return the setting of the record's author for a sync set with these members."""
    names = tuple(sorted(member for member in members if member != record.primary))
    return SyncReplicas(
        names, bool(names) or record.awaits_copy or policy.mode is CommitMode.STRICT
    )


def needs_barrier(current: Collection[NodeName], target: Collection[NodeName]) -> bool:
    """Return whether the setting must change, and a barrier pass, before the record changes.

    The new record then promises more than the old one: that fewer members suffice to find every
    commit, or that commits are on a second member. Otherwise the record changes first.
    """
    # If {n1} became {n1, n2} first, n2 could be promoted without what n1 has committed alone. If
    # {n1, n2, n3} became {n1, n2} first, it could lack what only n3 has acknowledged.
    return len(target) > 1 and (len(current) == 1 or len(target) < len(current))


class _Progress:
    """Tracks whether one replica keeps up with the primary."""

    def __init__(self, now: Instant) -> None:
        self.working_at = now
        self.has_caught_up = False
        self._flushed = 0
        self._goal: tuple[int, Instant] | None = None

    def update(self, flushed: int | None, offset: int, now: Instant) -> None:
        if flushed is None:
            self.has_caught_up = False
            self._goal = None
            return
        if flushed > self._flushed or flushed >= offset:
            self.working_at = now
        self._flushed = flushed
        goal, since = self._goal or (offset, now)
        self.has_caught_up = flushed >= goal and now - since <= JOIN_LAG
        self._goal = (offset, now) if flushed >= goal else (goal, since)


class SyncSetManager:
    """The primary's part in the protocol, for one ballot."""

    def __init__(self, sync_replicas: SyncReplicas | None) -> None:
        self.sync_replicas = sync_replicas
        """The setting in effect, or None if it is unknown."""
        self._progress: dict[NodeName, _Progress] = {}
        self._joining: set[NodeName] = set()
        self._barrier: int | None = None
        self._committed: SyncSet | None = None
        self._waiting_since: Instant | None = None
        """Since when no replica that commits wait for has been streaming."""
        self._replaying: list[NodeName] = []
        """The members that must finish their replay before they can stream."""
        self._expected_until: Instant = 0
        """Until then, a replica counts as running, so that it may copy restored data (R14)."""

    @property
    def is_waiting(self) -> bool:
        """Whether commits wait, because no synchronous replica is streaming."""
        return self._waiting_since is not None

    def problem(self, policy: Policy, record: SyncSet, now: Instant) -> str | None:
        """Return a message if commits have waited for longer than the sync set takes to shrink."""
        if self._waiting_since is None or now - self._waiting_since < (
            policy.replica_timeout + JOIN_LAG
        ):
            return None
        replicas = [node for node in policy.members if node not in policy.never_promote]
        replicas = [node for node in replicas if node != record.primary]
        remedy = (
            'set replication = "synchronous"'
            if policy.mode is CommitMode.STRICT
            # The primary cannot commit, and the command keeps its data.
            else remedies.accept_loss(
                f"if most voters are lost, run {{}} for {record.primary}",
                is_served=False,
                otherwise="",
            )
        )
        if record.awaits_copy:
            if policy.mode is not CommitMode.STRICT:
                remedy = "run `hamgr standby` for each, to commit without a second copy"
            return (
                f"commits wait until {' or '.join(replicas)} has copied the restored or upgraded "
                f"data; if none can, repair one, or {remedy}"
            )
        if replaying := " or ".join(node for node in replicas if node in self._replaying):
            return f"commits wait until {replaying} has replayed its log; wait, or {remedy}"
        return (
            "commits wait because no synchronous replica is streaming; bring back "
            f"{' or '.join(replicas)}, or {remedy}"
        )

    def decide(
        self,
        policy: Policy,
        record: SyncSet,
        seen: PromotionObservation,
        reports: Mapping[NodeName, PromotionReport],
        now: Instant,
    ) -> SyncSet | SetSyncReplicas | None:
        """Return the next record to store or the next change of the setting, if one is due.

        `reports` are the current reports of all nodes, including the primary's own.
        """
        target = self._target(policy, record, seen, reports, now)
        self._replaying = [node for node, report in reports.items() if report.is_replaying]
        setting = self.sync_replicas or sync_replicas_for(policy, record, record.members)
        if not setting.required or any(name in seen.flushed for name in setting.names):
            self._waiting_since = None
        elif self._waiting_since is None:
            self._waiting_since = now
        # Otherwise an isolated primary would commit alone, while the majority still has the record
        # that lets a replica be promoted without it.
        if record != self._committed and not is_committed(record, reports.values()):
            return None
        self._committed = record
        current = set(record.members)
        if len(current) > 1 and target - current:
            target |= current  # Members are added before others are removed.
        # Between one voter and three, the record has two. If commits waited for the second one when
        # it failed, no record could end that wait. They therefore begin to wait for a replica only
        # after the voters have grown, and cease to before the voters shrink to one.
        changed = _change_voters(policy, record, reports)
        if changed and len(current) == 1:
            target = current
        elif len(policy.voters) == 1 and len(target) == 1:
            changed = None
        # After a restore, the first commit must wait until its replica could also be promoted.
        with_barrier = needs_barrier(current, target) and not record.awaits_copy
        wanted = sync_replicas_for(policy, record, target if with_barrier else current)
        if wanted != self.sync_replicas:
            self.sync_replicas = self._barrier = None
            return SetSyncReplicas(wanted)
        # The voters come first. After a setup, only this node would store a change of the members,
        # and would lose it with its disk (rule R4).
        if changed:
            return changed
        may_wait = policy.mode is CommitMode.STRICT or now < self._expected_until
        if target == current and (may_wait or not record.awaits_copy):
            self._barrier = None
            return None
        # The setting covers only later commits. Before the barrier, the replicas of the new record
        # can lack earlier ones, and one of them could be promoted.
        if with_barrier and not self._has_passed_barrier(wanted, seen):
            return None
        record = replace(record, awaits_copy=False, former=None)
        return replace(record, version=record.version + 1, members=tuple(sorted(target)))

    def _has_passed_barrier(self, sync_replicas: SyncReplicas, seen: PromotionObservation) -> bool:
        """Return whether a replica has all that was committed before the setting took effect."""
        if self._barrier is None:
            self._barrier = seen.offset
        return any(seen.flushed.get(name, -1) >= self._barrier for name in sync_replicas.names)

    def _target(
        self,
        policy: Policy,
        record: SyncSet,
        seen: PromotionObservation,
        reports: Mapping[NodeName, PromotionReport],
        now: Instant,
    ) -> set[NodeName]:
        """Return the members that the sync set should have."""
        if policy.mode is CommitMode.ASYNCHRONOUS and not record.awaits_copy:
            return {record.primary}
        working = set()
        replicas = {*policy.members} - {record.primary, *policy.never_promote}
        for node in sorted(replicas):
            report = reports.get(node)
            # Several replicas stay, so that a stopped cluster can start without this node.
            if report is not None and report.is_leaving and len(replicas) == 1:
                continue
            follows = report is not None and report.state is State.STREAMING and report.position
            # A copy can take hours, and one that fails is repeated, so its progress is ignored.
            if node not in self._progress or (report is not None and not report.is_idle):
                self._expected_until = now + policy.replica_timeout
            if node not in self._progress:
                self._progress[node] = _Progress(now)
            progress = self._progress[node]
            progress.update(seen.flushed.get(node) if follows else None, seen.offset, now)
            is_listed = node in record.members or node in self._joining
            if progress.has_caught_up or (
                is_listed and now - progress.working_at < policy.replica_timeout
            ):
                working.add(node)
        self._joining = working
        if not working and policy.mode is CommitMode.STRICT:
            return set(record.members)
        # A failover needs the positions of the members, so it must not depend on an impaired one.
        impaired = {node for node, report in reports.items() if report.is_impaired}
        return {record.primary, *(working - impaired or working)}


def _change_voters(
    policy: Policy, record: SyncSet, reports: Mapping[NodeName, PromotionReport]
) -> SyncSet | None:
    """Return a record whose voters are one node closer to the configured ones, or None.

    Majorities of two sets that differ by one node always overlap. After a larger change, a majority
    of the former voters could promote a candidate without knowing the later records.
    """
    # A node without a record might not store the new one (rule R4).
    present = [node for node, report in reports.items() if report.sync_set is not None]
    added = [node for node in policy.voters if node not in record.voters and node in present]
    removed = [node for node in record.voters if node not in policy.voters]
    removed.sort(key=lambda node: node in present)  # An absent voter cannot commit a record.
    if added:
        voters = (*record.voters, added[0])
    elif removed:
        voters = tuple(node for node in record.voters if node != removed[0])
    else:
        return None
    # Such a record could not be committed, and would block every further change.
    if sum(node in present for node in voters) < majority(voters):
        return None
    return replace(record, version=record.version + 1, voters=voters)
