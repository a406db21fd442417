"""Enforces colocation, anti-colocation and start order on this node (rules 10.6 and 12).

The leader considers these constraints when it writes the plan, but that is not sufficient. A
successor takes over without the leader, possibly while a group that it depends on is failing over
to a third node. Each node therefore checks the constraints again whenever it acts.
"""

from hamgr.engine.grants import is_successor_ready
from hamgr.engine.managed_group import Groups, ManagedGroup
from hamgr.engine.unexpected_instances import stray_wait_reason
from hamgr.engine.view import ClusterView
from hamgr.model.reasons import Code, Reason
from hamgr.model.records import UNPLANNED, GroupPlan
from hamgr.model.spec import ClusterSpec, GroupSpec
from hamgr.model.types import GroupName, Instant


def is_up(name: GroupName, groups: Groups, view: ClusterView, now: Instant) -> bool:
    """Return whether a group is fully started on this node or on a reachable peer."""
    if _is_up_here(name, groups):
        return True
    spec = view.spec.group(name)
    if spec is None or view.plan is None:
        return False
    plan = view.plan.groups.get(name, UNPLANNED)
    for node in spec.nodes if spec.clone else [grant.node for grant in plan.grants]:
        heartbeat = view.detector.last_heartbeat(node, now)
        peer = view.detector.peers.get(node)
        # The member record may show a newer lease ID, which makes the heartbeat obsolete.
        if heartbeat is None or peer is None or heartbeat.lease_id != peer.known:
            continue
        report = heartbeat.report(name)
        # Only clones run without an epoch. A mismatch means that the configurations differ.
        if report is not None and report.up and (report.epoch == 0) == spec.clone:
            return True
    return False


def _is_up_here(name: GroupName, groups: Groups) -> bool:
    return name in groups and groups[name].local.is_up()


def start_wait_reason(
    spec: GroupSpec, groups: Groups, view: ClusterView, now: Instant
) -> Reason | None:
    """Return a reason that names the group that delays a start here, or None (rule 10.6).

    `start_after` corresponds to a mandatory ordering of starts in Pacemaker (Pacemaker Explained,
    "Specifying the Order in which Resources Should Start/Stop").
    """
    for name in view.spec.anti_colocated.get(spec.name, ()):
        if name in groups and _may_run_here(groups[name]):
            return Code.ANTI_COLOCATED(group=name)
    for name in spec.start_after:
        if not is_up(name, groups, view, now):
            return Code.NOT_ACTIVE(group=name)
    for target in view.spec.colocation_targets(spec):
        must_be_up = target.clone or target.name in spec.start_after
        if must_be_up and not _is_up_here(target.name, groups):
            return Code.NOT_ACTIVE_ON(group=target.name, node=view.node)
    return None


def _may_run_here(group: ManagedGroup) -> bool:
    local = group.local
    return local.is_active or (local.spec.clone and local.has_running_services)


def is_serving(group: ManagedGroup, groups: Groups, cluster: ClusterSpec) -> bool:
    """Return whether reporting this node as ineligible for a group could move a running group."""
    if not group.local.spec.clone:
        return group.local.is_active
    dependents = cluster.dependents.get(group.name, ())
    return any(name in groups and _may_run_here(groups[name]) for name in dependents)


def would_wait(spec: GroupSpec, groups: Groups, cluster: ClusterSpec) -> bool:
    """Return whether a constraint would keep this node from starting a group in a failover.

    That is the case if an anti-colocated group runs here or a colocated clone does not. The node
    that runs the group then does not hand it to this node voluntarily (protocol rule 12.5).
    """
    for name in cluster.anti_colocated.get(spec.name, ()):
        if name in groups and (groups[name].local.is_active or groups[name].local.is_up()):
            return True
    return any(
        target.clone and not _is_up_here(target.name, groups)
        for target in cluster.colocation_targets(spec)
    )


def has_network_failure(group: ManagedGroup, groups: Groups, cluster: ClusterSpec) -> bool:
    """Return whether this node's network fails for a group or for one that must run with it."""
    colocated = (groups[name] for name in cluster.colocated(group.local.spec) if name in groups)
    return any(each.eligibility.network_failure for each in (group, *colocated))


def may_fail_back(spec: GroupSpec, cluster: ClusterSpec) -> bool:
    """Return whether a group, or one that must run with it, has failback enabled."""
    colocated = filter(None, map(cluster.group, cluster.colocated(spec)))
    return any(each.failback is not None for each in (spec, *colocated))


