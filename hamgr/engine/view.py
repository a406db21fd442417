"""This node's view of the cluster: the input of every decision that the engine makes.

`ClusterView` combines components that each own one kind of state:

- `records` (`RecordCache`): the ZooKeeper records.
- `detector` (`FailureDetector`): reachability and suspicions.
- `groups` (`GroupTracker`): group reports, epochs in use and releases.
- `fenced` (`FenceTracker`): fence operations and confirmations.
- `plan_lag` (`PlanLag`): whether peers have a plan that this node cannot read.

Only a component's own methods change its state. This module routes records and heartbeats to the
components and answers questions that involve several of them. It makes no decisions.
"""

from collections.abc import Mapping

from hamgr.engine.detector import FailureDetector, JoinedBoot, Peer, Quorum
from hamgr.engine.record_cache import KnownMember, RecordCache
from hamgr.engine.reports import FenceTracker, GroupTracker
from hamgr.model import records as rec
from hamgr.model.heartbeat import GroupReport, Heartbeat, Relay
from hamgr.model.reasons import Reason
from hamgr.model.records import UNPLANNED, Grant, Plan
from hamgr.model.spec import ClusterSpec
from hamgr.model.timing import Timing
from hamgr.model.types import (
    NEVER,
    UNKNOWN_HARDWARE,
    GroupName,
    HardwareId,
    Instant,
    LeaseId,
    Maintenance,
    MemberState,
    NodeName,
    RequestKind,
    RequestState,
    Stray,
)

PLAN_LAG_TIMEOUTS = 10
"""A node is behind after missing a plan for this many `failure_timeout` periods (rule 18.12)."""


class PlanLag:
    """Tracks whether peers have read a newer plan while this node lacks ZooKeeper.

    The leader may have revoked this node's grants or issued new ones, and other nodes may await
    their release (rules 18.12, 18.13).
    """

    def __init__(self) -> None:
        self.missed = False
        """A reachable peer reports a newer plan."""
        self.is_behind = False
        """`missed` has been true for `PLAN_LAG_TIMEOUTS` failure timeouts."""
        self.blocks_group = False
        """For equally long, `missed` has been true and a group has been active nowhere."""
        self._missed_since: Instant = NEVER
        self._group_down_since: Instant = NEVER

    def update(self, missed: bool, group_down: bool, timing: Timing, now: Instant) -> None:
        """Track how long this node has been unable to read the newest plan (`missed`).

        `group_down` means that, in addition, some group runs nowhere.
        """
        limit = PLAN_LAG_TIMEOUTS * timing.failure_timeout
        self._missed_since = min(self._missed_since, now) if missed else NEVER
        self._group_down_since = min(self._group_down_since, now) if group_down else NEVER
        self.missed = missed
        self.is_behind = now >= self._missed_since + limit
        self.blocks_group = now >= self._group_down_since + limit


