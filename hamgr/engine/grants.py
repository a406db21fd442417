"""Decides when this node may use a grant, and when it must give the grant up (rules 10 to 13).

A grant allows one lease ID to run a group under one epoch. The node first *abandons* a grant that
it will not use again, and *releases* it once the group is verified to be stopped. Heartbeats carry
the released epoch, which lets the successor start.
"""

from typing import NamedTuple

from msgspec.structs import replace

from hamgr.engine.fallback import is_fallback_allowed
from hamgr.engine.group import LocalGroup
from hamgr.engine.lease import LeaseManager
from hamgr.engine.view import ClusterView, unplanned_stop_failures
from hamgr.model.reasons import Code, Reason
from hamgr.model.records import Grant, GroupPlan
from hamgr.model.types import (
    Cause,
    Epoch,
    GroupName,
    Instant,
    LeaseState,
    Maintenance,
    NodeName,
    ProbeMode,
)


class Activation(NamedTuple):
    """A grant that this node may use now, and how to start the group."""

    grant: Grant
    cause: Cause
    probe: ProbeMode
    unclean: tuple[Grant, ...] = ()
    """Earlier grants without a confirmed stop. The start waits for them (rules 13 and 14)."""


class GrantState:
    """Tracks which grants of one group this incarnation has abandoned and released.

    Grants up to the epoch `abandoned` will not be used again. For those up to `released`, the group
    is also verified to be stopped. Both values only increase.
    """

    def __init__(self, local: LocalGroup) -> None:
        self._local = local
        self.abandoned: Epoch = 0
        self.released: Epoch = 0

    def abandon(self, epoch: Epoch) -> None:
        """Abandon all grants of the group up to and including `epoch`."""
        self.abandoned = max(self.abandoned, epoch)

    def abandon_unusable(
        self, plan: GroupPlan, view: ClusterView, lease: LeaseManager, *, condition_failed: bool
    ) -> None:
        """Abandon the grants that this node cannot or should not use.

        These are grants for a lease ID that has ended, and unused ones whose release other nodes
        await (rule 11.3). `condition_failed` means that a local precondition of the group, such as
        carrier, is unmet.
        """
        local = self._local
        holder = plan.holder
        if plan.maintenance is Maintenance.ON:
            return
        if plan.maintenance is Maintenance.ENDING:
            if holder is not None and holder.node == view.node and not local.is_active:
                self.abandon(holder.epoch)
            return
        for grant in own_grants(view, plan):
            is_in_use = local.is_active and local.epoch == grant.epoch
            # A successor that misses plans cannot see that its grant was revoked, and would keep
            # the leader from naming another one. If it cannot run the group, it gives up earlier.
            may_be_revoked = grant == plan.successor and (
                view.plan_lag.missed if condition_failed else view.plan_lag.is_behind
            )
            is_awaited = (
                grant in plan.revoked or (plan.handover and grant == holder) or may_be_revoked
            )
            if (
                (is_awaited and not is_in_use)
                or local.is_unconfigured
                or lease.has_ended(grant.lease_id)
            ):
                self.abandon(grant.epoch)

    def release_abandoned(self, successor: Grant | None, view: ClusterView, now: Instant) -> bool:
        """Release the abandoned grants that are no longer in use. Return whether there were any.

        Heartbeats then tell the other nodes that they may take over.
        """
        epoch = self.abandoned
        # The successor starts as soon as it sees the release. While the group is still stopping
        # here, it would then be active on both nodes (rule 11.2).
        if self._local.is_active:
            # A release covers all lower epochs, so it must stay below the epoch in use.
            epoch = min(epoch, self._local.epoch - 1)
        if epoch <= self.released or (successor is not None and is_stranded(successor, view, now)):
            return False
        self.released = epoch
        return True

    def find_activation(
        self, plan: GroupPlan, view: ClusterView, lease: LeaseManager, now: Instant
    ) -> Activation | None:
        """Return the grant under which this node may start the group now, or None (rule 10).

        Either this node is the holder, or it is the successor and the holder has released its grant
        or is evicted.
        """
        if plan.maintenance in (Maintenance.ON, Maintenance.ENDING):
            return None
        holder = plan.holder
        successor = plan.successor
        group = self._local.spec.name
        # Without a lease, or once evicted, this node may already have been replaced (rule 10.1).
        if holder is None or not lease.is_valid(now) or own_eviction(view, lease, now):
            return None
        unclean = (*plan.unclean, *unplanned_stop_failures(group, view, now))
        if _names_own_lease(holder, view, lease) and self._is_usable(holder, view):
            if plan.handover:
                return None
            # Only the very first holder must rule out that another host has the VIPs. Later holders
            # know that their predecessor has lost them, and do not wait for the probe.
            probe = ProbeMode.BEFORE if holder.epoch == 1 else ProbeMode.CONCURRENT
            return Activation(holder, Cause(Code.ASSIGNED(), target=holder.node), probe, unclean)
        if successor is None or not (
            _names_own_lease(successor, view, lease)
            and self._is_usable(successor, view)
            and lease.is_online()
        ):
            return None
        # A holder whose acks this node depends on may have withheld its release (see
        # `is_stranded`), so the release counts only if that holder has reported it.
        if view.has_released(holder, group) and (
            view.has_released(holder, group, explicit=True)
            or not _is_needed_for_quorum(holder.node, view, now)
        ):
            reason = Code.HOLDER_RELEASED(node=holder.node)
            cause = Cause(reason, planned=plan.handover, origin=holder.node, target=successor.node)
            if view.may_survive_reboot(holder, group):
                unclean = (*unclean, holder)
            return Activation(successor, cause, ProbeMode.NONE, unclean)
        # The holder may have fallen back to a ZooKeeper lease, which an eviction does not end. It
        # would keep running beside this node (rule 20.4).
        if is_fallback_allowed(holder.node, view):
            return None
        if voters := view.evicted_by(holder.node, holder.lease_id, now):
            reason = Code.HOLDER_EVICTED(node=holder.node, voters=", ".join(voters))
            cause = Cause(reason, origin=holder.node, target=successor.node)
            return Activation(successor, cause, ProbeMode.CONCURRENT, (*unclean, holder))
        return None

    def _is_usable(self, grant: Grant, view: ClusterView) -> bool:
        """Return whether a grant is neither abandoned nor superseded by a higher epoch (10.1)."""
        group = self._local.spec.name
        return (
            grant.epoch > max(self.released, self.abandoned)
            and view.groups.epochs.get(group, 0) <= grant.epoch
            and all(
                report.epoch < grant.epoch
                for _, report in view.groups.reports.get(group, {}).values()
            )
        )


