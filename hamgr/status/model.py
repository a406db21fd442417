"""The cluster status. These structures are also the schema of `hamgr status --json`.

None (null) means that the available sources cannot provide a value. The fields are documented for
users in docs/reference/status.md.
"""

from collections.abc import Iterable
from enum import StrEnum, auto

from msgspec import Struct, field

from hamgr.model.types import DeviceName, Epoch, GroupName, NodeName
from hamgr.ports import BackendStatus, CheckStatus, DetailValue, FenceTestRecord

SCHEMA = 2
"""Increase this when a field is renamed or removed, or changes its meaning."""


class Health(StrEnum):
    """The state of the cluster as a whole, and the severity of a problem."""

    HEALTHY = auto()
    DEGRADED = auto()
    FAILED = auto()
    UNKNOWN = auto()


class ProblemCode(StrEnum):
    """Stable identifiers of problems. Programs should match these instead of the text."""

    AGENT_UNAVAILABLE = auto()
    AGENT_NOT_READY = auto()
    ZOOKEEPER_UNAVAILABLE = auto()
    ZOOKEEPER_SERVER_STOPPED = auto()
    RECORD_REJECTED = auto()
    NAME_UNRESOLVED = auto()
    RECOVERY = auto()
    NO_QUORUM = auto()
    ISOLATED = auto()
    NO_LEADER = auto()

    NODE_OFFLINE = auto()
    NODE_NOT_READY = auto()
    NODE_STATUS_MISSING = auto()
    NODE_SUSPECTED = auto()
    NODE_DUPLICATE = auto()
    NODE_NOT_JOINED = auto()
    BOOT_UNCONFIRMED = auto()
    LEASE_EXPIRED = auto()
    LINK_DOWN = auto()
    RING_DOWN = auto()
    HEARTBEATS_DROPPED = auto()
    REPORTS_DROPPED = auto()
    REPORT_PORT_UNAVAILABLE = auto()
    KEY_MISSING = auto()
    CERTIFICATE_EXPIRING = auto()
    FENCE_TEST_DUE = auto()
    STATE_DISK_FAILED = auto()

    CONFIG_MISMATCH = auto()
    CONFIG_REJECTED = auto()
    CONFIG_INCOMPLETE = auto()
    ORPHAN_RUNNING = auto()

    GROUP_NOT_RUNNING = auto()
    GROUP_MULTIPLE_ACTIVE = auto()
    GROUP_MISPLACED = auto()
    GROUP_UNMONITORED = auto()
    MAINTENANCE = auto()
    NO_SUCCESSOR = auto()
    NO_SAFE_CANDIDATE = auto()
    NODE_INELIGIBLE = auto()
    SERVICE_PROBLEM = auto()
    NOT_REPLICATING = auto()
    CHECK_FAILING = auto()
    DEADMAN_MISSING = auto()
    WATCHDOG_MISSING = auto()
    KILL_UNAVAILABLE = auto()
    PEER_UNPROTECTED = auto()

    VIP_MISSING = auto()
    VIP_MISPLACED = auto()
    VIP_CONFLICT = auto()
    VIP_UNREACHABLE = auto()
    VIP_UNKNOWN_HOST = auto()
    VIP_PROBE_FAILED = auto()
    VIP_NOT_PINNED = auto()
    VIP_UNGUARDED = auto()


class ProbeReply(Struct, frozen=True, kw_only=True):
    """A host that replied to an ARP/ND probe."""

    mac: str
    node: NodeName = ""
    """Empty if the MAC address belongs to no known node."""


class ProbeResult(Struct, frozen=True, kw_only=True):
    """The result of an ARP/ND probe for a VIP."""

    sent: bool
    replies: tuple[ProbeReply, ...] = ()
    """In order of arrival. A host does not reply to its own probe."""
    reason: str = ""
    """The reason why there is no result, if `sent` is false."""
    needs_root: bool = False
    """The probe was skipped because the user is unprivileged, which is no fault of the cluster."""


class VipRow(Struct, frozen=True, kw_only=True):
    """The status of one VIP."""

    address: str
    present: bool | None = None
    """Whether the local node has the address on an interface."""
    interface: str = ""
    """The local interface that has or would get the address; empty if there is none."""
    lifetime_s: int | None = None
    """Seconds until the kernel removes the address; None if it is absent or never expires."""
    probe: ProbeResult


class ServiceRow(Struct, frozen=True, kw_only=True):
    """The status of one service on one node."""

    name: str
    node: NodeName
    role: str | None = None
    """active, passive, primary, replica, clone or removed."""
    state: str
    """stopped, starting, started, promoting, promoted, demoting, stopping, probing, failed, blocked
    or unknown."""
    failures: int | None = None
    """The failures within `restart_window`."""
    failed_monitors: int | None = None
    """The consecutive failed monitors that have not led to a recovery yet."""
    last_error: str = ""
    """The latest failure, which is kept after a recovery until `hamgr clear`."""
    last_error_age_s: float | None = None
    details: dict[str, DetailValue] = {}
    """The driver's own values, such as the replication lag."""
    problem: str = ""
    """A problem that the driver reports for the running service."""
    backends: tuple[BackendStatus, ...] = ()
    """The backends, if the service is a load balancer."""


