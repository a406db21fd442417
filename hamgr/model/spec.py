"""The parts of the configuration that the engine needs. Durations are in nanoseconds."""

from functools import cached_property

from msgspec import Struct

from hamgr.model.timing import Timing
from hamgr.model.types import (
    SECOND,
    DeviceName,
    Duration,
    GroupName,
    NodeName,
    OnFailure,
    ServiceName,
)


class NodeSpec(Struct, frozen=True, kw_only=True):
    """A cluster node. A witness votes and may be leader, but runs no groups."""

    name: NodeName
    voter: bool = True
    witness: bool = False
    standby_after_fencing: bool = False
    """After a fence, the node stays in standby until an operator resumes it."""
    attributes: dict[str, str] = {}
    """The configured node attributes. Values set at run time override them."""


class ServiceSpec(Struct, frozen=True, kw_only=True):
    """A service of a group, described independently of its driver."""

    name: ServiceName
    actions: tuple[str, ...] = ("promote", "demote")
    """The actions among start, promote, demote and stop that the driver implements. The others
    succeed immediately. `start` requires `stop`, and `promote` requires `demote`.
    """
    promotable: bool = False
    """The service runs as a replica on all the group's nodes, and is promoted on the active one."""
    self_electing: bool = False
    """The service is a database that elects its primaries itself (rule 30)."""
    elects_on_request: bool = False
    """That database gets a primary only when a holder asks for the role (rule 30.10)."""
    has_status: bool = False
    """The driver can report whether the service is stopped."""
    start_timeout: Duration = 30 * SECOND
    stop_timeout: Duration = 30 * SECOND
    promote_timeout: Duration = 30 * SECOND
    demote_timeout: Duration = 30 * SECOND
    prepare_timeout: Duration = 0
    """The limit of the preparation for a planned handover, or 0 if there is none (rule 33)."""
    monitor_interval: Duration = 0
    """The time between monitors. 0 disables monitoring."""
    monitor_timeout: Duration = 5 * SECOND
    monitor_fall: int = 1
    """The number of consecutive failed monitors at which the service has failed."""
    monitor_fall_on_timeout: int = 2
    """The same number if the latest monitor timed out. The higher of the two applies."""
    max_restarts: int = 3
    """The number of failures within `restart_window` that are recovered by a local restart."""
    restart_primary: bool = False
    """`max_restarts` also applies to a failed primary, which is otherwise replaced at once."""
    restart_window: Duration = 60 * SECOND
    on_failure: OnFailure = OnFailure.MOVE
    """The response to a failure beyond `max_restarts`."""
    after_vips: bool = False
    """The service starts after the group's VIPs have been added (rule 11.5)."""
    tolerates_overlap: bool = False
    """A former instance can do no harm, so its share of `stop_within` is 0 (rule 14.6)."""
    suspendable: bool = False
    """The driver can keep a primary running without serving, and resume it (rule 32)."""

    def timeout(self, action: str) -> Duration:
        """Return the timeout of an action. A probe uses `monitor_timeout`."""
        return {
            "start": self.start_timeout,
            "stop": self.stop_timeout,
            "promote": self.promote_timeout,
            "demote": self.demote_timeout,
            "monitor": self.monitor_timeout,
            "probe": self.monitor_timeout,
        }[action]


class DeviceSpec(Struct, frozen=True, kw_only=True):
    """A fence device, which powers nodes off or isolates them from shared resources."""

    name: DeviceName
    nodes: tuple[NodeName, ...]
    """The nodes that the device can fence."""
    level: int = 1
    """Levels are tried in order from 1, until all devices of one level succeed (rule 13.11)."""
    timeout: Duration = 60 * SECOND
    """The timeout of each action."""
    retries: int = 1
    """How often a failed action is repeated before the device counts as failed."""
    delay: Duration = 0
    """The wait before fencing, which lets the other node win a fence race."""
    delay_max: Duration = 0
    """The upper limit of a random wait that is added to `delay`."""
    has_status: bool = True
    """The device implements `status`, which is used to verify `off`."""
    reboot: bool = True
    """The device powers a node on again after fencing it."""


MANDATORY = 1_000_000
"""The score that makes a constraint mandatory. It equals Pacemaker's INFINITY."""
FORBIDDEN = -MANDATORY
"""The `prefer` score that bans a group from a node."""


class ConstraintSpec(Struct, frozen=True):
    """A colocation or anti-colocation with another group."""

    group: GroupName
    score: int = MANDATORY
    """The positive weight of the constraint. At MANDATORY, the group stops rather than violate it.
    """

    @property
    def mandatory(self) -> bool:
        """Whether the constraint must never be violated."""
        return self.score >= MANDATORY


