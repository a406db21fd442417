"""An independent computation of each node's lease from its messages (rules 4 and 6).

The model counts every ack and write that could extend the lease, so its deadline is an upper bound.
A node that is active after that deadline violates the protocol, whatever its engine has computed.
"""

from hamgr.model.effects import Write
from hamgr.model.events import Event, HeartbeatReceived, WriteAnswered
from hamgr.model.heartbeat import Heartbeat
from hamgr.model.records import MemberRecord, member_path
from hamgr.model.timing import Timing
from hamgr.model.types import NO_LEASE_ID, Duration, Instant, MemberState, NodeName, Outcome


class LeaseTwin:
    """The lease of one node, in the time of that node's clock."""

    def __init__(self, node: NodeName, timing: Timing) -> None:
        self._node = node
        self._timing = timing
        self._life = NO_LEASE_ID
        self._leases: list[tuple[Instant, Duration]] = [(0, timing.lease)]
        """(since, length) for each advertised lease length. An ack uses the length then sent (rule
        24).
        """
        self._credits: dict[NodeName, Instant] = {}
        """The expiry time of the newest ack from each peer."""
        self._renewals: dict[int, tuple[Instant, bool]] = {}
        """Pending writes of the member record: (send time, whether it renews a ZooKeeper lease)."""
        self._claim_until: Instant = 0

    @property
    def lease(self) -> Duration:
        """The lease length that the node currently advertises."""
        return self._leases[-1][1]

    def reborn(self) -> None:
        """Discard all lease state because a new incarnation begins."""
        self._life = NO_LEASE_ID
        self._leases = [(0, self.lease)]
        self._credits.clear()
        self._renewals.clear()
        self._claim_until = 0

    def sent(self, heartbeat: Heartbeat) -> None:
        """Record the lease id and the lease length of an outgoing heartbeat."""
        if heartbeat.lease_id != self._life:
            self._life = heartbeat.lease_id
            self._credits.clear()
        if heartbeat.lease != self.lease:
            self._leases.append((heartbeat.sent, heartbeat.lease))

    def write_sent(self, write: Write, now: Instant) -> None:
        """Record a write of the node's member record. Any other state ends its ZooKeeper lease."""
        for op in write.ops:
            if op.path == member_path(self._node) and isinstance(op.record, MemberRecord):
                renews = op.record.state is MemberState.ZK_LEASE
                self._renewals[write.write] = (now, renews)
                if not renews:
                    self._claim_until = 0

    def seen(self, event: Event) -> None:
        """Extend the lease if the event is an ack or a successful renewal in ZooKeeper."""
        if isinstance(event, HeartbeatReceived):
            echo = event.heartbeat.echo
            if echo is not None and echo.acked and echo[:2] == self._life:
                sender = event.heartbeat.sender
                since, length = self._leases[-1]
                if echo.sent < since:
                    length = next(
                        length for since, length in reversed(self._leases) if since <= echo.sent
                    )
                self._credits[sender] = max(self._credits.get(sender, 0), echo.sent + length)
        elif isinstance(event, WriteAnswered):
            sent, renews = self._renewals.pop(event.write, (0, False))
            if renews and event.outcome is Outcome.DONE:
                self._claim_until = max(self._claim_until, sent + self._timing.zk_lease_validity)

    def deadline(self, voters: tuple[NodeName, ...]) -> Instant:
        """Return the latest time at which the lease can still be valid with these voters."""
        majority = len(voters) // 2 + 1
        needed = majority - 1 if self._node in voters else majority
        good = sorted(
            (
                self._credits[name]
                for name in voters
                if name in self._credits and name != self._node
            ),
            reverse=True,
        )
        if needed == 0:
            return 2**61
        credit_until = good[needed - 1] if len(good) >= needed else 0
        return max(credit_until, self._claim_until)

    def on_claim(self, now: Instant) -> bool:
        """Return whether the ZooKeeper lease is valid at `now`."""
        return self._claim_until > now
