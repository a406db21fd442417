"""The interfaces through which the agent uses the outside world.

Adapters implement these protocols, and `hamgr.agent.startup` connects them to the agent. Methods
are called in the event loop's thread and must not block, unless their description says otherwise.
An adapter makes no cluster decisions. It executes the engine's effects and reports results as
events, through the `Post` function that it was constructed with.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from enum import StrEnum
from typing import Protocol

from msgspec import Struct

from hamgr.model.archive import ArchiveReply, ArchiveRequest
from hamgr.model.database.backups import TaskState
from hamgr.model.database.requests import DatabaseRequest
from hamgr.model.database.summary import Summary
from hamgr.model.drill import DrillReply, DrillResult, DrillStep
from hamgr.model.effects import NotifyReplicas, RunDevice, RunService, Write
from hamgr.model.errors import Finding, HamgrError
from hamgr.model.events import Event
from hamgr.model.heartbeat import Heartbeat
from hamgr.model.jobs import JobReply, JobRequest, JobStatus
from hamgr.model.operation import TaskReport
from hamgr.model.probes import Expectations, ProbeStatus
from hamgr.model.records import ConfigRecord, Plan, Proposal
from hamgr.model.restarts import RestartFacts
from hamgr.model.spec import ClusterSpec
from hamgr.model.traffic import ProxyTraffic
from hamgr.model.types import (
    CheckState,
    DeviceName,
    Duration,
    Epoch,
    GroupName,
    HardwareId,
    Instant,
    NodeName,
    ObservedState,
    ProbeMode,
    Rejection,
)

Post = Callable[[Event], None]
"""Delivers an event to the engine. Must be called in the event loop's thread."""


class Transport(Protocol):
    """Sends and receives heartbeats on every heartbeat network (ring)."""

    async def start(self) -> None:
        """Open one socket per heartbeat network. Raises OSError if an address cannot be bound."""

    def has_address(self) -> bool:
        """Return whether this machine has the node's address on at least one ring."""

    def hardware_id(self) -> HardwareId:
        """Return what identifies this machine across boots (rule 26.9)."""

    def send(self, to: NodeName, heartbeat: Heartbeat) -> None:
        """Send a heartbeat without blocking. Send errors are counted, not raised."""

    def counters(self) -> Mapping[str, int]:
        """Return the numbers of datagrams sent, received and dropped (by drop reason)."""

    async def close(self) -> None:
        """Close the sockets."""


PEER_STATUS_TIMEOUT_S = 1.5
"""The time that a peer has to send its status."""


class PeerStatus(Protocol):
    """Exchanges the agents' status on demand, for `hamgr status`."""

    def serve(self, build: Callable[[], bytes]) -> None:
        """Answer the requests of peers with the result of `build`."""

    async def fetch(self, nodes: Iterable[NodeName]) -> dict[NodeName, bytes]:
        """Return the status of each node that sends it within PEER_STATUS_TIMEOUT_S."""


class Probes(Protocol):
    """Verifies VIPs, ports and ZooKeeper servers as a client would."""

    async def start(self) -> None:
        """Begin to probe."""

    def expectations(self) -> Expectations:
        """Return what the current configuration requires."""

    def statuses(self) -> tuple[ProbeStatus, ...]:
        """Return the results of this node's probes."""

    async def close(self) -> None:
        """Stop probing."""


class Procedures(Protocol):
    """Runs the steps of operations outside the agent's process (protocol rule 35)."""

    async def run(self, operation: str) -> str:
        """Run the worker for the operation with this ID, and return how it has exited.

        Cancellation kills the worker.
        """


class Jobs(Protocol):
    """Runs the scheduled jobs of the groups that this node holds."""

    async def start(self) -> None:
        """Begin to run jobs."""

    def statuses(self) -> tuple[JobStatus, ...]:
        """Return all configured jobs."""

    async def call(self, request: JobRequest) -> JobReply | None:
        """Execute a request on the group's holder. Return None if that does not answer in time."""

    async def close(self) -> None:
        """End all runs, without waiting for their processes."""


