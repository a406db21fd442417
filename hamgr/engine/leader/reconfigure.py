"""Change the protocol's parameters in a running cluster, and rebuild lost ZooKeeper data.

Generation bumps, voter changes and timing changes (rules 19, 23, 24) take several plan revisions.
Each function reads the progress from the plan and takes one step, so a new leader can continue the
change.

A rebuild (rule 25) runs only at an operator's request. It writes the newest plan known to a
majority of voters under a new cluster id. The operator must confirm that all unreachable nodes are
powered off, because such a node could be acting on a newer plan.
"""

from collections.abc import Iterator
from typing import NamedTuple

from msgspec.structs import replace

from hamgr.engine.detector import Quorum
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
    LeaseState,
    Maintenance,
    MemberState,
    NodeName,
    OpKind,
    RequestState,
    majority,
)


class ChangeProgress(NamedTuple):
    """The progress of a request to change the voters or the timing."""

    state: RequestState
    reason: Reason
    """The result, or the condition that an open request waits for."""
    frozen: bool = False
    """No group may have a successor until the request has advanced."""


def nodes_to_bump(draft: Draft) -> list[NodeName]:
    """Return the nodes that run groups and need a new lease number (generation) from the leader.

    A node needs one if a voter that receives its heartbeats again still suspects it (protocol rule
    19.4), or if its lease depends on an idle voter that is shutting down (protocol rule 21.6).
    While a renumbering is in progress, return only that node.
    """
    if draft.plan.generation_bump:
        return [draft.plan.generation_bump]
    return [
        holder.sender
        for holder in _holder_heartbeats(draft)
        if holder.stale_suspicions
        or any(
            acker.shutting_down and not any(report.epoch for report in acker.groups)
            for acker in _required_ackers(draft, holder)
        )
    ]


def required_suspected_voter(draft: Draft) -> NodeName:
    """Return an idle voter that is wrongly suspected but that another node needs, or "".

    The other node runs a group and would lose its lease if the voter paused its acks to rejoin. The
    leader renumbers the voter's lease instead (protocol rule 19.6).
    """
    return next(
        (
            acker.sender
            for holder in _holder_heartbeats(draft)
            for acker in _required_ackers(draft, holder)
            if acker.stale_suspicions
            and acker.zk_usable
            and not any(report.epoch for report in acker.groups)
        ),
        "",
    )


def _holder_heartbeats(draft: Draft) -> Iterator[Heartbeat]:
    """Yield the heartbeats of nodes that have a group, a valid lease and access to ZooKeeper."""
    for node, lease_id in dict.fromkeys(
        (group.holder.node, group.holder.lease_id)
        for group in draft.plan.groups.values()
        if group.holder and group.maintenance is Maintenance.OFF
    ):
        heartbeat = draft.heartbeat_of(node)
        member = draft.view.members.get(node)
        if heartbeat is None or member is None or member.record.lease_id != lease_id:
            continue
        if heartbeat.lease_id == lease_id and heartbeat.zk_usable and not heartbeat.expired:
            yield heartbeat


def _required_ackers(draft: Draft, holder: Heartbeat) -> Iterator[Heartbeat]:
    """Yield the latest heartbeat of each voter that the sender of `holder` needs for its lease.

    Without that voter, fewer than a majority would acknowledge the sender's heartbeats.
    """
    if holder.lease_state == LeaseState.ZK_LEASE:
        return
    ackers = {holder.sender, *holder.ackers}
    for name in holder.ackers:
        heartbeat = draft.heartbeat_of(name)
        if heartbeat is not None and not draft.view.quorum.is_majority(ackers - {name}):
            yield heartbeat


def bump_generation(draft: Draft, node: NodeName) -> None:
    """Take the next step in giving the node a new lease number (generation) while its groups run.

    Voters that had suspected the node then acknowledge it again (protocol rule 19.4). First the
    successors of its groups are revoked. Then the node is permitted to renew its lease through
    ZooKeeper. Finally, one transaction raises the generation in its member record and in its
    grants.
    """
    member = draft.view.members.get(node)
    heartbeat = draft.heartbeat_of(node)
    granted = {
        name: group
        for name, group in draft.plan.groups.items()
        if any(grant.node == node for grant in group.grants)
    }
    if (
        member is None
        or member.record.state not in LIVE_STATES
        or node in draft.members
        or (heartbeat is None or heartbeat.expired or not heartbeat.zk_usable)
    ):
        if draft.plan.generation_bump:
            draft.note(Code.BUMP_CANCELLED(node=draft.plan.generation_bump))
            draft.set_generation_bump("")
        return
    if any(group.successor is not None or group.revoked for group in granted.values()):
        return
    if member.record.state is MemberState.ONLINE:
        if draft.plan.generation_bump != node:
            draft.set_generation_bump(node)
            draft.note(Code.BUMP_PREPARED(node=node))
        return
    _write_new_generation(draft, node, granted)


