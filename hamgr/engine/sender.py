"""Outgoing heartbeats: their recipients, timing and content, including acks (rules 1, 2)."""

from msgspec.structs import replace

from hamgr.engine.controller import GroupController
from hamgr.engine.detector import FailureDetector, Peer
from hamgr.engine.grants import own_grants
from hamgr.engine.group_report import build_report, has_orphans
from hamgr.engine.lease import LeaseManager
from hamgr.engine.view import ClusterView
from hamgr.model.effects import SendHeartbeat
from hamgr.model.heartbeat import Echo, Fragmenter, GroupReport, Heartbeat, Suspicion
from hamgr.model.records import UNPLANNED, Plan
from hamgr.model.types import (
    LEASED_STATES,
    Duration,
    Epoch,
    GroupName,
    Instant,
    LeaseState,
    NodeName,
)


def recipients(view: ClusterView) -> list[NodeName]:
    """Return the peers to which this node sends regular heartbeats.

    In a large cluster, a non-voter sends only to voters and to its `partners` (rule 1.3).
    """
    others = list(view.detector.peers)
    if not view.spec.is_sparse or view.is_voter:
        return others
    wanted = {*view.voters.voting, *partners(view)}
    return [node for node in others if node in wanted]


def partners(view: ClusterView) -> set[NodeName]:
    """Return the nodes that share a group with this node, as holder or successor.

    The nodes of groups that are linked to this node's groups by `start_after` are included.
    """
    planned = view.planned
    own_groups = [name for name, group in planned.items() if own_grants(view, group)]
    related = dict.fromkeys(own_groups)
    for spec in view.spec.groups if own_groups else ():
        if spec.name in own_groups:
            related |= dict.fromkeys(spec.start_after)
        elif any(name in own_groups for name in spec.start_after):
            related[spec.name] = None
    return {grant.node for name in related for grant in planned.get(name, UNPLANNED).grants}


def is_awaited(view: ClusterView, now: Instant) -> bool:
    """Return whether a reachable peer has yet to take over a group from this node.

    A clean shutdown waits for that (protocol rule 21.6).
    """
    for name, group in view.planned.items():
        holder = group.holder
        successor = group.successor
        if holder is None or successor is None or holder not in own_grants(view, group):
            continue
        report = view.report(successor, name)
        if (report is None or report.epoch != successor.epoch) and (
            view.detector.is_reachable(successor.node, now)
        ):
            return True
    return False


def needs_every_acker(view: ClusterView, peer: Heartbeat, now: Instant) -> bool:
    """Return whether a peer would lose its lease if one more voter stopped acknowledging it.

    The check counts both the acknowledging voters that the peer reports and the voters reachable
    from this node (protocol rule 1.6). The report alone lags too much: at a 20 ms interval, leases
    expired needlessly.
    """
    names = view.quorum.names
    ackers = (peer.sender, *peer.ackers)
    reachable = sum(view.detector.is_reachable(name, now) for name in names)
    return min(reachable, sum(name in ackers for name in names)) <= view.quorum.majority


ZK_LEASE_STATES = (LeaseState.ZK_LEASE.value, LeaseState.SETTLING.value)


