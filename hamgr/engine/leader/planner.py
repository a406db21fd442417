"""Advance the holder and successor of each group by one safe step (rules 12, 16 to 19, 22).

Every step is safe on its own. The leader writes the plan, observes the nodes' reactions, and plans
again, so a new leader can continue after any step.
"""

from collections.abc import Collection

from msgspec.structs import replace

from hamgr.engine.grants import is_stranded
from hamgr.engine.leader.draft import Draft
from hamgr.engine.leader.inputs import (
    HeartbeatLookup,
    ineligibility,
    is_last_resort,
    is_partitioned,
    node_ineligibility,
    reported_ineligibility,
    successor_ineligibility,
)
from hamgr.engine.unexpected_instances import stray_nodes
from hamgr.engine.view import ClusterView, is_stop_failed, unplanned_stop_failures
from hamgr.model.reasons import Code, Reason, join
from hamgr.model.records import UNPLANNED, Grant, GroupPlan
from hamgr.model.spec import GroupSpec
from hamgr.model.types import (
    SECOND,
    Duration,
    GroupName,
    Instant,
    Maintenance,
    MemberState,
    NodeName,
    Stray,
)

SETTLING_INTERVALS = 20
"""How many heartbeat intervals to wait for reports after a leader or configuration change."""
REPLICA_WAIT_MAX: Duration = 60 * SECOND
"""How long a group without a holder waits for starting replicas, which may score better."""


def must_wait(draft: Draft, spec: GroupSpec) -> bool:
    """Return whether an unassigned group must wait before it gets a node (protocol rule 18.5).

    The group waits while a new configuration propagates, and while a group that it must be
    colocated with is unassigned. It also waits for starting replicas: its own, those of its
    `start_after` groups, and those of anti-colocated groups that are placed before it.
    """
    cluster = draft.view.spec
    return (
        is_config_propagating(draft)
        or any(
            _has_no_holder(draft, target.name)
            for target in cluster.colocation_targets(spec)
            if not target.clone
        )
        or any(_awaits_replicas(draft, name) for name in (spec.name, *spec.start_after))
        or any(
            _awaits_replicas(draft, other)
            and draft.placer.order(other) < draft.placer.order(spec.name)
            for other in (cluster.anti_colocated.get(spec.name, ()) if spec.nodes else ())
        )
    )


def awaits_better_node(draft: Draft, spec: GroupSpec, best: NodeName) -> bool:
    """Return whether to delay assigning the group, as a node better than `best` may yet appear.

    This applies only to a group that is promotable or has never been assigned, and only shortly
    after a leader or configuration change (protocol rule 18.5).
    """
    standby = draft.plan.standby
    members = draft.view.members
    joining = [
        node
        for node in spec.nodes
        if node not in draft.members
        and node_ineligibility(node, draft.view, draft.heartbeat_of, standby)
        not in (None, Code.NODE_STANDBY())
        and not (
            node in members and members[node].record.state in (MemberState.DEAD, MemberState.LEFT)
        )
    ]
    is_promotable = any([service.promotable for service in spec.services])
    is_new = draft.plan.groups.get(spec.name, UNPLANNED).max_epoch == 0
    preferred = max(spec.nodes, key=lambda node: spec.prefer.get(node, 0))
    may_improve = (joining and (is_promotable or (is_new and best != preferred))) or (
        is_new and best != draft.placer.assignment(spec.name).node
    )
    return bool(may_improve) and _is_settling(draft, max(draft.led_since, draft.view.configured_at))


def nodes_with_starting_replica(
    spec: GroupSpec, view: ClusterView, heartbeat_of: HeartbeatLookup, standby: Collection[NodeName]
) -> list[NodeName]:
    """Return the otherwise eligible nodes on which a replica of the group is starting."""
    return [
        node
        for node in spec.nodes
        if (heartbeat := heartbeat_of(node)) is not None
        and (report := heartbeat.report(spec.name)) is not None
        and report.replica_starting
        and not node_ineligibility(node, view, heartbeat_of, standby)
    ]


def is_config_propagating(draft: Draft) -> bool:
    """Return whether the configuration changed recently and a node still uses another one."""
    return any(
        (heartbeat := draft.heartbeat_of(node.name)) is not None
        and heartbeat.config != draft.own.config
        for node in draft.view.spec.nodes
    ) and _is_settling(draft, draft.view.configured_at)


def _has_no_holder(draft: Draft, name: GroupName) -> bool:
    return draft.plan.groups.get(name, UNPLANNED).holder is None


