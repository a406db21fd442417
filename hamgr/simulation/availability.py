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
from hamgr.simulation.cluster import SimulatedCluster
from hamgr.simulation.scenario import Fault
from hamgr.simulation.service_safety import broken_replica, may_block

WELL: Duration = 6 * SECOND
"""The time a node needs after a fault to rejoin, refute suspicions and finish its warm-up."""
SERVED_WITHIN: Duration = 7 * SECOND
"""The longest downtime allowed once a majority is healthy.

It covers a node without ZooKeeper ending its generation (ten failure timeouts), the expiry of a
ZooKeeper lease (2.2 s), and nodes refuting stale suspicions one after another.
"""
LOOK: Duration = 500 * MILLISECOND
BY_OPERATORS = (
    "switchover",
    "standby",
    "resume",
    "maintenance_on",
    "maintenance_off",
    "clear",
    "drain",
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
)
"""Faults that cannot cause a failover by themselves. Devices affect only fenced groups."""


class Wellness:
    """Tracks which nodes are affected by faults and checks availability against that."""

    def __init__(self, world: SimulatedCluster, violate: Callable[[str, str], None]) -> None:
        self.unneeded = 0
        """The number of failovers away from a healthy node."""
        self.faults_ended = False
        """Set when the convergence checks take over."""
        self._violate = violate
        self._world = world
        self._count = 0
        self._at_work: dict[int, tuple[NodeName, ...]] = {}
        self._hurt_at: dict[NodeName, Instant] = dict.fromkeys(world.hosts, 0)
        self._asked_at: Instant = -WELL * 10
        self._well_since: Instant = NEVER
        """The time since which a majority and ZooKeeper have been healthy, or NEVER."""
        self._dark_since: dict[GroupName, Instant] = {}
        self._owners: dict[GroupName, NodeName] = {}
        self._stopped_at: dict[GroupName, Instant] = {}

    def begins(self, fault: Fault, target: NodeName, peer: NodeName) -> int:
        """Record the start of a fault. Return the number to pass to `on_fault_end`."""
        self._count += 1
        if fault.kind in BY_OPERATORS:
            self._asked_at = self._world.now
        if fault.kind in HARMLESS:
            return self._count
        named = tuple(name for name in (target, peer) if name)
        alone = named and not fault.kind.startswith("zk_") and fault.kind != "partition"
        hurt = named if alone else tuple(self._world.hosts)
        with_server = fault.kind in ("crash", "pause", "pause_jump") and (
            self._world.scenario.ensemble_inside
        )
        self._hurt(tuple(self._world.hosts) if with_server else hurt)
        self._at_work[self._count] = hurt
        return self._count

    def ends(self, number: int) -> None:
        """Record that a fault has been undone, or was instantaneous."""
        self._hurt(self._at_work.pop(number, ()))

    def poll(self) -> None:
        """Check that no group has been down for too long, and schedule the next check."""
        world = self._world
        world.scheduler.after(LOOK, self.poll)
        well = self._well(0)
        if not self._is_majority(well) or world.ensemble.leader is None:
            self._well_since = NEVER
            return
        self._well_since = min(self._well_since, world.now)
        if self.faults_ended or world.now - self._asked_at <= WELL:
            return
        for group in [spec.name for spec in world.spec.groups]:
            if not self._must_be_served(group, well):
                self._dark_since.pop(group, None)
                continue
            since = max(
                self._dark_since.setdefault(group, world.now),
                self._well_since,
                self._asked_at + WELL,
            )
            if world.now - since > SERVED_WITHIN:
                self._violate(
                    "downtime", f"{group} is not served although {', '.join(well)} are healthy"
                )

    def fenced(self, node: NodeName) -> None:
        """Record that a fence device has powered off a node."""
        self._hurt((node,))

    def stopped(self, group: GroupName) -> None:
        """Record that a group has stopped on a node."""
        self._stopped_at[group] = self._world.now

    def started(self, group: GroupName, node: NodeName) -> None:
        """Record that a group starts under a new epoch, and count the failover if needless."""
        before = self._owners.get(group, "")
        self._owners[group] = node
        world, spec = self._world, self._world.spec.group(group)
        if spec is None or may_be_moved(world.spec, spec):
            return
        if before in ("", node) or world.now - self._asked_at < 6 * WELL:
            return
        # Fencing can delay the start, so consider health since the previous holder stopped.
        well = self._well(WELL + world.now - self._stopped_at.get(group, world.now))
        # A group that stopped for lack of a majority or of ZooKeeper restarts within SERVED_WITHIN.
        if (
            before in well
            and self._is_majority(well)
            and (world.now - self._well_since > SERVED_WITHIN)
        ):
            self.unneeded += 1
            world.note("", f"NEEDLESS failover of {group} from {before}")

    def _must_be_served(self, name: GroupName, well: list[NodeName]) -> bool:
        world, plan = self._world, self._world.plan()
        spec = world.spec.group(name)
        if (
            plan is None
            or spec is None
            or spec.fencing_required
            or spec.clone
            or (may_be_moved(world.spec, spec) or spec.start_after or may_block(spec))
        ):
            return False
        planned = plan.groups.get(name)
        free = planned is None or planned.maintenance is Maintenance.OFF
        able = [
            node
            for node in spec.nodes
            if node in well
            and node not in plan.standby
            and not broken_replica(world.hosts[node], spec)
        ]
        return free and bool(able) and not any(host.serving(name) for host in world.hosts.values())

    def _well(self, for_at_least: Duration) -> list[NodeName]:
        affected = {name for names in self._at_work.values() for name in names}
        return [
            name
            for name, host in self._world.hosts.items()
            if name not in affected
            and host.powered
            and not host.paused
            and self._world.now - self._hurt_at[name] >= for_at_least
        ]

    def _is_majority(self, names: list[NodeName]) -> bool:
        plan = self._world.plan()
        voters = plan.voters.names if plan is not None else self._world.spec.voters
        return 2 * sum(name in names for name in voters) > len(voters)

    def _hurt(self, names: tuple[NodeName, ...]) -> None:
        for name in names:
            self._hurt_at[name] = self._world.now
