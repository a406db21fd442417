"""Changes of the protocol's own ground while it carries weight: rounds, voters, times (19, 23, 24).

Each function takes one step at a time and reads from the plan how far the change has come, so that
a new leader can go on with it.

Writing ZooKeeper's data anew, when it was lost or restored from an old copy (rule 25).

The newest plan that a majority of voters knows is written under a new cluster id. Everybody who is
not heard must be vouched for as powered off: a node that read a later plan could act on it.

This is an operator's act, not a decision of the engine's: it reads what one engine knows, and what
it writes that one, like every other, learns by reading it.
"""

from collections.abc import Iterator
from typing import NamedTuple

from msgspec.structs import replace

from hamgr.engine.detector import Quorum, majority
from hamgr.engine.leader.draft import LIVE_STATES, Draft
from hamgr.engine.view import ClusterView
from hamgr.model import records as rec
from hamgr.model.effects import Op
from hamgr.model.heartbeat import VOTERS_MAX, Heartbeat
from hamgr.model.reasons import Code, Reason, join
from hamgr.model.records import GroupPlan, Request, Voters
from hamgr.model.timing import Timing, timing_violations
from hamgr.model.types import (
    MILLISECOND,
    Instant,
    LeaseId,
    MemberState,
    NodeName,
    OpKind,
    RequestState,
)


class Answer(NamedTuple):
    """The progress of a request to change the voters or the timing."""

    state: RequestState
    reason: Reason
    """The result, or the condition that an open request waits for."""
    frozen: bool = False
    """No group may have a successor until the request has advanced."""


def nodes_to_bump(draft: Draft) -> list[NodeName]:
    """Return the active nodes that shall claim in their rounds, one after the other (19, 21)."""
    return (
        [draft.plan.generation_bump]
        if draft.plan.generation_bump
        else [
            owner.sender
            for owner in _holder_heartbeats(draft)
            if owner.stale_suspicions
            or any(
                one.shutting_down and not any(word.epoch for word in one.groups)
                for one in _required_ackers(draft, owner)
            )
        ]
    )


def required_suspected_voter(draft: Draft) -> NodeName:
    """Return an inactive scarred voter that an owner cannot do without, or nothing (rule 19).

    It may not end its own round (see `scars`), and is carried into a new one as an owner is.
    """
    return next(
        (
            one.sender
            for owner in _holder_heartbeats(draft)
            for one in _required_ackers(draft, owner)
            if one.stale_suspicions and one.zk_usable and not any(word.epoch for word in one.groups)
        ),
        "",
    )


def _holder_heartbeats(draft: Draft) -> Iterator[Heartbeat]:
    """Yield what the holders in their present rounds say of themselves."""
    for node, lease_id in dict.fromkeys(
        (group.holder.node, group.holder.lease_id)
        for group in draft.plan.groups.values()
        if group.holder and group.maintenance.value == "off"
    ):
        heartbeat, seen = draft.says(node), draft.view.members.get(node)
        if heartbeat is None or seen is None or seen.record.lease_id != lease_id:
            continue
        if heartbeat.lease_id == lease_id and heartbeat.zk_usable and not heartbeat.expired:
            yield heartbeat


def _required_ackers(draft: Draft, owner: Heartbeat) -> Iterator[Heartbeat]:
    """Yield what those say without whose credits an owner would have no majority."""
    backers = {owner.sender, *owner.ackers} if owner.lease_state != "zk-lease" else set()
    for name in owner.ackers if backers else ():
        said = draft.says(name)
        if said is not None and not draft.view.quorum.is_majority(backers - {name}):
            yield said


