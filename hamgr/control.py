"""The messages of the agent's control socket.

A client sends one JSON command per line, and the field `do` selects the command. The agent
replies with one JSON object per line. Any command can fail with {"error": text, "code":
ErrorCode}. Programs should test the codes, because the texts may change.
"""

from collections.abc import Iterable
from contextlib import suppress
from enum import StrEnum
from hashlib import blake2b
from typing import Annotated, Literal, NamedTuple

from msgspec import DecodeError, Meta, Struct, field, json

from hamgr.model.archive import ArchiveRequest
from hamgr.model.database.summary import Summary
from hamgr.model.drill import DrillResult, DrillStep
from hamgr.model.errors import HamgrError
from hamgr.model.event_log import PAGE, Entry
from hamgr.model.jobs import JobRequest, JobStatus
from hamgr.model.operation import Checkpoint, Timeout
from hamgr.model.probes import Expectations, ProbeStatus
from hamgr.model.records import ConfigRecord, Request
from hamgr.model.snapshot import Snapshot
from hamgr.model.spec import ClusterSpec
from hamgr.model.types import DeviceName, GroupName, Instant, NodeName, RequestKind
from hamgr.ports import (
    CheckStatus,
    FenceTestRecord,
    KernelAddress,
    NodeFacts,
    RefusalCode,
    RejectedRecord,
    ServiceDetails,
    WatchdogStatus,
)

SOCKET = "control.sock"
"""File name of the control socket in the run directory."""
STATUS_SOCKET = "status.sock"
"""File name of the socket that accepts only queries, and `action` with a valid token."""
STATUS_GROUP = "hamgr"
"""The system group whose members may connect to the status socket."""
MONITOR_SOCKET = "monitor.sock"
"""File name of a second status socket, for `hamgr web` alone. It also accepts `web_state`."""
API_SOCKET = "api.sock"
"""File name of the status socket on which `hamgr web` forwards the requests of its clients."""
MONITOR_GROUP = "hamgr-monitor"
"""The system group that may connect to these two sockets. Only hamgr-web.service has it."""
SCHEMA = 2
"""Version of the messages. Adding a field does not change it."""

WATCHDOG = "watchdog"
"""Name of the protection layer that the kernel watchdog provides."""
DEADMAN = "deadman"
"""Name of the protection layer that the deadman provides."""
DEADMAN_CHILD = "deadman (child)"
"""Name of that layer if the deadman runs in the agent's systemd unit. It then does not protect
against a killed agent, because systemd kills the deadman along with the rest of the unit."""


AgentPhase = Literal["starting", "running", "stopping"]
FenceTestState = Literal["passed", "failed", "unknown"]
"""`unknown` means that there was no response in time."""


class ErrorCode(StrEnum):
    """Why the agent did not complete a command."""

    BAD_COMMAND = "bad-command"
    """The line is malformed or too long."""
    PERMISSION_DENIED = "permission-denied"
    """The command was sent to the status socket, but only root may use it."""
    TOO_MANY_CLIENTS = "too-many-clients"
    INVALID_ARGUMENT = "invalid-argument"
    NOT_READY = "not-ready"
    """The agent is starting. The command may succeed if it is repeated."""
    NOT_ALLOWED = "not-allowed"
    """The operation is unsafe or unnecessary in the current state of the cluster."""
    CONFIG_REFUSED = "config-refused"
    ZOOKEEPER_UNAVAILABLE = "zookeeper-unavailable"
    """Nothing was written."""
    CONFLICT = "conflict"
    """Another writer changed the data first. Nothing was written."""
    OUTCOME_UNKNOWN = "outcome-unknown"
    """ZooKeeper did not confirm a write, which may still take effect."""


class CommandError(HamgrError):
    """A command failed. The agent sends the code and the message to the client."""

    def __init__(self, code: ErrorCode, message: str) -> None:
        super().__init__(message)
        self.code = code


def text_hash(document: str) -> str:
    """Return a hash by which a command recognizes a configuration without parsing it."""
    return blake2b(document.encode(errors="replace"), digest_size=8).hexdigest()


class ChangeStatus(Struct, frozen=True, kw_only=True):
    """One node's part in the latest configuration change."""

    proposal: str = ""
    """The ID of the last proposal that the node has tested."""
    test_error: str = ""
    """Why the test has failed, in one line, or "" if it has passed."""
    test_failures: tuple[str, ...] = ()
    """The parts of `test_error`, if it is a list."""
    test_notes: tuple[str, ...] = ()
    """What the adoption of running servers would change, while the proposal exists."""
    file_revision: int = 0
    """The last revision to which the node has tried to update its file."""
    file_error: str = ""
    is_on_trial: bool = False


