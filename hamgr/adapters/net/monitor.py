"""Receive the kernel's notifications of changed links, addresses and routes."""

import asyncio
import errno
import socket
from collections.abc import Callable

from pyroute2.netlink.rtnl import (
    RTM_DELADDR,
    RTM_DELLINK,
    RTM_DELROUTE,
    RTM_NEWADDR,
    RTM_NEWLINK,
    RTM_NEWROUTE,
    RTMGRP_IPV4_IFADDR,
    RTMGRP_IPV4_ROUTE,
    RTMGRP_IPV6_IFADDR,
    RTMGRP_IPV6_ROUTE,
    RTMGRP_LINK,
)

from hamgr.adapters.net import bpf
from hamgr.adapters.net.netlink import HEADER, enlarge_receive_buffer, split_messages
from hamgr.adapters.net.route_backups import NODE_PROTOCOLS
from hamgr.adapters.net.rtnetlink import (
    RTN_UNICAST,
    InterfaceAddress,
    KernelRoute,
    parse_address,
    parse_link,
    parse_route,
)
from hamgr.adapters.net.vip import Nic

_DATAGRAMS_PER_READ = 256
"""Limits the time for which a burst of notifications blocks the event loop."""
_GROUPS = (
    RTMGRP_LINK | RTMGRP_IPV4_IFADDR | RTMGRP_IPV6_IFADDR | RTMGRP_IPV4_ROUTE | RTMGRP_IPV6_ROUTE
)
_FILTER = (
    bpf.instruction(bpf.LOAD_16, 4)  # nlmsg_type, which BPF reads in network byte order
    + bpf.instruction(bpf.IF_EQUAL, socket.htons(RTM_NEWROUTE), 2, 0)
    + bpf.instruction(bpf.IF_EQUAL, socket.htons(RTM_DELROUTE), 1, 0)
    + bpf.ACCEPT
    + bpf.instruction(bpf.LOAD_8, HEADER.size + 7)  # rtm_type
    + bpf.instruction(bpf.IF_EQUAL, RTN_UNICAST, 1, 0)
    + bpf.DROP
    + bpf.instruction(bpf.LOAD_8, HEADER.size + 5)  # rtm_protocol
    + bpf.accept_any_of(NODE_PROTOCOLS)
)
"""Drops the notifications of local routes, and of the routes of routing daemons."""


class ChangeMonitor:
    """Runs a callback in the event loop for each notification.

    The second argument of `address_changed` and `link_changed` is False after a removal.
    `overflowed` is called when the kernel has dropped notifications.
    """

    def __init__(
        self,
        *,
        address_changed: Callable[[InterfaceAddress, bool], None],
        link_changed: Callable[[Nic, bool], None],
        route_changed: Callable[[KernelRoute], None],
        overflowed: Callable[[], None],
    ) -> None:
        self._address_changed = address_changed
        self._link_changed = link_changed
        self._route_changed = route_changed
        self._overflowed = overflowed
        self._socket: socket.socket | None = None

    def start(self) -> None:
        """Subscribe to notifications, unless already subscribed. Raises OSError."""
        if self._socket is not None:
            return
        sock = socket.socket(
            socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_NONBLOCK, socket.NETLINK_ROUTE
        )
        try:
            enlarge_receive_buffer(sock)
            bpf.attach(sock, _FILTER)
            sock.bind((0, _GROUPS))
        except OSError:
            sock.close()
            raise
        asyncio.get_running_loop().add_reader(sock, self.read)
        self._socket = sock

    def close(self) -> None:
        """Unsubscribe and close the socket."""
        if self._socket is not None:
            asyncio.get_running_loop().remove_reader(self._socket)
            self._socket.close()
            self._socket = None

    def read(self) -> bool:
        """Run the callbacks for queued notifications. Returns whether the queue is now empty."""
        sock = self._socket
        if sock is None:
            return False
        for _ in range(_DATAGRAMS_PER_READ):
            try:
                data = sock.recv(1 << 16)
            except BlockingIOError:
                return True
            except OSError as error:
                if error.errno != errno.ENOBUFS:
                    raise
                self._overflowed()
                continue
            for kind, message in split_messages(data):
                self._dispatch(kind, message)
        return False

    def _dispatch(self, kind: int, message: bytes) -> None:
        if kind in (RTM_NEWADDR, RTM_DELADDR):
            self._address_changed(parse_address(message), kind == RTM_NEWADDR)
        elif kind in (RTM_NEWROUTE, RTM_DELROUTE):
            self._route_changed(parse_route(message))
        elif kind in (RTM_NEWLINK, RTM_DELLINK) and message[HEADER.size] == socket.AF_UNSPEC:
            # With the family AF_BRIDGE, these types report that a port joined or left a bridge.
            self._link_changed(parse_link(message), kind == RTM_NEWLINK)
