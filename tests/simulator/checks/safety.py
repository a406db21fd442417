"""Checks each node's reports and actions against the true state of the simulated cluster.

A node reports a grant as released only after the group has stopped (rules 4 and 11). It does not
suspect a peer whose heartbeat is waiting in its socket (rule 8). It leaves groups in maintenance
alone (rule 22), replaces a leader only for a valid cause (rule 15), and does not fence the holder
of a valid grant (rule 13). Standby nodes and witnesses receive no grants.
"""

from collections.abc import Callable

from hamgr.model import effects as fx
from hamgr.model.heartbeat import Heartbeat
from hamgr.model.records import LEADER, UNPLANNED, Grant, Leader, MemberRecord, Plan, member_path
from hamgr.model.types import (
    NO_LEASE_ID,
    SECOND,
    Duration,
    GroupName,
    Instant,
    LeaseId,
    Maintenance,
    MemberState,
    NodeName,
)
from tests.simulator.checks.constraint_safety import ConstraintChecker
from tests.simulator.checks.quiescing import QuiescingChecker
from tests.simulator.checks.service_safety import ServiceChecker
from tests.simulator.cluster import ScenarioCluster
from tests.simulator.hosts.host import Host
from tests.simulator.hosts.services import READ_ONLY
from tests.simulator.hosts.zookeeper import MISSING, Commit

PROPAGATION_MAX: Duration = 3 * SECOND
"""How long nodes may still act on outdated information, because writes can be in flight."""

UNREPORTED_INSTANCE = "start beside an unreported instance"

Violate = Callable[[str, str], None]


