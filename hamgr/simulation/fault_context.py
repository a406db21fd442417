"""Helpers for the functions that inject faults: target lookup and an operator's client."""

from collections.abc import Callable

from msgspec.structs import replace

from hamgr.model.effects import Op
from hamgr.model.records import LEADER, REQUESTS, Leader, Request, bind_to_incarnation, member_path
from hamgr.model.types import GroupName, NodeName, OpKind, Outcome
from hamgr.simulation.cluster import SimulatedCluster
from hamgr.simulation.scenario import Fault


class FaultContext:
    """The state that the faults of one run share."""

    def __init__(self, world: SimulatedCluster) -> None:
        self.world = world
        self.bound_roles: dict[str, NodeName] = {}
        """The node that had each role at the last `bind_roles` fault."""
        self.crashed: list[NodeName] = []
        """The targets of `crash` faults, oldest first."""
        self._rng = world.rng("faults")
        self._requests = 0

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

    def submit(self, request: Request) -> bool:
        """Submit an operator's request. Return whether ZooKeeper stored it."""
        self._requests += 1
        name = f"r{self._requests}"
        member = self.world.ensemble.tree.get(member_path(request.node))
        record = bind_to_incarnation(
            replace(request, id=name, by="operator"), member.record if member else None
        )
        details = (record.kind, record.group, record.node, ",".join(record.voters))
        return self.write(
            Op(kind=OpKind.CREATE, path=f"{REQUESTS}/{name}", record=record),
            "requests " + " ".join(filter(None, details)),
        )

    def write(self, op: Op, description: str) -> bool:
        """Execute a ZooKeeper operation as the operator. Return whether it was committed."""
        world = self.world
        server = world.ensemble.leader
        outcome = Outcome.REFUSED
        if server is not None:
            outcome, _ = world.ensemble.transact(server, "operator", (op,))
        world.note("", f"operator {description}: {outcome.value}")
        return outcome is Outcome.DONE


Undo = Callable[[], None]
Inject = Callable[[FaultContext, Fault, NodeName, NodeName], Undo | None]
"""Injects a fault, given its target and peer. Returns None if there is nothing to undo."""
