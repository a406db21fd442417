"""The read-only view of the cluster that service drivers receive.

`engine.inspect.cluster_topology` builds it from the state of the local engine.
"""

from collections.abc import Callable

from msgspec import Struct

from hamgr.model.types import Epoch, GroupName, NodeName, ServiceName


class ServiceLocations(Struct, frozen=True, kw_only=True):
    """The nodes on which a service runs, listed in the order of the group's nodes."""

    promoted: tuple[NodeName, ...] = ()
    """Nodes on which the service is the primary."""
    unpromoted: tuple[NodeName, ...] = ()
    """Nodes that run a replica, or an instance of a service that is not promotable."""
    max_instances: int = 0
    """Number of nodes in the group, or 0 if the group is unknown."""

    @property
    def active(self) -> tuple[NodeName, ...]:
        """All nodes on which the service runs, the primary first."""
        return (*self.promoted, *self.unpromoted)


class Instance(Struct, frozen=True, kw_only=True):
    """The state of a group on a reachable node."""

    node: NodeName
    up: bool = False
    """All services are up, and no stop has begun. This is false for a replica."""
    epoch: Epoch = 0
    """The epoch under which the group is active, or 0. It is always 0 for a clone."""
    eligible: bool = True
    """The node could take the group over, which implies that its replicas work."""
    is_stale: bool = False
    """The node has another configuration, and has not rejoined or knows that it must stop."""
    leaving: bool = False
    """The node is in standby, or its agent is stopping."""


def _unknown(group: GroupName) -> None:
    return None


def _nowhere(group: GroupName, service: ServiceName) -> ServiceLocations:
    return ServiceLocations()


class ClusterTopology(Struct, frozen=True, kw_only=True):
    """The nodes of the cluster and the location of each service, as the local node sees them."""

    nodes: tuple[NodeName, ...]
    """All configured nodes, in configuration order."""
    online: tuple[NodeName, ...]
    """Nodes that are up, including members that only other nodes can reach."""
    reachable: tuple[NodeName, ...] = ()
    """Nodes from which the local node receives heartbeats."""
    quorate: bool = True
    """Whether the local node has a valid lease. This corresponds to quorum in Pacemaker."""
    maintenance: tuple[GroupName, ...] = ()
    """The groups whose services must be left as they are."""
    closed: tuple[GroupName, ...] = ()
    """The groups that an operation keeps from clients."""
    stopped: tuple[GroupName, ...] = ()
    """The groups that have an order to stop, other than for a restart."""
    locate: Callable[[GroupName, ServiceName], ServiceLocations] = _nowhere
    """Returns where a service runs. Computed on demand, because most callers need one service."""
    instances: Callable[[GroupName], tuple[Instance, ...] | None] = _unknown
    """Returns a group's state on each node where it is known, or None while no engine runs."""

    def serving(self, group: GroupName) -> Instance | None:
        """Return the instance that is up under the highest epoch, or None if none is known."""
        up = (each for each in self.instances(group) or () if each.up)
        return max(up, key=lambda each: each.epoch, default=None)

    def refuses_clients(self, group: GroupName) -> bool:
        """Return whether a group is unavailable on purpose."""
        return group in self.closed or group in self.stopped

    def node_id(self, node: NodeName) -> int:
        """Return the 1-based position of a node in `nodes`, or 0 if the node is unknown."""
        return self.nodes.index(node) + 1 if node in self.nodes else 0


def single_node_topology(node: NodeName) -> ClusterTopology:
    """Return the topology to use while no engine runs: only the local node is known."""
    return ClusterTopology(nodes=(node,), online=(node,))
