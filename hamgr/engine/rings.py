"""Detects that this node is partitioned from a ring although its link has carrier (rule 12.15).

Missing heartbeats on a ring do not show which node failed. This node is partitioned only if it
exchanges heartbeats with no peer there while two other nodes do. Heartbeats on the remaining rings
carry that evidence. Sets of rings are bit masks, in which bit 0 is the first ring.
"""

from hamgr.engine.view import ClusterView
from hamgr.model.reasons import Code, Reason
from hamgr.model.spec import GroupSpec
from hamgr.model.types import NEVER, Instant


class RingMonitor:
    """Tracks the rings with VIPs from which this node is partitioned."""

    def __init__(self, view: ClusterView) -> None:
        self._view = view
        self._lost = 0
        self._since: dict[int, Instant] = {}
        """Since when each ring has worked for peers but not for this node."""
        self.wake: Instant = NEVER
        """When `update` must be called even if no event arrives."""

    def failure(self, group: GroupSpec) -> Reason | None:
        """Return why clients could not reach the group's VIPs on this node, or None."""
        ring = next((ring for ring in group.rings if self._lost >> ring & 1), None)
        return None if ring is None else Code.RING_CUT(ring=ring + 1)

    def update(self, now: Instant) -> None:
        """Examine the peers' latest reports. A cut ends only when the ring works here again."""
        view = self._view
        detector = self._view.detector
        self.wake = NEVER
        unreachable = view.spec.vip_rings & ~detector.working_rings(view.spec.vip_rings, now)
        self._lost &= unreachable
        before, self._since = self._since, {}
        for ring in range(unreachable.bit_length()):
            if not (unreachable & ~self._lost) >> ring & 1:
                continue
            evidence = [
                peer.heartbeat.echo.sent
                for peer in detector.peers.values()
                if peer.heartbeat is not None
                and peer.heartbeat.echo is not None
                and peer.heartbeat.other_rings >> ring & 1
                and detector.is_mutually_reachable(peer.node, now)
            ]
            if not evidence:
                continue
            since = self._since[ring] = before.get(ring, now)
            # Nodes notice a shared failure at different times. Only a report that is provably one
            # timeout younger than the local failure shows that the peers are not affected.
            if max(evidence) >= since + view.timing.failure_timeout:
                self._lost |= 1 << ring
            else:
                self.wake = now + view.timing.interval
