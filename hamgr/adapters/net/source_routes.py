"""Undoes a service's changes to the source addresses of IPv4 routes. This runs in a worker process.

Resource agents such as IPsrcaddr and Route make a VIP the source address of routes, and often
cannot undo that. IPsrcaddr fails to stop while the VIP is a second primary address. If the VIP is
removed first, `route_backups` keeps the routes with the node's own address, and the resource agent
no longer recognizes them.
"""

import logging
import socket
from pathlib import Path
from typing import Any

from msgspec import Struct, json
from msgspec.structs import asdict, replace

from hamgr.adapters.net.rtnetlink import PROTOCOL
from hamgr.adapters.process.worker_server import Handler, run_blocking

log = logging.getLogger(__name__)

_LOCAL_TABLE, _UNICAST, _ONLINK = 255, 1, 4
"""RT_TABLE_LOCAL, RTN_UNICAST and RTNH_F_ONLINK (rtnetlink(7))."""


class SaveRoutes(Struct, tag=True):
    """Write all routes to a file, before a service starts."""

    file: str


class KeepChangedRoutes(Struct, tag=True):
    """Reduce the file to the routes whose existence or source address has since changed."""

    file: str


class RestoreRoutes(Struct, tag=True):
    """Undo the changes in the file that the removal of a VIP has disturbed."""

    file: str
    is_final: bool
    """Also restore the source addresses that the service has set, and delete the file."""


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


_Routes = dict[tuple[object, ...], _Route]


class _Change(Struct):
    """A route before and after the start of a service. None means that it did not exist."""

    before: _Route | None
    after: _Route | None = None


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
                _write(file, [_Change(route) for route in current.values()])
                return
            changes = json.decode(file.read_bytes(), type=list[_Change]) if file.exists() else []
            if isinstance(request, KeepChangedRoutes):
                _write(file, _differences(changes, current))
                return
            for command, route in _undo(changes, current, request.is_final):
                self._set(netlink, command, route)
        if request.is_final:
            file.unlink(missing_ok=True)

    def _set(self, netlink: Any, command: str, route: _Route) -> None:
        fields = {name: value for name, value in asdict(route).items() if value is not None}
        try:
            netlink.route(command, family=socket.AF_INET, **fields)
        except self._error as error:
            log.error("cannot undo a service's change to the route to %s: %s", route.dst, error)
        else:
            log.info("undid a service's change to the route to %s", route.dst)


def _differences(saved: list[_Change], current: _Routes) -> list[_Change]:
    before = {change.before.key: change.before for change in saved if change.before}
    changed = [
        _Change(route, current.get(key))
        for key, route in before.items()
        if key not in current or current[key].prefsrc != route.prefsrc
    ]
    added = [route for key, route in current.items() if key not in before and route.prefsrc]
    return changed + [_Change(None, route) for route in added]


def _undo(changes: list[_Change], current: _Routes, is_final: bool) -> list[tuple[str, _Route]]:
    """Return pyroute2 commands. An intact route that the service added is left to its stop."""
    commands = []
    for change in changes:
        before, route = change.before, change.before or change.after
        now = current.get(route.key) if route is not None else None
        is_intact = now and change.after and now.prefsrc == change.after.prefsrc
        if before is None:
            if now is not None and not is_intact:
                commands.append(("del", now))
        elif now is None:
            commands.append(("append", before))
        elif now.prefsrc != before.prefsrc and (is_final or not is_intact):
            commands.append(("replace", replace(now, prefsrc=before.prefsrc)))
    # A gateway must be reachable before a route can use it.
    return sorted(commands, key=lambda command: command[1].gateway is not None)


def _dump(netlink: Any) -> list[_Route]:
    """Return the routes that have one next hop, except those that hamgr maintains itself."""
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
        and message["proto"] != PROTOCOL
        and message.get_attr("RTA_OIF")
    ]


def _write(file: Path, changes: list[_Change]) -> None:
    if not changes:
        file.unlink(missing_ok=True)
        return
    file.parent.mkdir(mode=0o700, exist_ok=True)
    temporary = file.with_name(f".{file.name}")
    temporary.write_bytes(json.encode(changes))
    temporary.replace(file)
