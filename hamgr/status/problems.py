"""Health checks on the cluster, its nodes and its configuration.

A problem affects the cluster's health; a note is only informational. The checks on individual
groups and VIPs are in `group_problems`.
"""

from collections.abc import Iterator, Sequence
from datetime import datetime

from hamgr.control import AgentStatus
from hamgr.model.reasons import Code
from hamgr.model.records import Plan
from hamgr.model.snapshot import Snapshot
from hamgr.model.spec import ClusterSpec
from hamgr.model.timing import Timing
from hamgr.model.types import MILLISECOND, NodeName, majority
from hamgr.options.secrets import expiry_notice
from hamgr.ports import Protection
from hamgr.status import peers
from hamgr.status.checks import check_notes, check_problems
from hamgr.status.datagrams import drop_notes, heartbeat_port_problems, report_port_problems
from hamgr.status.formatting import format_duration
from hamgr.status.group_problems import group_notes, group_problems
from hamgr.status.identity import identity_notes, identity_problems
from hamgr.status.inputs import StatusInputs
from hamgr.status.model import GroupRow, NodeRow, Problem, ProblemCode, degraded, failed, unknown
from hamgr.status.rejected_records import rejected_record_problems

_PROTECTIONS = {
    Protection.DEADMAN: (ProblemCode.DEADMAN_MISSING, "the deadman cannot guard {node}"),
    Protection.KILL: (
        ProblemCode.KILL_UNAVAILABLE,
        "{node} cannot kill services that exceed stop_within, so they could run on two nodes",
    ),
    Protection.WATCHDOG: (ProblemCode.WATCHDOG_MISSING, "the watchdog cannot guard {node}"),
}


def find_problems(
    inputs: StatusInputs, nodes: Sequence[NodeRow], groups: Sequence[GroupRow]
) -> Iterator[Problem]:
    """Yield every problem of the cluster that the collected data reveals.

    Problems with collecting the data, such as an unavailable agent, come first.
    """
    agent = inputs.agent
    snapshot = agent.snapshot if agent is not None else None
    yield from _source_problems(inputs)
    if agent is not None and snapshot is not None:
        yield from _recovery_problems(snapshot)
        yield from _isolation_problems(agent, snapshot)
        yield from _quorum_problems(snapshot, nodes)
    for group in groups:
        yield from group_problems(inputs, group)
    if agent is None or not peers.is_isolated(agent):
        yield from _node_problems(agent, nodes)
    yield from check_problems(inputs)
    yield from _peer_agent_problems(inputs, nodes)
    yield from _stopped_server_problems(inputs)
    yield from identity_problems(inputs)
    if agent is not None and snapshot is not None:
        yield from _orphan_problems(agent, snapshot)
        yield from _ring_problems(agent)
        yield from _disk_problems(agent)
        yield from _zookeeper_problems(agent, snapshot)
        yield from _config_problems(agent, snapshot.plan)
        yield from heartbeat_port_problems(agent)
        for each in inputs.agents.values():
            yield from report_port_problems(each)
        yield from _key_problems(agent)
        yield from _certificate_problems(agent)
        yield from _protection_problems(agent)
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
    if agent is not None and agent.snapshot is not None:
        for group in groups:
            yield from group_notes(inputs, group)
        yield from check_notes(inputs)
        yield from drop_notes(agent)
        for name, each in inputs.agents.items():
            yield from (f"anomaly on {name}: {anomaly.text}" for anomaly in each.web.anomalies)
        yield from identity_notes(agent.snapshot)
    yield from _overdue_fence_tests(inputs, nodes, required=False)


def _source_problems(inputs: StatusInputs) -> Iterator[Problem]:
    agent, records = inputs.agent, inputs.records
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
            "The state of the other nodes and their groups is unknown here; run `hamgr status` on "
            "another node",
        )


def _peer_agent_problems(inputs: StatusInputs, nodes: Sequence[NodeRow]) -> Iterator[Problem]:
    """Report the problems that only the other agents themselves know."""
    local = inputs.agent
    if local is None or local.snapshot is None or inputs.peers is None:
        return
    if local.snapshot.stopping:
        yield degraded(
            ProblemCode.NODE_NOT_READY, local.node, f"the agent on {local.node} is stopping"
        )
    for node in nodes:
        peer = inputs.peers.get(node.name)
        if peer is not None:
            yield from _own_problems(peer, local.snapshot.zookeeper)
        elif node.alive and node.name != local.node:
            yield degraded(
                ProblemCode.NODE_STATUS_MISSING,
                node.name,
                f"{node.name} did not send its status, so the state of its services is unknown; "
                f"run `hamgr status` on {node.name}",
            )