class Archives(Protocol):
    """Fetches the other nodes' parts of a diagnostic archive."""

    async def call(self, node: NodeName, request: ArchiveRequest) -> ArchiveReply:
        """Return a peer's reply to a request, or an error if it does not answer in time."""


class Drills(Protocol):
    """Executes the steps of `hamgr drill` on any node (protocol rule 1.10)."""

    async def call(self, node: NodeName, step: DrillStep) -> DrillReply | None:
        """Execute a step on a node. Return None if that node does not answer in time."""

    def results(self) -> tuple[DrillResult, ...]:
        """Return the results of the latest drills, oldest first."""


class RejectedRecord(Struct, frozen=True, kw_only=True):
    """A ZooKeeper record that failed authentication or validation (protocol rule 29)."""

    kind: Rejection
    reason: str
    """A clause that can follow "because", such as "it is not signed"."""
    repaired: bool = False
    """The record was replaced or removed within the last minute."""


class Coordinator(Protocol):
    """Watches and writes the cluster's records in ZooKeeper."""

    async def start(self) -> None:
        """Start connecting in the background and return immediately."""

    def write(self, write: Write) -> None:
        """Submit a ZooKeeper transaction. Exactly one WriteAnswered event reports its result or
        timeout.
        """

    def read(self, paths: tuple[str, ...]) -> None:
        """Read these records again. A RecordRead follows for each record that can be read."""

    @property
    def access_error(self) -> str:
        """A message that says which ZooKeeper server rejects this node's login or writes, and why.

        Empty if no server does.
        """

    @property
    def rejected(self) -> Mapping[str, RejectedRecord]:
        """Some of the records that are rejected now or were repaired recently, by path."""

    async def remove_rejected(self) -> list[str]:
        """Delete all rejected records except the root, the leader record and the plan.

        Returns their paths. Raises OSError if ZooKeeper is unavailable or refuses a deletion.
        """

    @property
    def unresolved(self) -> Mapping[str, str]:
        """The error of each server name that cannot be resolved."""

    async def close(self, within_s: float) -> None:
        """End the session. Returns within `within_s` seconds even if ZooKeeper does not respond."""


class Addresses(Protocol):
    """Adds, announces and removes the VIPs of the groups on this node."""

    async def start(self) -> None:
        """Open all sockets and build ARP/ND packets, so that a failover has nothing to prepare."""

    async def clean(self, keep: frozenset[GroupName]) -> None:
        """Remove the VIPs of all groups except `keep`. Raises OSError if a VIP remains."""

    def hold_until(self, deadline: Instant) -> None:
        """Set the lease deadline. No VIP is added or renewed after this instant."""

    def announce_again(self) -> None:
        """Announce this node's VIPs again, in case another host announced them while the agent
        hung.
        """

    def add(self, group: GroupName, epoch: Epoch, probe: ProbeMode) -> None:
        """Add and announce a group's VIPs. AddressesAdded follows."""

    def remove(self, group: GroupName, epoch: Epoch, keep_connections: bool = False) -> None:
        """Remove a group's VIPs as `RemoveAddresses` describes. AddressesRemoved follows."""

    def pin(self, group: GroupName) -> None:
        """Keep the kernel from expiring a group's VIPs during maintenance. Retries until it
        succeeds.
        """

    def unpin(self, group: GroupName, epoch: Epoch) -> None:
        """After maintenance, let a group's VIPs expire unless renewed. AddressesAdded follows."""

    async def close(self) -> None:
        """Close the sockets. The VIPs of groups in maintenance stay on their interfaces."""


