"""The cluster state from which a simulation without randomness starts."""

from msgspec import Struct

from hamgr.model.records import MemberRecord, Plan
from hamgr.model.spec import ClusterSpec
from hamgr.model.types import (
    GroupName,
    NodeName,
    ServiceName,
)


class IneligibleNode(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A node that reports that it cannot run a group at present."""

    group: GroupName
    node: NodeName
    failed: bool = False
    """Whether the only cause is a service that exceeded its restart limit there."""
    reason: str = ""


class ActionDuration(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The duration of the last successful run of a service action."""

    group: GroupName
    service: ServiceName
    action: str
    """`promote` or `demote`."""
    ms: int


class InitialState(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The state of a cluster at one moment."""

    spec: ClusterSpec
    """The part of the applied configuration that affects the engine's decisions."""
    plan: Plan
    leader: NodeName = ""
    up: tuple[NodeName, ...]
    """The nodes on which an agent is running."""
    members: dict[NodeName, MemberRecord]
    active: dict[GroupName, tuple[NodeName, ...]]
    zookeeper: bool
    servers: tuple[NodeName, ...]
    """The node of each ZooKeeper server, or "" for a dedicated machine."""
    ineligible: tuple[IneligibleNode, ...] = ()
    durations: tuple[ActionDuration, ...] = ()
