"""Health checks on the cluster, its nodes and its configuration.

A problem affects the cluster's health; a note is only informational. The checks on individual
groups and VIPs are in `group_problems`.
"""

from collections.abc import Iterator, Sequence

from hamgr.control import AgentStatus
from hamgr.model.records import Plan
from hamgr.model.snapshot import Snapshot
from hamgr.model.spec import ClusterSpec
from hamgr.model.timing import Timing
from hamgr.model.types import (
    MILLISECOND,
    NodeName,
    majority,
)
from hamgr.status import peers
from hamgr.status.agents import agent_findings, agent_notes
from hamgr.status.app_setup import app_setup_findings
from hamgr.status.checks import check_notes, check_problems
from hamgr.status.codes import DESCRIPTIONS
from hamgr.status.databases import database_notes
from hamgr.status.datagrams import drop_notes, heartbeat_port_problems
from hamgr.status.file_backups import file_backup_notes
from hamgr.status.formatting import format_duration
from hamgr.status.group_problems import group_notes, group_problems
from hamgr.status.identity import identity_notes, identity_problems
from hamgr.status.inputs import StatusInputs
from hamgr.status.model import (
    GroupRow,
    NodeRow,
    NodeState,
    Problem,
    ProblemCode,
    degraded,
    failed,
    unknown,
)
from hamgr.status.rejected_records import rejected_record_problems
from hamgr.status.restarts import restart_notes, restart_problems


def find_problems(
    inputs: StatusInputs, nodes: Sequence[NodeRow], groups: Sequence[GroupRow]
) -> Iterator[Problem]:
    """Yield what the collected data proves or violates, apart from the probes.

    Problems with collecting the data, such as an unavailable agent, come first.
    """
    agent = inputs.agent
    snapshot = agent.snapshot if agent is not None else None
    yield from _source_problems(inputs)
    if agent is not None and snapshot is not None:
        yield from _isolation_problems(agent, snapshot)
        yield from _quorum_problems(snapshot, nodes)
    for group in groups:
        yield from group_problems(inputs, group)
    if agent is None or not peers.is_isolated(agent):
        yield from _node_problems(agent, nodes)
    yield from check_problems(inputs)
    yield from agent_findings(inputs, nodes)
    yield from app_setup_findings(inputs)
    yield from identity_problems(inputs)
    if agent is not None and snapshot is not None:
        yield from _orphan_problems(agent, snapshot)
        yield from _ring_problems(agent)
        yield from _config_problems(agent, snapshot.plan)
        yield from heartbeat_port_problems(agent)
        yield from _key_problems(agent)
        yield from restart_problems(inputs)
    records = inputs.records
    has_current_records = snapshot is None or snapshot.zookeeper
    if records is not None and has_current_records and not (records.leader and records.leader.node):
        yield degraded(
            ProblemCode.NO_LEADER,
            "",
            "there is no leader; the plan cannot change until one is elected",
        )
    for text in _overdue_fence_tests(inputs, nodes, required=True):
        yield degraded(ProblemCode.FENCE_TEST_DUE, "", text)


def find_notes(
    inputs: StatusInputs, nodes: Sequence[NodeRow], groups: Sequence[GroupRow]
) -> Iterator[str]:
    """Yield information that is useful to the operator but does not affect the cluster's health."""
    agent = inputs.agent
    if inputs.spec is not None and inputs.spec.has_one_node:
        lacks_backups = any(not each.backup_group for each in inputs.expected.applications)
        remedy = "run `hamgr app configure --backup`" if lacks_backups else "see `hamgr node add`"
        yield f"there is only one node, whose loss means a recovery from backups; {remedy}"
    if agent is not None and agent.snapshot is not None:
        for group in groups:
            yield from group_notes(inputs, group)
            yield from database_notes(group)
        yield from file_backup_notes(inputs)
        yield from agent_notes(inputs)
        yield from restart_notes(inputs)
        yield from check_notes(inputs)
        yield from drop_notes(agent)
        for name, each in inputs.agents.items():
            yield from (f"anomaly on {name}: {anomaly.text}" for anomaly in each.web.anomalies)
            yield from (
                f"a copy of {app} is at {report.copy_url}; to remove it, run `hamgr app "
                f"restore --remove-copy {app}` on {name}"
                for app, report in each.apps.items()
                if report.copy_url
            )
        yield from identity_notes(agent.snapshot)
    for text in _overdue_fence_tests(inputs, nodes, required=False):
        yield f"{text}; {DESCRIPTIONS[ProblemCode.FENCE_TEST_DUE].remedy}"