class DeadmanPort(Protocol):
    """Controls the deadman, a separate process that removes VIPs when the lease expires."""

    async def start(self) -> None:
        """Start the process and wait until it is ready. Raises OSError on failure."""

    def set_deadline(self, deadline: Instant, serial: int, confirm: bool) -> None:
        """Tell the deadman process when this node's lease expires, so that it removes the VIPs
        then.

        If `confirm` is true, a DeadlineSet event with `serial` follows.
        """

    def arm(self, group: GroupName) -> None:
        """Make the deadman process remove a group's VIPs on lease expiry, effective immediately."""

    def disarm(self, group: GroupName) -> None:
        """Make the deadman process leave a group's VIPs alone on lease expiry, effective
        immediately.
        """

    async def close(self) -> None:
        """Stop the deadman process. It does not remove the VIPs of groups passed to `disarm`."""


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
        """Set the time at which this node's lease expires.

        The watchdog is fed past that time only as long as the groups' `stop_within` setting allows.
        """

    def arm(self, group: GroupName) -> None:
        """Enable the kernel watchdog to protect this group. Retries until the device opens."""

    def disarm(self, group: GroupName) -> None:
        """Stop protecting this group with the watchdog, and turn the watchdog off if no group needs
        it.
        """

    def progress(self, now: Instant) -> None:
        """Report that the agent has handled all pending events and timers."""

    def cleanup_done(self) -> None:
        """Tell the watchdog that no service that must run on only one node is running here, not
        even a leftover from an earlier run of the agent.
        """

    async def close(self) -> None:
        """Stop feeding the watchdog. If it still protects a group, it resets the machine."""


DetailValue = str | int | float | bool | None


class BackendState(StrEnum):
    """The state of a backend. DOWN means that its health check fails."""

    UP = "up"
    STARTING = "starting"
    DOWN = "down"
    DRAINING = "draining"
    OUT = "out"


class BackendStatus(Struct, frozen=True, kw_only=True):
    """One backend of a load balancer. None means that the balancer does not report the value."""

    name: str
    """The node, or the address and port of a fixed backend."""
    address: str
    state: BackendState
    weight: int | None = None
    connections: int | None = None
    requests: int | None = None
    """A counter of the requests or, for TCP, connections. It may restart from 0."""
    errors: int | None = None
    """A counter of the failed connections and of the responses with a status from 500."""
    requests_per_s: float | None = None
    response_time_ms: float | None = None
    """The mean of recent requests. For TCP, the time to connect."""


class ServiceDetails(Struct, frozen=True, kw_only=True):
    """What a driver adds to the row of a service in `hamgr status`."""

    values: dict[str, DetailValue] = {}
    """Values in display order. Put the unit in the name, as in {"lag_bytes": 0}."""
    problem: str = ""
    """A problem that makes the cluster degraded although the service runs; empty if none."""
    not_replicating: bool = False
    """The problem gets the code `not_replicating` instead of `service_problem`."""
    backends: tuple[BackendStatus, ...] = ()
    """The backends, if the service is a load balancer."""
    traffic: ProxyTraffic | None = None
    """The clients' requests, if the service is a proxy that measures them."""
    crash_times: tuple[Instant, ...] = ()
    """When a server that the driver itself restarts has crashed in the last five minutes."""
    certificates: dict[str, str] = {}
    """The expiry time (UTC, ISO 8601) of each file that the server's own settings name."""
    warning: str = ""
    """Like `problem`, but the role endpoints still offer the service to clients."""
    archive_error: str = ""
    """Why a database's log is not archived."""
    disk_shortage: Finding | None = None
    """The disk of a copy of the files is nearly full. It counts even for a stopped service."""
    unverified_files: Finding | None = None
    """The copies of the files differ, or are no longer compared. It counts likewise."""
    has_old_settings: bool = False
    """The server's unit was started with other `UnitDriver.start_settings`. hamgr sets this."""
    observed: ObservedState = ObservedState.UNKNOWN
    """In maintenance, the result of `Driver.observed_state` or the monitor. hamgr sets this too."""
    serves_reads: bool = False
    """Despite `problem`, the replica answers queries and is not known to fall behind a primary."""
    fails_requests: bool = False
    """Because of `problem`, balancers should prefer the other instances of the group."""
    forbids_requests: bool = False
    """Because of `problem`, requests could do harm here, so even the last instance gets none."""