def may_step_down(
    group: ManagedGroup, groups: Groups, plan: GroupPlan, view: ClusterView, now: Instant
) -> bool:
    """Return whether this node may stop a group now so that another node takes it over.

    The successor must be ready. If this node could not read the leader's latest choice, any node
    that can run the group is enough (protocol rules 12.4 to 12.6).
    """
    if plan.holder is None or plan.holder.epoch != group.local.epoch:
        return False
    if stray_wait_reason(group.name, view, now):
        return False
    # A holder that clients cannot reach gains nothing by keeping the group, so it has no limit.
    if group.backoff.is_step_down_limit_reached(now) and not has_network_failure(
        group, groups, view.spec
    ):
        return False
    # A peer with another configuration may not know the check or attribute rule that fails here.
    peers = [
        heartbeat
        for heartbeat in view.detector.reachable_heartbeats(now)
        if not group.eligibility.dampener.failure or heartbeat.config == view.digest
    ]
    if plan.successor is not None and is_successor_ready(plan.successor, group.name, view, now):
        return any(heartbeat.sender == plan.successor.node for heartbeat in peers)
    return view.plan_lag.missed and any(
        heartbeat.zk_usable
        and not heartbeat.expired
        and heartbeat.sender in group.local.spec.nodes
        and ((report := heartbeat.report(group.name)) is None or report.eligible)
        for heartbeat in peers
    )


def colocation_step_down_reason(
    group: ManagedGroup, groups: Groups, view: ClusterView, now: Instant
) -> Reason | None:
    """Return why a healthy group must leave this node because of a colocation, or None.

    A group leaves when the group that it must run with has left (protocol rule 12.8). If no leader
    can order a move, it also leaves when a group that must run with it is failing, or when a clone
    that it needs cannot run here (protocol rule 12.9).
    """
    cluster = view.spec
    spec = group.local.spec
    has_leader = (
        view.records.connected
        and view.leader is not None
        and view.detector.is_mutually_reachable(view.leader.node, now)
    )
    if not has_leader and not cluster.is_dependent(spec):
        clone = _missing_clone(spec, groups, cluster, now)
        if clone:
            return Code.CLONE_DOWN(group=clone)
    successor = view.planned.get(group.name, UNPLANNED).successor
    for name in cluster.colocated(spec):
        other = groups.get(name)
        plan = view.planned.get(name, UNPLANNED)
        if other is None or plan.holder is None or plan.holder.node != view.node:
            continue
        has_same_successor = (
            successor is not None
            and plan.successor is not None
            and successor.node == plan.successor.node
        )
        if not (has_same_successor or view.plan_lag.missed):
            continue
        if name not in cluster.dependents.get(group.name, ()):
            if other.grants.abandoned >= plan.holder.epoch:
                return Code.COLOCATED_LEFT(group=name)
        elif (
            not has_leader
            and other.local.spec.priority >= spec.priority
            and may_step_down(other, groups, plan, view, now)
            and (
                other.eligibility.step_down_reason()
                or _missing_clone(other.local.spec, groups, cluster, now)
            )
        ):
            return Code.DEPENDENT_LEAVING(group=name)
    return None


def _missing_clone(
    spec: GroupSpec, groups: Groups, cluster: ClusterSpec, now: Instant
) -> GroupName | None:
    """Return a clone that the group is colocated with and this node cannot run, or None."""
    for target in cluster.colocation_targets(spec):
        if not target.clone:
            continue
        if target.name not in groups or not groups[target.name].eligibility.is_eligible(now):
            return target.name
    return None


def must_stop_nonexclusive(
    group: ManagedGroup, groups: Groups, view: ClusterView, now: Instant, *, shutting_down: bool
) -> bool:
    """Return whether the replicas or the clone instance of a group must not run on this node."""
    spec = group.local.spec
    if spec.clone:
        return _must_stop_clone(group, groups, view, now, shutting_down=shutting_down)
    return _must_stop_replicas(spec, view, shutting_down=shutting_down)


def _must_stop_replicas(spec: GroupSpec, view: ClusterView, *, shutting_down: bool) -> bool:
    """Replicas stop only for a stop order, a shutdown and standby."""
    return _is_stop_due(spec, view) or shutting_down or view.is_standby()


