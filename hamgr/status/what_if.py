"""Says what would follow from a failure, a move, or the removal of a node.

`hamgr explain`, `hamgr node`, drills and the dashboard with its previews all use these rules.
They read the plan's successors, the majorities and the state of the replicas. They assume that
fencing and the start of the services succeed, and they predict no times.
"""

from collections.abc import Collection, Iterator
from typing import NamedTuple

from msgspec.structs import replace

from hamgr.control import AgentStatus, database_summaries, file_copy_risk, nodes_in_standby
from hamgr.model.database.departure import commit_risk, copy_risk, working_members
from hamgr.model.database.state import State
from hamgr.model.database.summary import Summary
from hamgr.model.probes import ProbeKind
from hamgr.model.types import GroupName, NodeName, OnFailure
from hamgr.status.build import ACKING_STATES
from hamgr.status.codes import Trait
from hamgr.status.formatting import listed
from hamgr.status.inputs import StatusInputs
from hamgr.status.model import SEVERITIES, ClusterStatus, GroupRow, Health, NodeState, ProblemCode
from hamgr.status.peers import reachable_peers
from hamgr.status.user_impact import can_judge


class PredictedOutcome(NamedTuple):
    """One consequence, as a sentence. The level FAILED means a lasting outage."""

    level: Health
    text: str


class Loss(NamedTuple):
    """What follows if any one of these nodes fails. The worst effect is first."""

    nodes: list[NodeName]
    effects: tuple[PredictedOutcome, ...]


_NO_MOVE = PredictedOutcome(Health.HEALTHY, "No group has to move.")
_NO_MAJORITY = PredictedOutcome(
    Health.FAILED, "Too few nodes remain for a majority, so users are no longer served."
)