class CheckStatus(Struct, frozen=True, kw_only=True):
    """The state of a health check on one node. The statistics count from the agent's start."""

    name: str
    kind: str
    group: GroupName = ""
    service: str = ""
    """The service for which the check runs; empty if groups track it."""
    weight: int = 0
    state: CheckState
    consecutive_failures: int = 0
    last_error: str = ""
    latency_ms: float | None = None
    """The duration of the latest sample."""
    latency_max_ms: float = 0.0
    latency_sum_ms: float = 0.0
    samples: int = 0
    failed_samples: int = 0
    selects_backends: bool = False
    """It is one of the service's `pool_checks`."""
    is_unanswered: bool = False
    """The running sample has outlasted `fall` times `timeout`, but not `busy_timeout`."""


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

    def databases(self) -> dict[GroupName, dict[str, Summary]]:
        """Return the state of the replicated databases, by group and service."""

    async def operate(
        self, group: GroupName, service: str, request: DatabaseRequest, node: NodeName
    ) -> TaskState | None:
        """Pass a request to a database. Return a task's state. Raises RequestRefusedError."""

    def details(self) -> dict[GroupName, dict[str, ServiceDetails]]:
        """Return the details that the drivers have reported, by group and service."""

    def check_statuses(self) -> tuple[CheckStatus, ...]:
        """Return the state of the health checks that are being sampled on this node."""

    def repost_state(self) -> None:
        """Send the current promotion scores and node attributes as events again, so that a newly
        started engine learns them.
        """

    async def close(self) -> None:
        """Kill all running actions."""


class FenceDevices(Protocol):
    """Runs actions on the configured fence devices."""

    async def start(self) -> None:
        """Prepare everything that running an action needs. Raises OSError on failure."""

    def run(self, effect: RunDevice) -> None:
        """Run a fence device action after the given delay. Exactly one DeviceAnswered follows."""

    def cancel(self, run: int) -> None:
        """Cancel a fence action that has not started, and report its result. A started one
        continues.
        """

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
        """Record a successful fence test. Returns False if it is not in ZooKeeper yet."""


class Store(Protocol):
    """Persists the node's state in its state directory.

    Methods that write block until the data is on disk. The agent calls them in its disk thread.
    """

    def next_incarnation(self, above: int) -> int:
        """Save and return a new number for this run of the agent, above `above` and all earlier
        ones.
        """

    def revision(self) -> tuple[str, int]:
        """Return the cluster ID and the plan's version number as saved on disk, or ("", 0) if
        unsaved.
        """

    def save_revision(self, cluster_id: str, revision: int) -> None:
        """Save the cluster id and plan revision atomically."""

    def maintenance(self) -> Mapping[GroupName, Epoch]:
        """Return the groups in maintenance on this node, each with its epoch (fencing token)."""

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
    web_token_file: str = ""
    """The file with the token that permits actions through `hamgr web`; empty if there is none."""
    web_allows_operations: bool = False
    independent_node: NodeName = ""
    """See `Config.independent_node`."""


class RefusalCode(StrEnum):
    """Why a node cannot use a configuration."""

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
    MISSING_CAPABILITY = "missing-capability"
    """A service needs a capability that the agent's unit does not grant."""
    SYSTEM_ERROR = "system-error"
    """The node's test failed, or an operating system error occurred, such as a full disk."""