class HeartbeatTimer:
    """Schedules this node's periodic heartbeats in step with those of a peer that runs a group.

    A voter must reply to that peer's heartbeat immediately. If the voter's periodic heartbeat is
    sent at that moment, it replaces the reply, which saves a datagram and a wake-up on both nodes.
    The voter schedules its next heartbeat slightly after the peer's, so that the peer's arrives
    first. Periodic heartbeats stay at least half an interval apart (protocol rule 1.7).
    """

    def __init__(self, now: Instant) -> None:
        self.next: Instant = now
        self._last: Instant = now
        self._offset: Duration = 0

    def synchronize(self, now: Instant, interval: Duration) -> bool:
        """Align this node's heartbeat schedule with a peer's heartbeat that has just arrived.

        Returns True if this node's own heartbeat is now due.
        """
        elapsed = now - self._last
        is_due = elapsed >= interval // 2
        if is_due:
            self.next = now
            self._offset = interval // 16
        elif elapsed >= interval // 8:
            self.next = min(self.next, now + interval // 2)
        else:
            self.next = now + interval + interval // 16
        return is_due

    def advance(self, now: Instant, interval: Duration) -> None:
        """Record that a regular heartbeat is being sent, and schedule the next one."""
        late = now - self.next
        self.next += interval * (1 + late // interval) + self._offset
        self._last = now
        self._offset = 0


def needs_reply(heartbeat: Heartbeat, plan: Plan | None, own: NodeName) -> bool:
    """Return whether a heartbeat must be acknowledged immediately (protocol rule 1.6).

    That is the case if its sender is assigned a group, is a group's successor, or still has a
    ZooKeeper lease. Immediate replies make a lease of under three intervals workable. A successor
    gets no reply from the node that it would replace, because it must keep its lease without that
    node. `own` is this node's name, or empty to disable that exception during packet loss.
    """
    pairs = (
        (group.holder and group.holder.node, group.successor and group.successor.node)
        for group in (plan.groups.values() if plan is not None else ())
    )
    return heartbeat.lease_state in ZK_LEASE_STATES or any(
        holder == heartbeat.sender or (successor == heartbeat.sender and holder != own)
        for holder, successor in pairs
    )


def is_timing_source(node: NodeName, plan: Plan | None) -> bool:
    """Return whether the voters align their heartbeat schedules with this node's.

    Of the nodes that are assigned a group, they use the first by name.
    """
    holders = [group.holder.node for group in plan.groups.values() if group.holder] if plan else []
    return node == min(holders, default="")


class HeartbeatBuilder:
    """Builds this node's heartbeats and decides which peers' heartbeats they acknowledge."""

    def __init__(
        self,
        view: ClusterView,
        lease_manager: LeaseManager,
        controller: GroupController,
        version: str,
    ) -> None:
        self._view = view
        self._lease_manager = lease_manager
        self._groups = controller.groups
        self._fencing = controller.fencing
        self._version = version
        self._sequences: dict[NodeName, int] = {}
        self.shutting_down = False
        self._sized_for = view.detector.peers
        """The peer set for which the fragmenters have reserved space."""
        self._voter_fragmenter = Fragmenter(self._names())
        self._nonvoter_fragmenter = Fragmenter(self._names(), odd_ids=True)
        self._for_voters: list[Heartbeat] = []
        """The cached fragments of the next heartbeat. Empty if they must be rebuilt."""
        self._for_nonvoters: list[Heartbeat] = []
        """The same content without the epochs, which only voters need (rule 1.2)."""
        self.lateness: Duration = 0
        """The most recent delay of this node's event loop."""

    def _names(self) -> tuple[NodeName, ...]:
        return (self._view.node, *self._view.detector.peers)

    def acks_heartbeat(self, peer: Peer, now: Instant) -> bool:
        """Return whether this node acknowledges a peer's newest heartbeat, extending the peer's
        lease.

        See protocol rule 2.
        """
        heartbeat = peer.heartbeat
        if (
            heartbeat is None
            or heartbeat.expired
            or heartbeat.generation == 0
            or not peer.reassembler.is_complete
        ):
            return False
        view = self._view
        if (
            not view.is_voter
            # A successor may already count the suspicion, and start while this ack extends the
            # holder's lease (rule 2.1). That includes earlier generations, because a holder that
            # has missed a generation bump still uses one (rule 8.3).
            or peer.suspected >= heartbeat.lease_id
            # The leader may have declared this voter dead, and then counts it as suspecting every
            # node. Its acks would sustain a lease that the leader considers ended (rules 2.2,
            # 17.4).
            or not self._lease_manager.is_valid(now)
            or not view.detector.may_ack(peer, now)
        ):
            return False
        # A sender with a lower epoch has been replaced, and acks would keep it running (rule 2.5).
        epochs = view.groups.epochs
        return all(
            report.epoch == 0 or report.epoch >= epochs.get(report.group, 0)
            for report in heartbeat.groups
        )

    def invalidate(self) -> None:
        """Discard the cached heartbeat content, because the state may have changed."""
        self._for_voters = []

    def build(
        self, to: list[NodeName], now: Instant, *, is_reply: bool = False
    ) -> list[SendHeartbeat]:
        """Return the actions that send the next heartbeat to each peer in `to`.

        Each heartbeat carries an echo of the last one from that peer. A reply only needs to deliver
        this echo, so it consists of the first fragment.
        """
        ackers = self._lease_manager.lease.ackers(now)
        detector = self._view.detector
        if not self._for_voters or self._for_voters[0].ackers != ackers:
            if self._sized_for is not detector.peers:
                self._sized_for = detector.peers
                self._voter_fragmenter.configure(self._names())
                self._nonvoter_fragmenter.configure(self._names())
            own = self.own(now)
            self._for_voters = self._voter_fragmenter.split(own)
            self._for_nonvoters = self._nonvoter_fragmenter.split(replace(own, epochs=()))
        effects = []
        vip_rings = self._view.spec.vip_rings
        for node in to:
            peer = detector.peers[node]
            self._sequences[node] = sequence = self._sequences.get(node, 0) + 1
            echo = peer.echo
            misses = detector.misses(peer, now)
            received_rings = detector.received_rings(peer, now) if vip_rings else 0
            other_rings = detector.working_rings(vip_rings, now, node) if vip_rings else 0
            if echo is not None:
                echo = Echo(
                    echo.incarnation, echo.generation, echo.sent, self.acks_heartbeat(peer, now)
                )
            for fragment in (
                self._for_voters if node in self._view.voters.voting else self._for_nonvoters
            ):
                effects.append(
                    SendHeartbeat(
                        to=node,
                        heartbeat=replace(
                            fragment,
                            sequence=sequence,
                            sent=now,
                            echo=echo,
                            is_reply=is_reply,
                            misses=misses,
                            handshake=peer.handshake,
                            received_rings=received_rings,
                            other_rings=other_rings,
                        ),
                    )
                )
                if is_reply:
                    break
        return effects

    def own(self, now: Instant) -> Heartbeat:
        """Return this node's current state as a heartbeat without the per-receiver fields.

        The leader uses it to assess this node in the same way as its peers.
        """
        view = self._view
        lease_manager = self._lease_manager
        return Heartbeat(
            cluster=view.records.cluster_id,
            sender=view.node,
            incarnation=view.incarnation,
            generation=lease_manager.generation,
            sequence=0,
            sent=now,
            is_reply=False,
            lease_state=lease_manager.state.value,
            expired=not lease_manager.is_valid(now),
            lease=lease_manager.lease.length,
            voters=view.voters.number,
            revision=view.plan.revision if view.plan else 0,
            lateness=self.lateness,
            echo=None,
            groups=self._group_reports(now),
            suspicions=current_suspicions(view.detector) if view.is_voter else (),
            relays=view.relays() if view.is_voter else (),
            ackers=lease_manager.lease.ackers(now),
            epochs=self._epochs(),
            config=view.digest,
            version=self._version,
            boot=view.boot,
            stale_suspicions=self.stale_suspicions(now),
            zk_usable=not view.zk_problem(),
            shutting_down=self.shutting_down,
            fences=self._fencing.reports(),
            has_orphans=has_orphans(self._groups),
            disk_failed=view.disk_failed,
            protection_failed=view.protection_failed,
            fallback=view.plan.fallback if view.plan is not None else 0,
        )

    def _group_reports(self, now: Instant) -> tuple[GroupReport, ...]:
        groups = self._groups
        reports = (build_report(group, groups, self._view, now) for group in groups.values())
        return tuple(report for report in reports if report is not None)

    def _epochs(self) -> tuple[tuple[GroupName, Epoch], ...]:
        """Return the highest epoch seen in use for each group, for a voter's heartbeat.

        A restarted voter needs them to recognize outdated tokens (protocol rule 2.5). Tokens that
        this node uses itself are omitted, because its group reports contain them.
        """
        groups = self._groups
        epochs = self._view.groups.epochs.items() if self._view.is_voter else ()
        return tuple(
            (name, epoch)
            for name, epoch in epochs
            if name not in groups or groups[name].local.epoch != epoch
        )

    def stale_suspicions(self, now: Instant) -> tuple[NodeName, ...]:
        """Return the voters that still suspect this node although they reach it again.

        See protocol rule 19.1.
        """
        view = self._view
        if self._lease_manager.state not in LEASED_STATES:
            return ()
        suspecters = view.detector.suspecters(view.node, self._lease_manager.lease_id, now)
        return tuple(name for name in suspecters if name in view.voters.names)


def current_suspicions(detector: FailureDetector) -> tuple[Suspicion, ...]:
    """Return a heartbeat entry for each peer that this node suspects and that has not rejoined."""
    return tuple(
        Suspicion(peer.node, *peer.suspected)
        for peer in detector.peers.values()
        if peer.is_suspected
    )