def _own_problems(peer: AgentStatus, is_zookeeper_up: bool) -> Iterator[Problem]:
    node, process, snapshot = peer.node, peer.process, peer.snapshot
    if snapshot is None or snapshot.stopping or process.reason:
        text = f"the agent on {node} is {process.phase}: {process.reason}".removesuffix(": ")
        yield degraded(ProblemCode.NODE_NOT_READY, node, text)
    if process.config_refused:
        yield degraded(
            ProblemCode.CONFIG_REJECTED,
            node,
            f"{node} rejected the applied configuration: {process.config_refused}",
        )
    if is_zookeeper_up and snapshot is not None and not snapshot.zookeeper:
        cause = peer.zookeeper_error or snapshot.zookeeper_reason
        yield degraded(
            ProblemCode.ZOOKEEPER_UNAVAILABLE, node, f"{node} cannot use ZooKeeper: {cause}"
        )


def _quorum_problems(snapshot: Snapshot, nodes: Sequence[NodeRow]) -> Iterator[Problem]:
    reachable = sum(node.alive for node in nodes if node.name in snapshot.voters)
    if reachable < majority(snapshot.voters):
        remedy = (
            ". If all other nodes are lost, `hamgr recover start` runs the groups on this node "
            "(docs/how-to/recover-last-node.md)"
            if reachable <= 1 and not snapshot.zookeeper
            else ""
        )
        yield failed(
            ProblemCode.NO_QUORUM,
            "",
            f"{snapshot.node} reaches only {reachable} of {len(snapshot.voters)} voters. It may be "
            "partitioned, in which case groups may be running elsewhere; check its network first"
            f"{remedy}",
        )


def _node_problems(agent: AgentStatus | None, nodes: Sequence[NodeRow]) -> Iterator[Problem]:
    relays = peers.indirectly_reachable(agent) if agent is not None else {}
    for node in nodes:
        if node.state == "left" and not node.alive:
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
                f"{relays[node.name]}; check the network between {agent.node} and {node.name}",
            )
        elif node.state == "never seen":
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
        if node.state == "joining" and node.alive:
            yield degraded(
                ProblemCode.NODE_NOT_READY, node.name, f"{node.name} has not joined the cluster yet"
            )
        if node.state == "expired":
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
            f"works; check {links}, switches and firewalls",
        )


def _protection_problems(agent: AgentStatus) -> Iterator[Problem]:
    for protection, cause in agent.failed_protections.items():
        code, impact = _PROTECTIONS[protection]
        yield degraded(code, agent.node, f"{impact.format(node=agent.node)}: {cause}")
    for peer in peers.reachable_peers(agent):
        if peer.protection_failed:
            yield degraded(
                ProblemCode.PEER_UNPROTECTED,
                peer.node,
                f"a configured protection cannot work on {peer.node}; `hamgr status` on "
                f"{peer.node} shows the cause",
            )


def _disk_problems(agent: AgentStatus) -> Iterator[Problem]:
    causes = {agent.node: agent.disk_error} if agent.disk_error else {}
    causes |= {
        peer.node: f"`hamgr status` on {peer.node} shows the error"
        for peer in peers.reachable_peers(agent)
        if peer.disk_failed
    }
    for node, cause in causes.items():
        yield degraded(
            ProblemCode.STATE_DISK_FAILED,
            node,
            f"{node} cannot write to its state directory ({cause}); until the disk is repaired, "
            "the node cannot rejoin, enter maintenance or apply a configuration",
        )


def _recovery_problems(snapshot: Snapshot) -> Iterator[Problem]:
    reason = snapshot.zookeeper_reason
    if reason is not None and reason.code is Code.ZK_RECOVERY:
        yield degraded(ProblemCode.RECOVERY, "", f"{snapshot.node} runs no groups: {reason}")
    elif snapshot.plan is not None and snapshot.plan.recovery is not None:
        yield degraded(
            ProblemCode.RECOVERY,
            "",
            f"{snapshot.plan.recovery.describe()}; no group can fail over. When ZooKeeper and the "
            "other nodes are back, run `hamgr recover finish` on this node",
        )


