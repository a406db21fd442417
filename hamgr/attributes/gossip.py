"""Attributes travel with the heartbeats where ZooKeeper does not carry them.

A database's primary judges its replicas in attributes of *their* nodes. An heir that did not hear
that its copy has fallen behind would be promoted when the primary dies. So a heartbeat tells its
receiver what ZooKeeper does not take, and, if the receiver does not read it there, all that is
known, until it has echoed that heartbeat. It takes that over, tells it to others in the same way,
and brings it to ZooKeeper in our place.

The last word counts. What is "last" is told by a clock that all nodes share: each goes on by its
own monotonic clock, and is set forward to the fastest that it hears of (as in L. Lamport, Time,
Clocks, and the Ordering of Events in a Distributed System, 1978). So what somebody says who was cut
off for long is as old as it is.

A heartbeat also says which boot of the machine its sender is in: what was set for an earlier one is
void.
"""

from collections import defaultdict
from collections.abc import Iterator
from typing import NamedTuple

from msgspec.structs import replace

from hamgr.attributes.records import Stamp, StampedValue
from hamgr.attributes.replication import AttributeKey, SharedAttributes
from hamgr.attributes.store import Lifetime
from hamgr.model import heartbeat as room
from hamgr.model.events import Event, HeartbeatReceived
from hamgr.model.heartbeat import AttributeUpdate, Echo, Heartbeat
from hamgr.model.types import MILLISECOND, SECOND, Instant, NodeName
from hamgr.ports import Post

ZK_WRITE_GRACE = 500 * MILLISECOND
"""ZooKeeper has so long to take a value, if both use it: it takes most within a tenth of that."""
ECHO_AGE_MAX = SECOND
"""An echo must not be older: a datagram that was held back says what was true then."""
LIST_BYTES = 2
"""A list of more than 15 takes so many more than an empty one (msgpack)."""
NEVER_SET = Stamp(0, "")


class _Carried(NamedTuple):
    """What a heartbeat echoed and carried."""

    echo: Echo
    told: list[tuple[AttributeKey, Stamp]]


class _Peer:
    def __init__(self, incarnation: int = 0) -> None:
        self.incarnation = incarnation
        self.heard: dict[AttributeKey, Stamp] = {}
        """The newest that it surely knows of each name."""
        self.carried: dict[Instant, _Carried] = {}
        """Of the last heartbeats to it, by their time."""
        self.next = 0
        """From where to go on with what does not fit into one heartbeat."""
        self.is_deaf = False
        """Whether it does not read ZooKeeper, by its last word."""
        self.lacks: dict[AttributeKey, StampedValue] = {}
        """What it has to know, and may not."""
        self.asked = -1, False
        """When that was found out: how much had changed here by then, and whether it was deaf."""


