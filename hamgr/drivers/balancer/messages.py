"""The messages between a balancer driver and its worker process."""

import re
from typing import Any

from msgspec import Struct

from hamgr.drivers.balancer.pool import BackendGroupState
from hamgr.drivers.settings import BackendGroup
from hamgr.drivers.units.definition import Unit
from hamgr.model.types import NodeName
from hamgr.ports import ServiceDetails

POOL_FILE = "pool.json"
"""The file in `BalancerSetup.directory` that exists while the service is started."""
OBSERVATION_TTL_S = 5.0
"""The age at which a worker considers the status missing, because its agent may be frozen."""


def buffer_unit(proxy_unit: str) -> str:
    """Return the name or control group of the buffer's unit, given that of its proxy's unit."""
    return re.sub(r"\.service$", ":buffer.service", proxy_unit)


class SharedQueue(Struct, frozen=True, kw_only=True):
    """The proxies on the other nodes, which share one queue with this one."""

    peers: dict[NodeName, str] = {}
    """Their addresses."""
    node: NodeName = ""
    """The node whose proxy has the queue."""
    unreachable: tuple[NodeName, ...] = ()


class BalancerSetup(Struct, frozen=True, kw_only=True):
    """The configuration of one balancer."""

    name: str
    """The name of the service."""
    provider: str
    """The subclass of `provider.Provider`, as "module:class"."""
    settings: dict[str, Any]
    group: BackendGroup | None
    directory: str
    """A directory in memory for this balancer's files."""
    node: NodeName = ""
    """The local node."""
    access_log: str = ""
    """The file for the log of HTTP requests."""
    unit: Unit | None = None
    """The unit of the proxy, if hamgr runs it."""
    queue: SharedQueue = SharedQueue()
    listens_on_vip: bool = False
    paused: bool = False
    """The balancer's own group is in maintenance, so only its backends may change."""


class Update(Struct, frozen=True, tag=True):
    """Request: use this configuration and state from now on."""

    setup: BalancerSetup
    observation: BackendGroupState


class BalancerAction(Struct, frozen=True, tag="Act"):
    """Request: perform a service action. The result is an `ObservedState`."""

    update: Update
    action: str
    timeout_s: float


class Drain(Struct, frozen=True, tag=True):
    """Request: end the clients' connections to these VIPs. The result is how many did not end."""

    update: Update
    vips: tuple[str, ...]
    within_s: float | None
    """How long they may take. None only announces the drain to the clients."""


class Hold(Struct, frozen=True, tag=True):
    """Request: make a local proxy's new connections wait. The result is how many did not end."""

    update: Update
    within_s: float | None
    """How long the open connections may take. None ends the hold."""


class BalancerReport(Struct, frozen=True):
    """Event: the state of the balancer has changed."""

    details: ServiceDetails
    in_use: tuple[str, ...] | None
    """The backends that receive traffic or are draining; None if the balancer is stopped."""
