"""Failure detection: reachability, suspicion and eviction (rules 2, 3, 8, 9, 23).

A peer becomes unreachable after `failure_timeout` without a regular heartbeat on any ring. Replies
do not count. A node sends its regular heartbeat to all peers at once, so their timeouts for it end
at nearly the same time.

A voter then suspects the peer's highest known lease ID. A suspicion is a promise never to ack that
lease ID again, and it lasts as long as the voter's incarnation.

The first heartbeat of an incarnation counts only if it is provably recent (rule 3.5), and if its
machine has joined the cluster or is the one that last did (rule 26.6).
"""

from collections.abc import Collection, Iterable
from typing import NamedTuple

from hamgr.model.heartbeat import Echo, Handshake, Heartbeat, Reassembler, Suspicion
from hamgr.model.timing import Timing, min_failure_timeout
from hamgr.model.types import NO_LEASE_ID, Duration, Instant, LeaseId, NodeName, majority

LOSS_INTERVALS = 20
"""A gap in a peer's sequence numbers counts as packet loss for this many intervals (rule 1.8)."""
RECONNECTION_INTERVALS = 2
"""A regular heartbeat of each running peer arrives within this many intervals (rule 16.3)."""


class Quorum(NamedTuple):
    """The current voters and, while the voter set changes, the outgoing voters."""

    names: tuple[NodeName, ...]
    outgoing: tuple[NodeName, ...] = ()

    @property
    def majority(self) -> int:
        """The smallest number of current voters that is a majority."""
        return majority(self.names)

    def acks_needed(self, node: NodeName) -> int:
        """Return how many other voters must acknowledge a node's heartbeats to renew its lease.

        A node that is a voter counts toward its own majority (protocol rule 4.1).
        """
        return self.majority - (node in self.names)

    def is_majority(self, nodes: Collection[NodeName]) -> bool:
        """Return whether these nodes include a majority of the current voters."""
        return sum(voter in nodes for voter in self.names) >= self.majority

    def evicts(self, node: NodeName, suspecters: Collection[NodeName]) -> bool:
        """Return whether the suspicions of `suspecters` evict `node` (rule 9.1).

        While the voter set changes, this must hold in both the old and the new set (rule 23.5).
        """
        # A node that has not read the new set still takes its lease from a majority of the old one.
        sets = (self.names, self.outgoing) if self.outgoing else (self.names,)
        return all(_evicts(voters, node, suspecters) for voters in sets)


def _evicts(voters: tuple[NodeName, ...], node: NodeName, suspecters: Collection[NodeName]) -> bool:
    # With one suspicion fewer, the other voters are still a majority. They would keep extending the
    # holder's lease while the successor starts.
    needed = len(voters) - majority(voters) + 1
    return sum(voter in suspecters and voter != node for voter in voters) >= needed


class JoinedBoot(NamedTuple):
    """The boot of a machine in which a node last joined the cluster."""

    boot: str
    incarnation: int
    """The last incarnation known to have joined in this boot."""
    unconfirmed: int
    """The incarnations after this one, up to `incarnation`, ran in this boot or left cleanly."""