class ClusterView:
    """What this node knows of the cluster: configuration, ZooKeeper records and peers' reports."""

    def __init__(
        self,
        spec: ClusterSpec,
        node: NodeName,
        incarnation: int,
        now: Instant,
        cluster_id: str,
        revision: int,
        digest: str = "",
        boot: str = "",
        hardware_id: HardwareId = UNKNOWN_HARDWARE,
    ) -> None:
        self.node = node
        self.boot = boot
        self.hardware_id = hardware_id
        self.incarnation = incarnation
        self.started = now

        self.spec = spec
        self.digest = digest
        """The digest of the configuration in use."""
        self.refused = ""
        """The digest of an applied configuration that this node cannot use, if there is one."""
        self.configured_at = now
        self.failed_rehearsals: tuple[GroupName, ...] = ()
        self.disk_failed = False
        """Writes to this node's state directory fail or hang."""
        self.protection_failed = False

        # The plan overrides these three as soon as it has been read.
        self.timing: Timing = spec.timing
        self.voters = rec.Voters(number=0, names=spec.voters)
        self.quorum = Quorum(spec.voters)

        peers = (other.name for other in spec.nodes if other.name != node)
        self.records = RecordCache(cluster_id, revision)
        self.detector = FailureDetector(node, incarnation, peers, spec.timing, now)
        self.groups = GroupTracker(group.name for group in spec.groups)
        self.fenced = FenceTracker()
        self.plan_lag = PlanLag()
        self.deaths: dict[NodeName, tuple[LeaseId, Instant]] = {}
        """Each node's last lease ID that was recorded as dead, and when that was first read."""
        self.unrecorded_strays: dict[tuple[GroupName, NodeName], LeaseId] = {}
        """The failed stops of stray instances that peers have reported and the plan lacks."""
        self._strays_read_at: Instant = now
        """When this node last read a plan that records a stray instance."""
        self._acks_known_since: Instant = now
        """Since when no replaced machine can have received a majority of acks (rule 26.7)."""

    # Inputs

    def configure(self, spec: ClusterSpec, digest: str, refused: str, now: Instant) -> None:
        """Switch to a configuration. The arguments are the fields of `ConfigurationApplied`."""
        self.spec = spec
        self.digest = digest
        self.configured_at = now
        self.refused = refused
        self.groups.add_groups(group.name for group in spec.groups)
        self._update_peers(now)

    def apply_record(
        self, path: str, record: rec.Record | None, version: int, now: Instant
    ) -> bool:
        """Process a record that was read or written. Return whether the view changed."""
        node = path.partition("/")[2]
        before = self.members.get(node)
        changed, accepted = self.records.apply(path, record, version, now)
        if isinstance(accepted, Plan):
            self._apply_plan(accepted, now)
        elif isinstance(accepted, rec.MemberRecord):
            self._learn_member(node, accepted, now)
            if accepted.state is MemberState.DEAD:
                self.deaths[node] = accepted.lease_id, now
            if before is None or (
                before.record.boot != accepted.boot and before.record.state is not MemberState.DEAD
            ):
                self._acks_known_since = max(self._acks_known_since, now)
        elif isinstance(accepted, rec.Leader) and accepted.node:
            self.detector.learn(accepted.node, LeaseId(accepted.incarnation, 0), now)
        self._drop_superseded_strays()
        return changed

    def _drop_superseded_strays(self) -> None:
        """Forget the reports of stray instances that the leader has dealt with (rule 31.6)."""
        for (group, node), lease_id in tuple(self.unrecorded_strays.items()):
            peer = self.detector.peers.get(node)
            member = self.members.get(node)
            heartbeat = peer.heartbeat if peer is not None else None
            report = heartbeat.report(group) if heartbeat is not None else None
            is_reported = report is not None and report.stray >= Stray.UNKNOWN
            # A node is online only if the voters receive its reports. A ZooKeeper lease needs none.
            has_rejoined = (
                member is not None
                and member.record.state is MemberState.ONLINE
                and member.record.lease_id > lease_id
            )
            if (
                heartbeat is None
                or (not is_reported and self.detector.has_all_reports(node))
                or node in self.planned.get(group, UNPLANNED).strays
                or has_rejoined
                or is_confirmed_down(node, lease_id, self, done=True)
            ):
                del self.unrecorded_strays[group, node]

    def reports_all_strays(self, node: NodeName, now: Instant) -> bool:
        """Return whether a peer has no stray instance but those in its last heartbeat (31.8)."""
        peer = self.detector.peers[node]
        echo = peer.echo_for(self.incarnation)
        # A heartbeat from before the recorded report, or one whose fragment with the group's report
        # is missing, would let the group start beside the instance. The echo proves the order.
        return (
            self.detector.has_all_reports(node)
            and self.detector.is_fresh(peer, now)
            and echo is not None
            and echo.sent > self._strays_read_at
        )

    def _learn_member(self, node: NodeName, record: rec.MemberRecord, now: Instant) -> None:
        joined = JoinedBoot(record.boot, record.incarnation, record.unconfirmed)
        self.detector.learn_boot(node, joined)
        self.detector.learn(node, record.lease_id, now)

    def receive(self, heartbeat: Heartbeat, ring: int, now: Instant) -> bool:
        """Process a peer's heartbeat. Return False if it is ignored (rules 3, 26.6)."""
        records = self.records
        detector = self.detector
        peer = detector.peers.get(heartbeat.sender)
        if peer is None:
            return False
        if not records.cluster_id and detector.is_recent(heartbeat, now):
            records.learn_cluster_id(heartbeat.cluster)
        if not peer.continues(heartbeat, records.cluster_id) and not detector.admit(
            peer, heartbeat, records.is_other_cluster(heartbeat.cluster), now
        ):
            return False
        if not detector.receive(heartbeat, ring, now):
            return False
        sender = heartbeat.sender
        incarnation = heartbeat.incarnation
        groups = self.groups
        unconfirmed = peer.joined.unconfirmed if peer.joined is not None else incarnation - 1
        for report in heartbeat.groups:
            groups.add_report(sender, incarnation, report, unconfirmed)
            # The node may become unreachable before the leader records this. No deadman guards a
            # stray instance, so it would run beside the next holder (rule 31.6).
            if report.stray >= Stray.UNKNOWN and self.spec.group(report.group) is not None:
                self.unrecorded_strays[report.group, sender] = heartbeat.lease_id
        if self.unrecorded_strays:
            self._drop_superseded_strays()
        for group, epoch in heartbeat.epochs:
            groups.observe_epoch(group, epoch)
        if heartbeat.fences or self.fenced.operations:
            fences = [fence for fence in heartbeat.fences if self.spec.node(fence.node) is not None]
            self.fenced.add_reports(sender, incarnation, fences)
        for relay in heartbeat.relays:
            if relay.node in self.detector.peers:
                groups.add_release(relay.node, relay.incarnation, relay.group, relay.released)
        return True

    def update_plan_lag(self, now: Instant) -> None:
        """Check in the peers' heartbeats whether this node is missing a newer plan."""
        missed = bool(self.records.zk_problem()) and any(
            heartbeat.zk_usable and heartbeat.revision > self.records.revision
            for heartbeat in self.detector.reachable_heartbeats(now)
        )
        self.plan_lag.update(missed, missed and self._is_any_group_down(now), self.timing, now)

    def update_replacements(self, now: Instant) -> None:
        """Check whether voters that cannot read member records could sustain a replaced machine.

        They would still acknowledge its heartbeats, and it counts itself (rule 26.7).
        """
        if not any([member.record.unconfirmed for member in self.members.values()]):
            return
        unaware = sum(
            not heartbeat.zk_usable and heartbeat.sender in self.voters.voting
            for heartbeat in self.detector.reachable_heartbeats(now)
        )
        if unaware and unaware + 1 >= self.quorum.majority:
            self._acks_known_since = NEVER
        elif self._acks_known_since == NEVER:
            self._acks_known_since = now

    def replaced_lease_end(self, grant: Grant) -> Instant:
        """Return until when a grant's lease may be valid although another machine has its name.

        The result is 0 if the grant's machine has not been replaced (rule 26.7).
        """
        if not self.is_replaced(grant):
            return 0
        return min(NEVER, self._acks_known_since + self.timing.failure_timeout)

    def is_replaced(self, grant: Grant) -> bool:
        """Return whether a grant's node has rejoined from another machine without leaving first."""
        member = self.records.members.get(grant.node)
        # The former machine may only be partitioned and still run the group. The record of its
        # replacement therefore confirms no stop (rule 26.5).
        return member is not None and grant.incarnation <= member.record.unconfirmed

    def may_survive_reboot(self, grant: Grant, group: GroupName) -> bool:
        """Return whether only a new boot of a grant's node indicates that the group has stopped.

        That boot may run on an exact copy of the machine, so `stop_within` applies (rule 26.8).
        """
        member = self.records.members.get(grant.node)
        # A copy has the same hardware ID. If its record confirmed the stop, the next holder would
        # start while the partitioned original is still stopping.
        if member is None or grant.incarnation > member.record.crashed:
            return False
        incarnation, released = self.groups.released(grant.node, group)
        is_released = incarnation == grant.incarnation and released >= grant.epoch
        return not is_released and not self.is_fenced(grant.node, grant.lease_id)

    def _apply_plan(self, plan: Plan, now: Instant) -> None:
        self.groups.apply_plan(plan)
        if any(group.strays for group in plan.groups.values()):
            self._strays_read_at = now
        was_voter = self.is_voter
        if plan.revision >= self.records.revision:
            self.voters = plan.voters
            self.quorum = Quorum(plan.voters.names, plan.voters.outgoing)
            if plan.times != self.timing:
                self.timing = plan.times
                self.detector.set_timing(plan.times, now)
        grants = [grant for group in plan.groups.values() for grant in group.grants]
        required = {*self.voters.voting, *(grant.node for grant in grants)}
        if not required <= {self.node, *self.detector.peers}:
            self._update_peers(now)
        if self.is_voter and not was_voter:
            self.detector.begin_voting(now)
        for grant in grants:
            self.detector.learn(grant.node, grant.lease_id, now)

    def _update_peers(self, now: Instant) -> None:
        """Monitor every node that is configured, votes or may run a group (protocol rule 8.5)."""
        names = (
            *(node.name for node in self.spec.nodes),
            *self.voters.voting,
            *(grant.node for group in self.planned.values() for grant in group.grants),
        )
        self.detector.set_peers(dict.fromkeys(name for name in names if name != self.node), now)
        for name, member in self.members.items():
            self._learn_member(name, member.record, now)

    def _is_any_group_down(self, now: Instant) -> bool:
        """Return whether a configured group outside maintenance is active on no reachable peer."""
        active = {
            report.group
            for heartbeat in self.detector.reachable_heartbeats(now)
            for report in heartbeat.groups
            if report.epoch
        }
        return any(
            name not in active
            and group.maintenance is Maintenance.OFF
            and self.spec.group(name) is not None
            for name, group in self.planned.items()
        )

    # Read-only access to the records

    @property
    def plan(self) -> Plan | None:
        """The newest plan that this node has read, or None."""
        return self.records.plan

    @property
    def planned(self) -> dict[GroupName, rec.GroupPlan]:
        """The plan of each group. Empty until it is read from ZooKeeper."""
        plan = self.records.plan
        return plan.groups if plan is not None else {}

    @property
    def leader(self) -> rec.Leader | None:
        """The leader record, or None."""
        return self.records.leader

    @property
    def members(self) -> Mapping[NodeName, KnownMember]:
        """The ZooKeeper member record of each node that has one."""
        return self.records.members

    @property
    def requests(self) -> Mapping[str, tuple[rec.Request, int]]:
        """Each operator request with its version, by request ID."""
        return self.records.requests

    def zk_problem(self) -> Reason | None:
        """Return why ZooKeeper is not usable, or None if it is (rule 25.2)."""
        return self.records.zk_problem()

    # Nodes

    @property
    def is_voter(self) -> bool:
        """Whether this node is a current, outgoing or pending voter."""
        return self.node in self.voters.voting

    def is_standby(self) -> bool:
        """Return whether this node is in standby, as is assumed until ZooKeeper is read."""
        plan = self.records.plan
        return plan is None or self.node in plan.standby

    def is_fenced(self, node: NodeName, lease_id: LeaseId) -> bool:
        """Return whether `node` is known to have been fenced during or after the given lease."""
        plan = self.records.plan
        fence = plan.fences.get(node) if plan is not None else None
        if fence is not None and fence.lease_id >= lease_id:
            return True
        return self.fenced.has_ended(node, lease_id)

    def evicted_by(self, node: NodeName, lease_id: LeaseId, now: Instant) -> tuple[NodeName, ...]:
        """Return the nodes that suspect a lease ID if it is evicted, or else () (rule 9)."""
        suspecters = self.detector.suspecters(node, lease_id, now)
        # This node's own suspicion is not enough. If only its link to the holder is cut, the other
        # voters keep extending the lease, and it would start beside the holder or fence it.
        return suspecters if self.quorum.evicts(node, suspecters) else ()

    def end_ack_delays(self, now: Instant) -> None:
        """Acknowledge `online` peers at once if no forgotten suspicion can count (rule 2.6)."""
        for heartbeat in self.detector.unsuspected_newcomers(now):
            member = self.records.members.get(heartbeat.sender)
            if (
                member is not None
                and member.record.state is MemberState.ONLINE
                and member.record.lease_id == heartbeat.lease_id
                and not self.zk_problem()
            ):
                self.detector.end_ack_delay(heartbeat.sender)

    def is_gone(self, node: NodeName, now: Instant) -> bool:
        """Return whether ZooKeeper has shown a node as dead or shut down for `failure_timeout`."""
        member = self.records.members.get(node)
        return (
            member is not None
            and member.record.state in (MemberState.DEAD, MemberState.LEFT)
            # The voter's last acks may still be valid. Counted as suspecting at once, it would
            # complete the eviction of a node that has a lease (rule 17.4).
            and now - member.since >= self.timing.failure_timeout
        )

    def remaining_voters(self, now: Instant) -> list[NodeName]:
        """Return the voters, except those recorded as dead or shut down for `failure_timeout`."""
        return [name for name in self.voters.names if not self.is_gone(name, now)]

    # Grants

    def report(self, grant: Grant, group: GroupName) -> GroupReport | None:
        """Return the newest report on a group from the incarnation that has `grant`, or None."""
        incarnation, report = self.groups.reports.get(group, {}).get(grant.node, (0, None))
        return report if incarnation == grant.incarnation else None

    def relays(self) -> tuple[Relay, ...]:
        """Return the peers' releases of grants that the plan still lists, to relay (rule 12.1)."""
        relays = []
        for name, group in self.planned.items():
            for grant in group.grants:
                incarnation, released = self.groups.released(grant.node, name)
                if (
                    grant.node != self.node
                    and incarnation == grant.incarnation
                    and released >= grant.epoch
                ):
                    relays.append(Relay(grant.node, incarnation, name, released))
        return tuple(relays)

    def has_released(self, grant: Grant, group: GroupName, explicit: bool = False) -> bool:
        """Return whether heartbeats show that a node has released its grant.

        The group is then stopped there (protocol rule 17.1). A heartbeat from a later agent in the
        same boot also counts, because an agent cleans up before its first heartbeat (protocol rule
        21.1). So does a report of an expired lease with the group stopped, unless `explicit` is
        true.
        """
        peer = self.detector.peers.get(grant.node)
        if peer is not None and peer.heartbeat is not None:
            if peer.has_restarted_after(grant.incarnation):
                return True
            if not explicit and _is_expired_and_inactive(peer, grant, group):
                return True
        incarnation, released = self.groups.released(grant.node, group)
        return incarnation == grant.incarnation and released >= grant.epoch

    def is_stopped_by_member_record(self, grant: Grant) -> bool:
        """Return whether the member record of a grant's node proves that the group has stopped.

        It does if it shows a later lease ID or `left`. The node writes these only after its groups
        have stopped (rules 5.2, 21.1). A record from another machine proves nothing (rule 26.5).
        """
        member = self.records.members.get(grant.node)
        if member is None or self.is_replaced(grant):
            return False
        return member.record.lease_id > grant.lease_id or (
            member.record.lease_id == grant.lease_id and member.record.state is MemberState.LEFT
        )