def _awaits_replicas(draft: Draft, name: GroupName) -> bool:
    spec = draft.view.spec.group(name)
    if (
        spec is None
        or spec.clone
        or not _has_no_holder(draft, name)
        or draft.plan.groups.get(name, UNPLANNED).stop is not None
        or not nodes_with_starting_replica(spec, draft.view, draft.heartbeat_of, draft.plan.standby)
        or any(not draft_ineligibility(draft, spec, n) for n in _resumable_nodes(draft, spec))
    ):
        return False
    until = draft.mark_unplaced(name) + REPLICA_WAIT_MAX
    if draft.now < until:
        draft.wake_at(until)
    return draft.now < until


def _is_settling(draft: Draft, since: Instant) -> bool:
    settled = since + SETTLING_INTERVALS * draft.view.timing.interval
    if draft.now < settled:
        draft.wake_at(settled)
    return draft.now < settled


def planned_groups(draft: Draft) -> list[GroupSpec]:
    """Return the specs of the groups that the leader assigns to nodes: all except clones.

    A group that was removed from the configuration gets a placeholder without nodes, so it is not
    assigned again. Its epochs and unconfirmed stops stay on record in case it is configured again
    (protocol rule 17.5).
    """
    specs = [spec for spec in draft.view.spec.groups if not spec.clone]
    names = {spec.name for spec in specs}
    return [
        *specs,
        *(
            GroupSpec(name=name, nodes=(), fencing_required=True)
            for name in draft.plan.groups
            if name not in names
        ),
    ]


def plan_group(draft: Draft, spec: GroupSpec, wanted: NodeName, frozen: bool) -> None:
    """Update by one safe step which node runs the group and which node would take it over.

    `wanted` is the node to which the group should move, or "". If `frozen` is set, no node may be
    designated to take over (protocol rules 19, 22, 23).
    """
    group = draft.plan.groups.get(spec.name, UNPLANNED)
    if group.maintenance in (Maintenance.ON, Maintenance.ENDING):
        return
    group = _record_strays(draft, spec, _record_takeover(draft, spec, group))
    holder = group.holder
    group = _apply_confirmations(draft, spec, _record_stop_failures(draft, spec, group))
    if holder is not None and is_reported_active(draft, holder, spec.name):
        group = _clear_unclean(draft, spec, group, holder)
    group = _remove_ended_grants(draft, spec, group)
    if group.stop is not None:
        _stop_for_order(draft, spec, group, Code.STOP_ORDERED(operator=group.stop.by))
        return
    if group.holder is None:
        group = _assign_holder(draft, spec, group)
    elif group.last_holder and not group.handover:
        # The order ended during the stop. A later failover must not wait for that node.
        group = draft.set_group(spec.name, replace(group, last_holder=""), Code.STOP_ORDER_ENDED())
    if group.holder is not None:
        draft.mark_placed(spec.name)
        _plan_successor(draft, spec, group, wanted, frozen)


def _stop_for_order(draft: Draft, spec: GroupSpec, group: GroupPlan, cause: Reason) -> None:
    """Revoke the successor, and then have the holder release the group to no node (rule 34.2)."""
    holder = group.holder
    # The grants stay in the plan until they have ended. A holder that misses the order keeps
    # running, and a later start would otherwise name a second holder (rule 34.2). No new grant is
    # issued, because a failover would start the group against the order.
    if group.successor is not None:
        revoke_successor(draft, spec, cause)
    elif holder is not None and not group.revoked:
        changed = replace(group, handover=True, last_holder=holder.node)
        if changed != group:
            draft.set_group(spec.name, changed, Code.HOLDER_STOPS(node=holder.node, cause=cause))


def _clear_unclean(draft: Draft, spec: GroupSpec, group: GroupPlan, holder: Grant) -> GroupPlan:
    """Forget unconfirmed stops on the group's former nodes, and return its updated plan.

    Call this once the group is active on its new node, which has waited for those nodes. A stop
    failure that was reported too late for that wait is kept, because its node must still be fenced.
    """
    unfenced = tuple(
        grant
        for grant in group.unclean
        if grant.epoch in group.stop_failed and not _has_stopped(draft, spec, grant)
    )
    if unfenced == group.unclean:
        return group
    return draft.set_group(
        spec.name,
        replace(group, unclean=unfenced),
        Code.PREDECESSORS_STOPPED(node=holder.node),
    )


