"""Queries on the local agent's view of the other nodes."""

from hamgr.control import AgentStatus
from hamgr.model.heartbeat import GroupReport
from hamgr.model.snapshot import PeerView
from hamgr.model.timing import Timing
from hamgr.model.types import (
    LEASED_STATES,
    Duration,
    GroupName,
    LeaseState,
    MemberState,
    NodeName,
)

_LEASED = tuple(state.value for state in LeaseState if state in LEASED_STATES)


def is_reachable(peer: PeerView, timing: Timing) -> bool:
    """Return whether the peer's heartbeat arrived on any network within the failure timeout."""
    return _is_recent(peer.last_seen_ago, timing)


def reachable_peers(status: AgentStatus, timing: Timing | None = None) -> list[PeerView]:
    """Return the reachable peers. `timing` defaults to that of the agent's configuration."""
    peers = status.snapshot.peers if status.snapshot is not None else ()
    return [peer for peer in peers if is_reachable(peer, timing or status.spec.timing)]


def leased_peers(status: AgentStatus) -> list[PeerView]:
    """Return the reachable peers that have a valid lease, and so may run non-clone groups."""
    return [peer for peer in reachable_peers(status) if not peer.expired and not peer.evicted]


def is_isolated(status: AgentStatus) -> bool:
    """Return whether no peer is reachable, although ZooKeeper does not show them all as down."""
    snapshot = status.snapshot
    if snapshot is None or not snapshot.peers or reachable_peers(status):
        return False
    gone = (MemberState.DEAD, MemberState.LEFT)
    return not snapshot.zookeeper or any(
        member.state not in gone and node != status.node and snapshot.lease not in _LEASED
        for node, member in snapshot.members.items()
    )


def reports(peers: list[PeerView], group: GroupName) -> dict[NodeName, GroupReport]:
    """Return each peer's latest report on a group, omitting peers that sent none."""
    return {peer.node: report for peer in peers for report in peer.reports if report.group == group}


def failed_rings(status: AgentStatus, peer: PeerView) -> list[int]:
    """Return the heartbeat networks, numbered from 1, on which the peer has not been seen
    recently.
    """
    ages = dict(enumerate(peer.rings_ago, 1))
    count = max(len(status.rings.get(peer.node, ())), len(ages))
    return [
        ring for ring in range(1, count + 1) if not _is_recent(ages.get(ring), status.spec.timing)
    ]


def indirectly_reachable(status: AgentStatus) -> dict[NodeName, NodeName]:
    """Map each node that this node cannot reach to a reachable peer that still reaches it."""
    known = status.snapshot.peers if status.snapshot is not None else ()
    unreachable = {peer.node for peer in known if not is_reachable(peer, status.spec.timing)}
    return {
        acker: peer.node
        for peer in reachable_peers(status)
        for acker in peer.ackers
        if acker in unreachable
    }


def peer_keys(status: AgentStatus) -> dict[NodeName, tuple[str, ...]]:
    """Return the key fingerprints of each reachable peer, with the signing key first."""
    return {
        peer.node: keys for peer in reachable_peers(status) if (keys := status.keys.get(peer.node))
    }


def has_other_config(status: AgentStatus, peer: PeerView) -> bool:
    """Return whether the peer reports a configuration digest that differs from the local one."""
    return peer.config not in ("", status.process.config_digest)


def _is_recent(age: Duration | None, timing: Timing) -> bool:
    return age is not None and age <= timing.failure_timeout
