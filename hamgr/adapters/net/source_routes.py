"""Saves and restores the node's IPv4 routes that a service changes. This runs in a worker process.

A service such as ocf:heartbeat:IPsrcaddr makes a VIP the source address of the node's own routes.
When the VIP is removed first, as after a lost lease, the kernel deletes these routes, and the node
loses its network. IPv6 routes only lose their source address, and need no help.
"""

import logging
import socket
from pathlib import Path
from typing import Any

from msgspec import Struct, json
from msgspec.structs import asdict, replace

from hamgr.adapters.process.worker_server import Handler, run_blocking

log = logging.getLogger(__name__)

_LOCAL_TABLE, _UNICAST, _ONLINK = 255, 1, 4
"""RT_TABLE_LOCAL, RTN_UNICAST and RTNH_F_ONLINK (rtnetlink(7))."""


class SaveRoutes(Struct, tag=True):
    """Write all routes to a file, before a service starts."""

    file: str


class KeepChangedRoutes(Struct, tag=True):
    """Reduce the file to the routes that have since disappeared or got another source address."""

    file: str


class RestoreRoutes(Struct, tag=True):
    """Add the routes in the file that are missing."""

    file: str
    is_final: bool
    """Also restore the source address of the routes that exist, and delete the file."""


class _Route(Struct, frozen=True):
    table: int
    dst: str
    priority: int | None
    oif: int
    gateway: str | None
    prefsrc: str | None
    proto: int
    scope: int
    flags: int

    @property
    def key(self) -> tuple[object, ...]:
        return self.table, self.dst, self.priority, self.oif


class RouteHandler(Handler):
    """Serves the requests of this module."""

    request_type = SaveRoutes | KeepChangedRoutes | RestoreRoutes

    def __init__(self, push: Any) -> None:
        super().__init__(push)
        from pyroute2 import IPRoute, NetlinkError  # The agent imports this module too.

        self._open, self._error = IPRoute, NetlinkError

    async def handle(self, request: SaveRoutes | KeepChangedRoutes | RestoreRoutes) -> None:
        """Execute a request."""
        await run_blocking(lambda: self._execute(request))

    def _execute(self, request: SaveRoutes | KeepChangedRoutes | RestoreRoutes) -> None:
        file = Path(request.file)
        with self._open() as netlink:
            current = {route.key: route for route in _dump(netlink)}
            if isinstance(request, SaveRoutes):
                _write(file, list(current.values()))
                return
            changed = [
                route
                for route in json.decode(file.read_bytes(), type=list[_Route])
                if route.key not in current or current[route.key].prefsrc != route.prefsrc
            ]
            if isinstance(request, KeepChangedRoutes):
                _write(file, changed)
                return
            # A gateway must be reachable before a route can use it.
            for route in sorted(changed, key=lambda route: route.gateway is not None):
                if route.key not in current:
                    self._set(netlink, "append", route)
                elif request.is_final:
                    self._set(
                        netlink, "replace", replace(current[route.key], prefsrc=route.prefsrc)
                    )
        if request.is_final:
            file.unlink()

    def _set(self, netlink: Any, command: str, route: _Route) -> None:
        fields = {name: value for name, value in asdict(route).items() if value is not None}
        try:
            netlink.route(command, family=socket.AF_INET, **fields)
        except self._error as error:
            log.error("cannot restore the route to %s: %s; add it manually", route.dst, error)
        else:
            log.info("restored the route to %s, which a service had changed", route.dst)


def _dump(netlink: Any) -> list[_Route]:
    """Return the routes that have one next hop."""
    return [
        _Route(
            table=message.get_attr("RTA_TABLE"),
            dst=f"{message.get_attr('RTA_DST') or '0.0.0.0'}/{message['dst_len']}",
            priority=message.get_attr("RTA_PRIORITY"),
            oif=message.get_attr("RTA_OIF"),
            gateway=message.get_attr("RTA_GATEWAY"),
            prefsrc=message.get_attr("RTA_PREFSRC"),
            proto=message["proto"],
            scope=message["scope"],
            flags=message["flags"] & _ONLINK,
        )
        for message in netlink.route("dump", family=socket.AF_INET)
        if message["type"] == _UNICAST
        and message["table"] != _LOCAL_TABLE
        and message.get_attr("RTA_OIF")
    ]


def _write(file: Path, routes: list[_Route]) -> None:
    if not routes:
        file.unlink(missing_ok=True)
        return
    file.parent.mkdir(mode=0o700, exist_ok=True)
    temporary = file.with_name(f".{file.name}")
    temporary.write_bytes(json.encode(routes))
    temporary.replace(file)
