"""Availability checks that apply while faults are being injected.

A node is healthy while no fault affects it. If a majority of voters and ZooKeeper have been healthy
for long enough, every group that a healthy node can run must be served. A group must not leave a
healthy node in a healthy majority unless an operator asked for it.
"""

from collections.abc import Callable

from hamgr.model.types import (
    MILLISECOND,
    NEVER,
    SECOND,
    Duration,
    GroupName,
    Instant,
    Maintenance,
    NodeName,
)
from hamgr.placement.constraints import may_be_moved
from tests.simulator.checks.service_safety import broken_replica, may_block
from tests.simulator.cluster import ScenarioCluster
from tests.simulator.scenario import Fault

HEALTHY_AFTER: Duration = 6 * SECOND
"""The time a node needs after a fault to rejoin, refute suspicions and finish its warm-up."""
SERVED_WITHIN: Duration = 7 * SECOND
"""The longest downtime allowed once a majority is healthy.

It covers a node without ZooKeeper ending its generation (ten failure timeouts), the expiry of a
ZooKeeper lease (2.2 s), and nodes refuting stale suspicions one after another.
"""
POLL_INTERVAL: Duration = 500 * MILLISECOND
INELIGIBLE_FOR: Duration = 3 * SECOND
"""The shortest time for which a refused address operation must make a node ineligible."""
OPERATOR_ACTIONS = (
    "switchover",
    "standby",
    "resume",
    "maintenance_on",
    "maintenance_off",
    "clear",
    "drain",
    "stop_group",
    "voters",
    "times",
    "configure",
    "remove_node",
    "upgrade",
)
HARMLESS = (
    "bind_roles",
    "clear",
    "disk_full",
    "fence_fails",
    "fence_hangs",
    "fence_false_success",
    "fence_false_failure",
    "duplicated",
    "duplicate",
)
"""Faults that cannot cause a failover by themselves. Devices affect only fenced groups."""