class SafetyChecker:
    """Checks the heartbeats, actions and ZooKeeper writes of each node against the protocol."""

    def __init__(self, world: ScenarioCluster, violate: Violate) -> None:
        self._world = world
        self._violate = violate
        self._plan: Plan | None = None
        self._leader: Leader | None = None
        self._suspicions_by: dict[NodeName, dict[NodeName, LeaseId]] = {}
        """For each node, the newest lease id that it has suspected of each peer."""
        self._lease_ids: dict[NodeName, tuple[LeaseId, LeaseId, Instant]] = {}
        """For each member record: (current lease id, previous lease id, time of the change)."""
        self._zk_unusable_at: dict[NodeName, Instant] = {}
        self._boots: dict[NodeName, object] = {}
        """The boot in each node's last heartbeat."""
        self._unjoined: set[NodeName] = set()
        """The nodes that have rebooted, and that no peer has heard with a generation since."""
        self._pinned: dict[tuple[NodeName, GroupName], bool] = {}
        """Whether the node has pinned the group's VIPs for maintenance."""
        self._rebooted: dict[NodeName, None] = {}
        self.services = ServiceChecker(world, violate)
        self._constraints = ConstraintChecker(world, violate)
        self._quiescing = QuiescingChecker(world, violate)
        self._justified: dict[tuple[NodeName, int], None] = {}
        """The (node, term) of each leader write that was justified when it was sent."""

    def on_incarnation(self, host: Host) -> None:
        """Check that an agent restart has not cleaned up a group that is in maintenance."""
        for group in self._world.group_names():
            if (
                self._pinned.get((host.name, group))
                and self._is_maintained(group)
                and (host.name not in self._rebooted and group not in host.disk.maintenance)
            ):
                self._violate(
                    "maintenance",
                    f"{host.name} cleaned up {group} on restart, although it is in maintenance",
                )
        self._rebooted.pop(host.name, None)
        self._quiescing.on_incarnation(host)
        self._suspicions_by[host.name] = {}
        for group in self._world.group_names():
            self._pinned[host.name, group] = group in host.disk.maintenance

    def on_resources_lost(self, host: Host) -> None:
        """Record that a fault has removed the host's VIPs or services."""
        self._rebooted[host.name] = None

    def on_heartbeat(self, host: Host, heartbeat: Heartbeat) -> None:
        """Check what an outgoing heartbeat claims about the sender's groups and failed peers."""
        if self._boots.setdefault(host.name, heartbeat.boot) != heartbeat.boot:
            self._boots[host.name] = heartbeat.boot
            self._unjoined.add(host.name)
        if not heartbeat.zk_usable:
            self._zk_unusable_at[host.name] = self._world.now
        for report in heartbeat.groups:
            if report.released and not report.epoch and host.active(report.group):
                self._violate(
                    "false release", f"{host.name} reports {report.group} as released while active"
                )
        if heartbeat.expired and heartbeat.fragment_count == 1:
            reported = [report.group for report in heartbeat.groups if report.epoch]
            for group in self._world.group_names():
                if group not in reported and host.active(group):
                    self._violate(
                        "false release",
                        f"{host.name} reports an expired lease but omits active group {group}",
                    )
        self._constraints.on_heartbeat(heartbeat)
        self._quiescing.on_heartbeat(host, heartbeat)
        suspected = self._suspicions_by.setdefault(host.name, {})
        if heartbeat.suspicions:
            assert host.agent is not None
            for suspicion in heartbeat.suspicions:
                if suspicion.lease_id > suspected.get(suspicion.node, NO_LEASE_ID):
                    suspected[suspicion.node] = suspicion.lease_id
                    # A host that was paused cannot detect that time has passed.
                    if host.resumed_at != self._world.now and (
                        (suspicion.node, suspicion.incarnation) in host.agent.unread()
                    ):
                        self._violate(
                            "premature suspicion",
                            f"{host.name} suspects {suspicion.node} despite a queued heartbeat",
                        )

    def on_write(self, host: Host, write: fx.Write) -> None:
        """If a ZooKeeper write claims leadership, record whether the claim is justified when it is
        sent.

        The write may be committed much later. The check is deferred until the engine's other
        actions of this instant have been executed.
        """
        for op in write.ops:
            if isinstance(op.record, Leader):
                self._world.scheduler.after(0, self._note_leader_write, host.name, op.record.term)
            elif isinstance(op.record, MemberRecord) and op.record.boot == host.boot_id:
                stored = self._world.ensemble.tree.get(op.path, MISSING)
                if (
                    isinstance(stored.record, MemberRecord)
                    and stored.version == op.version
                    and host.hardware_id in stored.record.hardware_id.split()
                    and op.record.unconfirmed > stored.record.unconfirmed
                ):
                    self._violate("fence", f"{host.name} does not recognize its earlier boot")

    def _note_leader_write(self, node: NodeName, term: int) -> None:
        if self._leader is not None and self._may_replace(self._leader):
            self._justified[node, term] = None

    def on_heartbeat_received(self, heartbeat: Heartbeat) -> None:
        """Record that a peer has learned that the sender's present boot has joined."""
        if heartbeat.generation and heartbeat.boot == self._boots.get(heartbeat.sender):
            self._unjoined.discard(heartbeat.sender)

    def on_effect(self, host: Host, effect: fx.Effect) -> None:
        """Check that an engine's action respects service order, constraints and maintenance."""
        if isinstance(effect, fx.RunService):
            self.services.on_effect(host, effect)
            self._quiescing.on_effect(host, effect)
        if isinstance(effect, fx.AddAddresses | fx.RunService):
            self._constraints.on_effect(host, effect)
        if isinstance(effect, fx.PinAddresses):
            self._pinned[host.name, effect.group] = True
        elif isinstance(effect, fx.UnpinAddresses) or (
            isinstance(effect, fx.SaveMaintenance) and not effect.on
        ):
            self._pinned[host.name, effect.group] = False
        elif (
            isinstance(effect, fx.AddAddresses | fx.RemoveAddresses | fx.RunService)
            and getattr(effect, "action", "") not in READ_ONLY
            and self._pinned.get((host.name, effect.group))
            and self._is_maintained(effect.group)
        ):
            self._violate(
                "maintenance", f"{host.name} acts on {effect.group}, which is in maintenance"
            )

    def on_fence_request(self, host: Host, fence: fx.RunDevice, lease_left: bool) -> None:
        """Check that a request to fence a node is justified.

        `lease_left` is whether the node to be fenced still has a valid lease.
        """
        self._check_race(host, fence.node)
        self._check_mutual_fencing(host, fence.node)
        target = self._world.hosts[fence.node]
        if (
            not lease_left
            or _has_failed_stop(target)
            or self._world.has_request("fence", fence.node)
            or _awaits_fencing(host, fence.node)
        ):
            return
        for name, planned in self._plan.groups.items() if self._plan is not None else ():
            if (
                planned.holder is not None
                and planned.holder.node == fence.node
                and (_is_grant_valid(target, planned.holder))
            ):
                self._violate(
                    "fence", f"{host.name} fences {fence.node}, which has a valid grant for {name}"
                )

    def check_manual_instances(self, group: GroupName, event: str, node: NodeName = "") -> None:
        """Check that no node but `node` has long run a manually started instance (rule 31).

        Peers ignore a machine that has not joined since it booted (rule 26.6). A start beside an
        instance there is outside assumption S4, and is counted as UNREPORTED_INSTANCE instead.
        """
        for host in self._world.hosts.values():
            for (name, service), since in host.services.manual.items():
                if name == group and host.name != node and self._world.now - since > SECOND // 2:
                    if node and host.name in self._unjoined:
                        self._world.counts[UNREPORTED_INSTANCE] += 1
                    else:
                        self._violate("two active", f"{event} while {service} runs on {host.name}")

    def on_fence_start(self, host: Host, node: NodeName) -> None:
        """Check that `host` still needs the fence when the device starts to power off `node`."""
        assert host.agent is not None
        job = host.agent.engine.controller.fencing.jobs.get(node)
        if job is None or not job.wanted:
            self._violate("fence", f"{host.name} fences {node} although that is no longer needed")

    def _check_race(self, host: Host, node: NodeName) -> None:
        """Check that a node does not begin to fence another while a peer reports that it is doing
        so.

        Retries are not checked.
        """
        assert host.agent is not None
        engine = host.agent.engine
        job = engine.controller.fencing.jobs.get(node)
        if job is None or job.failures:
            return
        for heartbeat in engine.view.detector.reachable_heartbeats(host.clock.now()):
            if not heartbeat.expired and any(
                report.node == node and not report.confirmed for report in heartbeat.fences
            ):
                self._violate(
                    "fence race",
                    f"{host.name} starts to fence {node} while {heartbeat.sender} is fencing it",
                )

    def _check_mutual_fencing(self, host: Host, node: NodeName) -> None:
        """Check that two nodes do not fence each other, which would leave both powered off.

        This is allowed if operators requested both fences, or if the other agent is frozen.
        """
        other = self._world.hosts[node].agent
        job = (
            other.engine.controller.fencing.jobs.get(host.name)
            if other is not None and other.is_running and other.engine is not None
            else None
        )
        requested = self._world.has_request
        if (
            job is not None
            and job.level
            and not (requested("fence", node) and requested("fence", host.name))
        ):
            self._violate("mutual fencing", f"{host.name} and {node} are fencing each other")

    def on_commit(self, commit: Commit) -> None:
        """Check a committed change of group assignments or of the leader, and track membership
        changes.
        """
        for path, stored in commit.changed:
            if isinstance(stored.record, Plan):
                self._check_plan(stored.record)
            elif path == LEADER and isinstance(stored.record, Leader):
                if commit.by in self._world.hosts:
                    self._check_leader(stored.record)
                else:  # A prediction installs the real cluster's leader without an election.
                    self._leader = stored.record
            elif isinstance(stored.record, MemberRecord):
                node, lease_id = path.partition("/")[2], stored.record.lease_id
                before = self._lease_ids.get(node, (NO_LEASE_ID, NO_LEASE_ID, 0))[0]
                if lease_id != before:
                    self._lease_ids[node] = lease_id, before, self._world.now

    def _check_plan(self, plan: Plan) -> None:
        before, self._plan = self._plan, plan
        self.services.planned(plan)
        witnesses = [node.name for node in self._world.spec.nodes if node.witness]
        for name, group in plan.groups.items():
            former = before.groups.get(name, UNPLANNED) if before is not None else UNPLANNED
            if former.maintenance is Maintenance.ON and group.maintenance is not Maintenance.ON:
                self.check_manual_instances(name, f"the maintenance of {name} ends")
            for grant in group.grants:
                if (
                    grant.epoch > former.max_epoch
                    and group.stop
                    and former.maintenance is Maintenance.OFF
                ):
                    self._violate("stop order", f"the stopped {name} is granted to {grant.node}")
                if grant.epoch > former.max_epoch and (
                    grant.node in plan.standby or grant.node in witnesses
                ):
                    self._violate(
                        "misplaced",
                        f"{name} is granted to {grant.node}, which is in standby or a witness",
                    )

    def _check_leader(self, leader: Leader) -> None:
        before, self._leader = self._leader, leader
        if (
            before is not None
            and before.node
            and leader.node not in ("", before.node)
            and (
                (leader.node, leader.term) not in self._justified and not self._may_replace(before)
            )
        ):
            self._violate(
                "leader replaced", f"{leader.node} replaces leader {before.node} without cause"
            )

    def _may_replace(self, leader: Leader) -> bool:
        """Return whether another node may take over from this leader, for example because the
        leader has left, cannot use ZooKeeper or is considered failed (protocol rule 15).
        """
        tree = self._world.ensemble.tree
        member = tree.get(member_path(leader.node), MISSING).record
        if (
            not isinstance(member, MemberRecord)
            or member.incarnation != leader.incarnation
            or (member.state in (MemberState.DEAD, MemberState.LEFT))
        ):
            return True
        if (
            self._world.now - self._zk_unusable_at.get(leader.node, -PROPAGATION_MAX)
            < PROPAGATION_MAX
        ):
            return True
        voters = self._plan.voters.names if self._plan is not None else self._world.spec.voters
        against = [
            name
            for name in voters
            if name != leader.node
            and (self._suspects(name, leader.node, member.lease_id) or self._is_gone(name))
        ]
        return len(against) >= len(voters) - len(voters) // 2

    def _suspects(self, voter: NodeName, node: NodeName, lease_id: LeaseId) -> bool:
        """Return whether the voter has declared the node failed in the given lease period.

        The node's previous lease period also counts if it ended only recently.
        """
        _, before, ended_at = self._lease_ids.get(node, (lease_id, lease_id, 0))
        recent = before if self._world.now - ended_at < PROPAGATION_MAX else lease_id
        return self._suspicions_by.get(voter, {}).get(node, NO_LEASE_ID) >= min(recent, lease_id)

    def _is_gone(self, node: NodeName) -> bool:
        """Return whether a voter is down or has just restarted, and so counts as a vote against the
        leader.

        After a restart, other nodes may not yet have read the voter's new membership record.
        """
        member = self._world.ensemble.tree.get(member_path(node), MISSING).record
        agent = self._world.hosts[node].agent
        lease_id, before, ended_at = self._lease_ids.get(node, (NO_LEASE_ID, NO_LEASE_ID, 0))
        restarted_at = ended_at if lease_id.incarnation != before.incarnation else 0
        if (
            agent is None
            or self._world.now - max(agent.started_at, restarted_at) < 2 * PROPAGATION_MAX
        ):
            return True
        return not isinstance(member, MemberRecord) or member.state in (
            MemberState.DEAD,
            MemberState.LEFT,
        )

    def _is_maintained(self, group: GroupName) -> bool:
        planned = self._plan.groups.get(group) if self._plan is not None else None
        return planned is not None and planned.maintenance is Maintenance.ON


def _has_failed_stop(host: Host) -> bool:
    """Return whether the node reports a failed stop, which is a reason to fence it."""
    engine = host.agent.engine if host.agent is not None else None
    return engine is not None and any(
        managed.local.stop_failure or managed.local.stray_services()
        for managed in engine.controller.groups.values()
    )


def _awaits_fencing(fencer: Host, node: NodeName) -> bool:
    """Return whether the fencer knows of an unclean grant from an earlier boot of the node."""
    assert fencer.agent is not None
    view = fencer.agent.engine.view
    return any(
        grant.node == node and view.is_replaced(grant)
        for group in view.planned.values()
        for grant in group.unclean
    )


def _is_grant_valid(host: Host, grant: Grant) -> bool:
    engine = host.agent.engine if host.agent is not None else None
    return (
        engine is not None
        and host.powered
        and not host.paused
        and (engine.incarnation, engine.lease_manager.generation)
        == (grant.incarnation, grant.generation)
        and host.resumed_at < host.world.now - SECOND
    )