def _write_new_generation(draft: Draft, node: NodeName, granted: dict[str, GroupPlan]) -> None:
    member = draft.view.members[node]
    old = member.record.lease_id
    new = LeaseId(old.incarnation, old.generation + 1)
    by = draft.view.node
    record = replace(
        member.record, generation=new.generation, by=by, reason=str(Code.STALE_SUSPICION())
    )
    draft.write_member(node, record)
    if not granted:
        draft.note(Code.BUMPED(node=node, generation=new.generation))
    # A grant that kept the old generation would count as ended (rule 17.1). The leader would name
    # another holder while this node still runs that group.
    for name, group in granted.items():
        holder = group.holder
        if holder is not None and (holder.node, holder.lease_id) == (node, old):
            holder = replace(holder, generation=new.generation)
        draft.set_group(
            name, replace(group, holder=holder), Code.BUMPED(node=node, generation=new.generation)
        )
    draft.set_generation_bump("")


def update_fallback(draft: Draft) -> None:
    """Allow the fallback to ZooKeeper leases while no voter can be spared (rules 20.3, 20.6)."""
    voters = draft.plan.voters.names
    gone = [
        name
        for name in voters
        if (member := draft.view.members.get(name)) is not None
        and (draft.members[name][0] if name in draft.members else member.record).state
        not in LIVE_STATES
    ]
    is_needed = len(voters) > 1 and len(voters) - len(gone) <= majority(voters)
    if is_needed != bool(draft.plan.fallback) and (is_needed or _check_holders_online(draft)):
        draft.set_fallback(is_needed)


def _check_holders_online(draft: Draft) -> bool:
    """Return whether all holders with a successor are `online`, and have the write check that."""
    holders = [
        group.holder
        for group in draft.plan.groups.values()
        if group.holder is not None and group.successor is not None
    ]
    # Once the fallback ends, successors start on an eviction again. A holder that still has a
    # ZooKeeper lease would keep running beside its successor (rule 20.6).
    return all(
        (member := draft.view.members.get(holder.node)) is not None
        and member.record.state is MemberState.ONLINE
        and member.record.lease_id == holder.lease_id
        for holder in holders
    ) and all(draft.check_member(holder.node) for holder in holders)


def change_voters(draft: Draft, request: Request) -> ChangeProgress:
    """Take the next step towards the requested set of voting nodes, and return the progress.

    The new voters first acknowledge heartbeats without being counted, until every node would keep
    its lease with them. The new set takes effect once no group has a successor (protocol rule 23).
    """
    voters = draft.plan.voters
    requested = request.voters
    if voters.outgoing:
        return ChangeProgress(RequestState.OPEN, Code.AWAIT_VOTERS_READ())
    if set(requested) == set(voters.names):
        return ChangeProgress(
            RequestState.DONE, Code.VOTERS_CHANGED(voters=", ".join(voters.names))
        )
    error = _voters_error(draft, requested)
    if error:
        return ChangeProgress(RequestState.REFUSED, error)
    if voters.pending != requested:
        draft.set_voters(
            replace(voters, number=voters.number + 1, pending=requested),
            Code.VOTERS_PENDING(voters=", ".join(requested)),
        )
        return ChangeProgress(RequestState.OPEN, Code.AWAIT_VOTERS_READ())
    # The set changes in steps. Otherwise a holder that has not read the change could keep a
    # majority of the old voters while the new ones evict it (rule 23).
    if not all_have_read(draft, voters=voters.number):
        return ChangeProgress(RequestState.OPEN, Code.AWAIT_VOTERS_READ())
    at_risk = _node_without_quorum(draft, Quorum(requested))
    if at_risk:
        return ChangeProgress(
            RequestState.OPEN, Code.AWAIT_ACKS(node=at_risk, voters=", ".join(requested))
        )
    for name, group in draft.plan.groups.items():
        if group.successor is not None or group.revoked:
            return ChangeProgress(
                RequestState.OPEN, Code.AWAIT_NO_SUCCESSOR(group=name), frozen=True
            )
    draft.set_voters(
        Voters(number=voters.number + 1, names=requested, outgoing=voters.names),
        Code.VOTERS_CHANGING(voters=", ".join(requested)),
    )
    return ChangeProgress(RequestState.OPEN, Code.AWAIT_VOTERS_READ())


