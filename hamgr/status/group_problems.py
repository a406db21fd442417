"""Health checks on one group: its placement, VIPs, safeguards, services and eligible nodes."""

from collections.abc import Iterator

from msgspec.structs import replace

from hamgr.control import DEADMAN, DEADMAN_CHILD, AgentStatus
from hamgr.model.database.state import State
from hamgr.model.reasons import Code, Reason
from hamgr.model.records import UNPLANNED, Plan, StopOrder
from hamgr.model.snapshot import GroupView
from hamgr.model.spec import ClusterSpec, GroupSpec
from hamgr.model.types import InstanceState, Maintenance, NodeName, Phase
from hamgr.status import peers
from hamgr.status.databases import database_findings, database_problems
from hamgr.status.inputs import StatusInputs
from hamgr.status.model import (
    GroupRow,
    Problem,
    ProblemCode,
    VipRow,
    degraded,
    failed,
    vip_subject,
)
from hamgr.status.services import service_findings

_ATTRIBUTE_RULES = (Code.ATTRIBUTE, Code.ATTRIBUTE_UNSET)
_EXPECTED_WHILE_STOPPED = (
    ProblemCode.GROUP_NOT_RUNNING,
    ProblemCode.NO_SUCCESSOR,
    ProblemCode.NO_SAFE_CANDIDATE,
    ProblemCode.NODE_INELIGIBLE,
)
_SERVICE_FAILURES = (Code.FAILED, Code.IS_BLOCKED)


def group_problems(inputs: StatusInputs, group: GroupRow) -> Iterator[Problem]:
    """Yield the problems of a group that can be detected with the available inputs."""
    stop = inputs.group_plan(group.name).stop
    if stop is not None:
        yield from _stop_problems(inputs, group, stop)
    for problem in _operating_problems(inputs, group):
        if stop is None or problem.code not in _EXPECTED_WHILE_STOPPED:
            yield problem


def _stop_problems(inputs: StatusInputs, group: GroupRow, stop: StopOrder) -> Iterator[Problem]:
    running = inputs.nodes_running(group.name)
    text = f"{stop.by} has stopped {group.name}" + (" for a restart" if stop.during else "")
    text += f" for `{stop.start_command}`" if stop.until else ""
    if running:
        text += f", but it still runs on {', '.join(running)}"
    remedy = stop.remedy
    for application in inputs.expected.applications:
        if application.parts.get("servers", ())[:1] == (stop.scope,) and not stop.until:
            remedy = f"run `hamgr app start {application.name}`"
    if stop.during or stop.until:
        remedy = f"run `hamgr operation wait`; if no operation is in progress, {remedy}"
    problem = (degraded if group.active else failed)(
        ProblemCode.GROUP_STOPPED, group.name, text, remedy
    )
    if stop.scope not in ("", group.name):
        problem = replace(problem, cause=replace(problem, subject=stop.scope).key)
    yield problem


def _operating_problems(inputs: StatusInputs, group: GroupRow) -> Iterator[Problem]:
    agent = inputs.agent
    if agent is None:
        yield from _problems_without_agent(inputs, group)
        return
    if not group.active and peers.is_isolated(agent) and group.phase == Phase.INACTIVE:
        for vip in group.vips:
            yield from _kernel_problems(agent.node, group, vip)
        return  # The group may well be running on the other side.
    if not group.active and group.holder in peers.indirectly_reachable(agent):
        return  # The holder is alive but its reports do not arrive, so nothing is known.
    spec = agent.spec.group(group.name)
    assert spec is not None, "the rows are built from the agent's configuration"
    plan = inputs.records.plan if inputs.records is not None else None
    local = inputs.group_view(group.name)
    yield from _placement_problems(agent, plan, group, local)
    yield from database_problems(inputs, group.name)
    for vip in group.vips:
        yield from _kernel_problems(agent.node, group, vip)
        if vip.probe.replies:  # `probes` judges a lack of replies.
            yield from _probe_problems(agent.node, group, vip)
    yield from _failover_problems(agent, plan, spec, group)
    yield from _peer_kernel_problems(inputs, group)
    yield from service_findings(inputs, spec, group)
    yield from database_findings(inputs, group)
    if local is not None:
        yield from _local_eligibility_problems(agent.node, plan, spec, group, local)
    described = {
        row.node
        for row in group.services
        if row.state in (InstanceState.FAILED, InstanceState.BLOCKED)
    }
    yield from _peer_problems(agent, plan, spec, group, described)