def bump_generation(draft: Draft, node: NodeName) -> None:
    """Carry a node into a new round, with no heir standing in its groups meanwhile (rule 19).

    The planner withdraws the heirs of its groups; then the node may claim in its present round;
    then seat and rights move on together, in one transaction.
    """
    seen, heartbeat = draft.view.members.get(node), draft.says(node)
    owned = {
        name: group
        for name, group in draft.plan.groups.items()
        if any(grant.node == node for grant in group.grants)
    }
    if (
        seen is None
        or seen.record.state not in LIVE_STATES
        or node in draft.members
        or (heartbeat is None or heartbeat.expired or not heartbeat.zk_usable)
    ):
        if draft.plan.generation_bump:
            draft.note(Code.BUMP_CANCELLED(node=draft.plan.generation_bump))
            draft.plan = replace(draft.plan, generation_bump="")
        return
    if any(group.successor is not None or group.revoked for group in owned.values()):
        return
    if seen.record.state is MemberState.ONLINE:
        if draft.plan.generation_bump != node:
            draft.plan = replace(draft.plan, generation_bump=node)
            draft.note(Code.BUMP_PREPARED(node=node))
        return
    _write_new_generation(draft, node, owned)


def _write_new_generation(draft: Draft, node: NodeName, owned: dict[str, GroupPlan]) -> None:
    seen = draft.view.members[node]
    old = seen.record.lease_id
    new = LeaseId(old.incarnation, old.generation + 1)
    by = draft.view.node
    seat = replace(
        seen.record, generation=new.generation, by=by, reason=str(Code.STALE_SUSPICION())
    )
    draft.members[node] = (seat, seen.version)
    if not owned:
        draft.note(Code.BUMPED(node=node, generation=new.generation))
    for name, group in owned.items():
        holder = group.holder
        if holder is not None and (holder.node, holder.lease_id) == (node, old):
            holder = replace(holder, generation=new.generation)
        draft.set_group(
            name, replace(group, holder=holder), Code.BUMPED(node=node, generation=new.generation)
        )
    draft.plan = replace(draft.plan, generation_bump="")


def change_voters(draft: Draft, request: Request) -> Answer:
    """Take the next step to another set of voters (rule 23).

    First its voters credit without counting, until nobody's lease would run out with the change;
    then, with no heir standing and nothing leaving, they count.
    """
    voters, coming = draft.plan.voters, request.voters
    if voters.outgoing:
        return Answer(RequestState.OPEN, Code.AWAIT_VOTERS_READ())
    if set(coming) == set(voters.names):
        return Answer(RequestState.DONE, Code.VOTERS_CHANGED(voters=", ".join(voters.names)))
    fault = _voters_error(draft, coming)
    if fault:
        return Answer(RequestState.REFUSED, fault)
    if voters.pending != coming:
        draft.plan = replace(
            draft.plan, voters=replace(voters, number=voters.number + 1, pending=coming)
        )
        draft.note(Code.VOTERS_PENDING(voters=", ".join(coming)))
        return Answer(RequestState.OPEN, Code.AWAIT_VOTERS_READ())
    if not all_have_read(draft, voters=voters.number):
        return Answer(RequestState.OPEN, Code.AWAIT_VOTERS_READ())
    weak = _node_without_quorum(draft, Quorum(coming))
    if weak:
        return Answer(RequestState.OPEN, Code.AWAIT_ACKS(node=weak, voters=", ".join(coming)))
    for name, group in draft.plan.groups.items():
        if group.successor is not None or group.revoked:
            return Answer(RequestState.OPEN, Code.AWAIT_NO_SUCCESSOR(group=name), frozen=True)
    draft.plan = replace(
        draft.plan, voters=Voters(number=voters.number + 1, names=coming, outgoing=voters.names)
    )
    draft.note(Code.VOTERS_CHANGING(voters=", ".join(coming)))
    return Answer(RequestState.OPEN, Code.AWAIT_VOTERS_READ())