class ProcessStatus(Struct, frozen=True, kw_only=True):
    """The state of the agent process."""

    pid: int
    version: str
    started_ago_s: float
    phase: AgentPhase
    reason: str = ""
    """The error that blocks startup or makes this status incomplete; empty if there is none."""
    is_realtime: bool = False
    realtime: str = ""
    """The real-time scheduling class, or the reason why the agent has none."""
    memory_locked: bool = False
    deadman_alive: bool = False
    deadman_shares_cgroup: bool = False
    """The deadman runs in the agent's systemd unit, so systemd kills both together."""
    worst_lateness_ms: float = 0.0
    """The longest delay of an event loop wake-up since the agent started."""
    collections: tuple[tuple[Instant, Instant], ...] = ()
    """Start and end times of the most recent garbage collections."""
    watchdog_s: float = 0.0
    """The WatchdogSec of the agent's systemd unit; 0 if it has none."""
    network_namespace: int = 0
    """Inode of the agent's network namespace. A VIP probe is valid only in that namespace."""
    config: str = ""
    """Path of the configuration file."""
    config_digest: str = ""
    """Digest of the configuration in use."""
    config_text_hash: str = ""
    """The `text_hash` of the configuration in use."""
    config_revision: int = 0
    """Revision of the configuration in use; 0 while the agent uses the local file."""
    config_refused: str = ""
    """Why this node does not use the configuration in ZooKeeper; empty if it has not refused it."""
    config_refusal_code: RefusalCode | None = None
    """The code for `config_refused`."""
    config_change: ChangeStatus | None = None
    """This node's part in the proposal or trial of a revision."""
    state_dir: str = ""


class OutageCause(StrEnum):
    """Why a group stopped serving."""

    NODE_FAILURE = "node_failure"
    """The holder's heartbeats ceased."""
    LEASE_EXPIRED = "lease_expired"
    LOCAL_FAILURE = "local_failure"
    """A service, check or link of the holder failed."""
    PLANNED = "planned"
    UNKNOWN = "unknown"
    """The group was already down when the agent started."""


