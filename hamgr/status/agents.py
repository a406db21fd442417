"""The rules about what only a node's own agent knows. They apply to every agent alike."""

from collections.abc import Iterator, Sequence
from datetime import datetime, timedelta

from hamgr.control import AgentStatus
from hamgr.model.reasons import Code
from hamgr.model.snapshot import Snapshot
from hamgr.options.secrets import expiry_notice
from hamgr.ports import Protection
from hamgr.status import peers
from hamgr.status.codes import DESCRIPTIONS
from hamgr.status.datagrams import report_port_problems
from hamgr.status.inputs import StatusInputs
from hamgr.status.model import (
    NodeRow,
    Problem,
    ProblemCode,
    Requirement,
    degraded,
    met,
    unverified,
)

SERVICE_CERTIFICATE_NOTICE = timedelta(days=14)
"""ACME clients renew a certificate 30 days before its end, which must not raise an alert."""
_DATA_LOST = (Code.ZK_PLAN_OUTDATED, Code.ZK_ROOT_MISSING, Code.ZK_OTHER_CLUSTER)
_PROTECTIONS = {
    Protection.DEADMAN: (ProblemCode.DEADMAN_MISSING, "the deadman cannot guard {node}"),
    Protection.KILL: (
        ProblemCode.KILL_UNAVAILABLE,
        "{node} cannot kill services that exceed stop_within, so they could run on two nodes",
    ),
    Protection.WATCHDOG: (ProblemCode.WATCHDOG_MISSING, "the watchdog cannot guard {node}"),
}


def agent_findings(inputs: StatusInputs, nodes: Sequence[NodeRow]) -> Iterator[Requirement]:
    """Yield the findings about each agent that should be running."""
    local = inputs.agent
    agents = inputs.agents
    if local is None or local.snapshot is None:
        return
    if local.expected is None:
        text = f"the agent on {local.node} is too old to send probes"
        yield unverified(ProblemCode.NODE_NOT_READY, local.node, text, "restart that agent")
    for node in nodes:
        if agent := agents.get(node.name):
            yield met(ProblemCode.NODE_STATUS_MISSING, node.name)
            yield from _process_problems(agent)
            yield from _certificate_problems(agent)
            yield from report_port_problems(agent)
            if inputs.expected.needs_web and (agent.web.is_running or not node.witness):
                yield from _web_findings(agent)
            if agent.snapshot is not None and (agent is local or local.snapshot.zookeeper):
                yield from _zookeeper_problems(agent, agent.snapshot)
        elif node.alive:
            text = f"{node.name} did not send its status, so the state of its services is unknown"
            yield unverified(ProblemCode.NODE_STATUS_MISSING, node.name, text)
    for peer in peers.reachable_peers(local):
        known = agents.get(peer.node)
        if peer.protection_failed and not (known and known.failed_protections):
            text = f"a configured protection cannot work on {peer.node}"
            yield degraded(ProblemCode.PEER_UNPROTECTED, peer.node, text)
        if peer.disk_failed and not (known and known.disk_error):
            yield _disk_problem(peer.node, f"`hamgr status` on {peer.node} shows the error")


def agent_notes(inputs: StatusInputs) -> Iterator[str]:
    """Yield what the agents do not verify."""
    if inputs.expected.disabled:
        yield f"not verified, because [probes] disables it: {', '.join(inputs.expected.disabled)}"
    if count := inputs.expected.unprobed_vips:
        yield f"not verified from another node, because there are too many: {count} of the VIPs"
    files = (
        each for agent in inputs.agents.values() for each in _service_certificates(agent).items()
    )
    if unreadable := sorted({path for path, end in files if not end}):
        yield f"not verified, because an agent cannot read it: expiry of {', '.join(unreadable)}"


def _process_problems(agent: AgentStatus) -> Iterator[Problem]:
    node = agent.node
    process = agent.process
    snapshot = agent.snapshot
    if snapshot is None or snapshot.stopping or process.reason:
        text = f"the agent on {node} is {process.phase}: {process.reason}".removesuffix(": ")
        yield degraded(ProblemCode.NODE_NOT_READY, node, text)
    if process.config_refused:
        text = f"{node} rejected the applied configuration and keeps its previous one"
        yield degraded(ProblemCode.CONFIG_REJECTED, node, f"{text}: {process.config_refused}")
    if agent.disk_error:
        yield _disk_problem(node, agent.disk_error)
    if agent.is_journal_stalled:
        text = f"journald on {node} reads no messages, so services there can hang when they log"
        yield degraded(ProblemCode.JOURNAL_STALLED, node, text)
    if agent.has_filter_failed:
        text = f"{node} could not restrict ZooKeeper's quorum ports to the nodes"
        yield degraded(ProblemCode.ZOOKEEPER_FILTER_FAILED, node, text)
    for protection, cause in agent.failed_protections.items():
        code, impact = _PROTECTIONS[protection]
        yield degraded(code, node, f"{impact.format(node=node)}: {cause}")
    for name, error in agent.unresolved_servers.items():
        text = f"{node} cannot resolve the ZooKeeper server {name} ({error})"
        yield degraded(
            ProblemCode.NAME_UNRESOLVED, node, f"{text}, and uses its last known address, if any"
        )