def _voters_error(draft: Draft, coming: tuple[NodeName, ...]) -> Reason | None:
    names = draft.plan.voters.names
    if len(set(coming)) < len(coming):
        return Code.DUPLICATE_VOTER()
    if len({*coming, *names}) > VOTERS_MAX:
        return Code.TOO_MANY_VOTERS(limit=VOTERS_MAX)
    unknown = [name for name in coming if draft.view.spec.node(name) is None]
    if unknown or not coming:
        return Code.NO_SUCH_NODE(node=unknown[0]) if unknown else Code.NO_VOTERS()
    for name, group in draft.plan.groups.items():
        if group.holder is not None and group.holder.node in {*names} - {*coming}:
            return Code.VOTER_IS_HOLDER(node=group.holder.node, group=name)
    return None


def _node_without_quorum(draft: Draft, quorum: Quorum) -> NodeName:
    """Return a living node whose credits would be no lease with these voters, or nothing."""
    for node in _live_nodes(draft):
        heartbeat = draft.says(node)
        if heartbeat is not None and (
            heartbeat.lease_state != "zk-lease"
            and not quorum.is_majority({node, *heartbeat.ackers})
        ):
            return node
    return ""


def cancel_voter_change(draft: Draft) -> None:
    """Nobody asks for the coming voters any more: they leave no trace."""
    voters = draft.plan.voters
    if voters.pending:
        draft.plan = replace(
            draft.plan, voters=replace(voters, number=voters.number + 1, pending=())
        )
        draft.note(Code.VOTERS_UNCHANGED(voters=", ".join(voters.names)))


def finish_voter_change(draft: Draft) -> None:
    """Forget the former voters once every holder and member has read the new ones (rule 23)."""
    voters = draft.plan.voters
    if voters.outgoing and all_have_read(draft, voters=voters.number):
        draft.plan = replace(draft.plan, voters=replace(voters, outgoing=()))
        draft.note(Code.VOTERS_CHANGED(voters=", ".join(voters.names)))


def change_timing(draft: Draft, request: Request) -> Answer:
    """Take the next step from the present times to those asked for (rule 24).

    Growing: detection first, read by all, then lease. Shrinking: lease first, read by all and one
    old lease past, then detection. Detection is longer than any lease it was set beside, so it
    bounds the old lease.
    """
    target, times = request.times, draft.plan.times
    if target is None:
        return Answer(RequestState.REFUSED, Code.NO_TIMING())
    faults = [sentence for _, sentence in timing_violations(target)]
    if target.lease_ttl != times.lease_ttl:
        faults.append(str(Code.LEASE_TTL_FIXED()))
    if faults:
        return Answer(RequestState.REFUSED, join(faults))
    if times == target:
        return Answer(RequestState.DONE, _describe_timing(times))
    if not all_have_read(draft, revision=draft.view.records.revision):
        return Answer(RequestState.OPEN, Code.AWAIT_TIMING_READ())
    if times.failure_timeout < target.failure_timeout:
        step = replace(times, failure_timeout=target.failure_timeout)
    elif (times.lease, times.interval) != (target.lease, target.interval):
        step = replace(times, lease=target.lease, interval=target.interval)
    else:
        due = draft.acked_at + times.failure_timeout
        if draft.now < due:
            draft.wake_at(due)
            return Answer(RequestState.OPEN, Code.AWAIT_OLD_LEASES())
        step = target
    draft.plan = replace(draft.plan, times=step)
    draft.note(_describe_timing(step))
    return Answer(RequestState.OPEN, Code.AWAIT_TIMING_READ())


def _describe_timing(timing: Timing) -> Reason:
    return Code.TIMING(
        interval=f"{timing.interval / MILLISECOND:g}",
        lease=f"{timing.lease / MILLISECOND:g}",
        failure_timeout=f"{timing.failure_timeout / MILLISECOND:g}",
    )


def all_have_read(draft: Draft, revision: int = 0, voters: int = 0) -> bool:
    """Tell whether every node with a living seat is heard to have read so much."""
    for node in _live_nodes(draft):
        heartbeat = draft.says(node)
        if heartbeat is None or heartbeat.revision < revision or heartbeat.voters < voters:
            return False
    return True


