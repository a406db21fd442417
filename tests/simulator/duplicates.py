"""The fault `duplicate`: a second machine starts under the name of a node (rule 26).

The duplicate receives the node's heartbeats and reaches all peers and ZooKeeper, whatever faults
affect the original. If it is admitted, it loses power moments later. Its member record and its
heartbeats have then had their effect, and all other checks can keep treating the original as the
node.
"""

from hamgr.model.effects import Write
from hamgr.model.records import Leader, MemberRecord, member_path
from hamgr.model.types import (
    MILLISECOND,
    NEVER,
    Duration,
    Epoch,
    GroupName,
    Instant,
    Maintenance,
    MemberState,
    NodeName,
)
from tests.simulator.checks.invariants import InvariantChecker
from tests.simulator.fault_context import FaultContext, Undo
from tests.simulator.hosts.environment import HostObserver
from tests.simulator.hosts.host import Host
from tests.simulator.scenario import Fault

POLL_INTERVAL: Duration = 20 * MILLISECOND
MEMBER_FOR: Duration = 40 * MILLISECOND
"""How long a duplicate lives after it has overwritten the member record."""


def start_duplicate(
    context: FaultContext, fault: Fault, target: NodeName, peer: NodeName
) -> Undo | None:
    """Start a duplicate of the target node.

    Its disk is a current copy (`fault.amount` 0), an old backup (1), or empty (2). With 3, the
    disk is a current copy, and the hardware ID is copied too.
    """
    world = context.world
    if target in world.network.duplicates:
        return None
    original = world.hosts[target]
    host = Host(world, target, machine=f"{target}'")
    host.hardware_id = host.boot_id = f"d{world.now // MILLISECOND}"
    host.installed, host.version = original.installed, original.version
    if fault.amount == 3:
        host.hardware_id = original.hardware_id
    if fault.amount != 2:
        host.disk.incarnation = max(0, original.disk.incarnation - int(fault.amount == 1))
        host.disk.facts, host.disk.document = original.disk.facts, original.disk.document
    duplicate = Duplicate(context, host)
    host.own_observer = duplicate
    world.duplicates[host.machine] = host
    world.network.duplicates[target] = host.machine
    host.start_agent()
    duplicate.poll()
    return duplicate.remove


class Duplicate(HostObserver):
    """Watches one duplicate machine."""

    def __init__(self, context: FaultContext, host: Host) -> None:
        self._world = context.world
        assert isinstance(context.world.observer, InvariantChecker)
        self._checker = context.world.observer
        self._host = host
        self._claimed_at: Instant = NEVER
        self._joined_at: Instant = NEVER

    def remove(self) -> None:
        """Power the duplicate off for good."""
        world, host = self._world, self._host
        if not host.powered:
            return
        host.crash()
        del world.duplicates[host.machine], world.network.duplicates[host.name]
        original = world.hosts[host.name]
        if original.was_refused:  # The duplicate had taken its name, so an operator restarts it.
            original.start_agent()

    def poll(self) -> None:
        """Remove the duplicate once it has joined, or if it is about to leave the protocol's scope.

        Nothing can refuse a claim if no node that knows the original to be running can use
        ZooKeeper. An operator who ends maintenance must know which machine ran the group.
        """
        world, host = self._world, self._host
        if not host.powered:
            return
        record = self._record()
        if record is not None and record.boot == host.boot_id:
            self._joined_at = min(self._joined_at, world.now)
        is_claiming = record is not None and host.boot_id in record.claim
        self._claimed_at = min(self._claimed_at, world.now) if is_claiming else NEVER
        is_overdue = world.now - self._claimed_at > world.spec.timing.lease_ttl * 9 // 10
        if is_overdue and self._checker.has_valid_lease(host.name):
            self._checker.on_claim_unanswered(host.name)
            self.remove()
        elif world.now - self._joined_at >= MEMBER_FOR or self._is_any_group_in_maintenance():
            self.remove()
        else:
            world.scheduler.after(POLL_INTERVAL, self.poll)

    def _record(self) -> MemberRecord | None:
        stored = self._world.ensemble.tree.get(member_path(self._host.name))
        return stored.record if stored and isinstance(stored.record, MemberRecord) else None

    def _is_any_group_in_maintenance(self) -> bool:
        plan = self._world.plan()
        return bool(self._world.hosts[self._host.name].disk.maintenance) or (
            plan is not None
            and any(group.maintenance is not Maintenance.OFF for group in plan.groups.values())
        )

    def on_write(self, node: NodeName, write: Write) -> None:
        """Check that the duplicate does not overwrite the record of a node with a lease."""
        before = self._record()
        for op in write.ops:
            if isinstance(op.record, Leader):
                self._checker.on_write(node, Write(write=-1, ops=(op,)))
            elif isinstance(op.record, MemberRecord) and op.record.boot == self._host.boot_id:
                self._checker.on_replaced(
                    node,
                    is_live=before is not None
                    and before.boot != self._host.boot_id
                    and before.state in (MemberState.ONLINE, MemberState.ZK_LEASE)
                    and op.version == self._world.ensemble.tree[op.path].version,
                )

    def on_start(self, node: NodeName, group: GroupName, epoch: Epoch) -> None:
        """Check that the group runs on no other machine."""
        self._checker.on_duplicate_start(node, group)