class CheckSpec(Struct, frozen=True, kw_only=True):
    """A health check that a group tracks on each of its nodes (rule 12.14)."""

    name: str
    skew: Duration
    """The longest time between the moments at which two nodes notice the same change."""
    rise_time: Duration = 0
    """The longest time for which the check counts as failed after its target has recovered."""
    weight: int = 0
    """If not 0, the check changes the node's score instead of its eligibility."""
    tests_network: bool = False
    """The check's target is another host, so a node that fails it remains a last resort."""


class GroupSpec(Struct, frozen=True, kw_only=True):
    """Services and VIPs that move together. The services start in order."""

    name: GroupName
    nodes: tuple[NodeName, ...]
    """The nodes that may run the group, in order of preference."""
    services: tuple[ServiceSpec, ...] = ()
    clone: bool = False
    """The group runs on all its nodes, without grants and without VIPs."""
    has_addresses: bool = True
    rings: tuple[int, ...] = ()
    """The rings, from 0, that share a subnet with a VIP. Empty if there is only one ring."""
    stop_within: Duration = 0
    """The time after lease expiry by which the group is certainly down (rule 14.1)."""
    fencing_required: bool = False
    """A holder that has not released its grant must be fenced before a takeover (rule 13.1)."""
    node_attributes: dict[str, str] = {}
    """Rules that a node's attributes must satisfy, for example {"pingd": ">= 100"}."""
    dampen: Duration = 5 * SECOND
    """How long a change of a node attribute must last before it can move the group."""
    checks: tuple[CheckSpec, ...] = ()
    prefer: dict[NodeName, int] = {}
    """The score of each node, by default 0. FORBIDDEN or less bans the group from the node."""
    stickiness: int = 0
    """The score added to the node on which the group currently runs."""
    failback: Duration | None = None
    """How long a better node must be eligible before a healthy group moves there. None disables
    such moves.
    """
    priority: int = 0
    """Groups with a higher priority are placed first when constraints conflict."""
    colocate_with: tuple[ConstraintSpec, ...] = ()
    """The groups on whose node this group runs."""
    anti_colocate_with: tuple[ConstraintSpec, ...] = ()
    """The groups with which this group does not share a node."""
    start_after: tuple[GroupName, ...] = ()
    """The groups that must be up on some node before this group starts."""
    quiesce_timeout: Duration = 0
    """The limit for holding back the clients before a handover, or 0 if nothing can (rule 33.7)."""

    def may_suspend(self, service: ServiceSpec) -> bool:
        """Return whether a primary may be suspended when the lease expires (rule 32.1)."""
        return service.suspendable and service.tolerates_overlap and not self.fencing_required

    @property
    def prepare_timeout(self) -> Duration:
        """The longest preparation for a planned handover, or 0 if the group needs none."""
        if self.clone:
            return 0
        return sum([service.prepare_timeout for service in self.services]) + self.quiesce_timeout

    def needs_confirmed_stop(self, service: ServiceSpec) -> bool:
        """Return whether an unknown state of a service keeps other nodes waiting (rule 31.2)."""
        if self.clone or not service.actions:
            return False
        return self.fencing_required or (self.stop_within > 0 and not service.tolerates_overlap)


DENSE_NODES_MAX = 7
"""The size up to which all nodes of a cluster exchange heartbeats (rule 1.3)."""


