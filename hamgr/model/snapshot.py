"""What an engine reports about its state. Durations are in nanoseconds.

`hamgr.engine.inspect` creates these values. Commands decode them without importing the engine.
"""

from typing import Literal

from msgspec import Struct

from hamgr.model.heartbeat import GroupReport
from hamgr.model.reasons import Reason
from hamgr.model.records import Leader, MemberRecord, Plan, Request
from hamgr.model.types import (
    Duration,
    Epoch,
    GroupName,
    InstanceState,
    Instant,
    LeaseState,
    NodeName,
    Phase,
    ServiceName,
)

GrantRole = Literal["holder", "successor", "revoked", "none"]


class PeerView(Struct, frozen=True, kw_only=True):
    """The state of a peer as seen by this node."""

    node: NodeName
    last_seen_ago: Duration | None = None
    """The time since the peer's last regular heartbeat. None if this incarnation has had none."""
    rings_ago: tuple[Duration | None, ...] = ()
    """The time since the last heartbeat on each ring, or None for a ring without any."""
    incarnation: int = 0
    generation: int = 0
    lease_state: str = ""
    expired: bool = False
    acked: bool = False
    """This node acks the peer's newest heartbeat."""
    suspected: bool = False
    """This node suspects the peer's current lease ID."""
    suspected_by: tuple[NodeName, ...] = ()
    evicted: bool = False
    lateness: Duration = 0
    revision: int = 0
    config: str = ""
    version: str = ""
    ackers: tuple[NodeName, ...] = ()
    """The voters from which the peer reports unexpired acks."""
    reports: tuple[GroupReport, ...] = ()
    """The group reports in the peer's newest heartbeat."""
    has_orphans: bool = False
    unjoined: bool = False
    """A rebooted or duplicate machine sends this peer's heartbeats, but has not joined (26.6)."""
    foreign: int = 0
    """The number of heartbeats that were dropped because they named another cluster ID."""
    disk_failed: bool = False
    protection_failed: bool = False


class ServiceView(Struct, frozen=True, kw_only=True):
    """The state of a service on this node."""

    name: ServiceName
    state: InstanceState
    crashes: int = 0
    """The failures of the working service within CRASH_WINDOW."""
    cleared_at: Instant = 0
    """The time of the last `hamgr clear`. The driver's earlier crashes do not count."""
    failures: int = 0
    reason: str = ""
    failed_monitors: int = 0
    """The consecutive failed monitors that have been tolerated so far."""
    is_unverified: bool = False
    """The service has failed, and no monitor has succeeded since."""
    last_error: str = ""
    """The latest failure, even if the service has recovered."""
    last_error_ago: Duration | None = None


class GroupView(Struct, frozen=True, kw_only=True):
    """The state of a group on this node."""

    name: GroupName
    role: GrantRole
    """This node's grant in the plan that it has read."""
    phase: Phase
    epoch: Epoch = 0
    """The epoch in use, or 0 if the group is inactive."""
    released: Epoch = 0
    eligible: bool = True
    ineligible_reason: Reason | None = None
    failed_lately: bool = False
    """This node is ineligible only because a service recently exceeded its failure limit."""
    armed: bool = False
    maintenance: bool = False
    up: bool = False
    """Everything that should run here is up, apart from newly configured services."""
    active_for: Duration | None = None
    reason: str = ""
    """The reason for the last start or stop, as text."""
    problem: Reason | None = None
    """Why the group is stalled or delayed here, as reported to peers. The code is `Code.WAITS`
    while this node has a grant but cannot start yet.
    """
    services: tuple[ServiceView, ...] = ()
    unexpected: Reason | None = None
    """A service runs here although the group is not active."""
    restarted_by: str = ""
    """The ID of the last `restart` request for which the clone's instance has been stopped."""


class Snapshot(Struct, frozen=True, kw_only=True):
    """One node's view of the cluster at one instant."""

    cluster: str
    cluster_id: str
    node: NodeName
    incarnation: int
    generation: int
    lease: LeaseState
    lease_left: Duration
    """The remaining lease time. It is 0 without a lease, and negative if the deadline has just
    passed.
    """
    zookeeper: bool
    zookeeper_reason: Reason | None
    leader: Leader | None
    leading: bool
    plan: Plan | None
    members: dict[NodeName, MemberRecord]
    voters: tuple[NodeName, ...]
    lateness: Duration
    peers: tuple[PeerView, ...]
    groups: tuple[GroupView, ...]
    requests: tuple[Request, ...]
    stopping: bool
    suspected_by: tuple[NodeName, ...] = ()
    """The voters that suspect this node's current generation."""
    has_orphans: bool = False
    """Services that were removed from the configuration have not stopped yet."""
    join_wait: Reason | None = None
    """Why this machine may not join as its node yet, or None (rule 26)."""
