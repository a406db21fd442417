"""The ZooKeeper client of a simulated operator."""

from msgspec.structs import replace

from hamgr.model.effects import Op
from hamgr.model.records import REQUESTS, Request, bind_to_incarnation, member_path
from hamgr.model.types import OpKind, Outcome
from tests.simulator.hosts.environment import Environment


class OperatorClient:
    """Writes directly to the ensemble's leader, so that no network fault affects it."""

    def __init__(self, world: Environment) -> None:
        self.world = world
        self._requests = 0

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