def _record_stop_failures(draft: Draft, spec: GroupSpec, group: GroupPlan) -> GroupPlan:
    """Record on which nodes the group failed to stop, and return its updated plan.

    Nodes that missed the original report learn of it from this record (protocol rule 13).
    """
    unplanned = unplanned_stop_failures(spec.name, draft.view, draft.now)
    if unplanned:
        nodes = ", ".join(grant.node for grant in unplanned)
        group = draft.set_group(
            spec.name,
            replace(group, unclean=(*group.unclean, *unplanned)),
            Code.STOP_FAILURE_UNPLANNED(nodes=nodes),
        )
    grants = (*group.grants, *group.unclean)
    failed = tuple([grant.epoch for grant in grants if _has_failed_to_stop(draft, spec, grant)])
    if failed == group.stop_failed:
        return group
    changed = [
        grant for grant in grants if (grant.epoch in failed) != (grant.epoch in group.stop_failed)
    ]
    is_cleared = any(grant.epoch in group.stop_failed for grant in changed)
    code = Code.STOP_FAILURE_CLEARED if is_cleared else Code.STOP_FAILURE_RECORDED
    nodes = ", ".join(grant.node for grant in changed)
    return draft.set_group(spec.name, replace(group, stop_failed=failed), code(nodes=nodes))


def _record_strays(draft: Draft, spec: GroupSpec, group: GroupPlan) -> GroupPlan:
    """Record the nodes that failed to stop a stray instance, and return the assignment (31.6)."""
    # The plan keeps a stray instance while its node is unreachable. No deadman guards it, so it
    # would otherwise run beside the next holder (rule 31.6).
    found = stray_nodes(spec.name, draft.view, draft.now, Stray.UNKNOWN, draft.own)
    strays = {node: lease for node, lease in found.items() if node not in draft.confirmed_down}
    if strays == group.strays:
        return group
    code = Code.STRAYS_RECORDED if strays else Code.STOP_FAILURE_CLEARED
    nodes = ", ".join(strays or group.strays)
    return draft.set_group(spec.name, replace(group, strays=strays), code(nodes=nodes))


def _has_failed_to_stop(draft: Draft, spec: GroupSpec, grant: Grant) -> bool:
    """Return whether the group failed to stop on the node that has `grant`.

    If that node is unreachable, its last known state is used.
    """
    report = draft.report(grant, spec.name)
    if report is None:
        return is_stop_failed(grant, spec.name, draft.view)
    return report.stop_failed and report.epoch == grant.epoch


def _apply_confirmations(draft: Draft, spec: GroupSpec, group: GroupPlan) -> GroupPlan:
    """Treat the group as stopped on former nodes that an operator has confirmed to be down.

    Return the group's updated plan.
    """
    confirmed = [grant for grant in group.unclean if grant.node in draft.confirmed_down]
    if not confirmed:
        return group
    remaining = tuple(grant for grant in group.unclean if grant not in confirmed)
    return draft.set_group(
        spec.name,
        replace(group, unclean=remaining),
        draft.confirmed_down[confirmed[0].node],
    )


def _record_takeover(draft: Draft, spec: GroupSpec, group: GroupPlan) -> GroupPlan:
    """Record that another node has taken over the group, and return its updated plan.

    A node has taken over if it reports the group active under a higher epoch than that of the
    recorded node (protocol rule 18.2).
    """
    holder_epoch = group.holder.epoch if group.holder is not None else 0
    for grant in (group.successor, *group.revoked):
        if (
            grant is None
            or grant.epoch <= holder_epoch
            or not is_reported_active(draft, grant, spec.name)
        ):
            continue
        others = tuple(other for other in group.grants if other != grant)
        changed = replace(
            group, holder=grant, successor=None, handover=False, revoked=others, unclean=()
        )
        change = Code.TOOK_OVER(node=grant.node, epoch=grant.epoch)
        if group.holder is not None:
            changed = replace(changed, failure=_describe_failure(draft, spec, group, group.holder))
            # The loss of a whole node has its own line in the history.
            if changed.failure and draft.report(group.holder, spec.name) is not None:
                change = join([change, changed.failure])
        group = draft.set_group(spec.name, changed, change)
        holder_epoch = grant.epoch
    return group


def is_reported_active(draft: Draft, grant: Grant, group: GroupName, *, up: bool = False) -> bool:
    """Return whether the node permitted by `grant` to run the group reports it as active.

    The report must carry the epoch of that grant. With `up`, the group must also have started
    completely.
    """
    own = draft.own
    is_own = (grant.node, grant.incarnation) == (own.sender, own.incarnation)
    report = own.report(group) if is_own else draft.view.report(grant, group)
    return report is not None and report.epoch == grant.epoch and (report.up or not up)