class AvailabilityChecker:
    """Checks that groups stay available as far as the injected faults allow."""

    def __init__(self, world: ScenarioCluster, violate: Callable[[str, str], None]) -> None:
        self.needless_failovers = 0
        """The number of failovers away from a healthy node."""
        self.faults_ended = False
        """Set when the convergence checks take over."""
        self._violate = violate
        self._world = world
        self._count = 0
        self._active_faults: dict[int, tuple[NodeName, ...]] = {}
        self._affected_at: dict[NodeName, Instant] = dict.fromkeys(world.hosts, 0)
        self._requested_at: Instant = -HEALTHY_AFTER * 10
        self._healthy_since: Instant = NEVER
        """The time since which a majority and ZooKeeper have been healthy, or NEVER."""
        self._down_since: dict[GroupName, Instant] = {}
        self._holders: dict[GroupName, NodeName] = {}
        self._stopped_at: dict[GroupName, Instant] = {}
        self._wrongly_eligible: set[tuple[NodeName, GroupName]] = set()

    def on_fault_start(self, fault: Fault, target: NodeName, peer: NodeName) -> int:
        """Record the start of a fault. Return the number to pass to `on_fault_end`."""
        self._count += 1
        if fault.kind in OPERATOR_ACTIONS:
            self._requested_at = self._world.now
        if fault.kind in HARMLESS:
            return self._count
        named = tuple(name for name in (target, peer) if name)
        is_local = named and not fault.kind.startswith("zk_") and fault.kind != "partition"
        affected = named if is_local else tuple(self._world.hosts)
        with_server = fault.kind in ("crash", "new_hardware", "pause", "pause_jump") and (
            self._world.scenario.ensemble_inside
        )
        self._mark_affected(tuple(self._world.hosts) if with_server else affected)
        self._active_faults[self._count] = affected
        if fault.kind == "crash" and not self._is_majority(self._healthy_nodes(0)):
            self._healthy_since = NEVER  # The power may return before the next poll.
        return self._count

    def on_fault_end(self, number: int) -> None:
        """Record that a fault has been undone, or was instantaneous."""
        self._mark_affected(self._active_faults.pop(number, ()))

    def poll(self) -> None:
        """Check that no group has been down for too long, and schedule the next check."""
        world = self._world
        world.scheduler.after(POLL_INTERVAL, self.poll)
        self._check_eligibility()
        for name, host in world.hosts.items():
            engine = host.agent.engine if host.agent is not None else None
            if host.was_refused or (engine is not None and engine.admission.wait_reason):
                self._mark_affected((name,))  # A rebooted node has yet to join (rule 26.3).
        healthy = self._healthy_nodes(0)
        if not self._is_majority(healthy) or world.ensemble.leader is None:
            self._healthy_since = NEVER
            return
        self._healthy_since = min(self._healthy_since, world.now)
        if self.faults_ended or world.now - self._requested_at <= HEALTHY_AFTER:
            return
        for group in [spec.name for spec in world.spec.groups]:
            if not self._must_be_served(group, healthy):
                self._down_since.pop(group, None)
                continue
            since = max(
                self._down_since.setdefault(group, world.now),
                self._healthy_since,
                self._requested_at + HEALTHY_AFTER,
            )
            if world.now - since > SERVED_WITHIN:
                self._violate(
                    "downtime", f"{group} is not served although {', '.join(healthy)} are healthy"
                )

    def fenced(self, node: NodeName) -> None:
        """Record that a fence device has powered off a node."""
        self._mark_affected((node,))

    def replaced(self) -> None:
        """Record that a duplicate joins. It may become leader or holder before it loses power."""
        self._mark_affected(tuple(self._world.hosts))

    def is_fault_free(self) -> bool:
        """Return whether no fault has affected any node for a long time."""
        return len(self._healthy_nodes(HEALTHY_AFTER)) == len(self._world.hosts) and (
            self._world.now - self._requested_at > HEALTHY_AFTER
        )

    def stopped(self, group: GroupName) -> None:
        """Record that a group has stopped on a node."""
        self._stopped_at[group] = self._world.now

    def started(self, group: GroupName, node: NodeName) -> None:
        """Record that a node starts a group, and count a needless failover if its last node was
        healthy.
        """
        before = self._holders.get(group, "")
        self._holders[group] = node
        world, spec = self._world, self._world.spec.group(group)
        if spec is None or may_be_moved(world.spec, spec):
            return
        if before in ("", node) or world.now - self._requested_at < 6 * HEALTHY_AFTER:
            return
        # Fencing can delay the start, so consider health since the previous holder stopped.
        healthy = self._healthy_nodes(
            HEALTHY_AFTER + world.now - self._stopped_at.get(group, world.now)
        )
        # A group that stopped for lack of a majority or of ZooKeeper restarts within SERVED_WITHIN.
        if (
            before in healthy
            and self._is_majority(healthy)
            and (world.now - self._healthy_since > SERVED_WITHIN)
        ):
            self.needless_failovers += 1
            world.note("", f"NEEDLESS failover of {group} from {before}")

    def _check_eligibility(self) -> None:
        """Check that a node that cannot serve a VIP says so by the next poll (rule 12.4)."""
        found = set()
        for host in self._world.hosts.values():
            agent = host.agent
            if agent is None or agent.engine is None or not agent.is_running or host.paused:
                continue
            for name, group in agent.engine.controller.groups.items():
                refused_at = agent.refused_at(name)
                refused = refused_at is not None and self._world.now - refused_at < INELIGIBLE_FOR
                is_unable = refused or not host.kernel.has_carrier
                if is_unable and group.eligibility.condition_failure is None:
                    found.add((host.name, name))
        for node, name in sorted(found & self._wrongly_eligible):
            self._violate("eligibility", f"{node} is eligible for {name} but cannot add its VIPs")
        self._wrongly_eligible = found

    def _must_be_served(self, name: GroupName, healthy: list[NodeName]) -> bool:
        world, plan = self._world, self._world.plan()
        spec = world.spec.group(name)
        if (
            plan is None
            or spec is None
            or spec.fencing_required
            or spec.clone
            or world.awaiting_confirmation(name)
            or (may_be_moved(world.spec, spec) or spec.start_after or may_block(spec))
        ):
            return False
        planned = plan.groups.get(name)
        strays = planned.strays if planned is not None else ()
        if any(world.hosts[node].services.failure_rates.stop_fails for node in strays):
            return False  # Rule 31.5 forbids a start until that stop succeeds.
        managed = planned is None or (planned.maintenance is Maintenance.OFF and not planned.stop)
        candidates = [
            node
            for node in spec.nodes
            if node in healthy
            and node not in plan.standby
            and not broken_replica(world.hosts[node], spec)
        ]
        return (
            managed
            and bool(candidates)
            and not any(host.serving(name) for host in world.hosts.values())
        )

    def _healthy_nodes(self, for_at_least: Duration) -> list[NodeName]:
        affected = {name for names in self._active_faults.values() for name in names}
        return [
            name
            for name, host in self._world.hosts.items()
            if name not in affected
            and host.powered
            and not host.paused
            and self._world.now - self._affected_at[name] >= for_at_least
        ]

    def _is_majority(self, names: list[NodeName]) -> bool:
        plan = self._world.plan()
        voters = plan.voters.names if plan is not None else self._world.spec.voters
        return 2 * sum(name in names for name in voters) > len(voters)

    def _mark_affected(self, names: tuple[NodeName, ...]) -> None:
        for name in names:
            self._affected_at[name] = self._world.now