class ConfigRefusedError(HamgrError):
    """This node cannot use a configuration. The message gives the details."""

    def __init__(
        self,
        code: RefusalCode,
        message: str,
        groups: Iterable[GroupName] = (),
        failures: Iterable[str] = (),
    ) -> None:
        super().__init__(message)
        self.code = code
        self.groups = frozenset(groups)
        """The groups that the node could not run as they are configured (rule 36.2)."""
        self.failures = tuple(failures)
        """The errors of the node's test, if the message lists those."""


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

    The agent calls `check`, `test`, `prepare`, `save` and `commit` in order, and `prune` later,
    when everything that was removed has stopped. The methods described as blocking are called in
    the disk thread.
    """

    def check(self, record: ConfigRecord, plan: Plan | None) -> NodeConfig:
        """Parse and check a record without changing anything.

        Blocking. Raises ConfigRefusedError if this node cannot use the configuration, and OSError
        if the check itself fails.
        """

    def check_proposal(self, proposal: Proposal) -> NodeConfig:
        """Like `check`, but ignore the plan, which the command may change before the commit."""

    async def test(self, config: NodeConfig) -> tuple[str, ...]:
        """Test a result of `check` with the drivers and the kernel, outside the agent's process.

        Returns what an adoption would change. Raises ConfigRefusedError or OSError.
        """

    def exclude(self, groups: frozenset[GroupName], reason: str) -> None:
        """Make this node ineligible for these groups, and no longer for any others."""

    def update_file(self, record: ConfigRecord) -> str:
        """Replace the local file unless it was edited. Returns why not, or "". Blocking."""

    async def conclude_trial(self) -> str:
        """Confirm or roll back the revision on trial. Returns the outcome for the log."""

    async def probe(self, config: NodeConfig) -> tuple[str, ...]:
        """Check that no host uses a new VIP of a result of `check`. Raises OSError otherwise.

        Returns the new VIPs that this node cannot probe, because it is not on their network.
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
        """Make the adapters forget the peers, VIPs, services and devices that are no longer
        configured.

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
    virtual_mac: str = ""
    """The MAC address with which every holder answers, if the group has one."""


class Protection(StrEnum):
    """A mechanism that stops a node's groups if the agent cannot."""

    DEADMAN = "deadman"
    KILL = "kill"
    """Killing the services that do not stop within `stop_within`."""
    WATCHDOG = "watchdog"


class AnnouncedWork(Struct, frozen=True, kw_only=True):
    """A command on this node is installing, adopting or changing an application."""

    app: str
    stopped: tuple[GroupName, ...] = ()
    """The groups that need not serve meanwhile."""