def _remove_ended_grants(draft: Draft, spec: GroupSpec, group: GroupPlan) -> GroupPlan:
    """Remove the group's grants that have ended, and return its updated plan.

    If the grant of the holder has ended, the successor replaces it (protocol rules 17, 18).
    """
    # A node that has not read the revocation can still start under its grant. If the plan dropped
    # that grant, the leader would name another node that starts too (rule 18.8).
    revoked = tuple(
        grant for grant in group.revoked if not draft.is_ended(grant, spec.name, group.maintenance)
    )
    if revoked != group.revoked:
        ended = [grant for grant in group.revoked if grant not in revoked]
        changed = replace(_record_unclean(draft, spec, group, ended), revoked=revoked)
        all_released = all(draft.is_released(grant, spec.name) for grant in ended)
        code = Code.REVOKED_RELEASED if all_released else Code.REVOKED_ENDED
        group = draft.set_group(
            spec.name, changed, code(nodes=", ".join(grant.node for grant in ended))
        )
    if group.successor is not None and draft.is_ended(
        group.successor, spec.name, group.maintenance
    ):
        ended = [] if _successor_never_started(draft, spec, group) else [group.successor]
        changed = replace(
            _record_unclean(draft, spec, group, ended), successor=None, handover=False
        )
        group = draft.set_group(
            spec.name,
            changed,
            Code.SUCCESSOR_ENDED(node=group.successor.node, epoch=group.successor.epoch),
        )
    holder = group.holder
    successor = group.successor
    if (
        holder is None
        or not draft.is_ended(holder, spec.name, group.maintenance)
        or (successor is None and group.revoked)
    ):
        return group
    if successor is not None and is_stranded(successor, draft.view, draft.now):
        draft.wake_at(draft.now + draft.view.timing.interval)
        return group
    report = draft.report(successor, spec.name) if successor is not None else None
    if (reason := reported_ineligibility(report)) and not is_last_resort(report):
        # The successor will not start the group, so it must not become the holder.
        return revoke_successor(draft, spec, reason)
    # The successor may have taken over already without the leader seeing it. Any other holder would
    # start beside it (rule 18.3).
    changed = replace(
        _record_unclean(draft, spec, group, [holder]),
        holder=successor,
        successor=None,
        handover=False,
        failure=_describe_failure(draft, spec, group, holder),
    )
    reason = _holder_end_cause(draft, spec, group, holder)
    if successor is None:
        change = Code.HOLDER_ENDED(node=holder.node, cause=reason)
    else:
        change = Code.HOLDER_REPLACED(
            node=holder.node, successor=successor.node, epoch=successor.epoch, cause=reason
        )
    return draft.set_group(spec.name, changed, change)


def _describe_failure(draft: Draft, spec: GroupSpec, group: GroupPlan, holder: Grant) -> str:
    """Return why the holder has lost the group, or "" if that was planned or is unknown."""
    cause = _holder_end_cause(draft, spec, group, holder)
    if cause is None and not group.handover and draft.heartbeat_of(holder.node) is None:
        cause = Code.NODE_UNREACHABLE()
    if cause is None or cause.code in (Code.HOLDER_LEFT, Code.NOT_CONFIGURED):
        return ""
    return str(Code.GROUP_LOST(node=holder.node, cause=cause))


def _holder_end_cause(
    draft: Draft, spec: GroupSpec, group: GroupPlan, holder: Grant
) -> Reason | None:
    """Return why the holder's grant has ended, or None if that is unknown or already logged.

    The cause of a handover is logged when the leader orders it.
    """
    if group.handover and draft.is_released(holder, spec.name):
        return None
    if not group.handover and (reason := reported_ineligibility(draft.report(holder, spec.name))):
        return reason
    node = holder.node
    if node in draft.members:
        record = draft.members[node][0]
    elif node in draft.view.members:
        record = draft.view.members[node].record
    else:
        return None
    if record.incarnation > holder.incarnation:
        return Code.HOLDER_RESTARTED(node=node)
    if record.state is MemberState.DEAD:
        return Code.HOLDER_DECLARED_DEAD(node=node)
    if record.state is MemberState.LEFT:
        return Code.HOLDER_LEFT(node=node)
    if record.lease_id > holder.lease_id:
        return Code.HOLDER_REJOINED(node=node)
    return None