def _source_problems(inputs: StatusInputs) -> Iterator[Problem]:
    agent = inputs.agent
    records = inputs.records
    if agent is not None:
        if agent.snapshot is None:
            text = agent.process.reason or f"the agent on {agent.node} is {agent.process.phase}"
            yield unknown(ProblemCode.AGENT_NOT_READY, agent.node, text)
        yield from rejected_record_problems(agent.rejected_records)
    elif records is not None:
        yield degraded(ProblemCode.AGENT_UNAVAILABLE, "", inputs.agent_error)
        yield from rejected_record_problems(records.rejected)
    else:
        yield unknown(ProblemCode.AGENT_UNAVAILABLE, "", inputs.agent_error)
        yield unknown(ProblemCode.ZOOKEEPER_UNAVAILABLE, "", inputs.zookeeper_error)


def _isolation_problems(agent: AgentStatus, snapshot: Snapshot) -> Iterator[Problem]:
    if peers.is_isolated(agent):
        zookeeper = "" if snapshot.zookeeper else " and cannot use ZooKeeper"
        yield failed(
            ProblemCode.ISOLATED,
            agent.node,
            f"{agent.node} is isolated: it receives no heartbeats from any other node{zookeeper}. "
            "The state of the other nodes and their groups is unknown here",
        )


def _quorum_problems(snapshot: Snapshot, nodes: Sequence[NodeRow]) -> Iterator[Problem]:
    reachable = sum(node.alive for node in nodes if node.name in snapshot.voters)
    if reachable < majority(snapshot.voters):
        remedy = (
            "check its network first. If all other nodes are lost, `hamgr recover` runs the "
            "groups on this node; see docs/how-to/recover-last-node.md"
            if reachable <= 1 and not snapshot.zookeeper
            else ""
        )
        yield failed(
            ProblemCode.NO_QUORUM,
            "",
            f"{snapshot.node} reaches only {reachable} of {len(snapshot.voters)} voters. It may be "
            "partitioned, in which case groups may be running elsewhere",
            remedy,
        )


def _node_problems(agent: AgentStatus | None, nodes: Sequence[NodeRow]) -> Iterator[Problem]:
    has_spare_voter = sum(node.voter and node.alive for node in nodes) > 2
    relays = peers.indirectly_reachable(agent) if agent is not None else {}
    for node in nodes:
        if node.state == NodeState.LEFT and not node.alive:
            yield degraded(
                ProblemCode.NODE_OFFLINE,
                node.name,
                f"{node.name} has left the cluster (its agent was stopped)",
            )
        elif not node.alive and agent is not None and node.name in relays:
            yield degraded(
                ProblemCode.LINK_DOWN,
                node.name,
                f"{node.name} is unreachable from {agent.node} but reachable from "
                f"{relays[node.name]}",
                f"check the network between {agent.node} and {node.name}",
            )
        elif node.state == NodeState.NEVER_SEEN:
            yield degraded(
                ProblemCode.NODE_OFFLINE, node.name, f"{node.name} has never joined the cluster"
            )
        elif not node.alive:
            yield degraded(ProblemCode.NODE_OFFLINE, node.name, f"{node.name} is {node.state}")
        elif node.suspected_by:
            yield degraded(
                ProblemCode.NODE_SUSPECTED,
                node.name,
                f"{node.name} is running, but is suspected by {', '.join(node.suspected_by)}; "
                "further suspicions may end its lease",
            )
        if node.state == NodeState.JOINING and node.alive:
            yield degraded(
                ProblemCode.NODE_NOT_READY, node.name, f"{node.name} has not joined the cluster yet"
            )
        elif (
            node.state in (NodeState.ZK_LEASE, NodeState.SETTLING)
            and node.voter
            and has_spare_voter
        ):
            text = f"{node.name} is not online yet ({node.state})"
            yield degraded(ProblemCode.NODE_NOT_READY, node.name, text)
        if node.state == NodeState.EXPIRED:
            yield degraded(
                ProblemCode.LEASE_EXPIRED, node.name, f"the lease of {node.name} has expired"
            )


def _orphan_problems(agent: AgentStatus, snapshot: Snapshot) -> Iterator[Problem]:
    """Report groups and services that still run although they are no longer configured."""
    configured = {group.name for group in agent.spec.groups}
    reachable = peers.reachable_peers(agent)
    running = [
        (peer.node, report.group, report.reason)
        for peer in reachable
        for report in peer.reports
        if report.epoch
    ]
    running += [(agent.node, view.name, view.problem) for view in snapshot.groups if view.epoch]
    reported = set()
    for node, group, reason in running:
        if group not in configured:
            reported.add(node)
            yield degraded(
                ProblemCode.ORPHAN_RUNNING,
                node,
                f"{group} was removed from the configuration but still runs on {node}: "
                f"{reason or 'it is being stopped'}",
            )
    stopping = [agent.node] if snapshot.has_orphans else []
    stopping += [peer.node for peer in reachable if peer.has_orphans]
    for node in stopping:
        if node not in reported:
            yield degraded(
                ProblemCode.ORPHAN_RUNNING,
                node,
                f"{node} is still stopping services that were removed from the configuration",
            )