def _voters_error(draft: Draft, requested: tuple[NodeName, ...]) -> Reason | None:
    names = draft.plan.voters.names
    if len(set(requested)) < len(requested):
        return Code.DUPLICATE_VOTER()
    if len({*requested, *names}) > VOTERS_MAX:
        return Code.TOO_MANY_VOTERS(limit=VOTERS_MAX)
    unknown = [name for name in requested if draft.view.spec.node(name) is None]
    if unknown or not requested:
        return Code.NO_SUCH_NODE(node=unknown[0]) if unknown else Code.NO_VOTERS()
    for name, group in draft.plan.groups.items():
        if group.holder is not None and group.holder.node in {*names} - {*requested}:
            return Code.VOTER_IS_HOLDER(node=group.holder.node, group=name)
    return None


def _node_without_quorum(draft: Draft, quorum: Quorum) -> NodeName:
    """Return a live node that would lose its lease under the given quorum, or ""."""
    for node in _live_nodes(draft):
        heartbeat = draft.heartbeat_of(node)
        if heartbeat is not None and (
            heartbeat.lease_state != LeaseState.ZK_LEASE
            and not quorum.is_majority({node, *heartbeat.ackers})
        ):
            return node
    return ""


def cancel_voter_change(draft: Draft) -> None:
    """Drop a proposed set of voting nodes that no request asks for now (protocol rule 23.3)."""
    voters = draft.plan.voters
    if voters.pending:
        draft.set_voters(
            replace(voters, number=voters.number + 1, pending=()),
            Code.VOTERS_UNCHANGED(voters=", ".join(voters.names)),
        )


def finish_voter_change(draft: Draft) -> None:
    """Drop the previous set of voting nodes once all live nodes have read the new set.

    This completes a change of voters (protocol rule 23.5).
    """
    voters = draft.plan.voters
    if voters.outgoing and all_have_read(draft, voters=voters.number):
        draft.set_voters(
            replace(voters, outgoing=()), Code.VOTERS_CHANGED(voters=", ".join(voters.names))
        )


def change_timing(draft: Draft, request: Request) -> ChangeProgress:
    """Take the next step towards the requested timing, and return the progress (rule 24).

    The failure timeout must always exceed every lease in use. It is therefore raised before the
    lease, and lowered only after the old leases have expired. The old failure timeout is an upper
    bound for that wait.
    """
    target = request.times
    times = draft.plan.times
    if target is None:
        return ChangeProgress(RequestState.REFUSED, Code.NO_TIMING())
    errors = [sentence for _, sentence in timing_violations(target)]
    if errors:
        return ChangeProgress(RequestState.REFUSED, join(errors))
    if times == target:
        return ChangeProgress(RequestState.DONE, _describe_timing(times))
    # Each step waits for all live nodes. Otherwise a voter with the shorter `failure_timeout` could
    # suspect a holder that uses the longer lease (rules 24.3, 24.4).
    if not all_have_read(draft, revision=draft.view.records.revision):
        return ChangeProgress(RequestState.OPEN, Code.AWAIT_TIMING_READ())
    if times.failure_timeout < target.failure_timeout:
        lease_ttl = max(times.lease_ttl, target.lease_ttl)
        step = replace(times, failure_timeout=target.failure_timeout, lease_ttl=lease_ttl)
    elif times.lease < target.lease or times.interval > target.interval:
        # The short lease of one node would expire between the slow heartbeats of another. All nodes
        # therefore first use the longer lease with the shorter interval.
        lease = max(times.lease, target.lease)
        step = replace(times, lease=lease, interval=min(times.interval, target.interval))
    else:
        due = draft.plan_read_at + times.failure_timeout
        if draft.now < due:
            draft.wake_at(due)
            return ChangeProgress(RequestState.OPEN, Code.AWAIT_OLD_LEASES())
        step = replace(times, lease=target.lease, interval=target.interval)
        if step == times:
            step = target
    draft.set_timing(step, _describe_timing(step))
    return ChangeProgress(RequestState.OPEN, Code.AWAIT_TIMING_READ())


def _describe_timing(timing: Timing) -> Reason:
    return Code.TIMING(
        interval=f"{timing.interval / MILLISECOND:g}",
        lease=f"{timing.lease / MILLISECOND:g}",
        failure_timeout=f"{timing.failure_timeout / MILLISECOND:g}",
    )


def all_have_read(draft: Draft, revision: int = 0, voters: int = 0) -> bool:
    """Return whether all live nodes have read the given versions of the leader's data, or newer.

    `revision` is a revision of the plan, and `voters` the number of a voter set.
    """
    for node in _live_nodes(draft):
        heartbeat = draft.heartbeat_of(node)
        if heartbeat is None or heartbeat.revision < revision or heartbeat.voters < voters:
            return False
    return True