def _successor_never_started(draft: Draft, spec: GroupSpec, group: GroupPlan) -> bool:
    """Return whether the successor certainly has not started the group.

    This is known if the leader itself still holds the group, and the successor has no lease
    without the leader's acks.
    """
    holder = group.holder
    successor = group.successor
    own = draft.own
    return (
        successor is not None
        and holder is not None
        and (
            (holder.node, holder.incarnation) == (own.sender, own.incarnation)
            and not draft.is_released(holder, spec.name)
            and is_stranded(successor, draft.view, draft.now)
        )
    )


def _record_unclean(
    draft: Draft, spec: GroupSpec, group: GroupPlan, ended: list[Grant]
) -> GroupPlan:
    """Return the group's assignment with a record of the nodes on which it may still be running.

    `ended` lists grants that have ended. Those without a confirmed stop are recorded if the next
    node has to wait for `stop_within` or for fencing (protocol rules 13, 14).
    """
    unconfirmed = tuple(
        grant
        for grant in ended
        if (
            not _has_stopped(draft, spec, grant)
            or (spec.stop_within and draft.view.may_survive_reboot(grant, spec.name))
        )
        and grant.node not in draft.confirmed_down
        and (spec.stop_within or spec.fencing_required or grant.epoch in group.stop_failed)
    )
    return replace(group, unclean=(*group.unclean, *unconfirmed))


def _has_stopped(draft: Draft, spec: GroupSpec, grant: Grant) -> bool:
    """Return whether the group is known to have stopped on the node that was allowed to run it.

    The evidence is the node's own report, its member record in ZooKeeper, or completed fencing.
    """
    view = draft.view
    return (
        draft.is_released(grant, spec.name)
        or view.is_stopped_by_member_record(grant)
        or view.is_fenced(grant.node, grant.lease_id)
    )


def _assign_holder(draft: Draft, spec: GroupSpec, group: GroupPlan) -> GroupPlan:
    """Assign the group to the best available node, and return its possibly updated plan.

    Nothing changes while another node still has a grant (protocol rule 18.4).
    """
    if group.successor is not None or group.revoked or not spec.nodes or must_wait(draft, spec):
        return group
    assignment = draft.placer.assignment(spec.name)
    # A dependent waits for its assigned node. Its successors apply only if its target fails over.
    others = () if draft.view.spec.is_dependent(spec) else assignment.successors
    bans = {
        node: draft_ineligibility(draft, spec, node)
        for node in (*assignment.nodes, *others)
        if _can_read_plan(draft, node) and not anti_colocated_on(draft, spec, node)
    }
    eligible = [node for node, ban in bans.items() if not ban] or [
        node for node in bans if is_last_resort_node(draft, spec, node)
    ]
    resumable = _resumable_nodes(draft, spec)
    eligible.sort(key=lambda node: (node not in resumable, node != group.last_holder))
    # If this transaction declares the best node dead, the next step selects another node.
    if not eligible or draft.declare_dead(eligible[0]):
        return group
    preferred = (*resumable, group.last_holder)  # mypyc cannot compile this directly after `in`.
    if eligible[0] not in preferred and (
        _awaits_rejoin(draft, spec, resumable)
        or _awaits_last_holder(draft, spec, group.last_holder)
        or awaits_better_node(draft, spec, eligible[0])
    ):
        return group
    grant = _new_grant(draft, eligible[0], group)
    draft.check_member(grant.node)
    changed = replace(group, holder=grant, max_epoch=grant.epoch, handover=False, last_holder="")
    return draft.set_group(
        spec.name, changed, Code.HOLDER_ASSIGNED(node=grant.node, epoch=grant.epoch)
    )


def _awaits_last_holder(draft: Draft, spec: GroupSpec, node: NodeName) -> bool:
    """Return whether the node that ran a stopped group may yet become eligible (rule 34.4)."""
    if (
        node not in spec.nodes
        or node_ineligibility(node, draft.view, draft.heartbeat_of, draft.plan.standby)
        or not draft_ineligibility(draft, spec, node)
        or is_last_resort_node(draft, spec, node)
    ):
        return False
    since = draft.mark_unplaced(spec.name)
    if not any([service.promotable for service in spec.services]):
        return _is_settling(draft, since)
    if draft.now < since + REPLICA_WAIT_MAX:
        draft.wake_at(since + REPLICA_WAIT_MAX)
    return draft.now < since + REPLICA_WAIT_MAX


def _resumable_nodes(draft: Draft, spec: GroupSpec) -> list[NodeName]:
    """Return the reachable nodes that report a suspended primary of the group (rule 32.4)."""
    return [
        node
        for node in spec.nodes
        if (heartbeat := draft.heartbeat_of(node)) is not None
        and (report := heartbeat.report(spec.name)) is not None
        and report.resumable
    ]


