"""The interfaces through which the agent uses the outside world.

Adapters implement these protocols, and `hamgr.daemon` connects them to the agent. Methods are
called in the event loop's thread and must not block, unless their description says otherwise.
An adapter makes no cluster decisions. It executes the engine's effects and reports results as
events, through the `Post` function that it was constructed with.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from enum import StrEnum
from typing import Protocol

from msgspec import Struct

from hamgr.model.effects import NotifyReplicas, RunDevice, RunService, Write
from hamgr.model.events import Event
from hamgr.model.heartbeat import Heartbeat
from hamgr.model.records import ConfigRecord, Plan
from hamgr.model.spec import ClusterSpec
from hamgr.model.types import (
    DeviceName,
    Duration,
    Epoch,
    GroupName,
    Instant,
    NodeName,
    ProbeMode,
)

Post = Callable[[Event], None]
"""Delivers an event to the engine. Must be called in the event loop's thread."""


class Transport(Protocol):
    """Sends and receives heartbeats on every ring."""

    async def start(self) -> None:
        """Open one socket per ring. Raises OSError if a local address cannot be bound."""

    def send(self, to: NodeName, heartbeat: Heartbeat) -> None:
        """Send a heartbeat without blocking. Send errors are counted, not raised."""

    def counters(self) -> Mapping[str, int]:
        """Return the numbers of datagrams sent, received and dropped (by drop reason)."""

    async def close(self) -> None:
        """Close the sockets."""


class Coordinator(Protocol):
    """Watches and writes the cluster's records in ZooKeeper."""

    async def start(self) -> None:
        """Start connecting in the background and return immediately."""

    def write(self, write: Write) -> None:
        """Submit a transaction. Exactly one WriteAnswered follows within the call deadline."""

    def read(self, paths: tuple[str, ...]) -> None:
        """Read these records again. A RecordRead follows for each record that can be read."""

    @property
    def access_error(self) -> str:
        """Which server rejects this node's login or writes, and why; empty if none does."""

    async def close(self, within_s: float) -> None:
        """End the session. Returns within `within_s` seconds even if ZooKeeper does not respond."""


class Addresses(Protocol):
    """Adds, announces and removes the VIPs of the groups on this node."""

    async def start(self) -> None:
        """Open all sockets and build all frames, so that a failover has nothing to prepare."""

    async def clean(self, keep: frozenset[GroupName]) -> None:
        """Remove the VIPs of all groups except `keep`. Raises OSError if a VIP remains."""

    def hold_until(self, deadline: Instant) -> None:
        """Set the lease deadline. No VIP is added or renewed after this instant."""

    def announce_again(self) -> None:
        """Announce all held VIPs again, in case another host announced them during a stall."""

    def add(self, group: GroupName, epoch: Epoch, probe: ProbeMode) -> None:
        """Add and announce a group's VIPs. AddressesAdded follows."""

    def remove(self, group: GroupName, epoch: Epoch) -> None:
        """Reset connections to a group's VIPs and remove the VIPs. AddressesRemoved follows."""

    def pin(self, group: GroupName) -> None:
        """Give a group's VIPs an unlimited lifetime for maintenance. Retries until it succeeds."""

    def unpin(self, group: GroupName, epoch: Epoch) -> None:
        """Limit the lifetime of a group's VIPs again. AddressesAdded follows."""

    async def close(self) -> None:
        """Close the sockets. Pinned VIPs stay on their interfaces."""


class DeadmanPort(Protocol):
    """Controls the deadman, a separate process that removes VIPs when the lease expires."""

    async def start(self) -> None:
        """Start the process and wait until it is ready. Raises OSError on failure."""

    def set_deadline(self, deadline: Instant, serial: int, confirm: bool) -> None:
        """Set the lease deadline. DeadlineSet with `serial` follows if `confirm` is true."""

    def arm(self, group: GroupName) -> None:
        """Make the deadman remove a group's VIPs at the deadline. Takes effect immediately."""

    def disarm(self, group: GroupName) -> None:
        """Make the deadman ignore a group. Takes effect immediately."""

    async def close(self) -> None:
        """Stop the process. The VIPs of disarmed groups are not removed."""


class WatchdogStatus(Struct, frozen=True, kw_only=True):
    """The state of the kernel watchdog device, for status output."""

    device: str = ""
    """Path of the device; empty if none is configured."""
    identity: str = ""
    """The name that the kernel driver reports."""
    timeout_s: int = 0
    """The timeout granted by the driver, or the configured timeout while the device is closed."""
    held: bool = False
    """The device is open, so the machine is reset unless the device is fed."""
    error: str = ""
    """Why the device cannot be opened, fed or closed; empty if it works."""


class Watchdog(Protocol):
    """Feeds the kernel watchdog while the agent makes progress and its lease is valid."""

    @property
    def status(self) -> WatchdogStatus:
        """The current state of the device."""

    def set_deadline(self, deadline: Instant) -> None:
        """Set the lease deadline. Feeding continues past it only as far as `stop_within` allows."""

    def arm(self, group: GroupName) -> None:
        """Keep the device open for this group. Retries until the device can be opened."""

    def disarm(self, group: GroupName) -> None:
        """Release the device for this group, and close it cleanly if no other group is armed."""

    def progress(self, now: Instant) -> None:
        """Report that the agent has handled all pending events and timers."""

    def cleanup_done(self) -> None:
        """Report that no exclusive service runs here, not even from an earlier incarnation."""

    async def close(self) -> None:
        """Stop feeding. If a group is still armed, the watchdog resets the machine."""


