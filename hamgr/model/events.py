"""Events: the inputs of the engine, including the results of its effects."""

from typing import Literal

from msgspec import Struct

from hamgr.model.heartbeat import Heartbeat
from hamgr.model.records import Record
from hamgr.model.spec import ClusterSpec
from hamgr.model.types import (
    UNKNOWN_HARDWARE,
    CheckState,
    Duration,
    Epoch,
    GroupName,
    HardwareId,
    Instant,
    ObservedState,
    Outcome,
    Power,
    Rejection,
    ServiceAction,
    ServiceName,
)


class Tick(Struct, frozen=True, kw_only=True):
    """The timer has fired: the time for which `Engine.deadline` asked has been reached."""


class LoopDelayed(Struct, frozen=True, kw_only=True):
    """The agent's event loop ran `lateness` later than scheduled (rule 8.4)."""

    lateness: Duration


class HeartbeatReceived(Struct, frozen=True, kw_only=True):
    """An authenticated heartbeat arrived on a ring (a heartbeat network, numbered from 0)."""

    heartbeat: Heartbeat
    ring: int = 0


class ZooKeeperChanged(Struct, frozen=True, kw_only=True):
    """The ZooKeeper connection came up or went down. This alone does not affect any lease."""

    connected: bool


class RecordRead(Struct, frozen=True, kw_only=True):
    """A ZooKeeper record was read. If it does not exist, `record` is None and `version` is -1."""

    path: str
    record: Record | None
    version: int
    rejected: Rejection | None = None
    """Why the znode's data is unusable (rule 29). `record` is then None, and `version` is the one
    that a repair must replace.
    """
    submitted_at: Instant | None = None
    """For an open request: its time on this node's monotonic clock, if it has one."""


class WriteAnswered(Struct, frozen=True, kw_only=True):
    """The result of a ZooKeeper transaction that was requested with `Write`."""

    write: int
    outcome: Outcome
    versions: tuple[int, ...] = ()
    """On success, the version after each operation, in order. Deletes and checks give -1."""


class DeadlineSet(Struct, frozen=True, kw_only=True):
    """The deadman, the process that removes VIPs on lease expiry, has accepted a new deadline.

    `serial` identifies the `SetDeadline` request.
    """

    serial: int


class AddressesAdded(Struct, frozen=True, kw_only=True):
    """The result of adding a group's VIPs (`AddAddresses`) or resuming their renewal
    (`UnpinAddresses`).

    After a failed `AddAddresses`, none of the group's VIPs is left on this node.
    """

    group: GroupName
    epoch: Epoch
    ok: bool
    reason: str = ""


class AddressesRemoved(Struct, frozen=True, kw_only=True):
    """A `RemoveAddresses` has finished. `ok` means that all VIPs are verified to be absent."""

    group: GroupName
    epoch: Epoch
    ok: bool
    reason: str = ""


class AddressesDisturbed(Struct, frozen=True, kw_only=True):
    """Another program removed a VIP, which was added again, or another host answers for a VIP."""

    group: GroupName
    what: Literal["conflict", "removed"]
    detail: str = ""


class ConditionChanged(Struct, frozen=True, kw_only=True):
    """A local condition for running a group (e.g. link carrier) changed (protocol rule 12.4)."""

    group: GroupName
    ok: bool
    reason: str = ""


class ServiceAnswered(Struct, frozen=True, kw_only=True):
    """The result of a service action, such as a start or monitor, requested with `RunService`."""

    run: int
    group: GroupName
    service: ServiceName
    action: ServiceAction
    ok: bool
    reason: str = ""
    """The cause of a failure as text, for example "exit status 3"."""
    found: ObservedState = ObservedState.UNKNOWN
    """For `probe` and `monitor`: the state in which the driver found the service."""


class ServiceChanged(Struct, frozen=True, kw_only=True):
    """A driver noticed a change of a service's state between two monitors."""

    group: GroupName
    service: ServiceName
    found: ObservedState
    reason: str = ""
    needs_restart: bool = False
    """The service has not failed, but is to be restarted (rule 12.22)."""


