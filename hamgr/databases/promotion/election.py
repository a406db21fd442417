"""Decides from the members' reports whether a node can be promoted safely (rules R4 to R6).

Invariant: an evaluation without an obstacle or a loss means that the node, or its source, has every
acknowledged commit. This holds for final positions.

A candidate applies these functions to the reports of the nodes that have promised its ballot.
Replicas apply them to all current reports, to predict the outcome for their promotion scores.
"""

from collections.abc import Collection, Iterable, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from hamgr.databases.promotion.history import Relation, relation
from hamgr.databases.promotion.model import (
    NO_POSITION,
    CommitLoss,
    CommitMode,
    Policy,
    Position,
    PromotionReport,
    SyncSet,
)
from hamgr.model.database.state import Ballot, State
from hamgr.model.types import NodeName, majority

REPLACED = "a restore or an upgrade has replaced the data that this node has"


class Evaluation(NamedTuple):
    """What stands between a node and its promotion."""

    obstacle: str | None = None
    """Why the node cannot be promoted, or None if it can."""
    source: PromotionReport | None = None
    """The member from which the node must first receive the rest of the log."""
    loss: CommitLoss = CommitLoss.NONE


def newest_sync_set(reports: Iterable[PromotionReport]) -> SyncSet | None:
    """Return the newest sync set in the reports, or None if the database has not been set up."""
    records = [report.sync_set for report in reports if report.sync_set is not None]
    return max(records, key=lambda record: record.order, default=None)


def is_superseded(report: PromotionReport, promised: Ballot) -> bool:
    """Return whether the report is that of a primary which a later ballot has ended (rule R1)."""
    # Replicas that rated themselves against such a primary would block the failover.
    return report.state is State.PRIMARY and report.promised < promised


def is_replaced(origin: Ballot | None, record: SyncSet | None) -> bool:
    """Return whether data with this origin no longer belongs to the database (rule R14)."""
    # Data of another origin has none of the commits that the record describes, however long its log
    # is.
    return record is not None and origin not in (None, record.origin)


def record_for(origin: Ballot | None, record: SyncSet | None) -> SyncSet | None:
    """Return the record by which data with this origin is judged (rule R15)."""
    if record is None or record.former is None or origin != record.former.origin:
        return record
    # The upgraded data has no commit of its own yet, so the former record is still true.
    return replace(record.former, voters=record.voters)


def has_majority(record: SyncSet, reports: Iterable[PromotionReport]) -> bool:
    """Return whether the reports are certain to include the last committed sync set (rule R4)."""
    # A voter without a record does not count. If n1 and n3 committed a record and n3 then lost its
    # disk, n2 and n3 would take n2's older record for the newest.
    informed = sum(each.node in record.voters and each.sync_set is not None for each in reports)
    # A minority can have missed the record with which the primary began to commit alone.
    return informed >= majority(record.voters)


def _majority_obstacle(record: SyncSet, reports: Iterable[PromotionReport]) -> str:
    obstacle = f"fewer than {majority(record.voters)} of {', '.join(record.voters)} answer"
    empty = sorted(r.node for r in reports if r.node in record.voters and r.sync_set is None)
    if empty:
        obstacle += (
            f" with their state; the state directory of {' and '.join(empty)} was lost, and such "
            "a voter counts again only after it has reached all other voters"
        )
    return obstacle


def has_every_commit(record: SyncSet, nodes: Collection[NodeName]) -> bool:
    """Return whether one of these members is certain to have every acknowledged commit (rule R5).

    Once they are detached, no earlier primary can get an acknowledgement either.
    """
    # A commit is only on the primary and one other member. With n1 and n2 absent, n3 can lack a
    # commit that both have, and n2 can acknowledge further commits of n1.
    present = sum(member in nodes for member in record.members)
    return record.primary in nodes or present >= max(1, len(record.members) - 1)


def has_successor(policy: Policy, record: SyncSet, peers: Iterable[PromotionReport]) -> bool:
    """Return whether the peers without a local fault could replace the primary (rule R12)."""
    nodes = {peer.node for peer in peers if peer.position and not peer.is_impaired}
    nodes -= {record.primary, *policy.never_promote}
    return bool(nodes) and (
        policy.mode is CommitMode.ASYNCHRONOUS or has_every_commit(record, nodes)
    )