class GroupRow(Struct, frozen=True, kw_only=True):
    """The status of one group."""

    name: GroupName
    holder: NodeName | None = None
    """Empty if the plan grants the group to no node. The same applies to `successor`."""
    successor: NodeName | None = None
    epoch: Epoch | None = None
    """The epoch of the holder's grant; 0 if there is no holder."""
    active: tuple[NodeName, ...] | None = None
    """The nodes that report all services as running. Without an agent, the holder if it is
    alive."""
    moving: tuple[NodeName, ...] | None = None
    """The nodes on which the group is starting or stopping."""
    phase: str | None = None
    """The phase on the local node: inactive, starting, active, stopping or failed."""
    active_for_s: float | None = None
    """Seconds since the group became active on the local node; None if it is not active there."""
    maintenance: str | None = None
    """off, entering, on or ending."""
    handover: bool | None = None
    guarded_by: tuple[str, ...] | None = None
    """The safeguards in effect on the active node. Other nodes learn only about the deadman."""
    vips: tuple[VipRow, ...] = ()
    services: tuple[ServiceRow, ...] = ()
    reason: str = ""
    """The cause of the latest local change, or else the leader's reason for the placement."""
    clone: bool = False
    """A clone group runs on all of its nodes and has no holder, successor or epoch."""

    @property
    def in_maintenance(self) -> bool:
        """Whether the group is known to be entering, in or leaving maintenance."""
        return self.maintenance not in (None, "off")

    @property
    def is_unmonitored(self) -> bool:
        """Whether the group is in maintenance and assigned to a node, but no node reports it as
        active.
        """
        return self.maintenance == "on" and bool(self.holder) and not self.active


class NodeRow(Struct, frozen=True, kw_only=True):
    """The status of one configured node."""

    name: NodeName
    state: str
    """Alive: online, joining, zk-lease, settling, expired. Not alive: unreachable, down, left,
    never seen."""
    alive: bool
    voter: bool
    witness: bool
    standby: bool = False
    is_leader: bool = False
    last_seen_ms: float | None = None
    """Age of the last heartbeat; None for the local node, or if no heartbeat has arrived."""
    incarnation: int | None = None
    generation: int | None = None
    suspected_by: tuple[NodeName, ...] | None = None
    version: str | None = None
    keys: tuple[str, ...] | None = None
    """Key fingerprints from the node's last heartbeat, with the signing key first."""
    fence_devices: tuple[DeviceName, ...] = ()
    """The devices that can fence the node, ordered by level."""
    fence_tested: bool | None = None
    """Whether a test of these devices has ever passed; None if unknown or if there are none."""
    fence_test: FenceTestRecord | None = None
    """The last successful test."""
    fence_test_age_s: float | None = None
    note: str = ""
    checks: tuple[CheckStatus, ...] | None = None
    """The health checks that the node is sampling."""


class Problem(Struct, frozen=True, kw_only=True):
    """A condition that needs the operator's attention."""

    code: ProblemCode
    severity: Health
    text: str


class JournalEntry(Struct, frozen=True, kw_only=True):
    """A journal entry written by or about the local agent."""

    time: str
    """Local wall-clock time in ISO 8601 format."""
    level: str
    """The syslog priority, such as warning; empty if the entry has none."""
    by: str
    """The program that wrote the entry: hamgr or systemd."""
    text: str


class ClusterStatus(Struct, frozen=True, kw_only=True):
    """The state of the cluster as seen from one node at one time."""

    schema: int = SCHEMA
    source: str
    """agent, zookeeper or nothing."""
    source_detail: str
    """Description of the source, including the reason if the agent was not used."""
    cluster: str | None
    cluster_id: str | None = None
    node: NodeName | None = None
    """The local node, on which the VIPs were inspected and probed."""
    leader: NodeName | None = None
    """Empty if there is no leader."""
    term: int | None = None
    plan_revision: int | None = None
    zookeeper_connected: bool | None = None
    zookeeper: str | None = None
    """connected or down, followed by the cause in parentheses if it is known."""
    voters_reachable: int | None = None
    voters: int | None = None
    failure_tolerance: int | None = None
    """The number of additional voters that can fail before the majority is lost."""
    nodes: tuple[NodeRow, ...] = ()
    groups: tuple[GroupRow, ...] = ()
    requests: tuple[str, ...] = ()
    """Operator requests that the leader has not completed."""
    recent_logs: tuple[JournalEntry, ...] = ()
    """The local agent's last journal entries, oldest first, if it does not respond."""
    notes: tuple[str, ...] = ()
    """Information that does not affect `health`."""
    counters: dict[str, dict[str, int]] = field(default_factory=dict)
    """The local agent's statistics."""
    problems: tuple[Problem, ...] = ()
    health: Health


def overall_health(problems: Iterable[Problem]) -> Health:
    """Return the highest severity. A definite failure outranks missing information."""
    order = (Health.HEALTHY, Health.DEGRADED, Health.UNKNOWN, Health.FAILED)
    return max((problem.severity for problem in problems), key=order.index, default=Health.HEALTHY)


def degraded(code: ProblemCode, text: str) -> Problem:
    """Return a problem that leaves the groups running."""
    return Problem(code=code, severity=Health.DEGRADED, text=text)


def failed(code: ProblemCode, text: str) -> Problem:
    """Return a problem that affects clients or endangers data, and needs immediate action."""
    return Problem(code=code, severity=Health.FAILED, text=text)


def unknown(code: ProblemCode, text: str) -> Problem:
    """Return a problem that prevents the cluster's health from being determined."""
    return Problem(code=code, severity=Health.UNKNOWN, text=text)
