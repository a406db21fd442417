"""Delays the stop of a service until no load balancer sends traffic to this node (rule 11.6).

Heartbeats show that a group is no longer up as soon as its stop begins, so the balancers start to
drain the node. Each balancer publishes the backends that it still uses in a node attribute.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Iterable, Sequence
from enum import StrEnum
from typing import Any

from hamgr.adapters.attributes.store import Attributes, Lifetime
from hamgr.drivers.settings import ServiceConfig, ServiceKey
from hamgr.model.effects import RunService
from hamgr.model.topology import ClusterTopology
from hamgr.model.types import SECOND, GroupName, NodeName, ServiceAction
from hamgr.ports import ServiceDetails

log = logging.getLogger(__name__)

POLL_S = 0.05
MARGIN_S = 2.0
"""The time that a balancer gets, in addition to its drain timeout, to notice and to report."""


def attribute_name(balancer: ServiceKey) -> str:
    """Return the name of the attribute that lists the backends that a balancer uses."""
    return f"backends-{'@'.join(balancer)}"


def publish(
    attributes: Attributes, node: NodeName, balancer: ServiceKey, in_use: Sequence[str] | None
) -> None:
    """Announce the backends that a balancer on `node` uses. None means that it has stopped."""
    _update(attributes, node, attribute_name(balancer), " ".join(in_use or ()) or None)


class RequestFault(StrEnum):
    """The value of `fault_attribute`. See the fields of `ServiceDetails` with these names."""

    FAILS_REQUESTS = "1"
    FORBIDS_REQUESTS = "2"


def request_fault(details: ServiceDetails) -> RequestFault | None:
    """Return what a service's details mean for the load balancers."""
    if details.forbids_requests:
        return RequestFault.FORBIDS_REQUESTS
    return RequestFault.FAILS_REQUESTS if details.fails_requests else None


def publish_fault(
    attributes: Attributes, node: NodeName, service: ServiceKey, fault: RequestFault | None
) -> None:
    """Announce a fault of a service on `node`, or its end."""
    _update(attributes, node, fault_attribute(service), fault.value if fault else None)


def _update(attributes: Attributes, node: NodeName, name: str, value: str | None) -> None:
    if attributes.get(node, name, Lifetime.REBOOT) != value:
        attributes.set(node, name, value, Lifetime.REBOOT)


def fault_attribute(service: ServiceKey) -> str:
    """Return the name of the attribute that a node has during a `RequestFault`."""
    return f"failing-{'@'.join(service)}"


class Draining:
    """Waits until the load balancers have drained connections from this node."""

    def __init__(
        self, node: NodeName, attributes: Attributes, topology: Callable[[], ClusterTopology]
    ) -> None:
        self._node = node
        self._attributes = attributes
        self._topology = topology
        self._balancers: dict[GroupName, list[ServiceConfig[Any]]] = {}

    def configure(self, services: Iterable[ServiceConfig[Any]]) -> None:
        """Find the balancers among all services of the cluster."""
        self._balancers = {}
        for service in services:
            if service.backend_group is not None:
                self._balancers.setdefault(service.backend_group.name, []).append(service)

    def applies(self, service: ServiceConfig[Any], effect: RunService) -> bool:
        """Return whether an action has to wait. A failover and the startup cleanup never wait."""
        if service.group not in self._balancers:
            return False
        if effect.epoch:
            is_orderly = effect.planned and effect.action in (
                ServiceAction.STOP,
                ServiceAction.DEMOTE,
            )
        else:
            is_stop = effect.action == ServiceAction.STOP
            is_orderly = service.clone and (is_stop or effect.action == ServiceAction.DEMOTE)
            is_orderly |= service.promotable and is_stop
        return is_orderly and self._topology().instances(service.group) is not None

    async def wait(self, effect: RunService, is_cancelled: Callable[[], bool]) -> None:
        """Return when this node is drained, or after at most half of the action's timeout."""
        balancers = self._balancers.get(effect.group, ())
        groups = (each.backend_group for each in balancers if each.backend_group is not None)
        limit_s = max((group.drain_timeout for group in groups), default=0) / SECOND + MARGIN_S
        deadline = time.monotonic() + min(limit_s, effect.timeout / SECOND / 2)
        while (users := self._users(balancers)) and not is_cancelled():
            if effect.epoch and not self._topology().quorate:
                return
            if time.monotonic() >= deadline:
                log.warning(
                    "%s: stopping although %s has not finished draining this node; see "
                    "`hamgr status` for problems of the balancer",
                    effect.group,
                    ", ".join(users),
                )
                return
            await asyncio.sleep(POLL_S)

    def _users(self, balancers: Iterable[ServiceConfig[Any]]) -> list[str]:
        """Return the reachable balancers that still use this node."""
        reachable = (self._node, *self._topology().reachable)
        return [
            f"{balancer.name} on {node}"
            for balancer in balancers
            for node in balancer.nodes
            if node in reachable
            and (value := self._attributes.get(node, attribute_name(balancer.key), Lifetime.REBOOT))
            and self._node in value.split()
        ]