def _awaits_rejoin(draft: Draft, spec: GroupSpec, nodes: Collection[NodeName]) -> bool:
    """Return whether to keep the group unassigned for one of `nodes` that lacks only a lease."""
    rejoining = (Code.NODE_EXPIRED(), Code.NODE_REJOINING(), Code.NODE_DEAD())
    return any(
        draft_ineligibility(draft, spec, node) in rejoining or not _can_read_plan(draft, node)
        for node in nodes
    ) and _is_settling(draft, draft.mark_unplaced(spec.name))


def is_last_resort_node(draft: Draft, spec: GroupSpec, node: NodeName) -> bool:
    """Return whether the node may run the group only if no other node can.

    A service of the group has failed on such a node, so it is never a successor.
    """
    heartbeat = draft.heartbeat_of(node)
    is_excluded = node in draft.members or node_ineligibility(
        node, draft.view, draft.heartbeat_of, draft.plan.standby
    )
    return not is_excluded and heartbeat is not None and is_last_resort(heartbeat.report(spec.name))


def draft_ineligibility(draft: Draft, spec: GroupSpec, node: NodeName) -> Reason | None:
    """Return why the node cannot be given the group now, or None if it can.

    Unlike `ineligibility`, this also excludes a node whose member record the leader is about to
    rewrite, for example to declare it dead.
    """
    if node in draft.members:
        return Code.NODE_DEAD()
    return ineligibility(node, spec, draft.view, draft.heartbeat_of, draft.plan.standby)


def _can_read_plan(draft: Draft, node: NodeName) -> bool:
    """Return whether the node can use ZooKeeper, and so would learn of a group assigned to it.

    Other nodes get no new assignments (protocol rule 18.10).
    """
    heartbeat = draft.heartbeat_of(node)
    return heartbeat is not None and heartbeat.zk_usable


def anti_colocated_on(draft: Draft, spec: GroupSpec, node: NodeName) -> list[GroupSpec]:
    """Return the groups that must not share a node with this group and may be running on `node`.

    If there are none, return those that conflict with the groups that this group must be colocated
    with, which would have to use the node too.
    """
    cluster = draft.view.spec
    occupants = []
    for name in cluster.anti_colocated.get(spec.name, ()):
        group = draft.plan.groups.get(name, UNPLANNED)
        other = cluster.group(name)
        if other is not None and any(
            grant is not None and grant.node == node for grant in (group.holder, *group.revoked)
        ):
            occupants.append(other)
    for target in cluster.colocation_targets(spec) if not occupants else ():
        if not target.clone:
            occupants += anti_colocated_on(draft, target, node)
    return occupants


def _new_grant(draft: Draft, node: NodeName, group: GroupPlan) -> Grant:
    lease_id = draft.view.members[node].record.lease_id
    return Grant(
        node=node,
        incarnation=lease_id.incarnation,
        generation=lease_id.generation,
        # A release covers all epochs up to its own, and a holder stops only for a higher one.
        # Neither could tell two grants with the same epoch apart (rule 18.1).
        epoch=group.max_epoch + 1,
    )


def _plan_successor(
    draft: Draft, spec: GroupSpec, group: GroupPlan, wanted: NodeName, frozen: bool
) -> None:
    """Name or revoke the group's successor, or start or cancel a move to it.

    `wanted` is the node to which the group should move, or "". If `frozen` is set, no node may be
    designated to take over (protocol rules 12, 18).
    """
    holder = group.holder
    successor = group.successor
    assert holder is not None
    # Ranking is expensive with many groups, so skip it unless the result is needed.
    needs_ranking = wanted or (successor is None and _may_have_successor(draft, group))
    best = best_successor(draft, spec, holder.node, wanted) if needs_ranking and not frozen else ""
    if successor is None:
        if best and _may_have_successor(draft, group) and not draft.declare_dead(best):
            _assign_successor(draft, spec, group, best)
        elif _lacks_voters_for_successor(draft, group) and (wanted or not group.preparation):
            _release_without_successor(draft, spec, group, wanted)
        return
    obstacle = draft_ineligibility(draft, spec, successor.node) or _constraint_violation(
        draft, spec, successor.node
    )
    if group.handover and wanted and not obstacle:
        return
    # Cancel the handover only if the holder has not begun to stop the group.
    if (
        group.handover
        and draft.placer.assignment(spec.name).nodes
        and is_reported_active(draft, holder, spec.name, up=True)
    ):
        group = draft.set_group(
            spec.name, replace(group, handover=False), Code.HANDOVER_CANCELLED(node=holder.node)
        )
    if frozen or obstacle or (wanted and best and best != successor.node):
        reason = obstacle or (Code.SUCCESSORS_SUSPENDED() if frozen else Code.MOVING_TO(node=best))
        revoke_successor(draft, spec, reason)
    elif (wanted == successor.node if wanted else _is_unused(draft, group, spec.name)) and (
        _may_hand_over(draft, spec, holder, successor)
    ):
        draft.set_group(
            spec.name,
            replace(group, handover=True),
            Code.HANDOVER_STARTED(
                node=holder.node, successor=successor.node, cause=draft.placer.move_cause(spec.name)
            ),
        )


