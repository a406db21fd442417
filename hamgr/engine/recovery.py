"""Decisions about running the last surviving node alone (rule 28).

During a recovery, the node keeps the cluster's records on its own disk and is the only voter. The
engine runs on these records as it does on ZooKeeper's.
"""

from collections.abc import Collection, Mapping

from msgspec.structs import replace

from hamgr.engine.view import ClusterView
from hamgr.model import records as rec
from hamgr.model.effects import Op
from hamgr.model.events import RecordRead
from hamgr.model.heartbeat import Heartbeat
from hamgr.model.reasons import Code, Reason
from hamgr.model.types import (
    SECOND,
    Duration,
    Epoch,
    GroupName,
    Instant,
    LeaseId,
    Maintenance,
    MemberState,
    NodeName,
    OpKind,
)

QUIET_PERIOD: Duration = 10 * SECOND
"""How long the peers and ZooKeeper must have been unreachable. ZooKeeper elects a leader sooner."""


def is_recovering(view: ClusterView) -> bool:
    """Return whether this node runs alone on its own records."""
    return view.plan is not None and view.plan.recovery is not None


def superseding_revision(view: ClusterView, heartbeat: Heartbeat) -> int:
    """Return the plan revision that this node must wait for after a heartbeat, or 0 (rule 28.4)."""
    if view.plan is None or not is_recovering(view):
        is_newer = heartbeat.recovering and heartbeat.revision + 1 >= view.records.revision
    else:
        is_newer = (heartbeat.revision, heartbeat.sender) > (view.plan.revision, view.node) and (
            heartbeat.recovering or _is_active(heartbeat)
        )
    return heartbeat.revision + heartbeat.recovering if is_newer else 0


def must_delay_start(view: ClusterView, group: GroupName, now: Instant) -> bool:
    """Return whether a recovering node must assume that a peer runs the group (rule 28.5)."""
    return is_recovering(view) and (
        now < view.started + 2 * view.timing.failure_timeout
        or any(
            not heartbeat.expired or ((report := heartbeat.report(group)) and report.epoch)
            for heartbeat in view.detector.reachable_heartbeats(now)
        )
    )