def rank(report: PromotionReport) -> Position:
    """Return a key that is greater for the member with the newer data."""
    # The ballot is compared before the offset. Otherwise the longer log of a former primary would
    # win, although it lacks the commits of the later one.
    return report.position or NO_POSITION


def proven_position(authored: Collection[Ballot], reports: Iterable[PromotionReport]) -> Position:
    """Return the highest position that members have received from the author of these ballots."""
    positions = (rank(report) for report in reports)
    return max((each for each in positions if each.ballot in authored), default=NO_POSITION)


def relies_on_restarted_member(record: SyncSet, reports: Sequence[PromotionReport]) -> bool:
    """Return whether the positions suffice only with a member that may have been restored."""
    known = [report for report in reports if report.position]
    running = [report.node for report in known if not report.was_stopped]
    is_enough = has_every_commit(record, [report.node for report in known])
    return is_enough and not has_every_commit(record, running)


def awaited_members(own: PromotionReport, peers: Sequence[PromotionReport]) -> list[NodeName]:
    """Return the starting members whose positions may show that another has lost data (R5)."""
    record = record_for(own.origin, newest_sync_set((own, *peers)))
    # A member that was stopped may have been restored from a snapshot. If it were promoted while
    # the others start, the commits since the snapshot would be lost.
    if record and relies_on_restarted_member(record, (own, *peers)):
        # A member with a longer log must also be able to send it.
        usable = [peer for peer in peers if peer.final and (peer.ready or rank(peer) <= rank(own))]
        starting = (peer for peer in peers if peer.is_recovering and peer not in usable)
        return sorted(peer.node for peer in starting if peer.node in record.members)
    # The last primary alone satisfies R5, so a restored one would be promoted before any replica
    # could show that it has more of the log.
    replicas = {*record.members} - {record.primary} if record else set()
    reports = [peer for peer in peers if peer.node in replicas]
    known = (peer.position and (peer.final or not peer.is_recovering) for peer in reports)
    if own.node in replicas or any(known):
        return []
    return sorted(peer.node for peer in reports if peer.is_recovering)


def _has_lost_data(report: PromotionReport, reports: Sequence[PromotionReport]) -> bool:
    """Return whether a member has lost data, even if it has yet to find that out (rule R10)."""
    if report.final and report.position:
        reached = max(each.reached.get(report.node, NO_POSITION) for each in reports)
        return report.position < max(reached, proven_position(report.authored, reports))
    return report.has_lost_data


def evaluate(
    policy: Policy,
    own: PromotionReport,
    peers: Sequence[PromotionReport],
    *,
    final: bool,
    forced: bool = False,
    unusable: Collection[NodeName] = (),
) -> Evaluation:
    """Decide whether the node that reports `own` can be promoted.

    With `final`, only the positions of detached members count. With `forced`, an operator has
    accepted the loss of commits. The node has failed to receive the log of those in `unusable`.
    """
    reports = [own, *peers]
    record = record_for(own.origin, newest_sync_set(reports))
    if record is None:
        return (
            Evaluation(loss=CommitLoss.ACCEPTED) if forced else _evaluate_setup(policy, own, peers)
        )
    # Promoting this data would undo the restore, so not even an accepted loss allows it.
    if is_replaced(own.origin, record):
        return Evaluation(REPLACED)
    # A member that is not detached can acknowledge a commit of the former primary after it has
    # reported its position. The candidate would lack that commit.
    known = [peer for peer in peers if peer.position and (peer.final or (peer.ready and not final))]
    lost = sorted(report.node for report in reports if _has_lost_data(report, reports))
    # A member with restored data would count as a copy of commits that it no longer has.
    known = [p for p in known if p.node not in lost and not is_replaced(p.origin, record)]
    # A higher position counts only if this node can receive that log. Otherwise it would be
    # promoted without the commits that only that member has.
    usable = [
        peer
        for peer in known
        if rank(peer) <= rank(own) or (peer.node not in unusable and _can_follow(own, peer))
    ]
    best = max((own, *usable), key=rank)
    source = None if best is own else best
    if not has_majority(record, reports):
        obstacle = _majority_obstacle(record, reports)
    elif own.node in lost:
        obstacle = "acknowledged commits may be missing"
    elif own.position is None:
        obstacle = "its data may be incomplete until it has streamed from a primary"
    elif has_every_commit(record, [own.node, *(peer.node for peer in usable)]):
        return Evaluation(source=source)
    elif has_every_commit(record, [own.node, *(peer.node for peer in known)]):
        obstacle = f"{max(known, key=rank).node} has newer data that this node cannot receive"
    elif policy.mode is CommitMode.ASYNCHRONOUS and _is_lag_acceptable(
        policy, record, best, reports
    ):
        return Evaluation(source=source, loss=CommitLoss.POSSIBLE)
    else:
        present = (own.node, *lost, *(peer.node for peer in known))
        missing = " or ".join(member for member in record.members if member not in present)
        obstacle = f"commits may exist only on {missing}" if missing else "commits may be missing"
    if lost:
        obstacle += f"; {' and '.join(lost)} lost data, as after a restore from a snapshot"
    return Evaluation(source=source, loss=CommitLoss.ACCEPTED) if forced else Evaluation(obstacle)


