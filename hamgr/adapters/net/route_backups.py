"""Keep the node's routes usable if another program makes a VIP their source address.

The kernel deletes an IPv4 route together with its preferred source address. A program that rewrites
the default route would therefore disconnect the node as soon as the VIP is removed or expires. Each
such route in `main` gets a copy without the VIP in the table `default`. The kernel consults that
table if no route in `main` matches, so the copy then takes over without the help of any process.
The agent or the cleanup later moves it to `main`.
"""

import logging
import os
import socket
from collections.abc import Collection, Sequence

from pyroute2.netlink import NLM_F_CREATE, NLM_F_EXCL
from pyroute2.netlink.rtnl import RTM_DELROUTE, RTM_NEWROUTE

from hamgr.adapters.net.netlink import HEADER, request, split_attributes
from hamgr.adapters.net.rtnetlink import (
    PROTOCOL,
    RTA_PREFSRC,
    RTA_TABLE,
    RTMSG,
    RTPROT_BOOT,
    RTPROT_DHCP,
    RTPROT_KERNEL,
    RTPROT_STATIC,
    InterfaceAddress,
    KernelRoute,
    Rtnetlink,
)
from hamgr.adapters.net.vip import MAIN_TABLE, Subnet

logger = logging.getLogger(__name__)

NODE_PROTOCOLS = (RTPROT_KERNEL, RTPROT_BOOT, RTPROT_STATIC, RTPROT_DHCP)
"""The protocols of the routes that are protected. A routing daemon repairs its own routes."""
BACKUP_TABLE = 253
_RTNH_F_ONLINK = 4
_IPV4 = (socket.AF_INET,)
_Key = tuple[Subnet, int]


class RouteBackups:
    """Maintains the copies of the node's routes that have a VIP as their source."""

    def __init__(self, netlink: Rtnetlink) -> None:
        self._netlink = netlink
        self._sources: dict[_Key, bytes] = {}
        """The VIP of each route that has a copy, as long as that VIP has not been removed."""
        self.is_needed = True
        """Whether `reconcile` may have work to do."""

    def vip_removed(self, packed: bytes) -> None:
        """Record that the routes with this source were deleted by the kernel, not on purpose."""
        if self._sources:
            self._sources = {key: vip for key, vip in self._sources.items() if vip != packed}

    def reconcile(
        self, vips: Collection[bytes], node_addresses: Sequence[InterfaceAddress]
    ) -> None:
        """Add missing copies, drop obsolete ones and restore lost routes. Raises OSError."""
        if not self.is_needed:
            return
        netlink = self._netlink
        routes = [
            route
            for protocol in NODE_PROTOCOLS
            for route in netlink.routes(protocol, _IPV4)
            if route.table == MAIN_TABLE
        ]
        at_risk = {
            _key(route): (route, source)
            for route in routes
            if route.source in vips and (source := _node_source(route, node_addresses))
        }
        backups = [old for old in netlink.routes(PROTOCOL, _IPV4) if old.table == BACKUP_TABLE]
        present = {address.packed for address in netlink.addresses()} if backups else set()
        in_main = {_key(route) for route in routes}
        # Routes without a gateway go first, because the others depend on them.
        for backup in sorted(backups, key=lambda route: bool(route.gateway)):
            key = _key(backup)
            if key in at_risk and _next_hop(at_risk[key][0]) == _next_hop(backup):
                continue
            if key not in in_main and self._sources.get(key) not in present:
                self._restore(backup)
            netlink.ask(_copy(RTM_DELROUTE, backup, BACKUP_TABLE, PROTOCOL, backup.source))
        for route, source in at_risk.values():
            netlink.ask(_copy(RTM_NEWROUTE, route, BACKUP_TABLE, PROTOCOL, source))
        self._sources = {key: route.source for key, (route, _) in at_risk.items()}
        self.is_needed = bool(at_risk)

    def _restore(self, backup: KernelRoute) -> None:
        is_connected = not backup.gateway and backup.destination.covers(backup.source)
        protocol = RTPROT_KERNEL if is_connected else RTPROT_BOOT
        result = self._netlink.ask(_copy(RTM_NEWROUTE, backup, MAIN_TABLE, protocol, backup.source))
        logger.warning(
            "the kernel deleted the route to %s together with the VIP that was its source; %s",
            backup.destination,
            f"cannot restore it: {os.strerror(result)}"
            if result
            else "restored it with the node's own address",
        )


def _key(route: KernelRoute) -> _Key:
    return route.destination, route.metric


def _next_hop(route: KernelRoute) -> tuple[bytes, int]:
    return route.gateway, route.ifindex


def _node_source(route: KernelRoute, node_addresses: Sequence[InterfaceAddress]) -> bytes:
    """Return the node's best address on the route's interface, or b"" if it has none there."""
    target = route.gateway or route.destination.packed
    own = [
        address
        for address in node_addresses
        if address.ifindex == route.ifindex and len(address.packed) == 4
    ]
    return max(own, key=lambda address: address.subnet.covers(target)).packed if own else b""


def _copy(kind: int, route: KernelRoute, table: int, protocol: int, source: bytes) -> bytes:
    """Return a request for a route that differs from `route` only in the given values."""
    family, prefix, _, tos, _, _, scope, route_type, flags = RTMSG.unpack_from(
        route.message, HEADER.size
    )
    attributes = split_attributes(route.message, RTMSG.size) | {RTA_PREFSRC: source}
    attributes.pop(RTA_TABLE, None)
    flags &= _RTNH_F_ONLINK  # The kernel rejects the flags that only describe a state.
    fixed = RTMSG.pack(family, prefix, 0, tos, table, protocol, scope, route_type, flags)
    return request(
        kind, NLM_F_CREATE | NLM_F_EXCL if kind == RTM_NEWROUTE else 0, fixed, attributes
    )