class Services(Protocol):
    """Runs service actions through their drivers."""

    async def start(self) -> None:
        """Prepare everything that running an action needs. Raises OSError on failure."""

    def run(self, effect: RunService) -> None:
        """Start an action. Exactly one ServiceAnswered follows."""

    def cancel(self, run: int) -> None:
        """Kill the running action with this number."""

    def kill(self, group: GroupName) -> None:
        """Kill all processes of a group's services, for example after a stop has timed out."""

    def notify_replicas(self, effect: NotifyReplicas) -> None:
        """Notify the local replicas of a group of a role change on another node (best effort)."""

    def repost_state(self) -> None:
        """Post the current promotion scores and node attributes again, for a new engine."""

    async def close(self) -> None:
        """Kill all running actions."""


class FenceDevices(Protocol):
    """Runs actions on the configured fence devices."""

    async def start(self) -> None:
        """Prepare everything that running an action needs. Raises OSError on failure."""

    def run(self, effect: RunDevice) -> None:
        """Run an action after the effect's delay. Exactly one DeviceAnswered follows."""

    def cancel(self, run: int) -> None:
        """Cancel an action that has not started, and post its result. A started one continues."""

    def abort_all(self) -> None:
        """Kill running actions and drop queued ones. A DeviceAnswered follows for each."""

    async def close(self) -> None:
        """Kill all running actions."""


class FenceTestRecord(Struct, frozen=True, kw_only=True):
    """A successful test of a node's fence devices (`hamgr fence --test`)."""

    at: str
    """Time of the test on the testing node, in UTC and ISO 8601 format. For display only."""
    by: NodeName
    """The node that ran the test."""
    devices: tuple[DeviceName, ...] = ()
    cycle: bool = False
    """The test power-cycled the node, and the node rejoined the cluster."""
    cycle_at: str = ""
    """Time of the last test with a power cycle, in the format of `at`; empty if there was none."""
    wiring: str = ""
    """Digest of the device configuration that was tested; empty if unknown."""

    def if_devices_match(self, digest: str) -> "FenceTestRecord | None":
        """Return this record, or None if it is known to belong to another device configuration."""
        return self if self.wiring in ("", digest) else None


class FenceTestHistory(Protocol):
    """Shares the last successful fence test of each node through ZooKeeper."""

    def last(self) -> Mapping[NodeName, FenceTestRecord | None]:
        """Return the last test by node: None if never tested, no entry if not read yet."""

    async def passed(self, node: NodeName, test: FenceTestRecord, /) -> bool:
        """Record a successful test. Returns False if the write to ZooKeeper is still pending."""


class Store(Protocol):
    """Persists the node's state in its state directory.

    Methods that write block until the data is on disk. The agent calls them in its disk thread.
    """

    def next_incarnation(self, above: int) -> int:
        """Save and return an incarnation greater than `above` and than all earlier ones."""

    def revision(self) -> tuple[str, int]:
        """Return the saved cluster id and plan revision, or ("", 0) if none was saved."""

    def save_revision(self, cluster_id: str, revision: int) -> None:
        """Save the cluster id and plan revision atomically."""

    def maintenance(self) -> Mapping[GroupName, Epoch]:
        """Return the groups that are in maintenance on this node, each with its epoch."""

    @property
    def rebooted(self) -> bool:
        """Whether the machine has rebooted since the maintenance state was saved."""

    def save_maintenance(self, group: GroupName, epoch: Epoch, on: bool) -> None:
        """Save whether a group is in maintenance on this node."""


@dataclass(frozen=True, kw_only=True)
class NodeConfig:
    """A parsed configuration that this node can use, reduced to the parts that the agent needs."""

    record: ConfigRecord
    """The text and digest. The revision is 0 if the text comes from the local file."""
    spec: ClusterSpec
    merged_spec: ClusterSpec
    """`spec` plus the groups and services of former configurations that may still run here."""
    has_former: bool
    """Former configurations have not been pruned yet."""
    rings: dict[NodeName, tuple[str, ...]]
    """The heartbeat addresses of each node."""
    fence_test_interval: Duration = 0
    """Maximum age of a successful fence test; 0 if there is no limit."""


class RefusalCode(StrEnum):
    """Why a node cannot use a configuration."""

    INVALID_SIGNATURE = "invalid-signature"
    INVALID = "invalid"
    """The text cannot be parsed or fails validation."""
    NODE_REMOVED = "node-removed"
    UNSUPPORTED_CHANGE = "unsupported-change"
    """A setting changes that cannot be changed in a running cluster."""
    MAINTENANCE = "maintenance"
    """A group that is in maintenance changes."""
    UNUSABLE_FILE = "unusable-file"
    """A key, certificate or secret file cannot be used on this node."""
    PLAN_CONFLICT = "plan-conflict"
    """A removed node is still a voter or still has a grant."""
    NO_INTERFACE = "no-interface"
    """This node has no interface for a new VIP."""
    SYSTEM_ERROR = "system-error"
    """An operating system error occurred, for example a full disk."""