def _live_nodes(draft: Draft) -> list[NodeName]:
    """Return the cluster's nodes that ZooKeeper lists as joined and neither `dead` nor `left`."""
    peers = draft.view.detector.peers
    return [
        node
        for node, member in draft.view.members.items()
        if member.record.state in LIVE_STATES and (node in peers or node == draft.own.sender)
    ]


def rebuild_transaction(
    view: ClusterView, cluster_id: str, down: tuple[NodeName, ...]
) -> tuple[tuple[Op, ...], str]:
    """Return the operations that recreate lost ZooKeeper data, and a message for the operator.

    Call this only if `rebuild_refusal` returns None. `cluster_id` is a new random id. `down` lists
    the nodes that the operator has confirmed to be powered off.
    """
    assert view.plan is not None
    plan = _rebuilt_plan(view.plan, view.node, view.records.revision)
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
        *(
            Op(kind=OpKind.DELETE, path=path, version=version)
            for path, version in _rejected_members(view).items()
            if version >= 0 and path not in map(rec.member_path, down)
        ),
        *_dead_member_ops(view, down),
    )
    return ops, str(Code.REBUILD_DONE(old=view.plan.revision, new=plan.revision))


def rebuild_refusal(view: ClusterView, down: tuple[NodeName, ...], now: Instant) -> Reason | None:
    """Return why recreating the cluster's ZooKeeper data is unnecessary or unsafe, or None."""
    if not view.zk_problem() and not _rejected_members(view):
        return Code.REBUILD_NOT_NEEDED()
    if (
        not view.records.connected
        or view.records.stored_version(rec.ROOT) is None
        or view.records.stored_version(rec.PLAN) is None
    ):
        return Code.REBUILD_NO_ZOOKEEPER()
    if view.plan is None:
        return Code.REBUILD_NO_PLAN()
    peers = view.detector.peers
    reachable = [view.node]
    for node in down:
        # Declaring a running node dead would end grants that it may still be using.
        if view.detector.is_reachable(node, now):
            return Code.NOT_DOWN(node=node, observer=view.node)
        if node not in peers:
            return Code.NO_SUCH_NODE(node=node)
    for node, peer in peers.items():
        heartbeat = view.detector.last_heartbeat(node, now)
        if heartbeat is not None and heartbeat.revision > view.plan.revision:
            return Code.REBUILD_NEWER_PLAN(node=node)
        # A node that has rebooted cannot join before the rebuild, and has no plan.
        if heartbeat is not None or peer.is_unjoined(now - view.timing.failure_timeout):
            reachable.append(node)
        elif node not in down:
            return Code.REBUILD_UNREACHABLE(node=node)
    names = view.voters.names
    if sum(name in reachable for name in names) < majority(names):
        return Code.REBUILD_NO_MAJORITY()
    return None


def _rejected_members(view: ClusterView) -> dict[str, int]:
    """Return the version of each rejected member record, by path."""
    return {
        path: version
        for path, (_, version) in view.records.rejected.items()
        if path.startswith(f"{rec.MEMBERS}/")
    }


def _rebuilt_plan(plan: rec.Plan, by: str, known_revision: int) -> rec.Plan:
    """Raise the counters of a plan, also above those of a later one that this node has known."""
    skipped = known_revision - plan.revision + rec.EPOCHS_SKIPPED
    floor = known_revision if known_revision > plan.revision else 0
    groups: dict[str, rec.GroupPlan] = {
        name: replace(
            group, max_epoch=max(group.max_epoch, floor) + skipped, stop=group.lasting_stop
        )
        for name, group in plan.groups.items()
    }
    return replace(
        plan,
        revision=plan.revision + skipped,
        by=by,
        groups=groups,
        reason=str(Code.REBUILT()),
    )


def _put(path: str, view: ClusterView, record: rec.Record) -> Op:
    version = view.records.stored_version(path)
    if version is not None and version >= 0:
        return Op(kind=OpKind.SET, path=path, version=version, record=record)
    return Op(kind=OpKind.CREATE, path=path, record=record)


def _dead_member_ops(view: ClusterView, down: tuple[NodeName, ...]) -> list[Op]:
    """Return ZooKeeper operations that mark the nodes `dead`, so that their groups can move."""
    ops = []
    for node in dict.fromkeys(down):
        lease_id = max(view.detector.peers[node].known, LeaseId(1, 0))
        record = rec.MemberRecord(
            incarnation=lease_id.incarnation,
            generation=lease_id.generation,
            state=MemberState.DEAD,
            by=view.node,
            reason=str(Code.CONFIRMED_BY_OPERATOR(node=node)),
        )
        ops.append(_put(rec.member_path(node), view, record))
    return ops
