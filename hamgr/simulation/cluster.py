"""The simulated hosts and their shared environment, as seen by faults and invariant checks."""

from hamgr.model.records import PLAN, UNPLANNED, MemberRecord, Plan, Request, member_path
from hamgr.model.spec import ClusterSpec
from hamgr.model.types import GroupName, NodeName
from hamgr.simulation.environment import Environment, MakeEngine
from hamgr.simulation.host import Host
from hamgr.simulation.network import Datagram
from hamgr.simulation.scenario import Scenario


class SimulatedCluster(Environment):
    """An environment with one host for each node of the initial configuration."""

    def __init__(
        self,
        scenario: Scenario,
        spec: ClusterSpec,
        servers: tuple[NodeName, ...],
        make_engine: MakeEngine,
    ) -> None:
        super().__init__(scenario, spec, servers, make_engine)
        self.hosts = {node.name: Host(self, node.name) for node in spec.nodes}
        self.duplicates: dict[str, Host] = {}
        """The machines that run under the name of another host's node, by machine name."""
        self.fence_devices.update((name, host.device) for name, host in self.hosts.items())

    def plan(self) -> Plan | None:
        """Return the plan (the assignment of groups to nodes) stored in ZooKeeper, or None if there
        is none.
        """
        stored = self.ensemble.tree.get(PLAN)
        return stored.record if stored and isinstance(stored.record, Plan) else None

    def awaiting_confirmation(self, name: GroupName) -> list[NodeName]:
        """Return the rebooted nodes whose earlier boot keeps a group down until it is fenced."""
        plan, spec = self.plan(), self.spec.group(name)
        group = plan.groups.get(name, UNPLANNED) if plan is not None else UNPLANNED
        return [
            grant.node
            for grant in group.unclean
            if (grant.epoch in group.stop_failed or (spec is not None and spec.fencing_required))
            and (stored := self.ensemble.tree.get(member_path(grant.node))) is not None
            and isinstance(stored.record, MemberRecord)
            and grant.incarnation <= stored.record.unconfirmed
        ]

    def has_request(self, kind: str, node: NodeName) -> bool:
        """Return whether ZooKeeper holds a request of this kind for the node, in any state."""
        return any(
            isinstance(stored.record, Request)
            and stored.record.kind == kind
            and stored.record.node == node
            for stored in self.ensemble.tree.values()
        )

    def can_reach(self, sender: NodeName, receiver: NodeName) -> bool:
        """Return whether TCP segments from `sender` reach `receiver` over the first heartbeat
        network.
        """
        return sender == receiver or (
            self.network.is_open(sender, receiver)
            and self.hosts[sender].powered
            and not self.hosts[sender].paused
            and self.hosts[receiver].powered
            and not self.hosts[receiver].paused
        )

    def deliver(self, receiver: NodeName, datagram: Datagram, ring: int) -> None:
        """Pass a heartbeat datagram to its destination host."""
        host = self.hosts.get(receiver) or self.duplicates.get(receiver)
        if host is not None:
            host.receive(datagram, ring)

    def power_changed(self, node: NodeName) -> None:
        """Start or stop the host's ZooKeeper server to match its power, and recheck invariants."""
        powered = self.hosts[node].powered
        for server in self.ensemble.servers:
            if server.host == node and server.up != powered:
                self.ensemble.set_up(server, powered)
        self.ensemble.update_quorum()
        self.observer.on_host_change(node)