class Outage(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A period in which a group was active on no node that was reachable from this agent."""

    group: GroupName
    cause: OutageCause
    detail: str = ""
    origin: NodeName = ""
    """The node on which the group ran before."""
    target: NodeName = ""
    """The node on which it became active again."""
    epoch: int = 0
    """The epoch under which it became active again."""
    began: Instant
    released: Instant | None = None
    """When the origin had stopped the group, or was found to have failed."""
    starting: Instant | None = None
    ended: Instant | None = None


class MonotonicPeriod(NamedTuple):
    """A period on the agent's monotonic clock."""

    start: Instant
    end: Instant


class Timeline(Struct, frozen=True, kw_only=True):
    """The recent outages that one agent has observed, on its monotonic clock."""

    run: str = ""
    """A random name for this run of the agent."""
    now: Instant = 0
    """When the status was built."""
    outages: tuple[Outage, ...] = ()
    running: tuple[MonotonicPeriod, ...] = ()
    """The periods for which `outages` is complete."""
    online: tuple[MonotonicPeriod, ...] = ()
    """The parts of `running` in which the agent was in contact with a majority of the voters."""
    shutdowns: dict[NodeName, Instant] = {}
    """When each peer last said that it was shutting down in order, unless it has crashed since."""


LINKS = "links"
"""The counters about heartbeat links. They are the only ones that peers receive."""
ANOMALIES_MAX = 16
FIRING_MAX = 256
KEY_MAX = 80
_Key = Annotated[str, Meta(max_length=KEY_MAX)]


class Anomaly(Struct, frozen=True, kw_only=True):
    """A measurement of one node that has left its usual range."""

    signal: _Key
    text: Annotated[str, Meta(max_length=300, pattern=r"^[ -~]*\Z")]
    """The evidence: the current value, the usual value and the limit."""


class DeliveryRecord(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The notices that were delivered. The highest (takeovers, sender, sequence) is current."""

    takeovers: int = 0
    """How many times another node has taken over the sending of alerts."""
    sender: _Key = ""
    """The node that sends the notices."""
    sequence: int = 0
    """The number of notices."""
    firing: Annotated[tuple[_Key, ...], Meta(max_length=FIRING_MAX)] = ()
    """The conditions that have had an alert and no recovery notice."""
    epochs: Annotated[dict[_Key, int], Meta(max_length=1024)] = {}
    """The epoch of the last reported failover of each group."""
    critical: Annotated[tuple[_Key, ...], Meta(max_length=FIRING_MAX)] = ()
    """The firing conditions that were reported as critical."""
    restarts: Annotated[dict[_Key, float], Meta(max_length=1024)] = {}
    """The Unix time of the last reported restart of each group."""
    complete_until: float = 0.0
    """The Unix time before which no problem has ended without a notice; 0 if it is not known."""
    receiver: str = ""
    """The fingerprint of the receiver that got the last notice, or "" if it is not known."""
    included: Annotated[dict[_Key, _Key], Meta(max_length=FIRING_MAX)] = {}
    """The conditions that were listed in the alert of another, each with that alert's key."""


class ReceiverState(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The delivery to one receiver of alerts, as one node knows it."""

    record: DeliveryRecord
    is_failing: bool = False


class WebState(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What a node's web process tells the others. It affects no decision of the cluster."""

    can_send: bool = False
    """The process has receivers for alerts, and its node is in contact with the cluster."""
    is_failing: bool = False
    """The web process currently cannot deliver alerts to one of the receivers."""
    is_running: bool = False
    """The web process has published its state recently. The agent sets this."""
    broken: Annotated[tuple[_Key, ...], Meta(max_length=16)] = ()
    """The configured integrations that could not be started."""
    receivers: tuple[ReceiverState, ...] = ()
    """In the order of the configuration."""
    entries: Annotated[tuple[Entry, ...], Meta(max_length=PAGE)] = ()
    """A part of the event log, for peers that were absent."""
    anomalies: Annotated[tuple[Anomaly, ...], Meta(max_length=ANOMALIES_MAX)] = ()


class AgentStatus(NodeFacts, frozen=True, kw_only=True):
    """The reply to the command `status`."""

    schema: int = SCHEMA
    process: ProcessStatus
    node: NodeName
    spec: ClusterSpec
    """The nodes and groups of the configuration in use."""
    rings: dict[NodeName, tuple[str, ...]]
    """The heartbeat addresses of each node."""
    snapshot: Snapshot | None
    """The engine's state; None during startup and between two incarnations."""
    addresses: tuple[KernelAddress, ...] = ()
    disk_error: str = ""
    """Why writes to the state directory fail or hang; empty if they succeed."""
    zookeeper_error: str = ""
    """Which ZooKeeper server rejects this node, and why; empty if none does."""
    unresolved_servers: dict[str, str] = field(default_factory=dict)
    """The names of ZooKeeper servers that this node cannot resolve, with the errors."""
    rejected_records: dict[str, RejectedRecord] = field(default_factory=dict)
    """The ZooKeeper records that this agent cannot decode: the error by path."""
    layers: dict[GroupName, tuple[str, ...]] = field(default_factory=dict)
    """The protection layers that are in effect for each group that runs on this node."""
    watchdog: WatchdogStatus = WatchdogStatus()
    """The kernel watchdog device. The systemd watchdog is in `process`."""
    counters: dict[str, dict[str, int]] = field(default_factory=dict)
    expected: Expectations | None = None
    """None in the status of a peer."""
    probes: tuple[ProbeStatus, ...] = ()
    fence_tests: dict[NodeName, FenceTestRecord | None] = field(default_factory=dict)
    """The last successful fence test by node: None if never tested, no entry if not read yet."""
    fence_test_interval_s: float = 0.0
    """Maximum age of a successful fence test; 0 if there is no limit."""
    databases: dict[GroupName, dict[str, Summary]] = field(default_factory=dict)
    """The members of each replicated database, by group and service."""
    wall_clock: str = ""
    """The agent's current time, in UTC and ISO 8601 format, for computing the age of a test."""
    service_details: dict[GroupName, dict[str, ServiceDetails]] = field(default_factory=dict)
    """The details that the drivers have reported, by group and service."""
    checks: tuple[CheckStatus, ...] = ()
    timeline: Timeline = Timeline()
    web: WebState = field(default_factory=WebState)
    jobs: tuple[JobStatus, ...] = ()
    drills: tuple[DrillResult, ...] = ()
    """The results of the latest drills, oldest first."""
    peer_statuses: dict[NodeName, str] | None = None
    """The status of each peer that answered, as the JSON text of an AgentStatus without the data
    that all nodes share. None if the peers were not asked."""


class _PeerDatabases(Struct, frozen=True):
    databases: dict[GroupName, dict[str, Summary]] = {}


class _PeerRepositories(Struct, frozen=True):
    repositories: dict[str, bool] = {}


def reported_repositories(statuses: Iterable[str | bytes]) -> list[dict[str, bool]]:
    """Return `NodeFacts.repositories` of each peer's status that can be decoded."""
    reports = []
    for text in statuses:
        with suppress(DecodeError):
            reports.append(json.decode(text, type=_PeerRepositories).repositories)
    return reports


def nodes_in_standby(status: AgentStatus) -> tuple[NodeName, ...]:
    """Return the nodes that an agent knows to be in standby."""
    return status.snapshot.plan.standby if status.snapshot and status.snapshot.plan else ()


def database_summaries(
    status: AgentStatus, member: NodeName
) -> dict[tuple[GroupName, str], Summary | None]:
    """Return the state of each database in which a node takes part, by group and service.

    A peer's view is used if the agent has none. The value is None if no node has one.
    """
    views = [status.databases]
    for text in (status.peer_statuses or {}).values():
        with suppress(DecodeError):
            views.append(json.decode(text, type=_PeerDatabases).databases)
    summaries = {}
    for group, name in status.expected.databases if status.expected else ():
        summary = next((view[group][name] for view in views if name in view.get(group, {})), None)
        spec = status.spec.group(group)
        if (spec and member in spec.nodes) or (summary and summary.arbitrator == member):
            summaries[group, name] = summary
    return summaries


def file_copy_risk(status: AgentStatus, node: NodeName) -> str:
    """Return why the replicated files that an agent has mounted may need a node, or "".

    A file system does not say which copy is outdated, so any node may have a needed one.
    """
    up = {view.name for view in status.snapshot.groups if view.up} if status.snapshot else set()
    for group, service in status.expected.replicated_files if status.expected else ():
        details = status.service_details.get(group, {}).get(service)
        if group in up and details and (cause := details.warning or details.problem):
            return (
                f"{group}/{service} may need the copy on {node}: {cause}; wait until all copies "
                "are current"
            )
    return ""


class _Command(Struct, frozen=True, tag_field="do", forbid_unknown_fields=True):
    """Base class that sets the encoding options of all commands."""


class StatusCommand(_Command, frozen=True, tag="status"):
    """Get the status. Reply: {"status": AgentStatus}."""

    peers: bool = False
    """Also ask the other agents, which can take PEER_STATUS_TIMEOUT_S."""


class RequestCommand(_Command, frozen=True, tag="request"):
    """Submit a request to the leader.

    Replies: any number of {"progress": text}, then {"answer": Request}. The answer is null if the
    leader did not complete the request within `within_s` seconds.
    """

    request: Request
    within_s: float = 60.0


_Argument = Annotated[str, Meta(max_length=512)]


class ActionCommand(_Command, frozen=True, kw_only=True, omit_defaults=True, tag="action"):
    """Like `request`, but authorized by the token of [web] instead of by access to the socket."""

    token: str
    id: Annotated[str, Meta(pattern=r"^[0-9]{1,20}-[0-9a-f]{8}\Z")]
    kind: RequestKind
    group: GroupName = ""
    node: NodeName = ""
    client: Annotated[str, Meta(pattern=r"^[0-9a-fA-F.:]{0,45}\Z")] = ""
    """The IP address of the HTTP client, for the history."""
    user_id: int = 0
    """The user of a client on this node, such as the end of an SSH tunnel. 0 is root or unknown."""
    within_s: float = 60.0
    procedure: _Key = ""
    """With `arguments` and `timeout_s`, the content of the kind `operation`."""
    arguments: Annotated[dict[_Key, _Argument | bool], Meta(max_length=8)] = {}
    timeout_s: Timeout = 300.0
    cancels: _Key = ""
    """For the kind `cancel`, the ID of the operation."""
    force: bool = False
    """For the kind `standby`: a database may stop committing."""


class CheckpointCommand(_Command, frozen=True, tag="checkpoint"):
    """Store the progress of the operation that this node runs. Only its worker sends this.

    Reply: {"answer": who has cancelled the operation, or ""}.
    """

    operation: str
    checkpoint: Checkpoint


class WebStateCommand(_Command, frozen=True, tag="web_state"):
    """Publish the state of the web process in this agent's status. Reply: {}."""

    state: WebState


class ExplainCommand(_Command, frozen=True, tag="explain"):
    """Explain the placement of a group. Reply: {"explanation": Explanation}."""

    group: GroupName
    node: NodeName = ""
    """If set, explain why the group is not on this node."""


class ConfigurationCommand(_Command, frozen=True, tag="configuration"):
    """Get the configuration.

    The reply has the keys "applied" (the ConfigRecord in ZooKeeper, or null), "own" (the
    ConfigRecord in use), "refused" (why the applied one is not used, or "") and "refusal_code"
    (a RefusalCode, or null).
    """


class ApplyCommand(_Command, frozen=True, tag="apply"):
    """Write a configuration to ZooKeeper. Its serial must be the current one plus one.

    So must its revision, unless the text stays the same.

    Replies: any number of {"progress": text}, then {"answer": the ConfigRecord as written}.
    """

    config: ConfigRecord
    operation: str = ""
    """The ID of the running operation, if its worker sends the command (rule 35.5)."""


class RebuildCommand(_Command, frozen=True, tag="rebuild"):
    """Rebuild lost ZooKeeper data.

    Replies: any number of {"progress": text}, then {"answer": summary text}.
    """

    down: tuple[NodeName, ...] = ()
    """Nodes that the operator has confirmed to be powered off."""


class FenceTestCommand(_Command, frozen=True, tag="fence-test"):
    """Test the fence devices of a node.

    Replies: any number of {"progress": text}, then {"answer": FenceTestResult}.
    """

    node: NodeName
    within_s: float = 60.0


class DatabaseCommand(_Command, frozen=True, tag="database"):
    """Execute an operation on one member of a replicated database.

    Reply: {"answer": the reason for a refusal, or ""}.
    """

    group: GroupName
    service: str
    operation: str
    """One of "accept-loss", "reinit" and "restart", or a `model.database.backups.Task` as JSON.
    The answer to a task that has reached the member is a `TaskState` as JSON.
    "pause-poolers" and "resume-poolers" need no node."""
    node: NodeName


class JobCommand(_Command, frozen=True, tag="job"):
    """Start, query or cancel a run of a job.

    Reply: {"answer": JobReply}. The answer is null if the holder did not respond.
    """

    request: JobRequest


class ArchiveCommand(_Command, frozen=True, tag="archive"):
    """Fetch data of a peer's part of a diagnostic archive. Reply: {"answer": ArchiveReply}."""

    node: NodeName
    request: ArchiveRequest


class DrillCommand(_Command, frozen=True, tag="drill"):
    """Execute a step of a drill on a node.

    Reply: {"answer": DrillReply}. The answer is null if that node did not respond.
    """

    node: NodeName
    step: DrillStep


class DeviceTestResult(Struct, frozen=True, kw_only=True):
    """The result of querying one fence device about one node."""

    device: DeviceName
    level: int
    state: FenceTestState
    power: str = ""
    """The reported power state, "on" or "off"; empty if the device did not report one."""
    detail: str
    """A description of the result for the operator."""
    took_s: float


class FenceTestResult(Struct, frozen=True, kw_only=True):
    """The result of testing the fence devices of a node."""

    node: NodeName
    by: NodeName
    """The node that ran the test."""
    state: FenceTestState
    reason: str
    """Why the test did not pass; empty if it did."""
    devices: tuple[DeviceTestResult, ...]
    recorded: bool = False
    """The passed test is stored in ZooKeeper. If not, the agent keeps trying while it runs."""


class Attribute(Struct, frozen=True, kw_only=True):
    """One attribute of a node or of the cluster."""

    name: str
    value: str
    kept: str
    """The lifetime: "reboot", "forever", "config" (set in the configuration), or "private"
    (internal to hamgr, local to this node and kept until a reboot)."""


class AttributesCommand(_Command, frozen=True, tag="attributes"):
    """List attributes, optionally after changing one. Reply: {"attributes": [Attribute, ...]}."""

    node: NodeName
    """Empty for cluster-wide attributes."""
    name: str = ""
    """The attribute to change; empty to change nothing."""
    value: str | None = None
    """The new value; None deletes the attribute."""
    reboot: bool = False
    """Keep the value only until the node reboots."""


class StopCommand(_Command, frozen=True, tag="stop"):
    """Start a graceful shutdown of the agent. Reply: {"stopping": true}."""

    reason: str = "requested by an operator"


class ReloadCommand(_Command, frozen=True, tag="reload"):
    """Reload keys and secrets, like SIGHUP. Reply: {"reloaded": [ReloadNote, ...]}."""


class RecorderCommand(_Command, frozen=True, tag="recorder"):
    """Get the newest flight recorder entries. Reply: {"entries": [...]}."""

    count: int = 100


LongCommand = (
    RequestCommand
    | ActionCommand
    | ApplyCommand
    | RebuildCommand
    | FenceTestCommand
    | JobCommand
    | ArchiveCommand
    | DrillCommand
    | CheckpointCommand
    | DatabaseCommand
)
"""The commands that can report progress before their result."""
ControlCommand = (
    StatusCommand
    | WebStateCommand
    | ConfigurationCommand
    | StopCommand
    | ReloadCommand
    | RecorderCommand
    | ExplainCommand
    | AttributesCommand
    | LongCommand
)
