"""The cluster status. These structures are also the schema of `hamgr status --json`.

None (null) means that the available sources cannot provide a value. The fields are documented for
users in docs/developer/status-json.md.
"""

from collections.abc import Iterable
from enum import StrEnum, auto
from typing import Literal

from msgspec import Struct, field
from msgspec.structs import replace

from hamgr.control import OutageCause
from hamgr.model.jobs import JobStatus
from hamgr.model.probes import ProbeReply as ProbeReply
from hamgr.model.probes import ProbeStatus
from hamgr.model.traffic import ProxyTraffic, TrafficFigures
from hamgr.model.types import (
    DeviceName,
    Epoch,
    GroupName,
    InstanceState,
    Maintenance,
    NodeName,
    Phase,
)
from hamgr.ports import BackendStatus, CheckStatus, DetailValue, FenceTestRecord
from hamgr.status.codes import DESCRIPTIONS, Trait
from hamgr.status.codes import ProblemCode as ProblemCode
from hamgr.status.formatting import with_manual_links
from hamgr.status.subject import Subject

SCHEMA = 2
"""Increase this when a field is renamed or removed, or changes its meaning."""


Source = Literal["agent", "zookeeper", "nothing"]


class Health(StrEnum):
    """The state of the cluster as a whole, and the severity of a problem."""

    HEALTHY = auto()
    DEGRADED = auto()
    FAILED = auto()
    UNKNOWN = auto()


class RequirementState(StrEnum):
    """What the evidence says about a requirement."""

    MET = auto()
    VIOLATED = auto()
    UNKNOWN = auto()
    """The evidence is missing or too old."""


class NodeState(StrEnum):
    """The state of a node. The first five are those of a running agent's lease."""

    ONLINE = "online"
    JOINING = "joining"
    ZK_LEASE = "zk-lease"
    SETTLING = "settling"
    EXPIRED = "expired"
    UNREACHABLE = "unreachable"
    DOWN = "down"
    LEFT = "left"
    NEVER_SEEN = "never seen"


class ServiceRole(StrEnum):
    """The purpose of a service's instance."""

    ACTIVE = "active"
    PASSIVE = "passive"
    PRIMARY = "primary"
    REPLICA = "replica"
    CLONE = "clone"
    REMOVED = "removed"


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
    role: ServiceRole | None = None
    state: InstanceState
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
    traffic: ProxyTraffic | None = None
    """The clients' requests, if the service is a proxy that measures them."""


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
    phase: Phase | None = None
    """The phase on the local node."""
    active_for_s: float | None = None
    """Seconds since the group became active on the local node; None if it is not active there."""
    maintenance: Maintenance | None = None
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
        return self.maintenance not in (None, Maintenance.OFF)

    @property
    def is_unmonitored(self) -> bool:
        """Whether the group is in maintenance and assigned to a node, but no node reports it as
        active.
        """
        return self.maintenance == Maintenance.ON and bool(self.holder) and not self.active


class NodeRow(Struct, frozen=True, kw_only=True):
    """The status of one configured node."""

    name: NodeName
    state: NodeState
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
    probes: tuple[ProbeStatus, ...] | None = None
    """The results of the probes that the node sends."""


class Requirement(Struct, frozen=True, kw_only=True):
    """A condition of a healthy cluster, and its state."""

    code: ProblemCode
    subject: str
    """What the condition is about, from the general to the specific: "n1", "crm", "crm/db/n1" or
    "crm/10.0.0.100:5432". It is empty for the whole cluster, and is the same on every node."""
    state: RequirementState
    severity: Health
    """The best health that the cluster can have with this state."""
    text: str = ""
    remedy: str = ""
    age_s: float | None = 0.0
    """The age of the evidence; None if there is none."""
    violated_for_s: float | None = None
    """The time since the first failed probe of a violation; None if it is not known."""
    is_outage: bool = False
    """The violation means that users are not served. The subject then begins with the group."""
    cause: str = ""
    """The key of the problem from which this one presumably follows, or "". See `causes`."""
    is_planned: bool = False
    """Planned work causes the problem, or is about to end it. Its alert is delayed."""

    @property
    def about(self) -> Subject:
        """The parts of the subject."""
        return Subject.parse(self.subject)

    @property
    def key(self) -> str:
        """The code and the subject, which are unique within a status."""
        return f"{self.code}/{self.subject}".removesuffix("/")

    @property
    def message(self) -> str:
        """The text, followed by the remedy."""
        return "; ".join(filter(None, (self.text, self.remedy)))


