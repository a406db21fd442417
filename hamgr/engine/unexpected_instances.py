"""Finds the nodes on which a group's services may run without a grant (rules 31.5 and 31.6)."""

from hamgr.engine.view import ClusterView, is_confirmed_down
from hamgr.model.heartbeat import Heartbeat
from hamgr.model.reasons import Code, Reason
from hamgr.model.records import UNPLANNED
from hamgr.model.types import GroupName, Instant, LeaseId, NodeName, Stray


def stray_nodes(
    group: GroupName, view: ClusterView, now: Instant, at_least: Stray, own: Heartbeat | None = None
) -> dict[NodeName, LeaseId]:
    """Return the unfenced nodes with a stray instance, and their lease IDs.

    A reachable node's report of an instance counts. So does the plan, or a failed stop that has not
    reached the plan, until a heartbeat disproves it (rule 31.8). This node is considered only if
    its heartbeat `own` is given.
    """
    spec = view.spec.group(group)
    if spec is None or not any(spec.needs_confirmed_stop(each) for each in spec.services):
        return {}
    recorded = view.planned.get(group, UNPLANNED).strays
    nodes = {node: recorded[node] for node in spec.nodes if node in recorded and node != view.node}
    for node in spec.nodes:
        heartbeat = own if node == view.node else view.detector.last_heartbeat(node, now)
        report = heartbeat.report(group) if heartbeat is not None else None
        if heartbeat is not None and report is not None and report.stray >= at_least:
            nodes[node] = heartbeat.lease_id
        elif heartbeat is not None and (heartbeat is own or view.reports_all_strays(node, now)):
            nodes.pop(node, None)
        elif lease_id := _unrecorded_stray(group, node, view, now):
            nodes.setdefault(node, lease_id)
    return {node: lease for node, lease in nodes.items() if not view.is_fenced(node, lease)}


def _unrecorded_stray(
    group: GroupName, node: NodeName, view: ClusterView, now: Instant
) -> LeaseId | None:
    """Return a node's lease ID if it told this node or a peer of a failed stop."""
    peer = view.detector.peers.get(node)
    if peer is None:
        return None
    for heartbeat in view.detector.reachable_heartbeats(now):
        report = heartbeat.report(group)
        if report is not None and report.reason and report.reason == Code.STRAY_ON(node=node):
            return None if is_confirmed_down(node, peer.known, view, done=True) else peer.known
    return view.unrecorded_strays.get((group, node))


def relayed_stray(group: GroupName, view: ClusterView) -> Reason | None:
    """Return the reason with which heartbeats repeat a peer's unrecorded failed stop (31.6)."""
    for (name, node), lease_id in view.unrecorded_strays.items():
        if name == group and not view.is_fenced(node, lease_id):
            return Code.STRAY_ON(node=node)
    return None


def stray_wait_reason(group: GroupName, view: ClusterView, now: Instant) -> Reason | None:
    """Return a reason if a peer's stray instance forbids a start of the group, or None."""
    # A start before the stray instance has stopped would run the service on two nodes (rule 31.5).
    nodes = stray_nodes(group, view, now, Stray.STOPPING)
    return Code.STRAY_ON(node=min(nodes)) if nodes else None