def _is_expired_and_inactive(peer: Peer, grant: Grant, group: GroupName) -> bool:
    """Return whether a grant's node reports its lease expired and the group inactive.

    Expiry also ends grants that the node has not read yet (rule 4.3).
    """
    heartbeat = peer.heartbeat
    if heartbeat is None or not heartbeat.expired or heartbeat.lease_id != grant.lease_id:
        return False
    report = heartbeat.report(group)
    return peer.reassembler.is_complete and (report is None or report.epoch == 0)


def is_stop_confirmed(grant: Grant, group: GroupName, view: ClusterView) -> bool:
    """Return whether a group is known to have stopped on the node that has the grant.

    The node reported the stop, rejoined or left the cluster, or was fenced.
    """
    return (
        view.has_released(grant, group)
        or view.is_stopped_by_member_record(grant)
        or view.is_fenced(grant.node, grant.lease_id)
    )


def is_stop_failed(grant: Grant, group: GroupName, view: ClusterView) -> bool:
    """Return whether a group failed to stop on the node that has the grant.

    The source is that node's last heartbeat or the leader's record. A failure that has since been
    resolved does not count.
    """
    if view.groups.is_stop_failure_cleared(group, grant.epoch):
        return False
    report = view.report(grant, group)
    if report is not None and report.stop_failed and report.epoch == grant.epoch:
        return True
    return grant.epoch in view.planned.get(group, UNPLANNED).stop_failed