def _is_unused(draft: Draft, group: GroupPlan, name: GroupName) -> bool:
    """Return whether the group's assigned node became ineligible while waiting to start it.

    The result is False once a move has been ordered (protocol rule 10).
    """
    report = draft.report(group.holder, name) if group.holder is not None else None
    return report is not None and report.waiting and not report.eligible and not group.handover


def _may_hand_over(draft: Draft, spec: GroupSpec, holder: Grant, successor: Grant) -> bool:
    """Return whether the leader may now order the group to move from `holder` to `successor`.

    The new node must be ready to start it at once. If the group is active, the groups that it must
    be colocated with must run on that node or be set to move there.
    """
    return (
        _is_ready_to_take_over(draft, successor)
        and draft.has_read(holder.node)
        and (
            draft.is_waiting(holder, spec.name)
            or (
                is_reported_active(draft, holder, spec.name)
                and _targets_follow(draft, spec, successor.node, at_once=True)
                and not unfenced_grantee_reason(draft, spec.name)
            )
        )
    )


def unfenced_grantee_reason(draft: Draft, name: GroupName) -> Reason | None:
    """Return why an active group must not move until a former node is fenced, or None.

    The group failed to stop on that node, so it could not start on a new node before the fencing
    (protocol rule 13).
    """
    group = draft.plan.groups.get(name, UNPLANNED)
    unfenced = [grant.node for grant in group.unclean if grant.epoch in group.stop_failed]
    unfenced += stray_nodes(name, draft.view, draft.now, Stray.UNKNOWN, draft.own)
    if group.holder is None or not unfenced or not is_reported_active(draft, group.holder, name):
        return None  # An inactive group loses nothing by moving.
    return Code.MAY_RUN_UNFENCED(node=unfenced[0])


def revoke_successor(draft: Draft, spec: GroupSpec, reason: Reason) -> GroupPlan:
    """Revoke the successor's grant, and return the updated plan.

    The grant stays listed in `revoked` until its node can certainly no longer use it.
    """
    group = draft.plan.groups[spec.name]
    successor = group.successor
    assert successor is not None
    return draft.set_group(
        spec.name,
        replace(group, successor=None, revoked=(*group.revoked, successor)),
        Code.SUCCESSOR_REVOKED(node=successor.node, cause=reason),
    )


def _constraint_violation(draft: Draft, spec: GroupSpec, successor: NodeName) -> Reason | None:
    """Return a reason if failing over to `successor` would break a colocation or anti-colocation.

    Otherwise return None.
    """
    if not spec.colocate_with and spec.name not in draft.view.spec.anti_colocated:
        return None
    assignment = draft.placer.assignment(spec.name)
    is_allowed = (
        successor in assignment.nodes or successor in assignment.successors
    ) and _targets_follow(draft, spec, successor)
    return None if is_allowed else Code.NODE_CONSTRAINED()


def _targets_follow(
    draft: Draft, spec: GroupSpec, node: NodeName, *, at_once: bool = False
) -> bool:
    """Return whether all groups that this group must be colocated with are on or bound for `node`.

    A group is bound for the node if it would fail over to it. Clones are ignored. So is a group
    with no successor, unless this group is to move `at_once`.
    """
    for target in draft.view.spec.colocation_targets(spec):
        group = draft.plan.groups.get(target.name)
        if target.clone or group is None:
            continue
        grantees = [grant.node for grant in (group.holder, group.successor) if grant is not None]
        if node not in grantees and (at_once or group.successor is not None):
            return False
    return True


