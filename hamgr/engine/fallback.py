"""Lets a holder fall back to a ZooKeeper lease when its last acker fails (rules 20.3 to 20.6).

A ZooKeeper lease outlasts an eviction, so it is safe only while no successor starts on an eviction.
Successors give that up while no voter can be spared, when they would lose their own leases together
with the holder anyway.
"""

from hamgr.engine.view import ClusterView
from hamgr.model.records import Grant
from hamgr.model.timing import Timing
from hamgr.model.types import Duration, NodeName


def fallback_margin(timing: Timing) -> Duration:
    """Return the remaining lease at which an ack counts as overdue.

    `lease - interval` remains when a heartbeat is sent. The ack gets a third of that time, and the
    write to ZooKeeper gets the rest.
    """
    return (timing.lease - timing.interval) * 2 // 3


def is_fallback_allowed(node: NodeName, view: ClusterView) -> bool:
    """Return whether the plan lets a node fall back, so that its eviction proves nothing."""
    plan = view.plan
    return plan is not None and plan.fallback > 0 and node in plan.voters.names


def may_fall_back(view: ClusterView) -> bool:
    """Return whether no peer can take over this node's groups because of its eviction."""
    return is_fallback_allowed(view.node, view) and all(
        _has_read_fallback(grant, view)
        for group in view.planned.values()
        if any(grant.node == view.node for grant in group.grants)
        for grant in group.grants
        if grant.node != view.node and grant != group.holder
    )


def _has_read_fallback(grant: Grant, view: ClusterView) -> bool:
    peer = view.detector.peers.get(grant.node)
    heartbeat = peer.heartbeat if peer is not None else None
    # A successor that has not read the fallback starts on the holder's eviction, although the
    # holder continues under a ZooKeeper lease (rule 20.5).
    return (
        view.plan is not None
        and heartbeat is not None
        and (heartbeat.incarnation, heartbeat.fallback) == (grant.incarnation, view.plan.fallback)
    )