class ServiceProgressed(Struct, frozen=True, kw_only=True):
    """The work of a service's start or promotion has advanced (rule 27.1)."""

    group: GroupName
    service: ServiceName
    is_stop: bool = False
    """It is the work of a stop instead."""

    def prolongs(self, action: ServiceAction) -> bool:
        """Return whether the timeout of such an action of the service begins again."""
        if self.is_stop:
            return action is ServiceAction.STOP
        return action in (ServiceAction.START, ServiceAction.PROMOTE)


class ServiceScored(Struct, frozen=True, kw_only=True):
    """A service reported this node's promotion score."""

    group: GroupName
    service: ServiceName
    score: int
    """Higher is better. A negative score forbids promotion, and `reason` may explain why."""
    reason: str = ""
    primary_term: int = 0
    """For a self-electing service, the term in which this node's member is the primary, or 0."""
    resumable: bool = False
    """The service is a suspended primary, which a promotion would resume (rule 32)."""


class AttributeChanged(Struct, frozen=True, kw_only=True):
    """An attribute of this node changed. A value of None means that it was deleted."""

    name: str
    value: str | None


class AttributeDampened(Struct, frozen=True, kw_only=True):
    """Changes of this node's attribute must last for `delay` to move a group (rule 12.14)."""

    name: str
    delay: Duration


class CheckChanged(Struct, frozen=True, kw_only=True):
    """The state of a health check that groups track has changed on this node."""

    name: str
    state: CheckState = CheckState.PENDING
    reason: str = ""
    """The error of the sample that made the check fail."""


SampleEvent = AttributeChanged | AttributeDampened | CheckChanged


class MaintenanceSaved(Struct, frozen=True, kw_only=True):
    """A group's maintenance state has been written to disk, as requested with `SaveMaintenance`."""

    group: GroupName
    on: bool


class StateDiskChanged(Struct, frozen=True, kw_only=True):
    """Writes to the state directory have begun to fail or hang, or succeed again."""

    ok: bool


class RehearsalChanged(Struct, frozen=True, kw_only=True):
    """The groups for which this node has failed its rehearsal have changed (rule 36.7)."""

    failed: tuple[GroupName, ...] = ()


class ProtectionChanged(Struct, frozen=True, kw_only=True):
    """A configured protection, such as the watchdog, has failed, or all of them work again."""

    ok: bool


class ConfigurationApplied(Struct, frozen=True, kw_only=True):
    """The node switches to this configuration. The adapters are already prepared for it."""

    spec: ClusterSpec
    digest: str = ""
    refused: str = ""
    """The digest of the cluster's applied configuration, if this node cannot use it."""


class DeviceAnswered(Struct, frozen=True, kw_only=True):
    """The result of a fence device action. `ok` is false if the device failed or timed out."""

    run: int
    ok: bool
    power: Power = Power.UNKNOWN
    """For `status`: the node's power state according to the device."""
    reason: str = ""
    cancelled: bool = False
    """`CancelDevice` took effect, and the action never ran."""


class NodeAddressFound(Struct, frozen=True, kw_only=True):
    """The machine now has one of its node's addresses. It had none at the start (rule 26.2)."""

    hardware_id: HardwareId = UNKNOWN_HARDWARE
    """The machine's hardware ID, which can depend on the interfaces of those addresses."""


class StopRequested(Struct, frozen=True, kw_only=True):
    """The agent was asked to stop. The engine begins a clean shutdown (rule 21.5)."""

    reason: str = ""
    ends_lease: bool = False
    """The groups run elsewhere already, so they stop at once, without a handover (rule 28.5)."""


ChangeEvent = (
    LoopDelayed
    | ZooKeeperChanged
    | RecordRead
    | WriteAnswered
    | DeadlineSet
    | AddressesAdded
    | AddressesRemoved
    | AddressesDisturbed
    | ConditionChanged
    | ServiceAnswered
    | ServiceChanged
    | ServiceProgressed
    | ServiceScored
    | AttributeChanged
    | AttributeDampened
    | CheckChanged
    | DeviceAnswered
    | MaintenanceSaved
    | StateDiskChanged
    | ProtectionChanged
    | RehearsalChanged
    | ConfigurationApplied
    | NodeAddressFound
    | StopRequested
)
Event = Tick | HeartbeatReceived | ChangeEvent
