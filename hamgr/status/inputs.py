"""The data from which the cluster status is computed. Any source may be unavailable."""

import contextlib
from collections.abc import Mapping, Sequence
from functools import cached_property
from typing import Self

from msgspec import MsgspecError, Struct, field, json
from msgspec.structs import replace

from hamgr.control import AgentStatus
from hamgr.model.heartbeat import REASON_MAX
from hamgr.model.probes import Expectations, ProbeStatus
from hamgr.model.reasons import Reason, truncate
from hamgr.model.records import (
    UNPLANNED,
    ConfigRecord,
    GroupPlan,
    Leader,
    MemberRecord,
    Plan,
    Request,
    Root,
)
from hamgr.model.snapshot import GroupView, PeerView
from hamgr.model.spec import ClusterSpec
from hamgr.model.types import GroupName, InstanceState, NodeName, Phase
from hamgr.ports import FenceTestRecord, KernelAddress, RejectedRecord
from hamgr.status.model import (
    ProbeResult,
)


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


class LocalVips(Struct, frozen=True, kw_only=True):
    """The VIPs as observed on the local node."""

    node: NodeName
    addresses: Sequence[KernelAddress] = ()
    probes: Mapping[str, ProbeResult] = field(default_factory=dict)
    """ARP/ND probe results by address with prefix length, if no agent runs."""


class LastFenceTests(Struct, frozen=True, kw_only=True):
    """The last successful fence test of each node."""

    last: Mapping[NodeName, FenceTestRecord | None] = field(default_factory=dict)
    """None means that the node was never tested. A node is omitted if its history is unknown."""
    interval_s: float = 0.0
    """The age at which a test is overdue; 0 disables the check."""
    now: str = ""
    """The current wall-clock time in ISO 8601 format."""


class StatusInputs(Struct, frozen=True, kw_only=True, dict=True):
    """Everything that could be collected about the cluster. None marks an unavailable source."""

    spec: ClusterSpec | None = None
    vips: Mapping[GroupName, Sequence[str]] = field(default_factory=dict)
    """The configured VIPs of each group, with prefix length."""
    agent: AgentStatus | None = None
    records: ClusterRecords | None = None
    local: LocalVips | None = None
    fence_tests: LastFenceTests = field(default_factory=LastFenceTests)
    agent_error: str = ""
    """The reason why `agent` is missing."""
    agent_down: bool = False
    """The agent is known to be dead or frozen, as opposed to inaccessible to this user."""
    zookeeper_error: str = ""
    """The reason why ZooKeeper could not be read directly."""
    peers: Mapping[NodeName, AgentStatus] | None = None
    """The status of each other agent that answered, without the data that all nodes share. None if
    the other agents were not asked."""
    expected: Expectations = Expectations()
    probes: Mapping[tuple[GroupName, str], dict[NodeName, ProbeStatus]] = field(
        default_factory=dict
    )
    """The agents' results, by the group and the name of the probe."""

    @property
    def agents(self) -> dict[NodeName, AgentStatus]:
        """The status of the local agent and of the other agents that answered."""
        return {self.agent.node: self.agent, **(self.peers or {})} if self.agent else {}

    def group_view(self, name: GroupName, node: NodeName = "") -> GroupView | None:
        """Return a group's state on a node, by default the local one. None if it is not known."""
        if self.agent is None:
            return None
        return self._group_views.get((node or self.agent.node, name))

    @cached_property
    def _group_views(self) -> dict[tuple[NodeName, GroupName], GroupView]:
        return {
            (node, view.name): view
            for node, agent in self.agents.items()
            if agent.snapshot is not None
            for view in agent.snapshot.groups
        }

    def group_plan(self, name: GroupName) -> GroupPlan:
        """Return a group's entry in the plan, or UNPLANNED."""
        plan = self.records.plan if self.records is not None else None
        return plan.groups.get(name, UNPLANNED) if plan is not None else UNPLANNED

    def nodes_running(self, name: GroupName) -> list[NodeName]:
        """Return the nodes on which any part of a group, even a replica, has not stopped."""
        return [
            node
            for node in sorted(self.agents)
            if (view := self.group_view(name, node)) is not None
            if view.phase != Phase.INACTIVE
            or any(each.state != InstanceState.STOPPED for each in view.services)
        ]

    @classmethod
    def from_agent(cls, status: AgentStatus) -> Self:
        """Return the inputs contained in an agent's status."""
        snapshot = status.snapshot
        if snapshot is None:
            return cls(spec=status.spec, agent=status)
        peers = _decode_peers(status)
        full = tuple(
            _with_full_reasons(peer, (peers or {}).get(peer.node)) for peer in snapshot.peers
        )
        return cls(
            spec=status.spec,
            vips={
                group.name: [vip.address for vip in status.addresses if vip.group == group.name]
                for group in status.spec.groups
            },
            agent=replace(status, snapshot=replace(snapshot, peers=full)),
            peers=peers,
            expected=status.expected or Expectations(),
            probes=_probes_by_target({status.node: status, **(peers or {})}),
            records=ClusterRecords(
                root=Root(cluster_id=snapshot.cluster_id),
                leader=snapshot.leader,
                plan=snapshot.plan,
                members=snapshot.members,
                requests=snapshot.requests,
            ),
            local=LocalVips(node=status.node, addresses=status.addresses),
            fence_tests=LastFenceTests(
                last=status.fence_tests,
                interval_s=status.fence_test_interval_s,
                now=status.wall_clock,
            ),
        )


def _probes_by_target(
    agents: Mapping[NodeName, AgentStatus],
) -> dict[tuple[GroupName, str], dict[NodeName, ProbeStatus]]:
    results: dict[tuple[GroupName, str], dict[NodeName, ProbeStatus]] = {}
    for node, agent in agents.items():
        for result in agent.probes:
            results.setdefault((result.group, result.name), {})[node] = result
    return results


def _decode_peers(status: AgentStatus) -> dict[NodeName, AgentStatus] | None:
    """Return the peers' statuses. One that this version cannot decode counts as missing."""
    if status.peer_statuses is None:
        return None
    peers = {}
    for node, text in status.peer_statuses.items():
        with contextlib.suppress(MsgspecError):
            peer = json.decode(text, type=AgentStatus)
            if peer.node == node:
                peers[node] = peer
    return peers


def full_reasons(status: AgentStatus) -> dict[tuple[GroupName, Reason], Reason]:
    """Return an agent's reasons, by their group and the shortened form in its heartbeats."""
    return {
        (view.name, truncate(reason, REASON_MAX)): reason
        for view in (status.snapshot.groups if status.snapshot else ())
        for reason in (view.problem, view.ineligible_reason, view.unexpected)
        if reason is not None
    }


def _with_full_reasons(peer: PeerView, status: AgentStatus | None) -> PeerView:
    """Replace the shortened reasons in a peer's heartbeat with the full ones from its status."""
    if status is None:
        return peer
    full = full_reasons(status)
    reports = (
        replace(report, reason=full.get((report.group, report.reason), report.reason))
        if report.reason is not None
        else report
        for report in peer.reports
    )
    return replace(peer, reports=tuple(reports))
