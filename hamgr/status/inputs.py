"""The data from which the cluster status is computed. Any source may be unavailable."""

from collections.abc import Mapping, Sequence
from typing import Self

from msgspec import Struct, field

from hamgr.control import AgentStatus
from hamgr.engine.inspect import GroupView
from hamgr.model.records import ConfigRecord, Leader, MemberRecord, Plan, Request, Root
from hamgr.model.spec import ClusterSpec
from hamgr.model.types import GroupName, NodeName
from hamgr.ports import FenceTestRecord, KernelAddress, RejectedRecord
from hamgr.status.model import ProbeResult


class ClusterRecords(Struct, frozen=True, kw_only=True):
    """The cluster's ZooKeeper records, read directly or taken from the agent's cache."""

    root: Root | None = None
    leader: Leader | None = None
    plan: Plan | None = None
    members: Mapping[NodeName, MemberRecord] = field(default_factory=dict)
    requests: Sequence[Request] = ()
    config: ConfigRecord | None = None
    """The applied configuration. This and the following fields are set only by a direct read."""
    sessions: Mapping[NodeName, Sequence[str]] = field(default_factory=dict)
    """The nodes whose agents have a ZooKeeper session, each with its published MAC addresses."""
    fence_tests: Mapping[NodeName, FenceTestRecord] = field(default_factory=dict)
    """The fence test record of each node that has a valid one."""
    rejected: Mapping[str, RejectedRecord] = field(default_factory=dict)
    """The records that failed authentication or validation, by path."""


class LocalState(Struct, frozen=True, kw_only=True):
    """The VIPs as observed on the local node."""

    node: NodeName
    addresses: Sequence[KernelAddress] = ()
    probes: Mapping[str, ProbeResult] = field(default_factory=dict)
    """ARP/ND probe results by address with prefix length."""


class FenceTestHistory(Struct, frozen=True, kw_only=True):
    """The last successful fence test of each node."""

    last: Mapping[NodeName, FenceTestRecord | None] = field(default_factory=dict)
    """None means that the node was never tested. A node is omitted if its history is unknown."""
    interval_s: float = 0.0
    """The age at which a test is overdue; 0 disables the check."""
    now: str = ""
    """The current wall-clock time in ISO 8601 format."""


class StatusInputs(Struct, frozen=True, kw_only=True):
    """Everything that could be collected about the cluster. None marks an unavailable source."""

    spec: ClusterSpec | None = None
    vips: Mapping[GroupName, Sequence[str]] = field(default_factory=dict)
    """The configured VIPs of each group, with prefix length."""
    agent: AgentStatus | None = None
    records: ClusterRecords | None = None
    local: LocalState | None = None
    fence_tests: FenceTestHistory = field(default_factory=FenceTestHistory)
    agent_error: str = ""
    """The reason why `agent` is missing."""
    agent_down: bool = False
    """The agent is known to be dead or frozen, as opposed to inaccessible to this user."""
    zookeeper_error: str = ""
    """The reason why ZooKeeper could not be read directly."""

    def group_view(self, name: GroupName) -> GroupView | None:
        """Return the local engine's state of a group, or None if it is not available."""
        snapshot = self.agent.snapshot if self.agent is not None else None
        views = snapshot.groups if snapshot is not None else ()
        return next((view for view in views if view.name == name), None)

    @classmethod
    def from_agent(
        cls, status: AgentStatus, probes: Mapping[str, ProbeResult] | None = None
    ) -> Self:
        """Return the inputs contained in an agent's status, plus optional probe results."""
        snapshot = status.snapshot
        if snapshot is None:
            return cls(spec=status.spec, agent=status)
        return cls(
            spec=status.spec,
            vips={
                group.name: [vip.address for vip in status.addresses if vip.group == group.name]
                for group in status.spec.groups
            },
            agent=status,
            records=ClusterRecords(
                root=Root(cluster_id=snapshot.cluster_id),
                leader=snapshot.leader,
                plan=snapshot.plan,
                members=snapshot.members,
                requests=snapshot.requests,
            ),
            local=LocalState(node=status.node, addresses=status.addresses, probes=probes or {}),
            fence_tests=FenceTestHistory(
                last=status.fence_tests,
                interval_s=status.fence_test_interval_s,
                now=status.wall_clock,
            ),
        )