def _is_stop_due(spec: GroupSpec, view: ClusterView) -> bool:
    """Return whether a group has a stop order, and no node has a grant for it any more.

    The replicas must run until then, to receive all that the primary writes (rule 34.3).
    """
    plan = view.planned.get(spec.name, UNPLANNED)
    return plan.stop is not None and not plan.grants


def _must_stop_clone(
    group: ManagedGroup, groups: Groups, view: ClusterView, now: Instant, *, shutting_down: bool
) -> bool:
    """A clone stops for the same reasons as replicas, and also obeys conditions and constraints.

    A running clone waits for the groups that depend on it, and its last instance in the cluster
    keeps running despite standby or a failed condition.
    """
    spec = group.local.spec
    if _is_stop_due(spec, view):
        return not _has_active_dependent(
            spec, groups, view, is_draining=False, shutting_down=shutting_down
        )
    is_draining = shutting_down or view.is_standby()
    dampener = group.eligibility.dampener
    is_excluded = is_draining or group.eligibility.network_failure is not None
    if not any(service.is_probed and service.may_be_running for service in group.local.services):
        return (
            is_excluded
            or dampener.exclusion is not None
            or start_wait_reason(spec, groups, view, now) is not None
            or _clone_violates_constraint(spec, groups, view, now)
        )
    is_excluded |= dampener.lasting_failure is not None
    if _has_active_dependent(spec, groups, view, is_draining, shutting_down):
        return False
    return (
        shutting_down
        or (is_excluded and not _is_last_instance(spec, view, now))
        or _clone_violates_constraint(spec, groups, view, now)
    )


def _clone_violates_constraint(
    spec: GroupSpec, groups: Groups, view: ClusterView, now: Instant
) -> bool:
    """Return whether running a clone on this node would violate a mandatory constraint.

    Of two anti-colocated clones, the one with the higher priority (then the first by name) runs, as
    long as the node is eligible for it.
    """
    for name in view.spec.anti_colocated.get(spec.name, ()):
        other = groups.get(name)
        if other is not None and other.local.spec.clone:
            has_precedence = (-other.local.spec.priority, name) < (-spec.priority, spec.name)
            if has_precedence and other.eligibility.is_eligible(now):
                return True
        elif _is_assigned_here(name, groups, view):
            return True
    return _missing_clone(spec, groups, view.spec, now) is not None or any(
        not target.clone and not _is_assigned_here(target.name, groups, view)
        for target in view.spec.colocation_targets(spec)
    )


def _has_active_dependent(
    spec: GroupSpec, groups: Groups, view: ClusterView, is_draining: bool, shutting_down: bool
) -> bool:
    """Return whether an active group on this node has to stop before the clone `spec` does.

    This applies to colocated groups, and while the node is drained also to `start_after` groups.
    Groups in maintenance outlive the agent, so a shutdown does not wait for them. The leader moves
    no clone, so a colocated clone counts only if it has its own reason to stop (rule 34.3).
    """
    for other in groups.values():
        if not _may_run_here(other) or (shutting_down and other.maintenance.is_on):
            continue
        has_stop_order = view.planned.get(other.name, UNPLANNED).stop is not None
        if not (other.local.is_active or is_draining or has_stop_order):
            continue
        if is_draining and other.local.is_active and spec.name in other.local.spec.start_after:
            return True
        if any(
            constraint.mandatory and constraint.group == spec.name
            for constraint in other.local.spec.colocate_with
        ):
            return True
    return False


def _is_last_instance(spec: GroupSpec, view: ClusterView, now: Instant) -> bool:
    """Return whether no peer runs the clone and is going to keep it.

    A peer counts if it is eligible, is not in standby, and has the same configuration.
    """
    plan = view.plan
    return plan is not None and not any(
        heartbeat.config == view.digest
        and heartbeat.sender in spec.nodes
        and heartbeat.sender not in plan.standby
        and (report := heartbeat.report(spec.name)) is not None
        and report.up
        and report.eligible
        and not report.unsettled
        for heartbeat in view.detector.reachable_heartbeats(now)
    )


def _is_assigned_here(name: GroupName, groups: Groups, view: ClusterView) -> bool:
    """Return whether a group runs on this node, or the leader has assigned it to this node.

    A grant that this node has abandoned does not count, because without ZooKeeper the local copy of
    the plan may be outdated.
    """
    group = groups.get(name)
    holder = view.planned.get(name, UNPLANNED).holder
    if group is None:
        return False
    return group.local.is_active or (
        holder is not None and holder.node == view.node and group.grants.abandoned < holder.epoch
    )
