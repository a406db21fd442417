"""Judges the results of the agents' probes. All nodes' results count, so all nodes agree."""

from collections.abc import Iterator, Sequence
from ipaddress import ip_address, ip_interface

from msgspec.structs import replace

from hamgr.model.probes import GRACE_S, ProbeKind, ProbeReply, ProbeStatus, Target
from hamgr.model.types import Epoch, NodeName
from hamgr.status import peers
from hamgr.status.codes import DESCRIPTIONS
from hamgr.status.inputs import StatusInputs
from hamgr.status.model import (
    GroupRow,
    Health,
    ProbeResult,
    ProblemCode,
    Requirement,
    RequirementState,
    degraded,
    failed,
    met,
    unverified,
)

CODES = {
    ProbeKind.ARP: ProblemCode.VIP_UNREACHABLE,
    ProbeKind.PING: ProblemCode.VIP_UNREACHABLE,
    ProbeKind.PORT: ProblemCode.PORT_UNREACHABLE,
    ProbeKind.CHECK: ProblemCode.END_TO_END_FAILING,
    ProbeKind.ZOOKEEPER: ProblemCode.ZOOKEEPER_SERVER_STOPPED,
}
_FAILURES = {
    ProbeKind.ARP: "{endpoint} does not answer ARP/ND requests from {nodes}",
    ProbeKind.PING: "{endpoint} does not answer pings from {nodes}",
    ProbeKind.PORT: "{endpoint} does not accept connections from {nodes}: {error}",
    ProbeKind.CHECK: "a test request from {nodes} fails (check {endpoint}): {error}",
    ProbeKind.ZOOKEEPER: "the ZooKeeper server {endpoint} fails the probe from {nodes}: {error}",
}
_SOME_REQUESTS_FAIL = (
    "look for a backend with errors in `hamgr status --verbose`, and read its application's log"
)
"""Each test request can reach another server. A network fault also fails the other probes."""
Results = dict[NodeName, ProbeStatus]


def subject_of(target: Target) -> str:
    """Return the subject of the requirement that a target answers."""
    return f"{target.group}/{target.endpoint}".removeprefix("/")


def required_targets(inputs: StatusInputs, groups: Sequence[GroupRow]) -> list[Target]:
    """Return the targets that must answer while the groups are active where they are."""
    active = {group.name: group.active for group in groups}
    return [t for t in inputs.expected.targets if t.is_required(active.get(t.group) or ())]


def probe_findings(
    inputs: StatusInputs, groups: Sequence[GroupRow], of_queues: Sequence[Requirement]
) -> Iterator[Requirement]:
    """Yield what the probes prove about ZooKeeper and the active groups.

    `of_queues` has the result of `traffic.queue_problems`.
    """
    active = {group.name: group for group in groups if group.active}
    findings = [
        (target, finding)
        for target in required_targets(inputs, groups)
        for finding in _judge_behind_queue(inputs, target, active.get(target.group), of_queues)
    ]
    outcomes = {(target.kind, target.host, each.state) for target, each in findings}
    served = {(t.group, t.port) for t, each in findings if each.state is RequirementState.MET}
    for target, finding in findings:
        if target.node and finding.is_outage and (target.group, target.port) in served:
            yield replace(finding, severity=Health.DEGRADED, is_outage=False)
            continue
        # Firewalls often drop pings, so a ping counts only if no other probe decides the matter.
        is_decided = (ProbeKind.PORT, target.host, RequirementState.MET) in outcomes
        is_decided |= (ProbeKind.ARP, target.host, RequirementState.VIOLATED) in outcomes
        if target.kind is not ProbeKind.PING or not is_decided or not finding.text:
            yield finding


def answering_hosts(inputs: StatusInputs, group: GroupRow, address: str) -> ProbeResult:
    """Return the hosts, other than the local node, that answered any agent's ARP/ND probe."""
    assert inputs.agent is not None
    target = Target(kind=ProbeKind.ARP, group=group.name, host=address.partition("/")[0])
    results = {} if group.moving else _recent(inputs, target, group)
    if all(each.is_skipped for each in results.values()):
        reason = next((each.error for each in results.values()), "there is no recent result")
        return ProbeResult(sent=False, reason=reason)
    macs = {mac: node for node, agent in inputs.agents.items() for mac in agent.macs}
    macs |= {
        each.mac: each.node for result in results.values() for each in result.replies if each.node
    }
    holder = group.active[0] if group.active else group.holder or ""
    virtual = {vip.virtual_mac for vip in inputs.agent.addresses if vip.group == group.name}
    replies: dict[ProbeReply, None] = {}
    for observer, result in results.items():
        for mac in (reply.mac for reply in result.replies):
            node = macs.get(mac, "")
            if mac in virtual:
                node = holder if observer != holder else ""
            if node != inputs.agent.node:
                replies[ProbeReply(mac=mac, node=node)] = None
    return ProbeResult(sent=True, replies=tuple(replies))


def _epoch(inputs: StatusInputs, group: GroupRow | None) -> Epoch:
    """Return the epoch under which a group is active, which the plan may not show yet."""
    if group is None or group.clone or not group.active or inputs.agent is None:
        return 0
    reports = peers.reports(peers.leased_peers(inputs.agent), group.name).values()
    local = inputs.group_view(group.name)
    return max([local.epoch if local else 0, *(report.epoch for report in reports)])