class WhatIf:
    """Answers questions about one status. `status` is the evaluation of `agent`."""

    def __init__(self, agent: AgentStatus, status: ClusterStatus) -> None:
        self._agent = agent
        self._status = status
        self._spec = agent.spec
        self._specs = {each.name: each for each in agent.spec.groups}
        self._groups = {each.name: each for each in status.groups}
        self._alive = {each.name for each in status.nodes if each.alive}
        self._problems = [each for each in status.problems if each.text]
        self._voters = agent.snapshot.voters if agent.snapshot else ()
        self._acking = {
            each.name
            for each in status.nodes
            if each.name in self._voters and each.state in ACKING_STATES
        }

    def losses(self) -> list[Loss]:
        """Return the losses of the running nodes, the worst first; none if the state is unknown."""
        found: dict[tuple[PredictedOutcome, ...], list[NodeName]] = {}
        holders = {node for g in self._status.groups if not g.clone for node in g.active or ()}
        for node in sorted(self._status.nodes, key=lambda each: each.name not in holders):
            if node.alive and can_judge(self._status):
                found.setdefault(tuple(self.node_fails(node.name)), []).append(node.name)
        return [Loss(found[each], each) for each in sorted(found, key=lambda each: _rank(each[0]))]

    def node_fails(self, node: NodeName) -> list[PredictedOutcome]:
        """Return what follows if a node and its ZooKeeper server fail for good, the worst first."""
        effects = sorted(self._node_effects(node), key=_rank) or [_NO_MOVE]
        if effects[0].level == Health.HEALTHY and self._is_uncertain(node):
            effects.insert(0, PredictedOutcome(Health.DEGRADED, "A current problem may interfere."))
        return effects

    def zookeeper_fails(self) -> list[PredictedOutcome]:
        """Return what follows if no node can reach ZooKeeper."""
        if 2 * len(self._acking) <= len(self._voters):
            return [_NO_MAJORITY]
        leased = {each.name for each in self._status.nodes if each.state is NodeState.ZK_LEASE}
        names = [g.name for g in self._status.groups if not g.clone and g.holder in leased]
        if names:
            return [
                PredictedOutcome(
                    Health.FAILED, f"The lease of {listed(names)} depends on ZooKeeper."
                )
            ]
        return [_NO_MOVE]

    def service_fails(self, group: GroupName, node: NodeName) -> list[PredictedOutcome]:
        """Return what follows if a service of a group exceeds its restart limit on a node."""
        row = self._groups[group]
        spec = self._specs[group]
        is_active = node in (row.active or ())
        if is_active and any(each.on_failure is OnFailure.FENCE for each in spec.services):
            return self.node_fails(node)
        effects = [
            effect
            for (owner, service), summary in database_summaries(self._agent, node).items()
            if owner == group
            for effect in self._database_effects(f"{group}/{service}", summary, node)
        ]
        # A group that has no other node is started again where it is.
        if not is_active or spec.nodes == (node,):
            effects.append(PredictedOutcome(Health.HEALTHY, f"{node} restarts the service."))
        else:
            effects += self.group_leaves(group, node)
        return sorted(effects, key=_rank)

    def node_enters_standby(self, node: NodeName) -> list[PredictedOutcome]:
        """Return what a standby does to a node's groups. A group that cannot move may stay."""
        return sorted(self._group_effects(node, self._groups), key=_rank) or [_NO_MOVE]

    def group_leaves(self, group: GroupName, node: NodeName) -> list[PredictedOutcome]:
        """Return what follows if a group and those that must be with it leave a node."""
        names = self._spec.moving_with(group)
        return sorted(self._group_effects(node, names), key=_rank) or [_NO_MOVE]

    def _is_uncertain(self, node: NodeName) -> bool:
        """Return whether the cluster or a group of the node has a problem that the rules ignore.

        Every code counts unless a trait exempts it, so that a new one cannot cause a false promise.
        The status already reports an outage.
        """
        members = {name: spec.nodes for name, spec in self._specs.items()}
        exempt = Trait.EFFECT_PREDICTED | Trait.UNRELATED_TO_FAILOVER
        return any(
            node in members.get(each.about.group, (node,))
            for each in self._problems
            if not (each.is_outage or each.code.has(exempt))
            if not (each.code.has(Trait.ENDS_WITH_NODE) and each.about.node == node)
        )

    def _node_effects(self, node: NodeName) -> Iterator[PredictedOutcome]:
        if self._spec.has_one_node:
            text = "There is no other node, so its loss means a recovery from backups."
            yield PredictedOutcome(Health.FAILED, text)
            return
        keeps_zookeeper = self._keeps_zookeeper(node)
        if loses_majority(node, self._acking, len(self._voters), ()):
            if not keeps_zookeeper:  # Otherwise the other nodes use ZooKeeper leases (rule 20).
                yield _NO_MAJORITY
                return
            text = "The majority is lost. Groups may be interrupted, and then depend on ZooKeeper."
            yield PredictedOutcome(Health.DEGRADED, text)
        elif not keeps_zookeeper:
            text = "ZooKeeper would lack a quorum, so no later move is possible."
            yield PredictedOutcome(Health.DEGRADED, text)
        endangered = set()
        for (group, service), summary in database_summaries(self._agent, node).items():
            for effect in self._database_effects(f"{group}/{service}", summary, node):
                yield effect
                if effect.level is Health.FAILED or effect.level is Health.UNKNOWN:
                    endangered.add(group)
        # The successor waits until the leader has recorded the fencing in the plan (rule 13.1).
        for name, spec in self._specs.items():
            if spec.fencing_required and self._groups[name].holder == node and not keeps_zookeeper:
                yield PredictedOutcome(
                    Health.FAILED, f"{name} waits for fencing, which needs ZooKeeper."
                )
                endangered.add(name)
        yield from self._group_effects(node, self._groups.keys() - endangered)

    def _database_effects(
        self, name: str, summary: Summary | None, node: NodeName
    ) -> Iterator[PredictedOutcome]:
        if summary is None:
            yield PredictedOutcome(Health.UNKNOWN, f"No node reports the members of {name}.")
        elif node in working_members(summary) and copy_risk(name, summary, [node]):
            yield PredictedOutcome(Health.FAILED, f"No replica of {name} can take over promptly.")
        elif commit_risk(name, summary, [node], nodes_in_standby(self._agent)):
            yield PredictedOutcome(Health.FAILED, f"Too few members of {name} remain to commit.")
        elif _loses_commits(summary, node):
            yield PredictedOutcome(Health.DEGRADED, f"The last commits of {name} may be lost.")

    def _group_effects(
        self, node: NodeName, names: Collection[GroupName]
    ) -> Iterator[PredictedOutcome]:
        outcomes: dict[PredictedOutcome, list[GroupName]] = {}
        for row in sorted(self._status.groups, key=lambda each: each.clone):
            if node in (row.active or ()) and row.name in names:
                outcomes.setdefault(self._group_outcome(row, node), []).append(row.name)
        for (level, text), alike in outcomes.items():
            yield PredictedOutcome(level, text.format(listed(alike)))

    def _group_outcome(self, row: GroupRow, node: NodeName) -> PredictedOutcome:
        """Return what becomes of a group without a node. The text has {} for the group's name."""
        if row.clone and row.active == (node,):
            return PredictedOutcome(Health.FAILED, "No other node runs {}.")
        if row.clone:
            return PredictedOutcome(Health.HEALTHY, "Other nodes keep running {}.")
        if row.in_maintenance:
            return PredictedOutcome(Health.FAILED, "Maintenance prevents a move of {}.")
        successor = row.successor or ""
        if successor == node or successor not in self._alive:
            return PredictedOutcome(Health.FAILED, "No successor is ready for {}.")
        if self._breaks_constraint(row.name, successor):
            return PredictedOutcome(
                Health.FAILED, f"A constraint keeps {{}} from running on {successor}."
            )
        if any(
            each.about.group == row.name and each.about.node == successor for each in self._problems
        ):
            text = f"{successor} is the successor for {{}}, but has a problem."
            return PredictedOutcome(Health.DEGRADED, text)
        return PredictedOutcome(Health.HEALTHY, f"{successor} takes over {{}}.")

    def _breaks_constraint(self, name: GroupName, successor: NodeName) -> bool:
        """Return whether a group could not start on its successor, or would displace another."""
        targets = (self._groups[t.name] for t in self._spec.colocation_targets(self._specs[name]))
        rivals = (self._groups[other] for other in self._spec.anti_colocated.get(name, ()))
        return any(successor in (each.active or ()) for each in rivals) or any(
            successor not in (each.successor, *(each.active or ())) for each in targets
        )

    def _keeps_zookeeper(self, node: NodeName) -> bool:
        lost = {node, *(each.name for each in self._status.nodes if not each.alive)}
        servers = self._spec.servers
        expected = self._agent.expected
        targets = expected.targets if expected else ()
        endpoints = [each.endpoint for each in targets if each.kind is ProbeKind.ZOOKEEPER]
        # If a probe is disabled, the hosts are unknown, and each stopped server is a further loss.
        hosts = dict(zip(endpoints, servers, strict=True)) if len(endpoints) == len(servers) else {}
        stopped = {
            each.subject
            for each in self._problems
            if each.code is ProblemCode.ZOOKEEPER_SERVER_STOPPED
            if hosts.get(each.subject) not in lost
        }
        remaining = sum(host not in lost for host in servers) - len(stopped)
        return bool(self._status.zookeeper_connected) and 2 * remaining > len(servers)


