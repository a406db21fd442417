"""Everything that can happen to a node, in the past tense; what failed comes back as well."""

from msgspec import Struct

from hamgr.model.heartbeat import Heartbeat
from hamgr.model.records import Record
from hamgr.model.spec import ClusterSpec
from hamgr.model.types import Duration, Epoch, GroupName, ObservedState, Outcome, Power, ServiceName


class Tick(Struct, frozen=True, kw_only=True):
    """The deadline that the engine asked for has come."""


class LoopDelayed(Struct, frozen=True, kw_only=True):
    """The node's own loop ran later than it should have (rule 8)."""

    lateness: Duration


class HeartbeatReceived(Struct, frozen=True, kw_only=True):
    """An authentic heartbeat arrived on a ring (counted from 0)."""

    heartbeat: Heartbeat
    ring: int = 0


class ZooKeeperChanged(Struct, frozen=True, kw_only=True):
    """The connection to ZooKeeper came up or went down. A fact about calls, not about leases."""

    connected: bool


class RecordRead(Struct, frozen=True, kw_only=True):
    """A record was read, at first, or since it changed. None, version -1: it does not exist."""

    path: str
    record: Record | None
    version: int


class WriteAnswered(Struct, frozen=True, kw_only=True):
    """A Write effect has an outcome."""

    write: int
    outcome: Outcome
    versions: tuple[int, ...] = ()
    """If done: the version after each operation, in their order (-1 for deletes and checks)."""


class DeadlineSet(Struct, frozen=True, kw_only=True):
    """The dead-man's switch holds the deadline of this serial number."""

    serial: int


class AddressesAdded(Struct, frozen=True, kw_only=True):
    """A ClaimAddresses effect ended. Not ok: none of the group's addresses is left on this node."""

    group: GroupName
    epoch: Epoch
    ok: bool
    reason: str = ""


class AddressesRemoved(Struct, frozen=True, kw_only=True):
    """A WithdrawAddresses effect ended. Ok only if verified: none of the addresses is there."""

    group: GroupName
    epoch: Epoch
    ok: bool
    reason: str = ""


class AddressesDisturbed(Struct, frozen=True, kw_only=True):
    """An address of ours was `removed`, and is back; or a `rival` answers for it."""

    group: GroupName
    what: str
    detail: str = ""


class ConditionChanged(Struct, frozen=True, kw_only=True):
    """This node's own condition for a group (carrier of its interface) changed (rule 12)."""

    group: GroupName
    ok: bool
    reason: str = ""


class ServiceAnswered(Struct, frozen=True, kw_only=True):
    """A RunService effect ended."""

    run: int
    group: GroupName
    service: ServiceName
    action: str
    ok: bool
    reason: str = ""
    """In words: "exit status 3", "no answer in 5 s"."""
    found: ObservedState = ObservedState.UNKNOWN
    """probe and monitor: the state in which the service is."""


class ServiceChanged(Struct, frozen=True, kw_only=True):
    """A driver noticed by itself, without a monitor, in which state a service is."""

    group: GroupName
    service: ServiceName
    found: ObservedState
    reason: str = ""


class ServiceScored(Struct, frozen=True, kw_only=True):
    """A service says how well this node would do as its active one."""

    group: GroupName
    service: ServiceName
    score: int
    """Higher is better; less than 0: not at all, and why, where the number does not say it."""
    reason: str = ""


class AttributeChanged(Struct, frozen=True, kw_only=True):
    """An attribute of this node has another value (None: it has none any more)."""

    name: str
    value: str | None


class MaintenanceSaved(Struct, frozen=True, kw_only=True):
    """A KeepMaintenance effect is on disk."""

    group: GroupName
    on: bool


class ConfigurationApplied(Struct, frozen=True, kw_only=True):
    """This node goes by another document from now on; the adapters know all that is new in it."""

    spec: ClusterSpec
    digest: str = ""
    refused: str = ""
    """The digest of what is applied instead, and cannot be used on this node."""


class DeviceAnswered(Struct, frozen=True, kw_only=True):
    """A RunDevice effect ended. Not ok: the device failed, or gave no answer in time."""

    run: int
    ok: bool
    power: Power = Power.UNKNOWN
    """What it says of the node's power, where it was asked (status)."""
    reason: str = ""
    cancelled: bool = False
    """The device was never asked (CancelDevice)."""


class StopRequested(Struct, frozen=True, kw_only=True):
    """The agent was told to stop: hand over, say done, leave."""

    reason: str = ""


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
    | ServiceScored
    | AttributeChanged
    | DeviceAnswered
    | MaintenanceSaved
    | ConfigurationApplied
    | StopRequested
)
Event = Tick | HeartbeatReceived | ChangeEvent