def _recent(inputs: StatusInputs, target: Target, group: GroupRow | None) -> Results:
    results = inputs.probes.get((target.group, target.name), {})
    epoch = _epoch(inputs, group) if results else 0
    return {
        node: result
        for node, result in results.items()
        if result.epoch == epoch and result.age_s <= target.interval_s + target.timeout_s + GRACE_S
    }


def _judge_behind_queue(
    inputs: StatusInputs, target: Target, group: GroupRow | None, of_queues: Sequence[Requirement]
) -> list[Requirement]:
    """Like `_judge`, but allow for a test request that waits in the same queue as the users.

    While the servers answer others, its timeout or refusal proves neither an outage nor a broken
    path. Any other error keeps its meaning.
    """
    findings = list(_judge(inputs, target, group))
    causes = [
        problem
        for problem in of_queues
        for application in inputs.expected.applications
        if {problem.subject, target.group} <= {*application.groups}
    ]
    if target.kind is not ProbeKind.CHECK or not causes:
        return findings
    if any(each.error and not each.is_busy for each in _recent(inputs, target, group).values()):
        return findings
    if passed := [each for each in findings if each.state is RequirementState.MET]:
        return passed
    if causes[0].severity is Health.DEGRADED:
        text = f"test requests wait too long as well (check {target.endpoint})"
        findings = [degraded(CODES[target.kind], subject_of(target), text)]
    return [replace(each, cause=causes[0].key) for each in findings]


def _judge(inputs: StatusInputs, target: Target, group: GroupRow | None) -> Iterator[Requirement]:
    code = CODES[target.kind]
    subject = subject_of(target)
    spec = inputs.spec.group(target.group) if inputs.spec else None
    members = spec.nodes if spec else ()
    results = _recent(inputs, target, group)
    holders = group.active or () if group and not group.clone else ()
    others = {node: each for node, each in results.items() if node not in holders}
    if len(members) != 1 or not all(each.is_skipped for each in others.values()):
        results = others
    failing = {node: each for node, each in results.items() if each.failures >= target.fall}
    ages = [
        each.passed_ago_s
        for node, each in results.items()
        if node not in failing and each.passed_ago_s is not None
        if each.passed_ago_s <= target.interval_s + GRACE_S
    ]
    opt_out = f'if a firewall forbids the probe, add "{target.name}" to `disable` in [probes]'
    lost = _unreachable_host(inputs, target) if target.kind is ProbeKind.ZOOKEEPER else ""
    cause = lost and f"{ProblemCode.NODE_OFFLINE}/{lost}"
    first = lost and f"bring {lost} back first, because this server runs there"
    if ages and (not failing or any(not each.error for each in results.values())):
        yield met(code, subject, min(ages))
        for node in sorted(failing.keys() & members):
            text = f"{_describe(target, {node: failing[node]})}, unlike another node"
            remedy = _SOME_REQUESTS_FAIL if target.kind is ProbeKind.CHECK else ""
            yield degraded(ProblemCode.PATH_FAILING, f"{target.group}/{node}", text, remedy)
    elif failing and not _is_observer_partitioned(inputs, target, failing):
        remedy = "" if target.kind is ProbeKind.CHECK else f"{DESCRIPTIONS[code].remedy}; {opt_out}"
        text = _describe(target, failing)
        yield replace(
            (failed if group else degraded)(code, subject, text, first or remedy),
            age_s=min(each.age_s for each in failing.values()),
            violated_for_s=min(each.failing_for_s or 0.0 for each in failing.values()),
            cause=cause,
        )
    elif target.kind is ProbeKind.PING and results and all(r.is_skipped for r in results.values()):
        return  # A node needs no address in the subnet of a VIP.
    else:
        causes = "".join(f"; {node}: {each.error}" for node, each in results.items() if each.error)
        text = f'no {"other " if holders else ""}node has recently passed the probe "{target.name}"'
        remedy = f"check that the other nodes run and are not overloaded; {opt_out}"
        yield replace(unverified(code, subject, text + causes, first or remedy), cause=cause)


def _unreachable_host(inputs: StatusInputs, target: Target) -> NodeName:
    """Return the node that has the target's address if its heartbeats are missing, or ""."""
    if (agent := inputs.agent) is None:
        return ""
    reachable = {agent.node, *(each.node for each in peers.reachable_peers(agent))}
    hosts = (node for node, addresses in agent.rings.items() if target.host in (node, *addresses))
    return next((node for node in hosts if node not in reachable), "")


def _describe(target: Target, failing: Results) -> str:
    nodes = ", ".join(sorted(failing))
    error = failing[min(failing)].error
    return _FAILURES[target.kind].format(endpoint=target.endpoint, nodes=nodes, error=error)


def _is_observer_partitioned(inputs: StatusInputs, target: Target, failing: Results) -> bool:
    """Return whether the only observer has lost the ring in the VIP's subnet.

    Its own link is then the likely cause, so its result proves nothing about the VIP.
    """
    agent = inputs.agent
    if agent is None or len(failing) > 1:
        return False
    lost = {each.node: peers.failed_rings(agent, each) for each in peers.reachable_peers(agent)}
    links = [rings for node, rings in lost.items() if node in failing or agent.node in failing]
    return bool(links) and any(
        ip_address(own.partition("%")[0]) in ip_interface(vip.address).network
        for ring, own in enumerate(agent.rings.get(agent.node, ()), 1)
        if all(ring in rings for rings in links)
        for vip in agent.addresses
        if vip.address.startswith(f"{target.host}/")
    )
