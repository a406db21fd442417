"""Replicates attributes through heartbeats when ZooKeeper is slow or unavailable.

A database primary records the state of its replicas in their nodes' attributes. A successor that
missed the update saying that it lags would be promoted when the primary dies. Heartbeats therefore
carry the updates that have not reached ZooKeeper, or all attributes if the receiver cannot use
ZooKeeper. An update is repeated until the receiver echoes a heartbeat that contained it. The
receiver then passes it on in the same way and writes it to ZooKeeper.

The newest value wins. Timestamps come from a logical clock that advances with each node's monotonic
clock and jumps forward to the highest time received (L. Lamport, "Time, Clocks, and the Ordering of
Events in a Distributed System", 1978). An update made early in a long partition thus remains old.

Heartbeats also carry the sender's boot ID, which invalidates its attributes from earlier boots.
"""

from collections import defaultdict
from collections.abc import Iterator
from typing import NamedTuple

from msgspec.structs import replace

from hamgr.adapters.attributes.records import StampedValue, UpdateStamp
from hamgr.adapters.attributes.replication import AttributeKey, SharedAttributes
from hamgr.adapters.attributes.store import Lifetime
from hamgr.model.events import Event, HeartbeatReceived
from hamgr.model.heartbeat import BODY_MAX, AttributeUpdate, Echo, Heartbeat, size
from hamgr.model.types import MILLISECOND, SECOND, Instant, NodeName
from hamgr.ports import Post

ZK_WRITE_GRACE = 500 * MILLISECOND
"""How long an update is left to ZooKeeper if both nodes can use it. Writes usually take 50 ms."""
ECHO_AGE_MAX = SECOND
"""Heartbeats with an older echo are ignored, because they may be delayed or replayed."""
LIST_BYTES = 2
"""Additional header bytes that msgpack needs for a list of more than 15 items."""
NEVER_SET = UpdateStamp(0, "")


class _SentUpdates(NamedTuple):
    """The echo and the attribute updates that one outgoing heartbeat contained."""

    echo: Echo
    stamps: list[tuple[AttributeKey, UpdateStamp]]


class _Peer:
    def __init__(self, incarnation: int = 0) -> None:
        self.incarnation = incarnation
        self.acknowledged: dict[AttributeKey, UpdateStamp] = {}
        """The newest stamp of each attribute that the peer is known to have."""
        self.sent_updates: dict[Instant, _SentUpdates] = {}
        """Recent heartbeats to the peer that carried updates, by send time."""
        self.next = 0
        """Offset at which to continue if the updates do not fit into one heartbeat."""
        self.without_zk = False
        """Whether the peer's last heartbeat reported that it cannot use ZooKeeper."""
        self.missing: dict[AttributeKey, StampedValue] = {}
        """Updates that the peer may not have."""
        self.computed_for = -1, False
        """The values of `SharedAttributes.changes` and `without_zk` when `missing` was computed."""