class Peer:
    """The failure detector's state for one other node. Only `FailureDetector` changes it."""

    __slots__ = (
        "echo",
        "first_seen_at",
        "foreign",
        "handshake",
        "handshake_at",
        "heartbeat",
        "is_ackable",
        "joined",
        "known",
        "last_seen_at",
        "missed_at",
        "node",
        "reassembler",
        "rings",
        "silent_since",
        "suspect_at",
        "suspected",
        "suspicions",
        "unjoined_at",
    )

    def __init__(self, node: NodeName, suspect_at: Instant) -> None:
        self.node = node
        self.heartbeat: Heartbeat | None = None
        """The peer's newest heartbeat, with the group reports of all its fragments."""
        self.reassembler = Reassembler()
        self.echo: Echo | None = None
        """Identifies the newest regular heartbeat. Both the ack and the timeout refer to it."""
        self.last_seen_at: Instant | None = None
        """When the newest regular heartbeat arrived."""
        self.silent_since: Instant | None = None
        """Like `last_seen_at`, but kept when the peer's machine reboots. Used only for the log."""
        self.first_seen_at: Instant = 0
        """When this node, as a voter, first received the peer's current incarnation."""
        self.is_ackable = False
        """The wait of rule 2.3 was ended early, or was over before `failure_timeout` changed."""
        self.joined: JoinedBoot | None = None
        self.handshake: Handshake | None = None
        """Identifies the last heartbeat that this node did not accept."""
        self.handshake_at: Instant = 0
        """The earliest time for another immediate answer to such a heartbeat."""
        self.unjoined_at: Instant | None = None
        """When a recent heartbeat last arrived from a boot that has not joined (rule 26.6)."""
        self.foreign = 0
        """The number of heartbeats that were dropped because of their cluster ID (rule 3.6)."""
        self.missed_at: Instant | None = None
        """When the last gap in the peer's sequence numbers was detected."""
        self.rings: dict[int, Instant] = {}
        """When a heartbeat last arrived on each ring."""
        self.known: LeaseId = NO_LEASE_ID
        """The peer's highest lease ID in any heartbeat, member record or plan."""
        self.suspected: LeaseId = NO_LEASE_ID
        """This node suspects the peer's lease IDs up to and including this value."""
        self.suspect_at: Instant = suspect_at
        """When the peer becomes unreachable unless another heartbeat arrives."""
        self.suspicions: dict[NodeName, LeaseId] = {}
        """The suspicions in the peer's newest heartbeat."""

    @property
    def is_suspected(self) -> bool:
        """Whether this node suspects the peer's highest known lease ID."""
        return self.suspected >= self.known and self.suspected != NO_LEASE_ID

    def is_newer(self, heartbeat: Heartbeat) -> bool:
        """Return whether a heartbeat is newer than all received from this peer (rule 3.2)."""
        if heartbeat.incarnation < self.known.incarnation:
            return False
        last = self.heartbeat
        if last is None:
            return True
        return (heartbeat.incarnation, heartbeat.sequence) > (last.incarnation, last.sequence)

    def continues(self, heartbeat: Heartbeat, cluster_id: str) -> bool:
        """Return whether a heartbeat comes from the same incarnation as the last accepted one."""
        last = self.heartbeat
        return (
            last is not None
            and heartbeat.incarnation == last.incarnation
            and heartbeat.boot == last.boot
            and (heartbeat.cluster == last.cluster or heartbeat.cluster == cluster_id != "")
        )

    def has_restarted_after(self, incarnation: int) -> bool:
        """Return whether a later agent sends heartbeats in the same boot as `incarnation`."""
        # Only an agent in the same boot has cleaned up after its predecessor. One on a replacement
        # machine would release the grants of a partitioned holder that still runs (rule 26.5).
        heartbeat = self.heartbeat
        joined = self.joined
        return (
            heartbeat is not None
            and joined is not None
            and heartbeat.incarnation > incarnation
            and joined.unconfirmed < incarnation <= joined.incarnation
        )

    def is_unjoined(self, since: Instant) -> bool:
        """Return whether a boot that has not joined has sent heartbeats since the given time."""
        return self.unjoined_at is not None and self.unjoined_at >= since

    def echo_for(self, incarnation: int) -> Echo | None:
        """Return the peer's latest echo of a heartbeat from this node's `incarnation`, or None."""
        echo = self.heartbeat.echo if self.heartbeat is not None else None
        return echo if echo is not None and echo.incarnation == incarnation else None


