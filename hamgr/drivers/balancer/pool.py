"""Computes the desired backends of a balancer from the cluster's state. No I/O, no clock."""

from collections.abc import Collection
from enum import StrEnum, auto

from msgspec import Struct

from hamgr.drivers.balancer.settings import BackendRole, Backends, format_endpoint, parse_endpoint
from hamgr.drivers.settings import BackendGroup
from hamgr.model.database.state import State
from hamgr.model.database.summary import Summary
from hamgr.model.topology import Instance
from hamgr.model.types import Epoch, NodeName

WEIGHT_MAX = 100


class DesiredUse(StrEnum):
    """What a balancer should do with a backend."""

    ACTIVE = auto()
    DRAIN = auto()
    """Send nothing new, and let the open connections finish."""
    CLOSE = auto()
    """Send nothing new, and close the open connections."""


class Backend(Struct, frozen=True):
    """One server that may receive traffic."""

    name: str
    """The node's name, or else the address and port."""
    host: str
    port: int
    desired: DesiredUse = DesiredUse.ACTIVE
    weight: int = WEIGHT_MAX

    @property
    def endpoint(self) -> str:
        """The address and port."""
        return format_endpoint(self.host, self.port)

    @property
    def is_active(self) -> bool:
        """Whether the backend should receive new traffic."""
        return self.desired is DesiredUse.ACTIVE


Pool = tuple[Backend, ...]


class BackendGroupState(Struct, frozen=True, kw_only=True):
    """What the local agent knows about the backend group. By default, it knows nothing."""

    is_quorate: bool = False
    """The local node has a lease, so an unreachable peer is not explained by its own isolation."""
    in_maintenance: bool = False
    """The group's services may be running on a node whose agent is stopped."""
    is_closed: bool = False
    """An operation keeps clients from the group."""
    is_expected: bool = True
    """The group is neither closed nor stopped, so a request can wait for it."""
    instances: tuple[Instance, ...] = ()
    """The nodes of the group that are reachable and have joined."""
    failing: tuple[NodeName, ...] = ()
    """The nodes on which one of `BackendGroup.services` reports that it fails requests."""
    unverified: tuple[NodeName, ...] = ()
    """The nodes on which a service has not passed its `pool_checks`."""
    forbidden: tuple[NodeName, ...] = ()
    """The nodes on which one of `BackendGroup.services` forbids requests."""
    lags: dict[NodeName, int | None] | None = None
    """For a replicated database: the lag in bytes of each streaming replica, or None for a member
    that cannot be compared with a primary. Other members are omitted."""

    @property
    def serving_epoch(self) -> Epoch:
        """The epoch under which the group is up, or 0."""
        return max((each.epoch for each in self.instances if each.up), default=0)


def replica_lags(summary: Summary | None, group: BackendGroup) -> dict[NodeName, int | None]:
    """Return `BackendGroupState.lags` for a database. Without a primary, every lag is unknown."""
    members = summary.members if summary is not None else ()
    if not any(member.state is State.PRIMARY for member in members):
        return dict.fromkeys(group.addresses)
    return {each.node: each.lag for each in members if each.state in (State.STREAMING, None)}


def role_of(backends: Backends, group: BackendGroup | None) -> BackendRole:
    """Return the configured role or its default. Raises ValueError if it is invalid."""
    return BackendRole(
        backends.role
        or (BackendRole.INSTANCES if group is None or group.clone else BackendRole.PRIMARY)
    )


def is_single_server(group: BackendGroup | None) -> bool:
    """Return whether the group is an application's server that runs on one node at a time."""
    if group is None or not group.checked_services:
        return False
    return not group.clone or len(group.addresses) == 1


def candidates(backends: Backends, group: BackendGroup | None) -> Pool:
    """Return every backend that the configuration allows, as active."""
    if group is None:
        return tuple(Backend(text, *parse_endpoint(text)) for text in backends.addresses)
    return tuple(
        Backend(node, addresses[backends.ring - 1], backends.port)
        for node, addresses in group.addresses.items()
    )


def desired_backends(
    backends: Backends,
    group: BackendGroup | None,
    observation: BackendGroupState,
    previous: Collection[str] | None,
) -> Pool:
    """Return all candidates with their desired states.

    `previous` names the backends that were active before, or is None if that is unknown. A backend
    whose state is unknown stays active if the local node has no lease, if the group is in
    maintenance, or if the pool would otherwise be empty. The last exception does not apply to a
    primary, and a former primary never stays beside a new one.
    """
    pool = candidates(backends, group)
    if group is None:
        return pool
    role = role_of(backends, group)
    if previous is None:
        previous = group.addresses.keys() if role is BackendRole.INSTANCES else ()
    newest = max((each.epoch for each in observation.instances), default=0)
    usable = {
        each.node: _is_usable_replica(each, backends, observation, each.node in previous)
        if role is BackendRole.REPLICAS
        else each.up and each.epoch == newest
        for each in observation.instances
    }
    active = {node for node, is_usable in usable.items() if is_usable}
    active.difference_update(observation.forbidden)
    if role is BackendRole.INSTANCES:  # A fault that all of them share must not empty the pool.
        stale = (each.node for each in observation.instances if each.is_stale)  # Rule 35.11
        for avoided in (stale, observation.unverified, observation.failing):
            active = active.difference(avoided) or active
    is_uncertain = not observation.is_quorate or observation.in_maintenance
    if (
        (is_uncertain and not active)
        if role is BackendRole.PRIMARY
        else (is_uncertain or not active)
    ):
        active |= {node for node in previous if usable.get(node) is None}
        active.difference_update(observation.forbidden)

    def desired(node: NodeName) -> DesiredUse:
        if node in active and not observation.is_closed:
            return DesiredUse.ACTIVE
        is_dead = node not in usable and not is_uncertain
        # A usable primary has left the pool for another reason, and may finish its requests.
        is_replaced = role is BackendRole.PRIMARY and any(usable.values()) and not usable.get(node)
        return DesiredUse.CLOSE if is_dead or is_replaced else DesiredUse.DRAIN

    return tuple(Backend(each.name, each.host, each.port, desired(each.name)) for each in pool)


def _is_usable_replica(
    instance: Instance, backends: Backends, observation: BackendGroupState, was_active: bool
) -> bool | None:
    """Return whether a node has a replica that should receive traffic, or None if it is unknown."""
    if instance.epoch or instance.leaving:
        return False
    if observation.lags is None:
        return instance.eligible
    if instance.node not in observation.lags:
        return False
    lag = observation.lags[instance.node]
    limit = backends.max_lag_bytes
    if lag is None:
        return None
    return limit is None or lag <= (limit if was_active else limit // 2)