def own_grants(view: ClusterView, plan: GroupPlan) -> list[Grant]:
    """Return the grants of a group that name this node's current incarnation."""
    return [
        grant
        for grant in plan.grants
        if grant.node == view.node and grant.incarnation == view.incarnation
    ]


def _names_own_lease(grant: Grant, view: ClusterView, lease: LeaseManager) -> bool:
    # The leader considers the grants of an earlier generation ended, and may have named another
    # holder. A successor that rejoins as the holder fails would start beside it (rule 17.1).
    return grant.node == view.node and grant.lease_id == lease.lease_id


def own_eviction(view: ClusterView, lease: LeaseManager, now: Instant) -> tuple[NodeName, ...]:
    """Return the voters that suspect this node if it is evicted, or else an empty tuple.

    The tuple is also empty while the node has a ZooKeeper lease, because no successor may then
    start on an eviction (rule 19).
    """
    if lease.state is LeaseState.ZK_LEASE:
        return ()
    return view.evicted_by(view.node, lease.lease_id, now)


def stop_reason(
    local: LocalGroup,
    plan: GroupPlan | None,
    view: ClusterView,
    lease: LeaseManager,
    now: Instant,
    *,
    in_maintenance: bool,
) -> Reason | None:
    """Return why an active group must stop on this node, or None if it may continue (rule 11)."""
    if in_maintenance:
        return None
    # The voters may evict this node next, and the successor then starts without a release.
    if not lease.is_valid(now):
        return Code.LEASE_LOST()
    # While maintenance ends, the plan may still name the incarnation that entered it (rule 22.8).
    if plan is None or plan.maintenance is Maintenance.ENDING:
        return None
    if not any(grant.epoch == local.epoch for grant in own_grants(view, plan)):
        return Code.GRANT_REMOVED()
    if plan.handover and plan.holder is not None and plan.holder.epoch == local.epoch:
        return Code.HANDOVER()
    if plan.holder is not None and plan.holder.epoch > local.epoch:
        return Code.NEWER_HOLDER(epoch=plan.holder.epoch)
    # The clock of a paused virtual machine stops too. After it resumes, its lease appears valid
    # although the successor has taken over. The next two conditions stop it (rule 11.1).
    highest_epoch = view.groups.epochs.get(local.spec.name, 0)
    if highest_epoch > local.epoch:
        return Code.NEWER_EPOCH(epoch=highest_epoch)
    if voters := own_eviction(view, lease, now):
        return Code.SELF_EVICTED(voters=", ".join(voters))
    return None


def is_superseded(
    local: LocalGroup, plan: GroupPlan | None, view: ClusterView, lease: LeaseManager, now: Instant
) -> bool:
    """Return whether another node may start an active group without waiting for its release."""
    if plan is not None:
        plan = replace(plan, handover=False)
    return stop_reason(local, plan, view, lease, now, in_maintenance=False) is not None


def is_successor_ready(successor: Grant, group: GroupName, view: ClusterView, now: Instant) -> bool:
    """Return whether the successor reports that it could start the group at once (rule 12.5)."""
    report = view.report(successor, group)
    heartbeat = view.detector.last_heartbeat(successor.node, now)
    return (
        report is not None
        and report.eligible
        and not report.waiting
        and heartbeat is not None
        and heartbeat.lease_id == successor.lease_id
        and not heartbeat.expired
        and view.detector.is_mutually_reachable(successor.node, now)
    )


def is_stranded(successor: Grant, view: ClusterView, now: Instant) -> bool:
    """Return whether a group's successor is late with heartbeats and depends on this node.

    It depends on this node if it cannot renew its lease without this node's vote. The group is not
    handed to such a node until it is reachable or declared dead. It then cannot have started the
    group, and does not have to be fenced (protocol rule 13.8).
    """
    peer = view.detector.peers.get(successor.node)
    is_late = peer is not None and now - (peer.last_seen_at or 0) > 3 * view.timing.interval // 2
    return is_late and _is_needed_for_quorum(view.node, view, now)


def _is_needed_for_quorum(voter: NodeName, view: ClusterView, now: Instant) -> bool:
    """Return whether the remaining voters form no majority without `voter`."""
    others = {*view.remaining_voters(now)} - {voter}
    return voter in view.voters.voting and not view.quorum.is_majority(others)