def _disk_problem(node: str, cause: str) -> Problem:
    return degraded(
        ProblemCode.STATE_DISK_FAILED,
        node,
        f"{node} cannot write to its state directory ({cause}); until the disk is repaired, "
        "the node cannot rejoin, enter maintenance or apply a configuration",
    )


def _service_certificates(agent: AgentStatus) -> dict[str, str]:
    found = dict(agent.service_certificates)
    for services in agent.service_details.values():
        for details in services.values():
            found |= details.certificates
    return found


def _certificate_problems(agent: AgentStatus) -> Iterator[Problem]:
    for path, expiry in (_service_certificates(agent) | agent.certificates).items():
        if not expiry:
            continue
        now = datetime.fromisoformat(agent.wall_clock)
        end = datetime.fromisoformat(expiry)
        when = expiry_notice(end, now)
        text = f"the certificate {path} on {agent.node} {when}"
        if when and path in agent.certificates:
            yield degraded(
                ProblemCode.CERTIFICATE_EXPIRING,
                agent.node,
                f"{text}, which ends its access to ZooKeeper",
                "run `hamgr certificate renew` on each node in turn",
            )
        elif end - now < SERVICE_CERTIFICATE_NOTICE:
            yield degraded(ProblemCode.CERTIFICATE_EXPIRING, agent.node, text)


def _web_findings(agent: AgentStatus) -> Iterator[Requirement]:
    node = agent.node
    web = agent.web
    if not web.is_running:
        text = f"`hamgr web` does not run on {node}, so that node serves no alerts or roles"
        yield degraded(ProblemCode.WEB_UNAVAILABLE, node, text)
        return
    yield met(ProblemCode.WEB_UNAVAILABLE, node)
    if web.broken:
        text = f"`hamgr web` on {node} could not start: {', '.join(web.broken)}"
        yield degraded(ProblemCode.ALERTS_FAILING, node, text)
    if web.is_failing:
        yield degraded(ProblemCode.ALERTS_FAILING, node, f"{node} cannot deliver alerts")


def _zookeeper_problems(agent: AgentStatus, snapshot: Snapshot) -> Iterator[Problem]:
    reason = snapshot.zookeeper_reason
    code = reason.code if reason is not None else Code.ZK_DISCONNECTED
    if snapshot.zookeeper:
        return
    data_unusable = code not in (Code.ZK_DISCONNECTED, Code.ZK_NOT_READ)
    if agent.zookeeper_error:
        cause = f"{agent.node} cannot use ZooKeeper ({agent.zookeeper_error})"
    elif data_unusable:
        cause = f"the data in ZooKeeper is unusable ({reason})"
    elif code is Code.ZK_NOT_READ:
        cause = f"{agent.node} has not read the data in ZooKeeper yet"
    else:
        cause = f"{agent.node} cannot reach ZooKeeper"
    if peers.is_isolated(agent) and snapshot.voters != (agent.node,):
        impact = "without it and the other nodes, this node can have no lease"
    elif len(snapshot.voters) == 1:
        impact = "without it, groups keep running, but do not start after a reboot"
    elif len(snapshot.voters) > 2:
        impact = "without it, groups keep running and can fail over once"
    else:
        impact = "without it, groups keep running, but a cluster with two voters cannot fail over"
    remedy = DESCRIPTIONS[ProblemCode.ZOOKEEPER_DATA_LOST].remedy if data_unusable else ""
    if agent.spec.has_one_node:
        remedy = "see `journalctl -u hamgr-zookeeper`; if this lasts, run `hamgr recover`"
    kind = (
        ProblemCode.ZOOKEEPER_DATA_LOST if code in _DATA_LOST else ProblemCode.ZOOKEEPER_UNAVAILABLE
    )
    yield degraded(kind, "", f"{cause}; {impact}", remedy)
