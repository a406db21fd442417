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


class LeaseModel:
    """The checker's independent calculation of one node's lease, by that node's clock."""

    def __init__(self, node: NodeName, timing: Timing) -> None:
        self._node = node
        self._timing = timing
        self._lease_id = NO_LEASE_ID
        self._leases: list[tuple[Instant, Duration]] = [(0, timing.lease)]
        """(since, length) for each advertised lease length. An ack uses the length then sent (rule
        24).
        """
        self._acks: dict[NodeName, Instant] = {}
        """The expiry time of the newest ack from each peer."""
        self._renewals: dict[int, tuple[Instant, bool]] = {}
        """Pending writes of the member record: (send time, whether it renews a ZooKeeper lease)."""
        self._zk_lease_until: Instant = 0

    @property
    def lease(self) -> Duration:
        """The lease length that the node currently advertises."""
        return self._leases[-1][1]

    def on_incarnation(self) -> None:
        """Discard all lease state because the node's agent begins a new run."""
        self._lease_id = NO_LEASE_ID
        self._leases = [(0, self.lease)]
        self._acks.clear()
        self._renewals.clear()
        self._zk_lease_until = 0

    def on_heartbeat(self, heartbeat: Heartbeat) -> None:
        """Record the lease id and the lease length of an outgoing heartbeat."""
        if heartbeat.lease_id != self._lease_id:
            self._lease_id = heartbeat.lease_id
            self._acks.clear()
        if heartbeat.lease != self.lease:
            self._leases.append((heartbeat.sent, heartbeat.lease))

    def on_write(self, write: Write, now: Instant) -> None:
        """Record a write of the node's membership record in ZooKeeper.

        A write with the state `ZK_LEASE` is an attempt to renew the lease through ZooKeeper. A
        write with any other state ends that kind of lease.
        """
        for op in write.ops:
            if op.path == member_path(self._node) and isinstance(op.record, MemberRecord):
                renews = op.record.state is MemberState.ZK_LEASE
                self._renewals[write.write] = (now, renews)
                if not renews:
                    self._zk_lease_until = 0

    def on_event(self, event: Event) -> None:
        """Extend the lease if the event acknowledges a heartbeat or confirms a renewal in
        ZooKeeper.
        """
        if isinstance(event, HeartbeatReceived):
            echo = event.heartbeat.echo
            if echo is not None and echo.acked and echo[:2] == self._lease_id:
                sender = event.heartbeat.sender
                since, length = self._leases[-1]
                if echo.sent < since:
                    length = next(
                        length for since, length in reversed(self._leases) if since <= echo.sent
                    )
                self._acks[sender] = max(self._acks.get(sender, 0), echo.sent + length)
        elif isinstance(event, WriteAnswered):
            sent, renews = self._renewals.pop(event.write, (0, False))
            if renews and event.outcome is Outcome.DONE:
                self._zk_lease_until = max(
                    self._zk_lease_until, sent + self._timing.zk_lease_validity
                )

    def deadline(self, voters: tuple[NodeName, ...]) -> Instant:
        """Return the latest time at which the lease can still be valid with these voters."""
        majority = len(voters) // 2 + 1
        needed = majority - 1 if self._node in voters else majority
        expiries = sorted(
            (self._acks[name] for name in voters if name in self._acks and name != self._node),
            reverse=True,
        )
        if needed == 0:
            return 2**61
        acked_until = expiries[needed - 1] if len(expiries) >= needed else 0
        return max(acked_until, self._zk_lease_until)

    def has_zk_lease(self, now: Instant) -> bool:
        """Return whether the lease that the node renews through ZooKeeper is valid at `now`."""
        return self._zk_lease_until > now