def start_refusal(
    view: ClusterView, down: Collection[NodeName], zookeeper_lost_at: Instant, now: Instant
) -> Reason | None:
    """Return why this node must not begin a recovery, or None (rule 28.1)."""
    if is_recovering(view):
        return Code.RECOVERY_IN_PROGRESS(node=view.node)
    if view.records.connected:
        return Code.RECOVERY_NOT_NEEDED()
    if not view.records.cluster_id:
        return Code.RECOVERY_NEVER_JOINED()
    for heartbeat in view.detector.reachable_heartbeats(now):
        return Code.NOT_DOWN(node=heartbeat.sender, observer=view.node)
    if refusal := _unconfirmed(view, down, now):
        return refusal
    last_seen = (peer.last_seen_at or 0 for peer in view.detector.peers.values())
    remaining = max(view.started, zookeeper_lost_at, *last_seen) + QUIET_PERIOD - now
    return Code.RECOVERY_TOO_EARLY(seconds=remaining // SECOND + 1) if remaining > 0 else None


def initial_records(
    view: ClusterView, recovery: rec.Recovery, maintenance: Mapping[GroupName, Epoch]
) -> dict[str, rec.Record]:
    """Return the records with which a recovery begins, by path (rule 28.2).

    `maintenance` has the epoch of each group that is in maintenance on this node. After a reboot,
    the node knows only the plan's revision, so that also serves as the bound of all epochs.
    """
    known = view.plan
    revision = view.records.revision + rec.EPOCHS_SKIPPED
    groups = {}
    for spec in view.spec.groups:
        before = view.planned.get(spec.name, rec.UNPLANNED)
        epoch = maintenance.get(spec.name, 0)
        holder = rec.Grant(node=view.node, incarnation=view.incarnation, generation=0, epoch=epoch)
        is_frozen = spec.name in maintenance or before.maintenance is Maintenance.ON
        if not spec.clone or is_frozen or before.stop:
            groups[spec.name] = rec.GroupPlan(
                max_epoch=max(revision, max(before.max_epoch, epoch) + rec.EPOCHS_SKIPPED),
                holder=holder if epoch else None,
                stop=before.lasting_stop,
                maintenance=Maintenance.ON if is_frozen else Maintenance.OFF,
            )
    plan = rec.Plan(
        revision=revision,
        by=view.node,
        voters=rec.Voters(number=revision, names=(view.node,)),
        times=view.timing,
        groups=groups,
        standby=tuple(node for node in (known.standby if known else ()) if node != view.node),
        recovery=recovery,
        reason=str(recovery.describe()),
    )
    return {rec.ROOT: rec.Root(cluster_id=view.records.cluster_id), rec.PLAN: plan}


def finish_refusal(
    view: ClusterView, stored: Mapping[str, RecordRead], down: Collection[NodeName], now: Instant
) -> Reason | None:
    """Return why the recovery cannot end now, or None (rule 28.6).

    `stored` has the records that were read from ZooKeeper on the current connection.
    """
    if not is_recovering(view):
        return Code.RECOVERY_NOT_IN_PROGRESS()
    if view.records.superseded_by:
        return Code.ZK_RECOVERY(node=view.records.superseded_by)
    if not {rec.ROOT, rec.LEADER, rec.PLAN} <= stored.keys():
        return Code.REBUILD_NO_ZOOKEEPER()
    if refusal := _unconfirmed(view, down, now):
        return refusal
    heartbeats = view.detector.reachable_heartbeats(now)
    for heartbeat in heartbeats:
        if not heartbeat.expired or _is_active(heartbeat):
            return Code.RECOVERY_PEER_ACTIVE(node=heartbeat.sender)
    reachable = {view.node, *(heartbeat.sender for heartbeat in heartbeats)}
    if 2 * len(reachable.intersection(view.spec.voters)) <= len(view.spec.voters):
        return Code.REBUILD_NO_MAJORITY()
    return None


def finish_transaction(
    view: ClusterView,
    stored: Mapping[str, RecordRead],
    cluster_id: str,
    by: str,
    history: Collection[str],
) -> tuple[Op, ...]:
    """Return the operations that replace ZooKeeper's records with this node's (rule 28.6).

    Call this only if `finish_refusal` returns None. `cluster_id` is a new random ID, and `history`
    has the changes of the plan during the recovery. The other nodes are marked `dead`, which makes
    them clean up and rejoin without the suspicions that they have collected.
    """
    assert view.plan is not None and view.plan.recovery is not None
    root, leader, old = (stored[path].record for path in (rec.ROOT, rec.LEADER, rec.PLAN))
    reason = str(Code.RECOVERY_FINISHED(node=view.node, by=by))
    plan = replace(
        _merged(view.plan, old if isinstance(old, rec.Plan) else view.plan), reason=reason
    )
    follows = (*root.follows, root.cluster_id) if isinstance(root, rec.Root) else ()
    records: dict[str, rec.Record] = {
        rec.ROOT: rec.Root(
            cluster_id=cluster_id, follows=tuple(dict.fromkeys((*follows, view.records.cluster_id)))
        ),
        rec.LEADER: rec.Leader(term=(leader.term if isinstance(leader, rec.Leader) else 0) + 1),
        rec.PLAN: plan,
        f"{rec.HISTORY}/{plan.revision}": rec.History(
            revision=plan.revision,
            by=view.node,
            lines=(str(view.plan.recovery.describe()), *history, reason),
        ),
    }
    if own := view.members.get(view.node):
        records[rec.member_path(view.node)] = own.record
    for node, peer in view.detector.peers.items():
        member = stored.get(rec.member_path(node))
        # `known` does not include the incarnation of a peer that has not joined (rule 26.6).
        lease_id = max(peer.known, peer.heartbeat.lease_id if peer.heartbeat else LeaseId(1, 0))
        if member is not None and isinstance(member.record, rec.MemberRecord):
            lease_id = max(lease_id, member.record.lease_id)
        records[rec.member_path(node)] = rec.MemberRecord(
            incarnation=lease_id.incarnation,
            generation=lease_id.generation,
            state=MemberState.DEAD,
            by=view.node,
            reason=reason,
        )
    return tuple(
        Op(kind=OpKind.SET, path=path, version=stored[path].version, record=record)
        if path in stored and stored[path].version >= 0
        else Op(kind=OpKind.CREATE, path=path, record=record)
        for path, record in records.items()
    )


def _merged(own: rec.Plan, stored: rec.Plan) -> rec.Plan:
    """Return this node's plan with counters above those of both plans."""
    groups = {}
    for name in {**stored.groups, **own.groups}:
        group = own.groups.get(name, rec.UNPLANNED)
        highest = max(group.max_epoch, stored.groups.get(name, rec.UNPLANNED).max_epoch)
        groups[name] = replace(group, max_epoch=highest + rec.EPOCHS_SKIPPED)
    others = (node for node in stored.standby if node not in own.voters.names)
    return replace(
        own,
        revision=max(own.revision, stored.revision) + rec.EPOCHS_SKIPPED,
        groups=groups,
        standby=tuple(dict.fromkeys((*own.standby, *others))),
        recovery=None,
    )


def _unconfirmed(view: ClusterView, down: Collection[NodeName], now: Instant) -> Reason | None:
    """Return a refusal unless `down` lists exactly the unreachable peers."""
    for node in down:
        if view.detector.is_reachable(node, now):
            return Code.NOT_DOWN(node=node, observer=view.node)
        if node not in view.detector.peers:
            return Code.NO_SUCH_NODE(node=node)
    for node in view.detector.peers:
        if node not in down and not view.detector.is_reachable(node, now):
            return Code.REBUILD_UNREACHABLE(node=node)
    return None


def _is_active(heartbeat: Heartbeat) -> bool:
    return any(report.epoch for report in heartbeat.groups)