def stopping_risks(status: AgentStatus) -> Iterator[str]:
    """Yield the risks of stopping the agent that has reported `status`, and its services."""
    node = status.node
    if status.spec.has_one_node:
        yield f"{node} is the only node, so all services would stop"
        return
    plan = status.snapshot.plan if status.snapshot else None
    names = plan.voters.names if plan else tuple(n.name for n in status.spec.nodes if n.voter)
    running = {node, *(peer.node for peer in reachable_peers(status))}.intersection(names)
    if absent := loses_majority(node, running, len(names), nodes_in_standby(status)):
        yield f"the voters {', '.join(names)} would have no majority without {absent}"
    for key, summary in database_summaries(status, node).items():
        if summary is None or node in working_members(summary):
            yield from database_risks("/".join(key), summary, [node], status)
    for each in StatusInputs.from_agent(status).agents.values():
        if risk := file_copy_risk(replace(each, expected=status.expected), node):
            yield risk
            break


def database_risks(
    name: str, summary: Summary | None, leaving: Collection[NodeName], status: AgentStatus | None
) -> Iterator[str]:
    """Yield why the database `name` needs one of the `leaving` members, with a remedy."""
    if summary is None or status is None:
        yield f"the state of {name} is unknown; run this on a node whose agent reports it"
        return
    standby = nodes_in_standby(status)
    if risk := copy_risk(name, summary, leaving) or commit_risk(name, summary, leaving, standby):
        yield risk


def loses_majority(
    node: NodeName, running: set[NodeName], total: int, standby: Collection[NodeName]
) -> str:
    """Return the nodes and the remedy if stopping `node` can end a majority of `total`, or ""."""
    if node not in running or 2 * len(running) <= total:
        return ""
    if 2 * (len(running) - 1) <= total:
        return f"{node}; bring another node back first"
    if 2 * len(running - {node, *standby}) <= total:
        others = ", ".join(sorted(running.intersection(standby) - {node}))
        return f"{node} and the standby {others}; finish the work there and run `hamgr resume`"
    return ""


def _rank(effect: PredictedOutcome) -> int:
    return -SEVERITIES.index(effect.level)


def _loses_commits(summary: Summary, node: NodeName) -> bool:
    """Return whether the node is a primary that commits without waiting for a replica."""
    return not summary.self_electing and all(
        each.state is State.PRIMARY if each.node == node else not each.in_sync_set
        for each in summary.members
    )