def best_successor(draft: Draft, spec: GroupSpec, holder: NodeName, wanted: NodeName) -> NodeName:
    """Return the best successor for `holder`, or "".

    If `wanted` is given, only that node is considered. Otherwise the node needs a lease that does
    not depend on `holder`, and a node with a working link to `holder` is preferred.
    """
    eligible = _eligible_alternatives(draft, spec, holder)
    view = draft.view
    if wanted:
        return (
            wanted
            if wanted in eligible
            and _successor_ineligibility(draft, wanted, holder) != Code.NODE_NOT_ONLINE()
            else ""
        )
    independent = [node for node in eligible if not _successor_ineligibility(draft, node, holder)]
    return min(
        independent,
        default="",
        key=lambda node: is_partitioned(node, holder, view, draft.heartbeat_of),
    )


def _eligible_alternatives(draft: Draft, spec: GroupSpec, holder: NodeName) -> list[NodeName]:
    """Return the nodes that could be given the group now, best first, except its holder."""
    return [
        node
        for node in draft.placer.ranked(spec, holder)
        if not draft_ineligibility(draft, spec, node)
        and _can_read_plan(draft, node)
        and not anti_colocated_on(draft, spec, node)
        and node != draft.bump_node
        and _targets_follow(draft, spec, node)
    ]


def _lacks_voters_for_successor(draft: Draft, group: GroupPlan) -> bool:
    """Return whether too few voters remain to choose a successor for the group.

    The holder then has a ZooKeeper lease, so missed heartbeats would not justify a takeover
    (protocol rule 18.9). The result is False while a move is under way or a revoked grant is
    outstanding.
    """
    view = draft.view
    remaining = view.remaining_voters(draft.now)
    return not view.quorum.is_majority(remaining) and not group.revoked and not group.handover


def _release_without_successor(
    draft: Draft, spec: GroupSpec, group: GroupPlan, wanted: NodeName
) -> None:
    """Order the holder to stop the group for a move, although there is no successor yet.

    This happens only if the group must move and another node can run it. A later planning step
    assigns the new node (protocol rule 18.9).
    """
    assert group.holder is not None
    holder = group.holder.node
    # A mere preference does not justify the longer downtime of such a move.
    target = wanted if draft.placer.requested.get(spec.name) == wanted else ""
    reason = Code.MOVING_TO(node=target) if target else draft_ineligibility(draft, spec, holder)
    others = (
        _eligible_alternatives(draft, spec, holder) if reason and draft.has_read(holder) else []
    )
    if target in others or (others and not target):
        draft.set_group(
            spec.name, replace(group, handover=True), Code.HOLDER_STOPS(node=holder, cause=reason)
        )


def _successor_ineligibility(draft: Draft, node: NodeName, holder: NodeName) -> Reason | None:
    return successor_ineligibility(node, holder, draft.view, draft.heartbeat_of, draft.now)


def _may_have_successor(draft: Draft, group: GroupPlan) -> bool:
    """Return whether the leader may name a successor for the group (rule 18.6).

    No revoked grant may remain, and the holder must be `online` with the lease ID of its grant.
    """
    holder = group.holder
    member = draft.view.members.get(holder.node) if holder is not None else None
    return (
        # A revoked successor that has missed the plan would start on the same eviction as the new
        # one (rule 18.6).
        not group.revoked
        and holder is not None
        and member is not None
        and member.record.lease_id == holder.lease_id
        # An eviction does not end a ZooKeeper lease, so a successor would start while such a holder
        # keeps running (rule 18.9).
        and member.record.state is MemberState.ONLINE
    )


def _assign_successor(draft: Draft, spec: GroupSpec, group: GroupPlan, node: NodeName) -> None:
    """Make `node` the successor, under the next epoch.

    Both `node` and the holder must be `online`. The ZooKeeper transaction fails if either member
    record has changed (rule 18.6).
    """
    holder = group.holder
    assert holder is not None and not group.revoked
    if (
        draft.view.members[node].record.state is not MemberState.ONLINE
        or holder.node in draft.members
    ):
        return
    grant = _new_grant(draft, node, group)
    draft.check_member(holder.node)
    draft.check_member(node)
    draft.set_group(
        spec.name,
        replace(group, successor=grant, max_epoch=grant.epoch),
        Code.SUCCESSOR_ASSIGNED(node=node, epoch=grant.epoch),
    )


def _is_ready_to_take_over(draft: Draft, successor: Grant) -> bool:
    """Return whether the successor has read the plan and has a valid lease."""
    heartbeat = draft.heartbeat_of(successor.node)
    return (
        heartbeat is not None
        and draft.has_read(successor.node)
        and heartbeat.lease_id == successor.lease_id
        and not heartbeat.expired
    )