def rejoined_before_fencing(view: ClusterView) -> set[NodeName]:
    """Return the nodes that run again, but will be fenced for an earlier boot (rule 26.5)."""
    return {
        grant.node
        for name, group in view.planned.items()
        for grant in group.unclean
        if view.is_replaced(grant)
        and (spec := view.spec.group(name)) is not None
        and (spec.fencing_required or grant.epoch in group.stop_failed)
        and not is_stop_confirmed(grant, name, view)
    }


def is_confirmed_down(
    node: NodeName, lease_id: LeaseId, view: ClusterView, *, done: bool = False
) -> bool:
    """Return whether an operator has declared a node down with `hamgr fence --confirm`.

    The declaration must cover the node's lease `lease_id`. If `done` is true, it counts only once
    the leader has accepted it (protocol rule 13.25).
    """
    for request, _ in view.requests.values():
        if (
            request.kind != RequestKind.CONFIRM_DOWN
            or request.node != node
            or request.state == RequestState.REFUSED
        ):
            continue
        if lease_id <= (request.incarnation, request.generation):
            return True
        if (
            not done
            and request.state != RequestState.DONE
            and lease_id.incarnation <= request.incarnation
        ):
            return True
    return False


def unplanned_stop_failures(group: GroupName, view: ClusterView, now: Instant) -> tuple[Grant, ...]:
    """Return the grants whose stop has failed, but that the plan no longer lists.

    The leader may have missed the report of a node that is now unreachable. Such a report counts
    until the group has run under a higher epoch, because the node that used that epoch has already
    waited for the stop (rules 13.4, 13.6).
    """
    plan = view.planned.get(group, UNPLANNED)
    grants = []
    for node, (incarnation, report) in view.groups.reports.get(group, {}).items():
        peer = view.detector.peers.get(node)
        if (
            not report.stop_failed
            or peer is None
            or peer.known.incarnation != incarnation
            or any(grant.epoch == report.epoch for grant in (*plan.grants, *plan.unclean))
            or view.groups.is_stop_failure_cleared(group, report.epoch)
            or view.is_fenced(node, peer.known)
        ):
            continue
        if view.detector.is_reachable(node, now) or (
            view.groups.epochs.get(group, 0) <= report.epoch
            and not is_confirmed_down(node, peer.known, view, done=True)
        ):
            generation = peer.known.generation
            grants.append(
                Grant(node=node, incarnation=incarnation, generation=generation, epoch=report.epoch)
            )
    return tuple(grants)
