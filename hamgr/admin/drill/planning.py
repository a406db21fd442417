"""Chooses the target of a drill, and decides whether the cluster can afford it."""

import math
from collections.abc import Collection, Iterator
from random import Random
from typing import NamedTuple

from hamgr.admin.drill.traffic import TrafficTarget
from hamgr.config.quiescing import quiesced_groups
from hamgr.config.schema import Config
from hamgr.control import AgentStatus
from hamgr.drivers.balancer.settings import BalancerSettings
from hamgr.model.drill import DURATION_MAX_S, DrillFault, DrillKind
from hamgr.model.errors import HamgrError
from hamgr.model.spec import ClusterSpec
from hamgr.model.types import SECOND, GroupName, NodeName, OnFailure
from hamgr.status.codes import Trait
from hamgr.status.model import ClusterStatus, GroupRow, Health, Problem
from hamgr.status.what_if import PredictedOutcome, WhatIf

_NODE_FAULTS = (DrillKind.KILL_AGENT, DrillKind.ISOLATE, DrillKind.FENCE)


class DrillRefused(HamgrError):
    """A drill is unsafe or impossible, and no fault has been injected."""


class DrillOrder(NamedTuple):
    """What the operator has asked for. Empty values are chosen automatically."""

    group: GroupName = ""
    node: NodeName = ""
    service: str = ""
    duration_s: int = 0
    port: int = 0
    path: str = ""
    tls: bool = False


class ObservedCluster(NamedTuple):
    """The cluster as the observer sees it."""

    config: Config
    status: ClusterStatus
    agent: AgentStatus


class DrillPlan(NamedTuple):
    """A drill that the cluster is predicted to survive."""

    fault: DrillFault
    endpoint: TrafficTarget
    observation: ObservedCluster
    prediction: list[PredictedOutcome]


def obstacles(status: ClusterStatus) -> list[Problem]:
    """Return the problems with which a drill must neither begin nor end."""
    return [problem for problem in status.problems if not problem.code.has(Trait.REMINDER)]


def plan_drill(kind: DrillKind, request: DrillOrder, observation: ObservedCluster) -> DrillPlan:
    """Return the plan of a drill. Raises DrillRefused."""
    if problems := obstacles(observation.status):
        raise DrillRefused(f"the cluster is not healthy: {problems[0].text}", "see `hamgr status`")
    if requests := observation.status.requests:
        raise DrillRefused(f"a request is in progress ({requests[0]})", "wait for its end")
    fault, probed = _fault(kind, request, observation)
    for reason in _objections(fault, request, observation):
        raise DrillRefused(reason)
    prediction = _predict(fault, observation)
    for reason in _losses(prediction, observation.status):
        raise DrillRefused(reason)
    address = observation.config.group[probed].vips[0].label.partition("/")[0]
    endpoint = TrafficTarget(address, request.port, request.path, request.tls)
    return DrillPlan(fault, endpoint, observation, prediction)


def choose_kind(
    kinds: list[DrillKind], request: DrillOrder, observation: ObservedCluster, rng: Random
) -> DrillKind:
    """Choose one of the kinds that apply. Raises DrillRefused.

    A fault cannot be injected into the observer. If that rules out all kinds, the group is switched
    over first.
    """
    usable = [
        kind
        for kind in kinds
        if not any(_objections(_fault(kind, request, observation)[0], request, observation))
    ]
    if not usable and _fault(kinds[0], request, observation)[0].node == observation.status.node:
        return DrillKind.SWITCHOVER
    return rng.choice(usable or kinds)


def _fault(
    kind: DrillKind, request: DrillOrder, observation: ObservedCluster
) -> tuple[DrillFault, GroupName]:
    """Return the fault, and the group whose VIP shows its effect."""
    config, status, _ = observation
    if config.has_one_node:
        raise DrillRefused("one node has no failover to drill", "run `hamgr drill restore`")
    group = _group(request.group, status)
    probed = next((name for name in _users(group.name, config) if config.group[name].vips), "")
    if not probed:
        raise DrillRefused(f"neither {group.name} nor a group that uses it has a VIP to probe")
    if request.node and request.node not in config.node:
        raise DrillRefused(f"no node is named {request.node}", "see `hamgr status`")
    node = request.node or group.holder or _group(probed, status).holder or ""
    services = [service.name for service in config.group[group.name].service]
    service = request.service or next(iter(services), "")
    # The agents notice the loss of ZooKeeper only within a session timeout.
    detection = 3 * config.timing.failure_timeout, 3 * config.zookeeper.session_timeout // 2
    default_s = min(max(10, math.ceil(max(detection) / SECOND)), DURATION_MAX_S)
    is_switchover = kind is DrillKind.SWITCHOVER
    fault = DrillFault(
        kind=kind,
        group=probed if is_switchover and group.clone else group.name,
        node="" if kind is DrillKind.ZOOKEEPER else node,
        service=service if kind is DrillKind.KILL_SERVICE else "",
        duration_s=request.duration_s or default_s,
    )
    return fault, probed