def _zookeeper_problems(agent: AgentStatus, snapshot: Snapshot) -> Iterator[Problem]:
    for name, error in agent.unresolved_servers.items():
        yield degraded(
            ProblemCode.NAME_UNRESOLVED,
            agent.node,
            f"{agent.node} cannot resolve the ZooKeeper server {name} ({error}), and uses its last "
            "known address, if any; check the name and /etc/resolv.conf",
        )
    reason = snapshot.zookeeper_reason
    if snapshot.zookeeper or (reason is not None and reason.code is Code.ZK_RECOVERY):
        return
    code = reason.code if reason is not None else Code.ZK_DISCONNECTED
    data_unusable = code not in (Code.ZK_DISCONNECTED, Code.ZK_NOT_READ)
    if agent.zookeeper_error:
        cause = f"this node cannot use ZooKeeper ({agent.zookeeper_error})"
    elif data_unusable:
        cause = f"the data in ZooKeeper is unusable ({reason})"
    elif code is Code.ZK_NOT_READ:
        cause = "this node has not read the data in ZooKeeper yet"
    else:
        cause = "this node cannot reach ZooKeeper"
    if len(snapshot.voters) > 2:
        impact = "groups keep running and can fail over once, but the plan cannot change"
    else:
        impact = "groups keep running, but a cluster with two voters cannot fail over"
    remedy = ". Unless a lagging server is catching up, run `hamgr rebuild` on one node"
    yield degraded(
        ProblemCode.ZOOKEEPER_UNAVAILABLE,
        agent.node,
        f"{cause}; {impact}{remedy if data_unusable else ''}",
    )


def _config_problems(agent: AgentStatus, plan: Plan | None) -> Iterator[Problem]:
    for peer in peers.reachable_peers(agent):
        if peers.has_other_config(agent, peer):
            yield degraded(
                ProblemCode.CONFIG_MISMATCH,
                "",
                f"{peer.node} uses a different configuration than {agent.node}",
            )
    if agent.process.config_refused:
        yield degraded(
            ProblemCode.CONFIG_REJECTED,
            agent.node,
            f"{agent.node} rejected the applied configuration and keeps its previous one: "
            f"{agent.process.config_refused}",
        )
    # Outside a change of voters, a plan that differs from the configuration means that
    # `hamgr config apply` was interrupted.
    if plan is None or plan.voters.outgoing or plan.voters.pending or plan.recovery:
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
        f"the configured {subject} ({configured}) differ from those in effect ({in_effect}); run "
        "`hamgr config apply` to complete the change",
    )


def _timing(timing: Timing) -> str:
    settings = {
        "interval": timing.interval,
        "lease": timing.lease,
        "failure_timeout": timing.failure_timeout,
        "lease_ttl": timing.lease_ttl,
    }
    return ", ".join(f"{name} {value / MILLISECOND:g} ms" for name, value in settings.items())


def _stopped_server_problems(inputs: StatusInputs) -> Iterator[Problem]:
    for node, agent in inputs.agents.items():
        if agent.is_zookeeper_stopped:
            yield degraded(
                ProblemCode.ZOOKEEPER_SERVER_STOPPED,
                node,
                f"the ZooKeeper server on {node} is not running, so another failure can cost the "
                "ensemble its quorum; run `systemctl start hamgr-zookeeper` there",
            )


def _certificate_problems(agent: AgentStatus) -> Iterator[Problem]:
    for path, end in agent.certificates.items():
        now = datetime.fromisoformat(agent.wall_clock)
        if when := expiry_notice(datetime.fromisoformat(end), now):
            yield degraded(
                ProblemCode.CERTIFICATE_EXPIRING,
                agent.node,
                f"the certificate {path} on {agent.node} {when}, which ends its access to "
                "ZooKeeper; run `hamgr certificate renew` on each node in turn",
            )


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
                f"{', '.join(signers)} are dropped there; run `hamgr key add` on "
                f"{', '.join(missing)}",
            )


def _overdue_fence_tests(
    inputs: StatusInputs, nodes: Sequence[NodeRow], *, required: bool
) -> Iterator[str]:
    """Yield reminders for nodes whose fence devices were never tested or are overdue for a test.

    If `required` is true, only nodes that can run a group that requires fencing are considered.
    Otherwise, only the other nodes are.
    """
    spec, interval_s = inputs.spec, inputs.fence_tests.interval_s
    if spec is None or not interval_s:
        return
    remedy = "run `hamgr fence NODE --test` on another node"
    selected = [node for node in nodes if required == bool(_fenced_groups(spec, [node.name]))]
    if untested := [node.name for node in selected if node.fence_tested is False]:
        groups = _fenced_groups(spec, untested)
        impact = f", but failover of {', '.join(groups)} depends on it" if groups else ""
        yield (
            f"fencing of {', '.join(untested)} has never been tested with the current "
            f"devices{impact}; {remedy}"
        )
    for node in selected:
        if node.fence_test_age_s is not None and node.fence_test_age_s > interval_s:
            yield (
                f"fencing of {node.name} was last tested {format_duration(node.fence_test_age_s)} "
                f"ago, which exceeds test_interval ({format_duration(interval_s)}); {remedy}"
            )


def _fenced_groups(spec: ClusterSpec, nodes: list[NodeName]) -> list[str]:
    """Return the groups that require fencing and can run on any of `nodes`."""
    return [
        group.name
        for group in spec.groups
        if group.fencing_required and any(node in group.nodes for node in nodes)
    ]