def _live_nodes(draft: Draft) -> list[NodeName]:
    """Return the nodes with a living seat; one that was taken out of the file has no say."""
    peers = draft.view.detector.peers
    return [
        node
        for node, seen in draft.view.members.items()
        if seen.record.state in LIVE_STATES and (node in peers or node == draft.own.sender)
    ]


def rebuild_transaction(
    view: ClusterView, cluster_id: str, down: tuple[NodeName, ...]
) -> tuple[tuple[Op, ...], str]:
    """Return what writes root, leader and plan anew, and a sentence; asked once nothing refuses it.

    `cluster_id`: the new random id. `down`: nodes that the operator vouches for as powered off.
    """
    assert view.plan is not None
    plan = _rebuilt_plan(view.plan, view.node)
    root = rec.Root(
        cluster_id=cluster_id,
        follows=(
            *(view.records.root.follows if view.records.root else ()),
            view.records.cluster_id,
        ),
    )
    leader = rec.Leader(term=(view.leader.term if view.leader else 0) + 1)
    ops = (
        _put(rec.ROOT, view, root),
        _put(rec.LEADER, view, leader),
        _put(rec.PLAN, view, plan),
        *_dead_member_ops(view, down),
    )
    return ops, str(Code.REBUILD_DONE(old=view.plan.revision, new=plan.revision))


def rebuild_refusal(view: ClusterView, down: tuple[NodeName, ...], now: Instant) -> Reason | None:
    """Say why a rebuild would not be safe now, or not needed, or nothing."""
    if not view.zk_problem():
        return Code.REBUILD_NOT_NEEDED()
    if (
        not view.records.connected
        or not view.records.root_read
        or rec.PLAN not in view.records.versions
    ):
        return Code.REBUILD_NO_ZOOKEEPER()
    if view.plan is None:
        return Code.REBUILD_NO_PLAN()
    peers, heard = view.detector.peers, [view.node]
    for node in down:
        # Declared dead, it would lose rights on which it may be active.
        if view.detector.is_reachable(node, now):
            return Code.NOT_DOWN(node=node, observer=view.node)
        if node not in peers:
            return Code.NO_SUCH_NODE(node=node)
    for node, peer in peers.items():
        if view.detector.is_reachable(node, now) and peer.heartbeat is not None:
            if peer.heartbeat.revision > view.plan.revision:
                return Code.REBUILD_NEWER_PLAN(node=node)
            heard.append(node)
        elif node not in down:
            return Code.REBUILD_UNREACHABLE(node=node)
    names = view.voters.names
    if sum(name in heard for name in names) < majority(names):
        return Code.REBUILD_NO_MAJORITY()
    return None


def _rebuilt_plan(plan: rec.Plan, by: str) -> rec.Plan:
    groups: dict[str, rec.GroupPlan] = {
        name: replace(group, max_epoch=group.max_epoch + rec.EPOCHS_SKIPPED)
        for name, group in plan.groups.items()
    }
    return replace(
        plan,
        revision=plan.revision + rec.EPOCHS_SKIPPED,
        by=by,
        groups=groups,
        reason=str(Code.REBUILT()),
    )


def _put(path: str, view: ClusterView, record: rec.Record) -> Op:
    version = view.records.versions.get(path, -1)
    if version >= 0:
        return Op(kind=OpKind.SET, path=path, version=version, record=record)
    return Op(kind=OpKind.CREATE, path=path, record=record)


def _dead_member_ops(view: ClusterView, down: tuple[NodeName, ...]) -> list[Op]:
    """Declare dead whom the operator vouches for: their rights would stand for ever else."""
    ops = []
    for node in dict.fromkeys(down):
        lease_id = max(view.detector.peers[node].known, LeaseId(1, 0))
        seat = rec.MemberRecord(
            incarnation=lease_id.incarnation,
            generation=lease_id.generation,
            state=MemberState.DEAD,
            by=view.node,
            reason=str(Code.CONFIRMED_BY_OPERATOR(node=node)),
        )
        ops.append(_put(rec.member_path(node), view, seat))
    return ops