class AppReport(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The state of an application's software and generated files on one node."""

    version: str = ""
    """Empty if it is not known."""
    code_checksum: str = ""
    """A hash of the application's code. Empty until this version has been examined."""
    stray_data: tuple[str, ...] = ()
    """Some places outside the declared directories to which the application has written."""
    inspection_failure: Finding | None = None
    user_id: int | None = None
    """The ID of the application's user, if the nodes share files."""
    shipped: str = ""
    """During the installation: a hash of the files with which the shared directories start."""
    missing_modules: tuple[str, ...] = ()
    """While an adoption tries the new servers: the old installation's modules that are absent."""
    sessions_ended_for: str = ""
    """The ID of a rotation of the secrets, once no database session with a former password is left
    on this node. With `must_end_sessions`, that is only because the server does not run."""
    must_end_sessions: bool = False
    """The database server lags or does not run, so the node will try again to end such sessions."""
    problems: tuple[Finding, ...] = ()
    is_unfinished: bool = False
    """`hamgr app install` has begun, but has not started the servers."""
    is_returned: bool = False
    """At the stage RETURNING: Debian's database server answers, and the old units are started."""
    needs_restart: bool = False
    """A process has started before its generated files changed."""
    is_outdated: bool = False
    """The node lacks the software of the latest revision, or is changing it (rule 35.11)."""
    has_failed: bool = False
    """That change has failed, and the first of `problems` says why."""
    copy_url: str = ""
    """The URL of the restored copy that runs on this node."""
    task: TaskReport | None = None


AGENT_SUBJECT = "hamgr"
"""In a `Rehearsal`, the agent itself. The other subjects are "GROUP/SERVICE" and "GROUP/JOB"."""
REHEARSAL_ATTRIBUTE = "hamgr-rehearse"
"""A new value of this attribute asks its node for a rehearsal."""


class Rehearsal(Struct, frozen=True, kw_only=True):
    """What a node has found by rehearsing (rule 36.7), by subject. Errors include their remedy."""

    start_errors: dict[str, str] = {}
    """Why the next start would fail."""
    promotion_errors: dict[str, str] = {}
    """Why a running database could not serve all requests. A restart may repair that."""
    versions: dict[str, str] = {}
    """The release series of each database whose members must be compared with the primary."""
    request: str = ""
    """The value of REHEARSAL_ATTRIBUTE when the latest conclusive rehearsal began."""


class Machine(Struct, frozen=True, kw_only=True):
    """What a node's services can use, within the limits of its control groups."""

    cores: int
    memory_mib: int


class NodeFacts(Struct, frozen=True, kw_only=True):
    """What the adapters observe on one node, for the rules in `hamgr.status`.

    `hamgr.control.AgentStatus` inherits the fields, so each one reaches the status on every node.
    Each needs a default, because an older agent does not send it.
    """

    failed_protections: dict[Protection, str] = {}
    """The configured protections that cannot work on this node, with cause and remedy."""
    keys: dict[NodeName, tuple[str, ...]] = {}
    """The key fingerprints in each node's last heartbeat, signing key first. Nodes from which no
    heartbeat has arrived are omitted."""
    certificates: dict[str, str] = {}
    """The earliest expiry time (UTC, ISO 8601) in each of the agent's certificate files."""
    service_certificates: dict[str, str] = {}
    """The same for the certificates of services, with "" for a file that cannot be read."""
    has_filter_failed: bool = False
    """The last run of hamgr-zookeeper-filter.service has failed."""
    is_journal_stalled: bool = False
    """journald has read no message for 10 seconds."""
    macs: tuple[str, ...] = ()
    """The MAC addresses with which this node answers for VIPs."""
    machine: Machine | None = None
    """The size of this node when the agent started."""
    apps: dict[str, AppReport] = {}
    """The applications that this node runs."""
    announcements: tuple[AnnouncedWork, ...] = ()
    rehearsal: Rehearsal | None = None
    """The result of the last rehearsal of this node's start."""
    full_file_systems: tuple[str, ...] = ()
    """Those of the run directory, /tmp and /var/log that have no free space."""
    filling_disks: dict[str, int] = {}
    """The whole days left for each disk that will be full within a week, by mount point."""
    restarts: RestartFacts | None = None
    """None if the agent does not run as hamgr.service."""
    repositories: dict[str, bool] = {}
    """For each backup repository, whether this machine may change it (rule 28.12)."""


class AdapterStatus(Struct, frozen=True, kw_only=True):
    """Status data from the I/O components, for `hamgr status`. `hamgr.control` describes the
    fields.
    """

    is_realtime: bool
    realtime: str
    memory_locked: bool
    deadman_alive: bool
    deadman_shares_cgroup: bool
    collections: tuple[tuple[Instant, Instant], ...]
    counters: dict[str, dict[str, int]]
    facts: NodeFacts


class Diagnostics(Protocol):
    """Read-only queries about the state of the agent's I/O components (adapters)."""

    def kernel_addresses(self) -> tuple[KernelAddress, ...]:
        """Return the state of every configured VIP. Raises OSError."""

    def status(self) -> AdapterStatus:
        """Return the adapters' current status and counters."""


@dataclass(frozen=True, kw_only=True)
class Ports:
    """All interfaces through which one agent does I/O: network, ZooKeeper, VIPs, services and so
    on.
    """

    transport: Transport
    peer_status: PeerStatus
    probes: Probes
    drills: Drills
    procedures: Procedures
    jobs: Jobs
    archives: Archives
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
