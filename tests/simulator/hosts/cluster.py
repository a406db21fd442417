"""The simulated hosts and their shared environment."""

from hamgr.model.records import PLAN, Plan
from hamgr.model.spec import ClusterSpec
from hamgr.model.types import SECOND, Duration, NodeName
from tests.simulator.hosts.environment import Environment, EnvironmentOptions
from tests.simulator.hosts.host import Host
from tests.simulator.hosts.network import Datagram

MANUAL_POWER_ON: Duration = 8 * SECOND
"""The time after which an operator powers on a fenced host, in case the device has not."""


class SimulatedCluster(Environment):
    """An environment with one host for each node of the initial configuration."""

    def __init__(self, spec: ClusterSpec, options: EnvironmentOptions) -> None:
        super().__init__(spec, options)
        self.hosts = {node.name: Host(self, node.name) for node in spec.nodes}
        self.duplicates: dict[str, Host] = {}
        """The machines that run under the name of another host's node, by machine name."""
        self.fence_devices.update((name, host.device) for name, host in self.hosts.items())

    def configure(self, spec: ClusterSpec) -> None:
        """Make `spec` the current configuration, and install its services on all hosts."""
        self.spec = spec
        for group in spec.groups:
            self.known_groups[group.name] = group
            self.stop_within[group.name] = max(
                group.stop_within, self.stop_within.get(group.name, 0)
            )
            for host in self.hosts.values():
                host.services.register(group)

    def plan(self) -> Plan | None:
        """Return the plan (the assignment of groups to nodes) stored in ZooKeeper, or None if there
        is none.
        """
        stored = self.ensemble.tree.get(PLAN)
        return stored.record if stored and isinstance(stored.record, Plan) else None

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
        """Start or stop the host's ZooKeeper server to match its power, and tell the observer."""
        powered = self.hosts[node].powered
        for server in self.ensemble.servers:
            if server.host == node and server.up != powered:
                self.ensemble.set_up(server, powered)
        self.ensemble.update_quorum()
        self.observer.on_host_change(node)

    def cut_power(self, node: NodeName) -> None:
        """Power off a host on behalf of its fence device, and schedule a manual power-on."""
        self.note(node, "FENCED")
        self.hosts[node].crash()
        self.scheduler.after(MANUAL_POWER_ON, self.hosts[node].boot)
