"""Describes the loss of one node, from the plan's successors and the checks of `hamgr node`.

The simulator is not used: it knows no replication state, and is too costly to run for each node.
"""

from collections.abc import Iterator
from typing import NamedTuple

from hamgr.admin.nodes.risks import loses_majority
from hamgr.config.schema import Config
from hamgr.config.specs import server_nodes
from hamgr.model.database.departure import commit_risk, copy_risk, working_members
from hamgr.model.database.state import State
from hamgr.model.database.summary import Summary
from hamgr.model.probes import ProbeKind, Target
from hamgr.model.types import GroupName, NodeName
from hamgr.status.build import ACKING_STATES
from hamgr.status.codes import Trait
from hamgr.status.formatting import listed
from hamgr.status.model import SEVERITIES, Health, ProblemCode
from hamgr.web.dashboard.cluster import ClusterView, Label


class Loss(NamedTuple):
    """What follows if any one of these nodes fails. The worst effect is first."""

    nodes: list[NodeName]
    effects: tuple[Label, ...]


def losses(view: ClusterView, config: Config) -> list[Loss]:
    """Return the losses of the running nodes, the worst first; none if the state is unknown."""
    found: dict[tuple[Label, ...], list[NodeName]] = {}
    holders = {node for g in view.status.groups if not g.clone for node in g.active or ()}
    for node in sorted(view.status.nodes, key=lambda each: each.name not in holders):
        if node.alive and view.is_known:
            effects = sorted(_effects(view, config, node.name), key=_rank)
            effects = effects or [Label(Health.HEALTHY, "No group has to move.")]
            if effects[0].level == Health.HEALTHY and _is_uncertain(view, node.name):
                effects.insert(0, Label(Health.DEGRADED, "A current problem may interfere."))
            found.setdefault(tuple(effects), []).append(node.name)
    return [Loss(found[each], each) for each in sorted(found, key=lambda each: _rank(each[0]))]


def _rank(effect: Label) -> int:
    return -SEVERITIES.index(effect.level)


def _is_uncertain(view: ClusterView, node: NodeName) -> bool:
    """Return whether the cluster or a group of the node has a problem that `_effects` ignores.

    Every code counts unless a trait exempts it, so that a new one cannot cause a false promise.
    The headline already reports an outage.
    """
    return any(
        node in view.members.get(each.about.group, (node,))
        for each in view.problems
        if not (
            each.is_outage or each.code.has(Trait.EFFECT_PREDICTED | Trait.UNRELATED_TO_FAILOVER)
        )
        if not (each.code.has(Trait.ENDS_WITH_NODE) and each.about.node == node)
    )


def _loses_commits(summary: Summary, node: NodeName) -> bool:
    """Return whether the node is a primary that commits without waiting for a replica."""
    return not summary.self_electing and all(
        each.state is State.PRIMARY if each.node == node else not each.in_sync_set
        for each in summary.members
    )


def _effects(view: ClusterView, config: Config, node: NodeName) -> Iterator[Label]:
    voters = view.agent.snapshot.voters if view.agent and view.agent.snapshot else ()
    acking = {n.name for n in view.status.nodes if n.name in voters and n.state in ACKING_STATES}
    keeps_zookeeper = _keeps_zookeeper(view, config, node)
    if loses_majority(node, acking, len(voters), ()):
        if not keeps_zookeeper:  # Otherwise the other nodes use ZooKeeper leases (rule 20).
            yield Label(Health.FAILED, "The majority is lost. All groups except clones stop.")
            return
        text = "The majority is lost. Groups may be interrupted, and then depend on ZooKeeper."
        yield Label(Health.DEGRADED, text)
    elif not keeps_zookeeper:
        yield Label(Health.DEGRADED, "ZooKeeper would lack a quorum, so no later move is possible.")
    endangered = set()
    for group, name, summary, *_ in view.databases:
        if node not in view.members[group]:
            continue
        if summary is None:
            yield Label(Health.UNKNOWN, f"No node reports the members of {name}.")
        elif node in working_members(summary) and copy_risk(name, summary, [node]):
            yield Label(Health.FAILED, f"No replica of {name} can take over promptly.")
        elif commit_risk(name, summary, [node], view.standby):
            yield Label(Health.FAILED, f"Too few members of {name} remain to commit.")
        else:
            if _loses_commits(summary, node):
                yield Label(Health.DEGRADED, f"The last commits of {name} may be lost.")
            continue
        endangered.add(group)
    yield from _group_effects(view, node, endangered)


def _group_effects(
    view: ClusterView, node: NodeName, endangered: set[GroupName]
) -> Iterator[Label]:
    outcomes: dict[Label, list[GroupName]] = {}
    for row in sorted(view.status.groups, key=lambda each: each.clone):
        if node not in (row.active or ()) or row.name in endangered:
            continue
        successor = view.nodes.get(row.successor or "")
        if row.clone and row.active == (node,):
            outcome = Label(Health.FAILED, "No other node runs {}.")
        elif row.clone:
            outcome = Label(Health.HEALTHY, "Other nodes keep running {}.")
        elif row.in_maintenance:
            outcome = Label(Health.FAILED, "Maintenance prevents a failover of {}.")
        elif successor and successor.alive and successor.name != node:
            outcome = Label(Health.HEALTHY, f"{successor.name} takes over {{}}.")
            if {*view.group_problems(row.name)} & {*view.node_problems(successor.name)}:
                text = f"{successor.name} is the successor for {{}}, but has a problem."
                outcome = Label(Health.DEGRADED, text)
        else:
            outcome = Label(Health.FAILED, "No successor is ready for {}.")
        outcomes.setdefault(outcome, []).append(row.name)
    for (level, text), names in outcomes.items():
        yield Label(level, text.format(listed(names)))


def _keeps_zookeeper(view: ClusterView, config: Config, node: NodeName) -> bool:
    stopped = {p.subject for p in view.problems if p.code is ProblemCode.ZOOKEEPER_SERVER_STOPPED}
    lost = {node, *(each.name for each in view.status.nodes if not each.alive)}
    servers = config.cluster.zookeeper
    remaining = sum(
        host not in lost
        and Target(kind=ProbeKind.ZOOKEEPER, host=each.host, port=each.port).endpoint not in stopped
        for each, host in zip(servers, server_nodes(config), strict=True)
    )
    return bool(view.status.zookeeper_connected) and 2 * remaining > len(servers)