class AttributeGossip:
    """Adds attribute updates to outgoing heartbeats and applies those in incoming ones."""

    def __init__(self, node: NodeName, attributes: SharedAttributes) -> None:
        self._node = node
        self._attributes = attributes
        self._peers = defaultdict[NodeName, _Peer](_Peer)

        # The local node's state, taken from its last outgoing heartbeat.
        self._incarnation = 0
        self._now = 0
        self._expired = True

    def add(self, to: NodeName, heartbeat: Heartbeat) -> Heartbeat:
        """Return the heartbeat with the boot ID, the logical time, and the updates that fit."""
        self._incarnation = heartbeat.incarnation
        self._now = heartbeat.sent
        time = self._attributes.time(heartbeat.sent)
        heartbeat = replace(heartbeat, boot=self._attributes.boot, time=time)
        if heartbeat.expired and not self._expired:  # scores given to peers are now unreliable
            self._attributes.discard_peer_scores()
        self._expired = heartbeat.expired
        peer = self._peers[to]
        for sent in [sent for sent in peer.sent_updates if self._now - sent > ECHO_AGE_MAX]:
            del peer.sent_updates[sent]
        if peer.computed_for != (computed_for := (self._attributes.changes, peer.without_zk)):
            peer.missing = dict(self._candidates(peer.without_zk))
            peer.computed_for = computed_for
        if heartbeat.echo is None or not peer.missing:
            return heartbeat
        peer.missing = {
            key: entry
            for key, entry in peer.missing.items()
            if peer.acknowledged.get(key, NEVER_SET) < entry.stamp
        }
        delay = ZK_WRITE_GRACE if heartbeat.zk_usable and not peer.without_zk else 0
        due = [
            (key, entry) for key, entry in peer.missing.items() if time - entry.stamp.time >= delay
        ]
        return self._with_updates(to, heartbeat, due) if due else heartbeat

    def _candidates(self, without_zk: bool) -> Iterator[tuple[AttributeKey, StampedValue]]:
        """Yield the values that a peer cannot get from ZooKeeper."""
        if not without_zk:
            yield from self._attributes.unwritten().items()
            return
        for record in self._attributes.names():
            for (lifetime, name), entry in self._attributes.stored(record).entries().items():
                yield (record, lifetime, name), entry

    def _with_updates(
        self, to: NodeName, heartbeat: Heartbeat, due: list[tuple[AttributeKey, StampedValue]]
    ) -> Heartbeat:
        peer = self._peers[to]
        updates: list[AttributeUpdate] = []
        stamps: list[tuple[AttributeKey, UpdateStamp]] = []
        left = BODY_MAX - size(heartbeat) - LIST_BYTES
        first = peer.next % len(due)
        for key, entry in (*due[first:], *due[:first]):
            update = self._encode(to, key, entry)
            if (left := left - size(update)) < 0:
                break
            updates.append(update)
            stamps.append((key, entry.stamp))
        peer.next += len(updates) or 1  # skip an update that is too large for any heartbeat
        if updates and heartbeat.fragment_count == 1 and heartbeat.echo is not None:
            # Fragmented heartbeats are excluded, because an echo does not identify the fragment.
            peer.sent_updates[heartbeat.sent] = _SentUpdates(heartbeat.echo, stamps)
        return replace(heartbeat, attribute_updates=tuple(updates))

    def _encode(self, to: NodeName, key: AttributeKey, entry: StampedValue) -> AttributeUpdate:
        record, lifetime, name = key
        return AttributeUpdate(
            entry.stamp.time,
            "" if entry.stamp.node == self._node else entry.stamp.node,
            "" if record == to else record,
            name,
            entry.value,
            lifetime is Lifetime.FOREVER,
        )

    def intercept(self, post: Post) -> Post:
        """Wrap `post` so that the attributes in each received heartbeat are applied first."""

        def wrapper(event: Event) -> None:
            if isinstance(event, HeartbeatReceived):
                self._on_heartbeat(event.heartbeat)
            post(event)

        return wrapper

    def _on_heartbeat(self, heartbeat: Heartbeat) -> None:
        sender = heartbeat.sender
        echo = heartbeat.echo
        self._attributes.observe_time(heartbeat.time)
        # a restarted peer may have lost updates
        if heartbeat.incarnation > self._peers[sender].incarnation:
            self._peers[sender] = _Peer(heartbeat.incarnation)
        peer = self._peers[sender]
        # Without a recent echo of this incarnation, the heartbeat may be a replay.
        if (
            echo is None
            or echo.incarnation != self._incarnation
            or self._now - echo.sent > ECHO_AGE_MAX
        ):
            return
        if heartbeat.generation:  # A machine that has not joined may be a clone (rule 26.6).
            self._attributes.observe_boot(sender, heartbeat.boot, heartbeat.incarnation)
        peer.without_zk = not heartbeat.zk_usable
        sent_updates = peer.sent_updates.pop(echo.sent, None)
        # The peer applied those updates only if they passed the same check on its side.
        if sent_updates is not None and heartbeat.sent - sent_updates.echo.sent <= ECHO_AGE_MAX:
            self._acknowledge(peer, sent_updates.stamps)
        received = [self._decode(sender, update) for update in heartbeat.attribute_updates]
        self._attributes.receive(sender, received)
        self._acknowledge(peer, [(key, entry.stamp) for key, entry in received])

    def _decode(
        self, sender: NodeName, update: AttributeUpdate
    ) -> tuple[AttributeKey, StampedValue]:
        lifetime = Lifetime.FOREVER if update.forever else Lifetime.REBOOT
        return (
            (update.of or self._node, lifetime, update.name),
            StampedValue(update.value, UpdateStamp(update.time, update.by or sender)),
        )

    def _acknowledge(self, peer: _Peer, stamps: list[tuple[AttributeKey, UpdateStamp]]) -> None:
        for key, stamp in stamps:
            peer.acknowledged[key] = max(stamp, peer.acknowledged.get(key, NEVER_SET))