class FailureDetector:
    """Tracks which peers are reachable and which are suspected, for one incarnation."""

    def __init__(
        self,
        node: NodeName,
        incarnation: int,
        peers: Iterable[NodeName],
        timing: Timing,
        started: Instant,
    ) -> None:
        self.node = node
        self.incarnation = incarnation
        self.timing = timing
        self.peers: dict[NodeName, Peer] = {}
        self._all_peers: dict[NodeName, Peer] = {}
        """Current and former peers. Suspicions must survive a peer's removal (rule 8.5)."""
        self._suspecting: list[Peer] = []
        """The peers whose newest heartbeat contains a suspicion."""
        self._earlier_timeout = (0, timing.failure_timeout)
        """When `failure_timeout` last changed, and its value before that."""
        self._was_non_voter = False
        self._reconnected_at: Instant | None = None
        """When a suspected peer last ended a time in which this node received no peer."""
        self.set_peers(peers, started)

    def set_peers(self, names: Iterable[NodeName], now: Instant) -> None:
        """Replace the set of peers. The timeout of each new peer starts at `now`."""
        previous = self.peers
        self.peers = {name: self._all_peers.setdefault(name, Peer(name, 0)) for name in names}
        for name, peer in self.peers.items():
            if name not in previous:
                peer.suspect_at = now + self.timing.failure_timeout
        self._update_suspecting()

    def _update_suspecting(self) -> None:
        self._suspecting = [peer for peer in self.peers.values() if peer.suspicions]

    def is_recent(self, heartbeat: Heartbeat, now: Instant) -> bool:
        """Return whether a heartbeat refers to one that this node sent within `failure_timeout`."""
        return any(
            receipt is not None
            and receipt.incarnation == self.incarnation
            and 0 <= now - receipt.sent <= self.timing.failure_timeout
            for receipt in (heartbeat.echo, heartbeat.handshake)
        )

    def admit(self, peer: Peer, heartbeat: Heartbeat, is_foreign: bool, now: Instant) -> bool:
        """Return whether to accept a heartbeat that does not continue the peer's earlier ones.

        `is_foreign` means that it names another cluster. See rules 3.5, 3.6 and 26.6.
        """
        last = peer.heartbeat
        joined = peer.joined
        peer.foreign += is_foreign
        if (
            last is not None
            and last.boot == heartbeat.boot
            and last.incarnation == heartbeat.incarnation
            and last.sequence >= heartbeat.sequence
        ):
            return False
        peer.handshake = Handshake(heartbeat.incarnation, heartbeat.sent)
        if is_foreign or not self.is_recent(heartbeat, now):
            return False
        if joined is not None and joined.boot != heartbeat.boot and not heartbeat.generation:
            peer.unjoined_at = now
            return False
        if heartbeat.incarnation < peer.known.incarnation:
            return False
        peer.handshake = peer.unjoined_at = None
        if last is not None and last.boot != heartbeat.boot:
            self._forget_heartbeats(peer)
        return True

    def take_handshake(self, peer: Peer, heartbeat: Heartbeat, now: Instant) -> bool:
        """Return whether to answer a heartbeat at once, so that its sender can prove its recency.

        An answer is not answered in turn, and replayed heartbeats cause two per interval at most.
        """
        is_answer = heartbeat.handshake is not None and (
            heartbeat.handshake.incarnation == self.incarnation
        )
        if peer.handshake is None or is_answer or now < peer.handshake_at:
            return False
        peer.handshake_at = now + self.timing.interval // 2
        return True

    def learn_boot(self, node: NodeName, joined: JoinedBoot) -> None:
        """Record in which boot a peer last joined, and forget heartbeats from any other boot."""
        peer = self.peers.get(node)
        if peer is None or (peer.joined and peer.joined.incarnation > joined.incarnation):
            return
        peer.joined = joined
        if peer.heartbeat is not None and peer.heartbeat.boot != joined.boot:
            self._forget_heartbeats(peer)

    def _learn_boot_from(self, peer: Peer, heartbeat: Heartbeat) -> None:
        """Learn the boot of a peer that has a generation, and so has written its member record."""
        before = peer.joined
        incarnation = heartbeat.incarnation
        if before is not None and before.incarnation >= incarnation:
            return
        unconfirmed = incarnation - 1
        if before is not None and (before.boot, before.incarnation) == (
            heartbeat.boot,
            unconfirmed,
        ):
            unconfirmed = before.unconfirmed
        peer.joined = JoinedBoot(heartbeat.boot, incarnation, unconfirmed)

    def _forget_heartbeats(self, peer: Peer) -> None:
        peer.heartbeat = peer.echo = peer.last_seen_at = None
        peer.reassembler = Reassembler()
        peer.suspicions = {}
        self._update_suspecting()

    def receive(self, heartbeat: Heartbeat, ring: int, now: Instant) -> bool:
        """Process an admitted heartbeat. Return False if it is a duplicate or outdated."""
        peer = self.peers.get(heartbeat.sender)
        if peer is None:
            return False
        if not peer.is_newer(heartbeat):
            return self._receive_again(peer, heartbeat, ring, now)
        if peer.is_suspected and self._is_isolated(now):
            self._reconnected_at = now
        peer.rings[ring] = now
        last = peer.heartbeat
        if last is None or last.incarnation != heartbeat.incarnation:
            # The wait of rule 2.3 starts here. Counted from this voter's start, it could pass
            # during a partition, before the voter has learned that a higher epoch is in use. The
            # voter would then acknowledge a former holder that resumes.
            peer.first_seen_at = now
            peer.is_ackable = False
        elif heartbeat.sequence > last.sequence + 1:
            peer.missed_at = now
        peer.heartbeat = peer.reassembler.add_fragment(heartbeat)
        if heartbeat.suspicions or peer.suspicions:
            peer.suspicions = {entry.node: entry.lease_id for entry in heartbeat.suspicions}
            self._update_suspecting()
        if heartbeat.generation:
            self._learn_boot_from(peer, heartbeat)
        if peer.joined is not None:
            # Until then, the sender may be a clone whose incarnation would hide the original's.
            self.learn(peer.node, heartbeat.lease_id, now)
        if not heartbeat.is_reply:
            self._restart_timeout(peer, heartbeat, now)
        return True

    def _is_isolated(self, now: Instant) -> bool:
        return not any(
            self.is_reachable(name, now) or self.is_fresh(peer, now)
            for name, peer in self.peers.items()
        )

    def reachability_known_at(self, now: Instant) -> Instant:
        """Return from when on a peer's silence is not due to this node's isolation (rule 16.3)."""
        if self._reconnected_at is None or all(self.is_reachable(name, now) for name in self.peers):
            return now
        return self._reconnected_at + RECONNECTION_INTERVALS * self.timing.interval

    def _receive_again(self, peer: Peer, heartbeat: Heartbeat, ring: int, now: Instant) -> bool:
        """Process a heartbeat that is no newer than the last one from the same peer.

        Returns True if it supplies a missing fragment of that last heartbeat.
        """
        last = peer.heartbeat
        if (
            last is None
            or heartbeat.incarnation != last.incarnation
            or heartbeat.sequence != last.sequence
        ):
            self._receive_late(peer, heartbeat, now)
            return False
        peer.rings[ring] = now
        if not peer.reassembler.is_missing(heartbeat):
            return False
        peer.heartbeat = peer.reassembler.add_fragment(heartbeat)
        return True

    def _receive_late(self, peer: Peer, heartbeat: Heartbeat, now: Instant) -> None:
        """Restart a peer's failure timeout for a periodic heartbeat that arrived out of order.

        The peer can send a periodic heartbeat and a reply almost simultaneously, and the reply,
        which does not restart the timeout, may arrive first (protocol rule 3.2).
        """
        last = peer.heartbeat
        echo = peer.echo
        if (
            last is not None
            and not heartbeat.is_reply
            and heartbeat.lease_id == last.lease_id
            and echo is not None
            and heartbeat.sent > echo.sent
        ):
            self._restart_timeout(peer, heartbeat, now)

    def _restart_timeout(self, peer: Peer, heartbeat: Heartbeat, now: Instant) -> None:
        peer.last_seen_at = peer.silent_since = now
        peer.echo = Echo(heartbeat.incarnation, heartbeat.generation, heartbeat.sent, acked=False)
        peer.suspect_at = now + self._timeout_for(heartbeat)

    def _timeout_for(self, heartbeat: Heartbeat) -> Duration:
        """Return `failure_timeout`, raised if needed to outlast the sender's lease (rule 24.2)."""
        # A peer that has not read a change of the timing may use a longer lease than the plan's. It
        # would be evicted while that lease is valid.
        return max(self.timing.failure_timeout, min_failure_timeout(heartbeat.lease))

    def set_timing(self, timing: Timing, now: Instant) -> None:
        """Use new timing. A longer `failure_timeout` also extends running timeouts (rule 24.2).

        It neither repeats a completed wait for acks nor makes old suspicions fresh (rule 24.8).
        """
        for peer in self.peers.values():
            peer.is_ackable = self.may_ack(peer, now)
        if timing.failure_timeout != self.timing.failure_timeout:
            self._earlier_timeout = now, self.timing.failure_timeout
        increase = timing.failure_timeout - self.timing.failure_timeout
        self.timing = timing
        # A running timeout could otherwise end before a lease of the new length.
        self.extend_timeouts(max(0, increase))

    def learn(self, node: NodeName, lease_id: LeaseId, now: Instant) -> None:
        """Record the ID of a peer's lease. For a newer lease, restart the peer's failure timeout.

        A rejoining node's member record in ZooKeeper can arrive shortly before its first heartbeat
        (protocol rule 8.2).
        """
        peer = self.peers.get(node)
        if peer is not None and lease_id > peer.known:
            peer.known = lease_id
            peer.suspect_at = max(peer.suspect_at, now + self.timing.failure_timeout)

    def begin_voting(self, now: Instant) -> None:
        """Restart the per-peer waiting periods when this node becomes a voter.

        Until they end, this node neither acknowledges a peer's heartbeats nor suspects it (protocol
        rules 2.3, 8.2).
        """
        self._was_non_voter = True
        for peer in self.peers.values():
            peer.first_seen_at = now
            peer.is_ackable = False
            peer.suspect_at = max(peer.suspect_at, now + self.timing.failure_timeout)

    def extend_timeouts(self, delay: Duration) -> None:
        """Extend every peer's timeout, for example after a delay of the event loop (rule 8.4)."""
        for peer in self.peers.values():
            peer.suspect_at += delay

    def suspect_unreachable(self, now: Instant) -> list[Suspicion]:
        """Suspect the peers whose timeout has passed, and return the new suspicions (rule 8.1)."""
        suspicions = []
        for peer in self.peers.values():
            if peer.suspect_at <= now and not peer.is_suspected and peer.known != NO_LEASE_ID:
                # This is never withdrawn. A successor may already have counted the suspicion, and a
                # new ack would extend the holder's lease while the successor runs (rule 8.3).
                peer.suspected = peer.known
                suspicions.append(Suspicion(peer.node, *peer.known))
        return suspicions

    def timeouts(self) -> list[Instant]:
        """Return when each peer that is not yet suspected will time out if it sends nothing."""
        return [
            peer.suspect_at
            for peer in self.peers.values()
            if not peer.is_suspected and peer.known != NO_LEASE_ID
        ]

    def evaluation_interval(self) -> Duration:
        """Return how often the engine evaluates its state when nothing changes.

        The result is the heartbeat interval while any node is suspected, and `failure_timeout`
        otherwise.
        """
        if self._suspecting or any(peer.is_suspected for peer in self.peers.values()):
            return self.timing.interval
        return self.timing.failure_timeout

    def is_stale(self, peer: Peer, now: Instant) -> bool:
        """Return whether a peer is unreachable, or its suspicions are no longer fresh.

        The next heartbeat of such a peer can affect decisions even if its content is unchanged.
        """
        return not self.is_reachable(peer.node, now) or (
            bool(peer.suspicions) and not self.is_fresh(peer, now)
        )

    def may_ack(self, peer: Peer, now: Instant) -> bool:
        """Return whether this voter has reached a peer long enough to acknowledge its heartbeats.

        The wait begins again when either agent restarts. Before its own restart, this voter may
        have promised not to renew the peer's lease (protocol rule 2.3).
        """
        heartbeat = peer.heartbeat
        return heartbeat is not None and (
            # A successor may still count a suspicion that this voter forgot in a restart. An
            # earlier ack would extend the holder's lease while the successor starts.
            peer.is_ackable or now - peer.first_seen_at >= self._timeout_for(heartbeat) * 22 // 10
        )

    def unsuspected_newcomers(self, now: Instant) -> list[Heartbeat]:
        """Return the heartbeats of the peers that await their first ack and that no node suspects.

        The list is empty until every peer has accepted this incarnation, and has thereby dropped
        the suspicions of the previous one (rule 2.6).
        """
        waiting = [
            peer.heartbeat
            for peer in self.peers.values()
            if peer.heartbeat is not None and not self.may_ack(peer, now)
        ]
        # One peer that has not received this incarnation could still evict the holder with the
        # previous incarnation's suspicion, while this one acknowledges the holder.
        if not waiting or self._was_non_voter or not self._is_known_to_all(now):
            return []
        return [each for each in waiting if not self.suspecters(each.sender, each.lease_id, now)]

    def _is_known_to_all(self, now: Instant) -> bool:
        return all(
            self.is_fresh(peer, now) and peer.reassembler.is_complete
            for peer in self.peers.values()
        )

    def end_ack_delay(self, node: NodeName) -> None:
        """Skip the rest of the wait of rule 2.3 for a peer's current incarnation."""
        self.peers[node].is_ackable = True

    def is_reachable(self, node: NodeName, now: Instant) -> bool:
        """Return whether a node is this node or has sent a heartbeat within its timeout."""
        if node == self.node:
            return True
        peer = self.peers.get(node)
        return peer is not None and peer.last_seen_at is not None and now < peer.suspect_at

    def last_heartbeat(self, node: NodeName, now: Instant) -> Heartbeat | None:
        """Return a peer's newest heartbeat, or None if the peer is unreachable."""
        peer = self.peers.get(node)
        return peer.heartbeat if peer is not None and self.is_reachable(node, now) else None

    def has_all_reports(self, node: NodeName) -> bool:
        """Return whether a node is this node, or no fragment of its newest heartbeat is missing.

        Otherwise the group reports in that heartbeat may be older than its other fields.
        """
        peer = self.peers.get(node)
        return node == self.node or (peer is not None and peer.reassembler.is_complete)

    def reachable_heartbeats(self, now: Instant) -> list[Heartbeat]:
        """Return the newest heartbeat of each reachable peer."""
        return [
            heartbeat
            for name in self.peers
            if (heartbeat := self.last_heartbeat(name, now)) is not None
        ]

    def misses(self, peer: Peer, now: Instant) -> bool:
        """Return whether a heartbeat from a peer was recently lost on all rings."""
        return peer.missed_at is not None and (
            now - peer.missed_at < LOSS_INTERVALS * self.timing.interval
        )

    def is_lossy(self, now: Instant) -> bool:
        """Return whether heartbeats to or from any peer were recently lost (rule 1.8)."""
        return any(
            self.misses(peer, now)
            or (
                peer.heartbeat is not None
                and peer.heartbeat.misses
                and self.is_reachable(peer.node, now)
            )
            for peer in self.peers.values()
        )

    def suspecters(self, node: NodeName, lease_id: LeaseId, now: Instant) -> tuple[NodeName, ...]:
        """Return the nodes, including this one, that suspect a lease ID of `node`.

        A peer's suspicion counts only while it is fresh (rule 9.2).
        """
        target = self.peers.get(node)
        suspecters = [self.node] if target is not None and target.suspected >= lease_id else []
        for peer in self._suspecting:
            # Since an older suspicion, the voter may have restarted, ended its wait (rule 2.3) and
            # extended the lease again.
            if peer.suspicions.get(node, NO_LEASE_ID) >= lease_id and self.is_fresh(peer, now):
                suspecters.append(peer.node)
        return tuple(suspecters)

    def is_mutually_reachable(self, node: NodeName, now: Instant) -> bool:
        """Return whether a node is this node or heartbeats pass in both directions."""
        return node == self.node or (
            self.is_reachable(node, now) and self.is_fresh(self.peers[node], now)
        )

    def is_fresh(self, peer: Peer, now: Instant) -> bool:
        """Return whether a peer echoes a heartbeat sent within `failure_timeout` (rule 9.2)."""
        echo = peer.echo_for(self.incarnation)
        if echo is None:
            return False
        changed_at, earlier = self._earlier_timeout
        timeout = self.timing.failure_timeout
        return (
            0 <= now - echo.sent <= (min(timeout, earlier) if echo.sent < changed_at else timeout)
        )

    def received_rings(self, peer: Peer, now: Instant) -> int:
        """Return the rings on which a peer was received within `failure_timeout`, as a bit mask."""
        since = now - self.timing.failure_timeout
        return sum([1 << ring for ring, at in peer.rings.items() if at > since])

    def working_rings(self, rings: int, now: Instant, without: NodeName = "") -> int:
        """Return those of `rings` on which this node and a peer receive each other, as a bit mask.

        The peer `without` does not count.
        """
        working = 0
        for peer in self.peers.values():
            if working == rings:
                break
            if peer.heartbeat is not None and peer.node != without:
                working |= rings & peer.heartbeat.received_rings & self.received_rings(peer, now)
        return working