def quicker_member(
    policy: Policy, own: PromotionReport, peers: Sequence[PromotionReport]
) -> NodeName | None:
    """Return a member that could serve sooner than the lagging sender of `own`, or None."""
    if not own.is_lagging or own.sync_set is None:
        return None
    others = [peer for peer in peers if not is_superseded(peer, own.promised)]
    listed = policy.members if policy.mode is CommitMode.ASYNCHRONOUS else own.sync_set.members
    for peer in others:
        rest = [own, *(other for other in others if other is not peer)]
        if (
            peer.node in listed
            and peer.state in (State.STREAMING, State.WAITING)
            and not (peer.problem or peer.is_lagging or peer.node in policy.never_promote)
            and peer.offset >= own.offset + own.backlog // 2
            and not evaluate(policy, peer, rest, final=False).obstacle
        ):
            return peer.node
    return None


def _can_follow(own: PromotionReport, peer: PromotionReport) -> bool:
    return peer.ready and relation(own.history, own.position, peer.history) is Relation.PREFIX


def _is_lag_acceptable(
    policy: Policy, record: SyncSet, best: PromotionReport, reports: Iterable[PromotionReport]
) -> bool:
    """Return whether `best` is within `maximum_lag` of the last primary's last known position."""
    lost = max(report.primary_position for report in reports)
    return (
        lost.ballot == record.ballot == rank(best).ballot
        and lost.offset - best.offset - best.backlog <= policy.maximum_lag
    )


def _evaluate_setup(
    policy: Policy, own: PromotionReport, peers: Sequence[PromotionReport]
) -> Evaluation:
    """Decide whether the node's data, or an empty database, may become the cluster's (rule R6)."""
    members = {report.node: report for report in (own, *peers) if report.node in policy.members}
    missing = [
        node
        for node in policy.members
        if node not in members
        or not members[node].examined
        or (members[node].system and not members[node].final)
    ]
    # The absent member may have the existing database, and an empty one would take its place.
    if missing:
        return Evaluation(f"waiting for {', '.join(missing)} to report what data exists")
    used = [report for report in members.values() if report.system and not report.unused]
    # Positions of different databases cannot be compared, so either choice could discard data.
    if len({report.system for report in used}) > 1:
        return Evaluation(f"{', '.join(report.node for report in used)} hold different databases")
    newest = max(used, key=lambda report: (report.timeline, report.offset), default=own)
    # An unused database or an older copy would become the primary of the newest data.
    if used and (own not in used or (own.timeline, own.offset) < (newest.timeline, newest.offset)):
        return Evaluation(f"{newest.node} has the newest existing data")
    return Evaluation(loss=CommitLoss.POSSIBLE)