class ClusterSpec(Struct, frozen=True, kw_only=True, dict=True):
    """The cluster configuration, as far as the engine's decisions depend on it."""

    name: str
    nodes: tuple[NodeSpec, ...]
    groups: tuple[GroupSpec, ...] = ()
    devices: tuple[DeviceSpec, ...] = ()
    priority_delay: Duration = 0
    """With two voters, the advantage in time for the node with higher-priority groups (rule 5.4).
    """
    fences_per_hour: int = 3
    """The hourly limit of automatic fences per node, which prevents fencing loops (rule 13.23)."""
    timing: Timing = Timing()
    servers: tuple[NodeName, ...] = ()
    """For each ZooKeeper server, the node that hosts it, or "" for a machine outside the cluster.
    """

    @cached_property
    def prepare_timeout(self) -> Duration:
        """The greatest `prepare_timeout` of any group."""
        return max((group.prepare_timeout for group in self.groups), default=0)

    @property
    def voters(self) -> tuple[NodeName, ...]:
        """The initial voters, in configuration order."""
        return tuple(node.name for node in self.nodes if node.voter)

    @property
    def is_sparse(self) -> bool:
        """Whether the cluster is too large for heartbeats between all non-voters (rule 1.3)."""
        return len(self.nodes) > DENSE_NODES_MAX

    @property
    def has_one_node(self) -> bool:
        """Whether the cluster is a single machine, so that nothing can fail over."""
        return len(self.nodes) == 1

    @cached_property
    def vip_rings(self) -> int:
        """The rings of all groups as a bit mask, in which bit 0 is the first ring."""
        return sum({1 << ring for group in self.groups for ring in group.rings})

    @cached_property
    def self_electing_groups(self) -> tuple[GroupSpec, ...]:
        """The groups that follow the primary of a self-electing service."""
        return tuple(
            group
            for group in self.groups
            if not group.clone and any(each.self_electing for each in group.services)
        )

    def group(self, name: GroupName) -> GroupSpec | None:
        """Return the group with this name, or None."""
        return self._groups.get(name)

    def node(self, name: NodeName) -> NodeSpec | None:
        """Return the node with this name, or None."""
        return self._nodes.get(name)

    @cached_property
    def _groups(self) -> dict[GroupName, GroupSpec]:
        return {group.name: group for group in self.groups}

    @cached_property
    def _nodes(self) -> dict[NodeName, NodeSpec]:
        return {node.name: node for node in self.nodes}

    def moving_with(self, group: GroupName) -> list[GroupName]:
        """Return a group, and then those that mandatory colocations make move with it."""
        names = [group]
        for name in names:
            spec = self.group(name)
            targets = self.colocation_targets(spec) if spec is not None else ()
            linked = [each.name for each in targets if not each.clone]
            linked += self.dependents.get(name, ())
            names += [each for each in linked if each not in names]
        return names

    def colocation_targets(self, group: GroupSpec) -> list[GroupSpec]:
        """Return the groups with which a group has a mandatory colocation."""
        return [
            self._groups[constraint.group]
            for constraint in group.colocate_with
            if constraint.mandatory and constraint.group in self._groups
        ]

    def is_dependent(self, group: GroupSpec) -> bool:
        """Return whether a group must be colocated with another, non-clone group, and so never
        moves alone.
        """
        return any([not target.clone for target in self.colocation_targets(group)])

    def has_mandatory_constraint(self, name: GroupName) -> bool:
        """Return whether a mandatory constraint links a group to another, in either direction.

        A group's own colocation with a clone does not count.
        """
        return (
            name in self.anti_colocated
            or name in self.dependents
            or (name in self._groups and self.is_dependent(self._groups[name]))
        )

    @cached_property
    def dependents(self) -> dict[GroupName, list[GroupName]]:
        """For each group, the groups that have a mandatory colocation with it."""
        dependents: dict[GroupName, list[GroupName]] = {}
        for group in self.groups:
            for target in self.colocation_targets(group):
                dependents.setdefault(target.name, []).append(group.name)
        return dependents

    def colocated(self, group: GroupSpec) -> list[GroupName]:
        """Return the non-clone groups linked to a group by a mandatory colocation, either way."""
        names = (
            *[target.name for target in self.colocation_targets(group)],
            *self.dependents.get(group.name, ()),
        )
        return [name for name in names if not self._groups[name].clone]

    def colocation_set(self, name: GroupName) -> list[GroupSpec]:
        """Return a group and all that must share its node. A clone connects no other groups."""
        names = [name]
        specs = []
        for each in names:
            if (spec := self.group(each)) is not None:
                specs.append(spec)
                if not spec.clone:
                    names.extend(sorted(set(self.colocated(spec)).difference(names)))
        return specs

    @cached_property
    def anti_colocated(self) -> dict[GroupName, tuple[GroupName, ...]]:
        """For each group, the groups linked to it by a mandatory anti-colocation, either way."""
        linked: dict[GroupName, dict[GroupName, None]] = {}
        for group in self.groups:
            for other in (
                constraint.group for constraint in group.anti_colocate_with if constraint.mandatory
            ):
                linked.setdefault(group.name, {})[other] = None
                linked.setdefault(other, {})[group.name] = None
        return {name: tuple(others) for name, others in linked.items()}


# The configuration schema reads its defaults from these instances, so that each default is declared
# only once, on the spec's field.
CLUSTER_DEFAULTS = ClusterSpec(name="", nodes=())
NODE_DEFAULTS = NodeSpec(name="")
GROUP_DEFAULTS = GroupSpec(name="", nodes=())
SERVICE_DEFAULTS = ServiceSpec(name="")
DEVICE_DEFAULTS = DeviceSpec(name="", nodes=())
