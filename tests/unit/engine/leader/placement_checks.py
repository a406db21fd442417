"""Compares where the groups of a test cluster run with the leader's placement."""

from collections.abc import Iterator

from hamgr.engine.inspect import explain_group
from hamgr.model.records import PLAN, Plan
from hamgr.model.spec import ServiceSpec
from hamgr.model.types import Role
from tests.unit.engine.cluster import Cluster


def misplaced(cluster: Cluster) -> Iterator[str]:
    """Describe each group that is not running on the nodes that the leader assigned to it."""
    leader = next(
        (engine for engine in cluster.engines.values() if engine.leadership.is_leader), None
    )
    if leader is None:
        return
    for spec in cluster.spec.groups:
        decision = explain_group(leader, spec.name, "", cluster.now).decision
        assert decision is not None
        if decision.clone and decision.candidates[0].ban is not None:
            continue  # A clone that failed on all nodes waits until its failures expire.
        nodes = acting(cluster, spec.name, spec.services[0])
        if set(nodes) != set(decision.assignment.nodes) and not (
            decision.assignment.wait_reason and not nodes
        ):
            yield (
                f"{spec.name} is on {' '.join(nodes) or 'no node'}, but is assigned to "
                f"{' '.join(decision.assignment.nodes) or 'none'}"
            )


def acting(cluster: Cluster, group: str, service: ServiceSpec) -> list[str]:
    """Return the nodes on which the service is promoted or, if it cannot be promoted, started."""
    passive_role = Role.STARTED if "promote" in service.actions else Role.STOPPED
    return [
        node
        for node in sorted(cluster.engines)
        if cluster.roles.get((node, group, service.name), Role.STOPPED) > passive_role
    ]


def revision(cluster: Cluster) -> int:
    plan = cluster.tree[PLAN][0]
    assert isinstance(plan, Plan)
    return plan.revision