def _users(name: GroupName, config: Config) -> list[GroupName]:
    """Return a group, then the groups that use it by colocation or a proxy, nearest first."""
    found = [name]
    for used in found:
        for other, group in config.group.items():
            targets = [constraint.group for constraint in group.colocate_with] + [
                service.settings.backends.group
                for service in group.service
                if isinstance(service.settings, BalancerSettings)
            ]
            for service in group.service:
                uses = quiesced_groups(config, other, service)
                targets += (each.name for each in uses if each.is_pooled)
            if used in targets and other not in found:
                found.append(other)
    return found


def _group(name: GroupName, status: ClusterStatus) -> GroupRow:
    groups = [group for group in status.groups if group.name == name or (not name and group.vips)]
    if len(groups) != 1:
        names = ", ".join(group.name for group in status.groups) or "none is configured"
        raise DrillRefused(f"name one of the groups: {names}")
    return groups[0]


def _objections(
    fault: DrillFault, request: DrillOrder, observation: ObservedCluster
) -> Iterator[str]:
    """Yield the reasons why a fault would not undo itself, or could not be measured."""
    spec = observation.agent.spec
    status = observation.status
    if fault.kind is DrillKind.SWITCHOVER:
        group = _group(fault.group, status)
        if fault.node != group.holder or not group.successor:
            yield "a switchover moves a group from its holder to its successor; omit --node"
        return
    if fault.node == status.node:
        yield f"{fault.node} is the target and cannot measure the outage; use another node"
    devices = [device for device in spec.devices if fault.node in device.nodes]
    if fault.kind is DrillKind.FENCE and not devices:
        yield f"no fence device is configured for {fault.node}"
    if fault.kind is not DrillKind.ZOOKEEPER:
        for device in devices:
            if not device.reboot:
                yield f'{device.name} has action = "off", so {fault.node} could stay powered off'
    if fault.kind is DrillKind.KILL_SERVICE:
        yield from _service_objections(fault, spec)
        if not request.port:
            yield "a ping cannot show the outage of a service; give its --port"


def _predict(fault: DrillFault, observation: ObservedCluster) -> list[PredictedOutcome]:
    """Return what would follow if the fault were never undone."""
    what_if = WhatIf(observation.agent, observation.status)
    match fault.kind:
        case DrillKind.SWITCHOVER:
            return what_if.group_leaves(fault.group, fault.node)
        case DrillKind.KILL_SERVICE:
            return what_if.service_fails(fault.group, fault.node)
        case DrillKind.ZOOKEEPER:
            return what_if.zookeeper_fails()
    # A node whose agent is killed can be fenced or reset, so it counts as lost too.
    return what_if.node_fails(fault.node)


def _losses(prediction: list[PredictedOutcome], status: ClusterStatus) -> Iterator[str]:
    """Yield the reasons to doubt that all groups survive a fault."""
    for group in status.groups:
        # The prediction covers only the groups that run, and starts from their holders.
        if not group.active or not (group.clone or group.active == (group.holder,)):
            yield f"its effect cannot be predicted, because {group.name} is not running as planned"
    for level, text in prediction:
        if level in (Health.FAILED, Health.UNKNOWN):
            yield f"the cluster might not survive it. {text}"


def _service_objections(fault: DrillFault, spec: ClusterSpec) -> Iterator[str]:
    group = spec.group(fault.group)
    services = group.services if group else ()
    service = next((service for service in services if service.name == fault.service), None)
    if service is None:
        yield f"{fault.group} has no such service; see `hamgr status`"
    elif not (service.monitor_interval or service.has_status):
        yield f"{service.name} has no monitor, so hamgr would not restart it"
    # Hooks and resource agents of one group share a control group, and are killed together.
    for other in services:
        if other.on_failure in (OnFailure.BLOCK, OnFailure.IGNORE):
            yield f'{other.name} has on_failure = "{other.on_failure.value}" and could stay down'


def warnings(plan: DrillPlan, later: Collection[DrillKind] = ()) -> Iterator[str]:
    """Yield the warnings that are shown before the operator confirms a drill.

    `later` are the kinds of further drills, which can affect any node.
    """
    fault = plan.fault
    config = plan.observation.config
    spec = plan.observation.agent.spec
    kinds = {fault.kind, *later}
    target = "A node" if later else fault.node
    yield f"This injects a real fault: {fault}."
    if fault.is_timed:
        yield f"It ends after {fault.duration_s} s."
    is_fenceable = any(later or fault.node in device.nodes for device in spec.devices)
    fences_on_failure = DrillKind.KILL_SERVICE in kinds and any(
        service.on_failure == OnFailure.FENCE.value for service in config.group[fault.group].service
    )
    if is_fenceable and (fences_on_failure or kinds.intersection(_NODE_FAULTS)):
        yield f"{target} {'will' if fault.kind is DrillKind.FENCE else 'may'} be power-cycled."
    if config.watchdog.device and kinds & {DrillKind.KILL_AGENT, DrillKind.ISOLATE}:
        yield f"{target} may be reset by its watchdog."
    if kinds - {DrillKind.SWITCHOVER, DrillKind.ZOOKEEPER} and any(
        service.promotable for group in spec.groups for service in group.services
    ):
        yield "A database with asynchronous replication can lose its latest commits."