class ConfigRefusedError(Exception):
    """This node cannot use a configuration. The message gives the details."""

    def __init__(self, code: RefusalCode, message: str) -> None:
        super().__init__(message)
        self.code = code


class ReloadCode(StrEnum):
    """The kinds of result of a reload."""

    KEYS_CHANGED = "keys-changed"
    KEYS_UNUSABLE = "keys-unusable"
    SECRET_UNUSABLE = "secret-unusable"
    FILE_MATCHES = "file-matches"
    FILE_DIFFERS = "file-differs"
    FILE_INVALID = "file-invalid"
    FAILED = "failed"


class ReloadNote(Struct, frozen=True):
    """One result of a reload: a code for programs and a text for the operator."""

    code: ReloadCode
    text: str


class Configurator(Protocol):
    """Moves all adapters from one configuration to the next.

    The agent calls `check`, `prepare`, `save` and `commit` in this order. It calls `prune` later,
    when everything that was removed has stopped. The methods described as blocking are called in
    the disk thread.
    """

    def sign(self, record: ConfigRecord) -> ConfigRecord:
        """Return the record signed with the cluster key. Blocking; raises OSError."""

    def check(self, record: ConfigRecord, plan: Plan | None) -> NodeConfig:
        """Verify and parse a record without changing anything.

        Blocking. Raises ConfigRefusedError if this node cannot use the configuration, and OSError
        if the check itself fails.
        """

    async def prepare(self, config: NodeConfig) -> None:
        """Add the new peers, VIPs, services and devices to the adapters. Raises OSError.

        The adapters still support the current configuration afterwards. `config` must be a result
        of `check`.
        """

    def save(self, record: ConfigRecord, *, keep_former: bool) -> None:
        """Save the configuration for the next start of the agent. Blocking; raises OSError.

        With `keep_former`, the current and former configurations are saved too, so that their
        services can be stopped after a crash.
        """

    def commit(self, config: NodeConfig) -> None:
        """Make a prepared configuration the current one."""

    async def prune(self) -> None:
        """Make the adapters drop everything that only former configurations name.

        Raises OSError.
        """

    def reload(self) -> tuple[ReloadNote, ...]:
        """Reload keys and secrets, and compare the local file with the current configuration.

        The file is not applied. Blocking; raises OSError.
        """


class Timer(Protocol):
    """A scheduled callback."""

    def cancel(self) -> None:
        """Cancel the callback."""


class Runtime(Protocol):
    """Services of the agent's process: systemd notification, the timer and garbage collection."""

    @property
    def systemd_watchdog(self) -> Duration:
        """The unit's WatchdogSec; 0 if it has none."""

    def notify(self, message: str) -> None:
        """Send an sd_notify(3) message. Does nothing if systemd did not start the agent."""

    def call_at(self, instant: Instant, callback: Callable[[], None]) -> Timer:
        """Schedule a callback. There is only one timer, so this replaces the previous callback."""

    def disable_automatic_gc(self) -> None:
        """Turn automatic garbage collection off. Called when startup is complete."""

    def collect_garbage(self) -> None:
        """Run a garbage collection now."""

    def on_idle(self, now: Instant) -> None:
        """Let the adapters run periodic tasks that are nearly due, which saves them a wake-up."""


class KernelAddress(Struct, frozen=True, kw_only=True):
    """The state of one configured VIP in this node's kernel."""

    group: GroupName
    address: str
    """The address with its prefix length."""
    interface: str
    """The interface that has the VIP or would get it; empty if no interface matches."""
    present: bool
    lifetime_s: int | None = None
    """The remaining lifetime of a present VIP; None if it is unlimited."""


class AdapterStatus(Struct, frozen=True, kw_only=True):
    """Status data from the adapters. `hamgr.control` describes the fields of the same names."""

    is_realtime: bool
    realtime: str
    memory_locked: bool
    deadman_alive: bool
    deadman_shares_cgroup: bool
    collections: tuple[tuple[Instant, Instant], ...]
    counters: dict[str, dict[str, int]]
    keys: dict[NodeName, tuple[str, ...]]


class Diagnostics(Protocol):
    """Read-only queries about the adapters."""

    def kernel_addresses(self) -> tuple[KernelAddress, ...]:
        """Return the state of every configured VIP. Raises OSError."""

    def status(self) -> AdapterStatus:
        """Return the adapters' current status and counters."""


@dataclass(frozen=True, kw_only=True)
class Ports:
    """All ports of one agent."""

    transport: Transport
    coordinator: Coordinator
    addresses: Addresses
    deadman: DeadmanPort
    watchdog: Watchdog
    services: Services
    devices: FenceDevices
    fence_tests: FenceTestHistory
    store: Store
    configurator: Configurator
    runtime: Runtime
    diagnostics: Diagnostics