def group_notes(inputs: StatusInputs, group: GroupRow) -> Iterator[str]:
    """Yield notes on intended limits to failover, such as an attribute rule."""
    agent = inputs.agent
    local = inputs.group_view(group.name)
    if agent is not None and local is not None and _is_locally_spare(agent.node, group, local):
        yield f"{agent.node} cannot be the successor for {group.name}: {local.ineligible_reason}"
    if inputs.spec is None or inputs.spec.has_one_node:
        return
    spec = inputs.spec.group(group.name)
    if spec is not None and len(spec.nodes) == 1 and not spec.clone:
        yield f"{group.name} cannot fail over, because only {spec.nodes[0]} is configured for it"


def _problems_without_agent(inputs: StatusInputs, group: GroupRow) -> Iterator[Problem]:
    if inputs.local is not None:
        for vip in group.vips:
            if vip.present and inputs.agent_down:
                yield _leftover_vip(inputs.local.node, group, vip)
            # Without the plan, only several replies for one address prove a failure.
            if inputs.records is not None or len(vip.probe.replies) > 1:
                yield from _probe_problems(inputs.local.node, group, vip)
    if group.active is None or group.active:
        return
    if group.holder:
        text = (
            f"{group.name} is assigned to {group.holder}, which is offline according to ZooKeeper"
        )
    else:
        text = f"{group.name} is not assigned to any node"
    yield failed(ProblemCode.GROUP_NOT_RUNNING, group.name, text)


def _leftover_vip(node: NodeName, group: GroupRow, vip: VipRow) -> Problem:
    leftover = f"{vip.address} is on {node}, whose agent is down"
    if group.in_maintenance:
        return degraded(
            ProblemCode.VIP_UNGUARDED,
            vip_subject(group.name, vip.address),
            f"{leftover}; it stays because {group.name} is in maintenance",
        )
    if vip.lifetime_s is None:
        return failed(
            ProblemCode.VIP_UNGUARDED,
            vip_subject(group.name, vip.address),
            f"{leftover}, and the address never expires",
        )
    return failed(
        ProblemCode.VIP_UNGUARDED,
        vip_subject(group.name, vip.address),
        f"{leftover}; the address expires in {vip.lifetime_s} s unless it is renewed",
    )


def _placement_problems(
    agent: AgentStatus, plan: Plan | None, group: GroupRow, local: GroupView | None
) -> Iterator[Problem]:
    """Report a group that runs on no node, on several nodes, or on the wrong node."""
    name = group.name
    holder = group.holder
    active = group.active or ()
    moving = group.moving or ()
    leased = {agent.node, *(peer.node for peer in peers.leased_peers(agent))}
    if group.clone:
        if not active:
            yield failed(ProblemCode.GROUP_NOT_RUNNING, name, f"{name} is not running on any node")
    elif len(active + moving) > 1:
        yield failed(
            ProblemCode.GROUP_MULTIPLE_ACTIVE,
            name,
            f"{name} is active on more than one node: {', '.join(active + moving)}",
        )
    elif group.is_unmonitored and holder in leased:
        yield failed(
            ProblemCode.GROUP_NOT_RUNNING,
            name,
            f"{name} is no longer running on {holder}, and will not be started in maintenance",
            f"run `hamgr maintenance off --group {name}`",
        )
    elif group.is_unmonitored:
        yield degraded(
            ProblemCode.GROUP_UNMONITORED,
            name,
            f"the state of {name} is unknown: it is in maintenance on {holder}, whose agent is "
            "unreachable or has no lease",
        )
    elif not active:
        yield failed(
            ProblemCode.GROUP_NOT_RUNNING, name, *_explain_not_running(agent, group, local)
        )
    elif plan is not None and active[0] not in (holder, group.successor):
        yield failed(
            ProblemCode.GROUP_MISPLACED,
            name,
            f"{name} is active on {active[0]}, but the plan assigns it to {holder or 'no node'}",
        )


def _explain_not_running(
    agent: AgentStatus, group: GroupRow, local: GroupView | None
) -> tuple[str, str]:
    """Return the text and the remedy."""
    remedy = f"run `hamgr explain {group.name}`, which shows what the group waits for"
    reasons = {
        node: report.reason
        for node, report in peers.reports(peers.leased_peers(agent), group.name).items()
        if report.reason is not None
    }
    if local is not None and local.problem is not None:
        reasons[agent.node] = local.problem
    parts = [f"{group.name} is not running"]
    if group.moving:
        nodes = [f"{node} ({reasons[node]})" if node in reasons else node for node in group.moving]
        parts.append(f"it is starting or stopping on {', '.join(nodes)}")
    elif group.holder:
        parts.append(f"the plan assigns it to {group.holder}")
    for service, summary in agent.databases.get(group.name, {}).items():
        if starting := [each.node for each in summary.members if each.state is State.STARTING]:
            parts.append(f"the start of {service} is in progress on {', '.join(starting)}")
    for node in (group.holder, group.successor or "") if group.holder else reasons:
        reason = reasons.get(node)
        if reason is not None and reason.code is Code.WAITS:
            parts.append(f"{node} is {reason}")
            remedy = _fencing_remedy(group, reason.cause) or remedy
            break
    return "; ".join(parts), remedy


