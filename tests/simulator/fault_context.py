"""Helpers for the functions that inject faults: target lookup and an operator's client."""

from collections.abc import Callable

from hamgr.model.records import LEADER, Leader
from hamgr.model.types import GroupName, NodeName
from tests.simulator.cluster import ScenarioCluster
from tests.simulator.hosts.operator_client import OperatorClient
from tests.simulator.scenario import Fault


class FaultContext(OperatorClient):
    """The state that the faults of one run share."""

    world: ScenarioCluster

    def __init__(self, world: ScenarioCluster) -> None:
        super().__init__(world)
        self.bound_roles: dict[str, NodeName] = {}
        """The node that had each role at the last `bind_roles` fault."""
        self.crashed: list[NodeName] = []
        """The targets of `crash` faults, oldest first."""
        self._rng = world.rng("faults")

    def find(self, role: str, group: GroupName = "g1") -> NodeName:
        """Return the node that a fault's target, such as "leader" or "holder", refers to now, or
        "".

        See `Fault.target` for the possible targets.
        """
        names = list(self.world.hosts)
        if role in names:
            return role
        if role.startswith("@"):
            return self.bound_roles.get(role[1:], "")
        plan = self.world.plan()
        planned = plan.groups.get(group) if plan is not None else None
        holder = planned.holder.node if planned and planned.holder else ""
        active = [name for name in names if self.world.hosts[name].active(group)]
        if active and holder not in active:
            holder = active[0]
        successor = planned.successor.node if planned and planned.successor else ""
        if role == "holder":
            return holder
        if role == "successor":
            return successor
        if role == "leader":
            leader = self.world.ensemble.tree.get(LEADER)
            return leader.record.node if leader and isinstance(leader.record, Leader) else ""
        if role == "voter":
            names = [name for name in names if name not in (holder, successor)]
        return self._rng.choice(names) if names else ""


Undo = Callable[[], None]
Inject = Callable[[FaultContext, Fault, NodeName, NodeName], Undo | None]
"""Injects a fault, given its target and peer. Returns None if there is nothing to undo."""