Problem = Requirement
"""A requirement that is violated or unknown."""


class PartRow(Struct, frozen=True, kw_only=True):
    """The status of a part of an application, such as its proxy or its backups."""

    name: str
    group: GroupName
    """The group that runs the part."""
    health: Health | None
    """None if the part is not configured."""
    text: str


class ApplicationRow(Struct, frozen=True, kw_only=True):
    """The status of one application."""

    name: str
    url: str
    health: Health
    text: str
    """What users experience, such as "served at https://crm.example.com"."""
    groups: tuple[GroupName, ...]
    parts: tuple[PartRow, ...]
    traffic: TrafficFigures | None = None
    """The last minute, over all proxies; None if none reports."""


class LastFailover(Struct, frozen=True, kw_only=True):
    """The latest move of a group that any running agent has observed."""

    group: GroupName
    origin: NodeName
    target: NodeName
    cause: OutageCause
    ago_s: float
    down_s: float | None
    """The time for which the group was active on no node, or None if no agent has measured it."""
    also_moved: tuple[GroupName, ...] = ()
    """The other groups that left the same node at about the same time."""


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
    source: Source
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
    applications: tuple[ApplicationRow, ...] = ()
    """Empty if the agent does not answer."""
    nodes: tuple[NodeRow, ...] = ()
    groups: tuple[GroupRow, ...] = ()
    jobs: tuple[JobStatus, ...] = ()
    requests: tuple[str, ...] = ()
    """Operator requests that the leader has not completed."""
    recent_logs: tuple[JournalEntry, ...] = ()
    """The local agent's last journal entries, oldest first, if it does not respond."""
    notes: tuple[str, ...] = ()
    """Information that does not affect `health`."""
    counters: dict[str, dict[str, int]] = field(default_factory=dict)
    """The local agent's statistics."""
    last_failover: LastFailover | None = None
    met: tuple[Requirement, ...] = ()
    """The requirements for which there is recent evidence."""
    problems: tuple[Problem, ...] = ()
    """All other requirements, the most severe first."""
    health: Health


SEVERITIES = (Health.HEALTHY, Health.DEGRADED, Health.UNKNOWN, Health.FAILED)
"""In ascending order. A definite failure outranks missing information."""


def overall_health(problems: Iterable[Problem]) -> Health:
    """Return the highest severity."""
    return max((each.severity for each in problems), key=SEVERITIES.index, default=Health.HEALTHY)


def met(code: ProblemCode, subject: str, age_s: float = 0.0) -> Requirement:
    """Return a requirement that evidence of this age confirms."""
    return Requirement(
        code=code, subject=subject, state=RequirementState.MET, severity=Health.HEALTHY, age_s=age_s
    )


def degraded(code: ProblemCode, subject: str, text: str, remedy: str = "") -> Problem:
    """Return a violation that leaves the groups running. The default remedy is the code's."""
    return Problem(
        code=code,
        subject=subject,
        state=RequirementState.VIOLATED,
        severity=Health.DEGRADED,
        text=with_manual_links(text),
        remedy=with_manual_links(remedy)
        or DESCRIPTIONS[code].remedy.replace("GROUP`", f"{subject}`"),
    )


def failed(code: ProblemCode, subject: str, text: str, remedy: str = "") -> Problem:
    """Return a violation that affects clients or endangers data, and needs immediate action."""
    problem = degraded(code, subject, text, remedy)
    return replace(problem, severity=Health.FAILED, is_outage=code.has(Trait.OUTAGE))


def unverified(code: ProblemCode, subject: str, text: str, remedy: str = "") -> Problem:
    """Return a requirement without recent evidence. It makes the cluster degraded."""
    problem = degraded(code, subject, text, remedy)
    return replace(problem, state=RequirementState.UNKNOWN, age_s=None)


def unknown(code: ProblemCode, subject: str, text: str) -> Problem:
    """Return a problem that prevents the cluster's health from being determined."""
    return replace(unverified(code, subject, text), severity=Health.UNKNOWN)


def vip_subject(group: GroupName, address: str) -> str:
    """Return the subject for a VIP, whose address may have a prefix length."""
    return f"{group}/{address.partition('/')[0]}"