def _fencing_remedy(group: GroupRow, cause: Reason | None) -> str:
    """Suggest a manual confirmation if the group waits for fencing of a node that may be off."""
    if cause is None or cause.code is not Code.UNFENCED:
        return ""
    node = cause.fields.get("node")
    if not node or node in (group.moving or ()):
        return ""
    return f"if {node} is powered off, run `hamgr fence --confirm {node}`"


def _kernel_problems(node: NodeName, group: GroupRow, vip: VipRow) -> Iterator[Problem]:
    """Report a mismatch between the local kernel's VIPs and whether the group is active here."""
    if group.phase == Phase.INACTIVE and vip.present and not group.in_maintenance:
        yield failed(
            ProblemCode.VIP_MISPLACED,
            vip_subject(group.name, vip.address),
            f"{vip.address} is on {node}, where {group.name} is inactive",
        )
    if group.phase != Phase.ACTIVE:
        return
    if not vip.present:
        yield failed(
            ProblemCode.VIP_MISSING,
            vip_subject(group.name, vip.address),
            f"{vip.address} is missing on {node}, where {group.name} is active",
        )
    elif vip.lifetime_s is not None and group.maintenance == Maintenance.ON:
        yield degraded(
            ProblemCode.VIP_NOT_PINNED,
            vip_subject(group.name, vip.address),
            f"{vip.address} still has a limited lifetime although {group.name} is in maintenance",
        )


def _probe_problems(node: NodeName, group: GroupRow, vip: VipRow) -> Iterator[Problem]:
    """Report a mismatch between the hosts that answer an ARP/ND probe for a VIP, sent from `node`,
    and the nodes on which the group is active.
    """
    address = vip.address
    active = group.active or ()
    if not vip.probe.sent:
        if vip.interface and not vip.probe.needs_root:
            yield degraded(
                ProblemCode.VIP_PROBE_FAILED,
                vip_subject(group.name, vip.address),
                f"cannot determine which host answers for {address}: {vip.probe.reason}",
            )
        return
    # A node may reply from several interfaces, and the local node may reply to itself.
    replies = {reply.node or reply.mac: reply for reply in vip.probe.replies if reply.node != node}
    hosts = [node, *replies] if vip.present else [*replies]
    if len(hosts) > 1:
        yield failed(
            ProblemCode.VIP_CONFLICT,
            vip_subject(group.name, vip.address),
            f"address conflict: {address} is in use on {', '.join(hosts)}",
        )
    elif not hosts and active:
        yield failed(
            ProblemCode.VIP_UNREACHABLE,
            vip_subject(group.name, vip.address),
            f"no host answers ARP/ND requests for {address}",
        )
    elif replies:
        [reply] = replies.values()
        state = f"active on {', '.join(active)}" if active else "not running"
        if not reply.node:
            yield degraded(
                ProblemCode.VIP_UNKNOWN_HOST,
                vip_subject(group.name, vip.address),
                f"the unknown host {reply.mac} answers for {address} while {group.name} is {state}",
            )
        elif reply.node not in active and not (group.is_unmonitored and reply.node == group.holder):
            yield failed(
                ProblemCode.VIP_MISPLACED,
                vip_subject(group.name, vip.address),
                f"{reply.node} answers for {address}, but {group.name} is {state}",
            )


def _failover_problems(
    agent: AgentStatus, plan: Plan | None, spec: GroupSpec, group: GroupRow
) -> Iterator[Problem]:
    """Report conditions that would delay a failover or make it unsafe."""
    if group.in_maintenance:
        yield degraded(
            ProblemCode.MAINTENANCE,
            group.name,
            f"{group.name} is in maintenance ({group.maintenance}) and will not fail over",
        )
        return
    needs_successor = len(spec.nodes) > 1 and not spec.clone
    if needs_successor and not group.successor and not _can_displace(agent.spec, plan, spec):
        yield degraded(
            ProblemCode.NO_SUCCESSOR,
            group.name,
            f"{group.name} has no successor and cannot fail over immediately",
            f"run `hamgr explain {group.name}`, which shows why each node is excluded",
        )
    if group.phase != Phase.ACTIVE:
        return
    if {DEADMAN, DEADMAN_CHILD}.isdisjoint(group.guarded_by or ()):
        yield degraded(
            ProblemCode.DEADMAN_MISSING, agent.node, f"{group.name} is not guarded by the deadman"
        )


