"""Effects: the actions that the engine asks the agent to perform, in the order returned."""

from msgspec import Struct

from hamgr.model.heartbeat import Heartbeat
from hamgr.model.reasons import Reason
from hamgr.model.records import Record
from hamgr.model.types import (
    DeviceAction,
    DeviceName,
    Duration,
    Epoch,
    GroupName,
    Instant,
    NodeName,
    OpKind,
    ProbeMode,
    ServiceAction,
    ServiceName,
)


class SendHeartbeat(Struct, frozen=True, kw_only=True):
    """Send a heartbeat to a peer on every heartbeat network (ring). A reply uses only one."""

    to: NodeName
    heartbeat: Heartbeat


class Op(Struct, frozen=True, kw_only=True):
    """An operation in a ZooKeeper transaction."""

    kind: OpKind
    path: str
    version: int = -1
    """The version that the record must have. A `create` operation ignores it."""
    record: Record | None = None


class Write(Struct, frozen=True, kw_only=True):
    """Run an atomic ZooKeeper transaction. The result arrives as `WriteAnswered`."""

    write: int
    ops: tuple[Op, ...]


class Read(Struct, frozen=True, kw_only=True):
    """Read ZooKeeper records again without waiting for a watch. Each result arrives as
    `RecordRead`.
    """

    paths: tuple[str, ...]
    """The paths to read. An empty tuple means all records."""


class SaveClusterState(Struct, frozen=True, kw_only=True):
    """Store the cluster ID and the revision of the plan on disk.

    The next agent start uses them to detect lost or outdated ZooKeeper data (protocol rule 25.1).
    """

    cluster_id: str
    revision: int


class SaveMaintenance(Struct, frozen=True, kw_only=True):
    """Store a group's maintenance state on disk. `MaintenanceSaved` confirms the write."""

    group: GroupName
    epoch: Epoch
    on: bool


class SetDeadline(Struct, frozen=True, kw_only=True):
    """Tell the deadman, the process that removes VIPs on lease expiry, when this node's lease ends.

    If `confirm` is set, a `DeadlineSet` event confirms that the deadman has the new deadline.
    """

    deadline: Instant
    serial: int
    confirm: bool = False


class ArmDeadman(Struct, frozen=True, kw_only=True):
    """Make the deadman, a separate process, remove the group's VIPs if the lease expires."""

    group: GroupName


class DisarmDeadman(Struct, frozen=True, kw_only=True):
    """Tell the deadman process not to remove the group's VIPs when this node's lease expires.

    This is done when the group has stopped or is in maintenance.
    """

    group: GroupName


class AddAddresses(Struct, frozen=True, kw_only=True):
    """Add the group's VIPs and announce them. The result arrives as `AddressesAdded`."""

    group: GroupName
    epoch: Epoch
    probe: ProbeMode = ProbeMode.BEFORE
    """When to probe for an address conflict."""


class RemoveAddresses(Struct, frozen=True, kw_only=True):
    """Remove the group's VIPs, close local TCP connections on them, and verify the removal.

    A VIP that is already absent counts as removed. The result arrives as `AddressesRemoved`.
    """

    group: GroupName
    epoch: Epoch
    keep_connections: bool = False
    """Close the connections only if the VIPs have not returned in time (rule 32.2)."""


class PinAddresses(Struct, frozen=True, kw_only=True):
    """Keep the kernel from expiring the group's VIPs during maintenance (protocol rule 22.2)."""

    group: GroupName


class UnpinAddresses(Struct, frozen=True, kw_only=True):
    """Limit and renew the lifetime of the group's VIPs again when maintenance ends.

    The result arrives as `AddressesAdded`, which reports failure if a VIP is missing.
    """

    group: GroupName
    epoch: Epoch


class RunService(Struct, frozen=True, kw_only=True):
    """Run a service action outside the event loop. The result arrives as `ServiceAnswered`."""

    run: int
    group: GroupName
    service: ServiceName
    action: ServiceAction
    epoch: Epoch
    """The epoch in use, or 0 if the group is not active on this node."""
    timeout: Duration
    active: bool = True
    """For `monitor`: true if the service should be fully up, false if it should be a replica."""
    origin: NodeName = ""
    target: NodeName = ""
    """The node from which the group moves and the node to which it moves, if known."""
    reason: str = ""
    planned: bool = False
    switchover: bool = False
    """For `promote` of a self-electing service: ask the database to make this member primary."""
    suspend: bool = False
    """For `demote`: the driver may hold the primary's clients instead of stopping it (rule 32)."""
    leaving: bool = False
    """For `prepare`: this node will run no replica after the move (standby or shutdown)."""


class CancelService(Struct, frozen=True, kw_only=True):
    """Kill a running service action. It still ends with a failed `ServiceAnswered`."""

    run: int


class NotifyReplicas(Struct, frozen=True, kw_only=True):
    """Notify local replicas of a promotion or demotion on another node (OCF `notify`)."""

    group: GroupName
    node: NodeName
    action: ServiceAction
    """The action that has completed on `node`: promote or demote."""
    epoch: Epoch


class RunDevice(Struct, frozen=True, kw_only=True):
    """Run a fence device action, such as power-off, against a node. `DeviceAnswered` has the
    result.
    """

    run: int
    device: DeviceName
    node: NodeName
    action: DeviceAction
    timeout: Duration
    delay: Duration = 0
    delay_max: Duration = 0
    """The action starts after `delay` plus a random time up to `delay_max`. The timeout excludes
    both.
    """


class CancelDevice(Struct, frozen=True, kw_only=True):
    """Cancel a `RunDevice` that is still delayed or queued behind another action.

    Its `DeviceAnswered` then has `cancelled` set. An action that has started runs to completion.
    """

    run: int


class Log(Struct, frozen=True, kw_only=True):
    """Log a state change and its reason for the operator."""

    reason: Reason
    group: GroupName = ""
    node: NodeName = ""


class BeginNewIncarnation(Struct, frozen=True, kw_only=True):
    """Ask the agent to clean up and rejoin the cluster as if it had restarted, with a new engine.

    The current engine has finished and has no active groups.
    """

    incarnation_above: int
    """The next incarnation must be greater than this."""
    reason: str = ""


class Exit(Struct, frozen=True, kw_only=True):
    """Exit the agent. The clean shutdown is complete, or the agent must not join."""

    is_duplicate: bool = False
    """Another machine runs as this node, so a restart of the agent is pointless (rule 26.4)."""


Effect = (
    SendHeartbeat
    | Write
    | Read
    | SaveClusterState
    | SaveMaintenance
    | SetDeadline
    | ArmDeadman
    | DisarmDeadman
    | AddAddresses
    | RemoveAddresses
    | PinAddresses
    | UnpinAddresses
    | RunService
    | CancelService
    | NotifyReplicas
    | RunDevice
    | CancelDevice
    | Log
    | BeginNewIncarnation
    | Exit
)