def _ring_problems(agent: AgentStatus) -> Iterator[Problem]:
    """Report each heartbeat network that has failed for a peer that is reachable on another
    network.
    """
    failures = {peer.node: peers.failed_rings(agent, peer) for peer in peers.reachable_peers(agent)}
    for ring in sorted({ring for rings in failures.values() for ring in rings}):
        nodes = [node for node, rings in failures.items() if ring in rings]
        affects_all = len(nodes) == len(failures) > 1
        links = f"the link of {agent.node}" if affects_all else "links"
        yield degraded(
            ProblemCode.RING_DOWN,
            str(ring),
            f"no heartbeats arrive from {', '.join(nodes)} on ring {ring}, although another ring "
            "works",
            f"check {links}, switches and firewalls",
        )


def _config_problems(agent: AgentStatus, plan: Plan | None) -> Iterator[Problem]:
    for peer in peers.reachable_peers(agent):
        if peers.has_other_config(agent, peer):
            yield degraded(
                ProblemCode.CONFIG_MISMATCH,
                "",
                f"{peer.node} uses a different configuration than {agent.node}",
            )
    if agent.expected and agent.expected.pinned_to:
        yield degraded(
            ProblemCode.CONFIG_INCOMPLETE,
            "",
            f"only {agent.expected.pinned_to} can serve until the change of the nodes has finished",
            "repeat `hamgr node add`, or name both other nodes to `hamgr node remove`",
        )
        return
    # Outside a change of voters, a plan that differs from the configuration means that
    # `hamgr config apply` was interrupted.
    if plan is None or plan.voters.outgoing or plan.voters.pending:
        return
    spec = agent.spec
    if {*spec.voters} != {*plan.voters.names}:
        yield _incomplete_change("voters", ", ".join(spec.voters), ", ".join(plan.voters.names))
    if spec.timing != plan.times:
        yield _incomplete_change("timing settings", _timing(spec.timing), _timing(plan.times))


def _incomplete_change(subject: str, configured: str, in_effect: str) -> Problem:
    return degraded(
        ProblemCode.CONFIG_INCOMPLETE,
        "",
        f"the configured {subject} ({configured}) differ from those in effect ({in_effect})",
    )


def _timing(timing: Timing) -> str:
    settings = {
        "interval": timing.interval,
        "lease": timing.lease,
        "failure_timeout": timing.failure_timeout,
        "lease_ttl": timing.lease_ttl,
    }
    return ", ".join(f"{name} {value / MILLISECOND:g} ms" for name, value in settings.items())


def _key_problems(agent: AgentStatus) -> Iterator[Problem]:
    """Report each signing key that some reachable node does not accept."""
    keys_by_node = peers.peer_keys(agent)
    if local_keys := agent.keys.get(agent.node):
        keys_by_node[agent.node] = local_keys
    for key in sorted({keys[0] for keys in keys_by_node.values()}):
        signers = sorted(node for node, keys in keys_by_node.items() if keys[0] == key)
        if missing := sorted(node for node, keys in keys_by_node.items() if key not in keys):
            yield degraded(
                ProblemCode.KEY_MISSING,
                key,
                f"key {key} is missing on {', '.join(missing)}, so heartbeats from "
                f"{', '.join(signers)} are dropped there",
                f"run `hamgr key add` on {', '.join(missing)}",
            )


def _overdue_fence_tests(
    inputs: StatusInputs, nodes: Sequence[NodeRow], *, required: bool
) -> Iterator[str]:
    """Yield reminders for nodes whose fence devices were never tested or are overdue for a test.

    If `required` is true, only nodes that can run a group that requires fencing are considered.
    Otherwise, only the other nodes are.
    """
    spec = inputs.spec
    interval_s = inputs.fence_tests.interval_s
    if spec is None or not interval_s:
        return
    selected = [node for node in nodes if required == bool(_fenced_groups(spec, [node.name]))]
    if untested := [node.name for node in selected if node.fence_tested is False]:
        groups = _fenced_groups(spec, untested)
        impact = f", but failover of {', '.join(groups)} depends on it" if groups else ""
        yield (
            f"fencing of {', '.join(untested)} has never been tested with the current "
            f"devices{impact}"
        )
    for node in selected:
        if node.fence_test_age_s is not None and node.fence_test_age_s > interval_s:
            yield (
                f"fencing of {node.name} was last tested {format_duration(node.fence_test_age_s)} "
                f"ago, which exceeds test_interval ({format_duration(interval_s)})"
            )


def _fenced_groups(spec: ClusterSpec, nodes: list[NodeName]) -> list[str]:
    """Return the groups that require fencing and can run on any of `nodes`."""
    return [
        group.name
        for group in spec.groups
        if group.fencing_required and any(node in group.nodes for node in nodes)
    ]