def _peer_kernel_problems(inputs: StatusInputs, group: GroupRow) -> Iterator[Problem]:
    """Report VIPs that are missing on another node on which the group is active."""
    for node, agent in (inputs.peers or {}).items():
        view = inputs.group_view(group.name, node)
        for vip in agent.addresses if view is not None and view.phase == Phase.ACTIVE else ():
            if vip.group == group.name and not vip.present:
                yield failed(
                    ProblemCode.VIP_MISSING,
                    vip_subject(group.name, vip.address),
                    f"{vip.address} is missing on {node}, where {group.name} is active",
                )


def _can_displace(cluster: ClusterSpec, plan: Plan | None, spec: GroupSpec) -> bool:
    """Return whether the group could fail over by displacing an anti-colocated group of lower
    priority.

    The leader chooses no failover target in advance on such a node, so the lack of one is intended.
    """
    planned = plan.groups if plan is not None else {}
    targets = cluster.colocation_targets(spec)
    nodes = [node for node in spec.nodes if all(node in target.nodes for target in targets)]
    for name in cluster.anti_colocated.get(spec.name, ()):
        other = cluster.group(name)
        holder = planned[name].holder if name in planned else None
        if other and other.priority < spec.priority and holder and holder.node in nodes:
            return True
    return False


def _local_eligibility_problems(
    node: NodeName, plan: Plan | None, spec: GroupSpec, group: GroupRow, local: GroupView
) -> Iterator[Problem]:
    if group.in_maintenance and not local.up:
        return  # No node takes over, and replicas are ineligible because no monitor runs.
    drained = plan is not None and node in plan.standby and local.phase == Phase.INACTIVE
    if local.eligible or node not in spec.nodes or drained or _is_locally_spare(node, group, local):
        return
    yield _ineligible(node, group, local.ineligible_reason)


def _peer_problems(
    agent: AgentStatus,
    plan: Plan | None,
    spec: GroupSpec,
    group: GroupRow,
    described: set[NodeName],
) -> Iterator[Problem]:
    """Report the problems that peers include in their heartbeats.

    The failed services of the nodes in `described` have been reported from their own status.
    """
    if group.in_maintenance:
        return
    for node in plan.groups.get(spec.name, UNPLANNED).strays if plan is not None else ():
        text = f"{spec.name} cannot start or fail over: {Code.STRAY_ON(node=node)}"
        yield degraded(ProblemCode.SERVICE_PROBLEM, f"{group.name}/{node}", text)
    standby = plan.standby if plan is not None else ()
    for node, report in peers.reports(peers.reachable_peers(agent), spec.name).items():
        reason = report.reason or (None if report.eligible else Code.CONDITION())
        if reason is None or node not in spec.nodes or (node in standby and not report.epoch):
            continue
        if node in (group.moving or ()) or reason.code is Code.WAITS:
            continue  # `_explain_not_running` covers these.
        if report.eligible and node in described and reason.code in _SERVICE_FAILURES:
            continue
        if report.eligible:
            yield degraded(
                ProblemCode.SERVICE_PROBLEM,
                f"{group.name}/{node}",
                f"{spec.name} on {node}: {reason}",
            )
        elif not _is_spare(node, group, reason):
            yield _ineligible(node, group, reason)


def _ineligible(node: NodeName, group: GroupRow, reason: Reason | None) -> Problem:
    return degraded(
        ProblemCode.NODE_INELIGIBLE,
        f"{group.name}/{node}",
        f"{node} cannot run {group.name}: {reason or 'ineligible'}",
    )


def _is_spare(node: NodeName, group: GroupRow, reason: Reason | None) -> bool:
    """Return whether a node cannot run the group for an expected reason, while another node is
    ready to take over.

    An attribute rule is the operator's choice. A negative promotion score is normal too: the
    PostgreSQL resource agent gives one to all replicas but the synchronous one.
    """
    return (
        group.successor not in (None, "", node)
        and node not in (group.active or ())
        and reason is not None
        and reason.code in (Code.SCORE, *_ATTRIBUTE_RULES)
    )


def _is_locally_spare(node: NodeName, group: GroupRow, local: GroupView) -> bool:
    """Return whether the local node cannot run the group for an expected reason, while another node
    is ready to take over.

    The expected reasons are an attribute rule, or a low promotion score while the services are
    healthy.
    """
    reason = local.ineligible_reason
    if local.eligible or local.phase != Phase.INACTIVE or reason is None:
        return False
    if not _is_spare(node, group, reason):
        return False
    if reason.code in _ATTRIBUTE_RULES:
        return True
    started = [service.name for service in local.services if service.state == InstanceState.STARTED]
    return reason.fields.get("service") in started and all(
        service.state in (InstanceState.STARTED, InstanceState.STOPPED) and not service.reason
        for service in local.services
    )