class AttributeGossip:
    """The notes that one node sends and hears."""

    def __init__(self, node: NodeName, attributes: SharedAttributes) -> None:
        self._node, self._attributes = node, attributes
        self._peers = defaultdict[NodeName, _Peer](_Peer)
        self._incarnation, self._now, self._lapsed = 0, 0, True
        """This node's own, by its heartbeats."""

    def add(self, to: NodeName, heartbeat: Heartbeat) -> Heartbeat:
        """Return a heartbeat with as many notes for its receiver as there is room for."""
        self._incarnation, self._now = heartbeat.incarnation, heartbeat.sent
        time = self._attributes.time(heartbeat.sent)
        heartbeat = replace(heartbeat, boot=self._attributes.boot, time=time)
        if heartbeat.expired and not self._lapsed:  # what we thought of others is void
            self._attributes.discard_peer_scores()
        self._lapsed = heartbeat.expired
        peer = self._peers[to]
        for sent in [sent for sent in peer.carried if self._now - sent > ECHO_AGE_MAX]:
            del peer.carried[sent]
        if peer.asked != (asked := (self._attributes.changes, peer.is_deaf)):
            peer.asked, peer.lacks = asked, dict(self._known(peer.is_deaf))
        if heartbeat.echo is None or not peer.lacks:
            return heartbeat
        peer.lacks = {
            key: said
            for key, said in peer.lacks.items()
            if peer.heard.get(key, NEVER_SET) < said.by
        }
        patience = ZK_WRITE_GRACE if heartbeat.zk_usable and not peer.is_deaf else 0
        due = [(key, said) for key, said in peer.lacks.items() if time - said.by.time >= patience]
        return self._with_notes(to, heartbeat, due) if due else heartbeat

    def _known(self, is_deaf: bool) -> Iterator[tuple[AttributeKey, StampedValue]]:
        """Yield what a node does not read in ZooKeeper; what is not there, others can bring there."""
        if not is_deaf:
            yield from self._attributes.unwritten().items()
            return
        for record in self._attributes.names():
            for (lifetime, name), said in self._attributes.stored(record).said().items():
                yield (record, lifetime, name), said

    def _with_notes(
        self, to: NodeName, heartbeat: Heartbeat, due: list[tuple[AttributeKey, StampedValue]]
    ) -> Heartbeat:
        peer, notes, told = (
            self._peers[to],
            list[AttributeUpdate](),
            list[tuple[AttributeKey, Stamp]](),
        )
        left = room.BODY_MAX - room.size(heartbeat) - LIST_BYTES
        first = peer.next % len(due)
        for key, said in (*due[first:], *due[:first]):
            note = self._note(to, key, said)
            if (left := left - room.size(note)) < 0:
                break
            notes.append(note)
            told.append((key, said.by))
        peer.next += len(notes) or 1  # the first may be too long for any
        if notes and heartbeat.fragment_count == 1 and heartbeat.echo is not None:
            # An echo of one in parts may mean another part.
            peer.carried[heartbeat.sent] = _Carried(heartbeat.echo, told)
        return replace(heartbeat, attribute_updates=tuple(notes))

    def _note(self, to: NodeName, key: AttributeKey, said: StampedValue) -> AttributeUpdate:
        whose, lifetime, name = key
        return AttributeUpdate(
            said.by.time,
            "" if said.by.node == self._node else said.by.node,
            "" if whose == to else whose,
            name,
            said.value,
            lifetime is Lifetime.FOREVER,
        )

    def intercept(self, post: Post) -> Post:
        """Return what looks at each heartbeat that is posted, and posts it on."""

        def heard(event: Event) -> None:
            if isinstance(event, HeartbeatReceived):
                self._hear(event.heartbeat)
            post(event)

        return heard

    def _hear(self, heartbeat: Heartbeat) -> None:
        sender, echo = heartbeat.sender, heartbeat.echo
        self._attributes.observe_time(heartbeat.time)
        self._attributes.observe_boot(sender, heartbeat.boot, heartbeat.incarnation)
        if heartbeat.incarnation > self._peers[sender].incarnation:  # it may have forgotten
            self._peers[sender] = _Peer(heartbeat.incarnation)
        peer = self._peers[sender]
        # What does not echo this life of ours, and just now, may be a replay.
        if (
            echo is None
            or echo.incarnation != self._incarnation
            or self._now - echo.sent > ECHO_AGE_MAX
        ):
            return
        peer.is_deaf = not heartbeat.zk_usable
        carried = peer.carried.pop(echo.sent, None)
        # By the line above it counted there only if that was as fresh, by the same clock.
        if carried is not None and heartbeat.sent - carried.echo.sent <= ECHO_AGE_MAX:
            self._knows(peer, carried.told)
        told = [self._told(sender, note) for note in heartbeat.attribute_updates]
        self._attributes.take(sender, told)
        self._knows(peer, [(key, said.by) for key, said in told])

    def _told(self, sender: NodeName, note: AttributeUpdate) -> tuple[AttributeKey, StampedValue]:
        lifetime = Lifetime.FOREVER if note.forever else Lifetime.REBOOT
        return (
            (note.of or self._node, lifetime, note.name),
            StampedValue(note.value, Stamp(note.time, note.by or sender)),
        )

    def _knows(self, peer: _Peer, told: list[tuple[AttributeKey, Stamp]]) -> None:
        for key, by in told:
            peer.heard[key] = max(by, peer.heard.get(key, NEVER_SET))
