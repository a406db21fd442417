"""A process that reports which nodes have the VIPs, from netlink events (rtnetlink(7)).

Run it as `python -m tests.lab.vip_watcher ADDRESS,... NODE=NAMESPACE ...`. It prints one JSON line
for each address that is already present, a `watching` line, and then one line whenever an address
is added or removed. Lifetime renewals are ignored. It exits when its standard input closes.

The lines are always in the true order. The kernel changes addresses and sends the notifications
under one lock for all namespaces, and one socket receives them all (NETLINK_LISTEN_ALL_NSID).

Netlink messages have no usable timestamps, so each line gives two bounds. `after` is the last time
at which the queue was empty, and `at` is the time at which the message was received, before it was
parsed. The queue is polled every millisecond, so the bounds are about 1 ms apart unless this
process is delayed.
"""

import json
import os
import select
import socket
import sys
import time
from collections.abc import Iterator

from pyroute2 import IPRoute
from pyroute2.netlink import NETLINK_LISTEN_ALL_NSID, NLMSG_DONE, SOL_NETLINK
from pyroute2.netlink.rtnl import RTM_DELADDR, RTM_NEWADDR, RTMGRP_IPV4_IFADDR, RTMGRP_IPV6_IFADDR
from pyroute2.netlink.rtnl.ifaddrmsg import ifaddrmsg
from pyroute2.netlink.rtnl.marshal import MarshalRtnl

from hamgr.model.types import MILLISECOND, SECOND, Instant
from tests.lab.netns import NETNS, entered
from tests.lab.realtime import enable_realtime

_DATAGRAM_BYTES = 1 << 18
_QUEUE_BYTES = 1 << 22
"""The receive buffer holds several minutes of lifetime renewals."""
_SO_RCVBUFFORCE = 33
"""Like SO_RCVBUF, but not limited by net.core.rmem_max (socket(7))."""
_NSID_BYTES = 4
_NSID_UNASSIGNED = (-1, 0xFFFFFFFF)
"""NETNSA_NSID_NOT_ASSIGNED, decoded as signed or unsigned."""
_POLL_INTERVAL = 1 * MILLISECOND
_SNAPSHOT_ATTEMPTS = 100
_MARSHAL = MarshalRtnl()


def messages(data: bytes) -> Iterator[tuple[int, str]]:
    """Yield (type, address) for each address message, and (NLMSG_DONE, "") at the end of a dump."""
    for message in _MARSHAL.parse(data):
        kind = message["header"]["type"]
        if kind in (RTM_NEWADDR, RTM_DELADDR):
            yield kind, _local_address(message)
        elif kind == NLMSG_DONE:
            yield kind, ""


def _local_address(message: ifaddrmsg) -> str:
    """Return IFA_LOCAL, or IFA_ADDRESS if it is absent, as is usual for IPv6."""
    return str(message.get_attr("IFA_LOCAL") or message.get_attr("IFA_ADDRESS") or "")


class Watcher:
    """Tracks a set of addresses in the namespaces of all nodes."""

    def __init__(self, addresses: frozenset[str], namespaces: dict[str, str]) -> None:
        self.addresses = addresses
        self.namespaces = namespaces
        self.owners: set[tuple[str, str]] = set()
        self.nodes = {_namespace_id(name): node for node, name in namespaces.items()}
        self.sock = _subscribe()
        self.empty_at: Instant = 0
        """The last time at which the socket's queue was empty."""
        self.last_at: Instant = 0

    def run(self) -> None:
        """Print changes until standard input closes. Raises OSError if an event was lost."""
        self._snapshot()
        for node, address in sorted(self.owners):
            self._print_change(time.monotonic_ns(), node, address, present=True)
        _print_line(watching=sorted(self.namespaces), at=time.monotonic_ns())
        stdin = sys.stdin.fileno()
        while True:
            polled_at = time.monotonic_ns()
            readable, _, _ = select.select([stdin, self.sock], [], [], _POLL_INTERVAL / SECOND)
            if self.sock in readable:
                for change in self._receive():
                    self._print_change(*change)
            elif stdin in readable:
                return
            else:  # select(2) checks the socket once more when it times out.
                self.empty_at = polled_at + _POLL_INTERVAL

    def _snapshot(self) -> None:
        """Read the current owners. Retry after a change, which could count an address twice."""
        for _ in range(_SNAPSHOT_ATTEMPTS):
            self.empty_at = time.monotonic_ns()
            self.owners = {
                (node, address)
                for node, namespace in self.namespaces.items()
                for address in _dump(namespace)
                if address in self.addresses
            }
            changes = []
            while select.select([self.sock], [], [], 0)[0]:
                changes += self._receive()
            if not changes:
                return
        raise OSError(f"the addresses changed during all {_SNAPSHOT_ATTEMPTS} attempts to read")

    def _receive(self) -> list[tuple[Instant, str, str, bool]]:
        """Read one datagram and return its changes as (time, node, address, present)."""
        data, control, _, _ = self.sock.recvmsg(_DATAGRAM_BYTES, socket.CMSG_SPACE(_NSID_BYTES))
        at = time.monotonic_ns()
        namespace_ids = [
            int.from_bytes(value, sys.byteorder, signed=True)
            for level, kind, value in control
            if (level, kind) == (SOL_NETLINK, NETLINK_LISTEN_ALL_NSID)
        ]
        node = self.nodes.get(namespace_ids[0]) if namespace_ids else None
        if node is None:  # The event is from a namespace that is not a node.
            return []
        return [
            (at, node, address, kind == RTM_NEWADDR)
            for kind, address in messages(data)
            if address in self.addresses and self._update(node, address, kind == RTM_NEWADDR)
        ]

    def _update(self, node: str, address: str, present: bool) -> bool:
        """Record whether a node has an address, and return whether that is a change."""
        was_present = (node, address) in self.owners
        (self.owners.add if present else self.owners.discard)((node, address))
        return present != was_present

    def _print_change(self, at: Instant, node: str, address: str, present: bool) -> None:
        self.last_at = max(at, self.last_at + 1)  # Distinct times preserve the order.
        _print_line(at=self.last_at, after=self.empty_at, node=node, address=address, here=present)


def _subscribe() -> socket.socket:
    """Return a socket for the address events of all namespaces.

    It is a plain socket so that the time can be read between receiving and parsing a message.
    """
    sock = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE)
    sock.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, _QUEUE_BYTES)
    sock.setsockopt(SOL_NETLINK, NETLINK_LISTEN_ALL_NSID, 1)
    sock.bind((0, RTMGRP_IPV4_IFADDR | RTMGRP_IPV6_IFADDR))
    return sock


def _namespace_id(name: str) -> int:
    """Return the id of a namespace. Assign one if needed, because events require an id."""
    descriptor = os.open(NETNS / name, os.O_RDONLY | os.O_CLOEXEC)
    try:
        with IPRoute(groups=0) as route:
            if route.get_netnsid(fd=descriptor)["nsid"] in _NSID_UNASSIGNED:
                route.set_netnsid(fd=descriptor)
            return int(route.get_netnsid(fd=descriptor)["nsid"])
    finally:
        os.close(descriptor)


def _dump(namespace: str) -> list[str]:
    """Return all addresses in a namespace."""
    with entered(namespace), IPRoute(groups=0) as route:
        return [_local_address(message) for message in route.get_addr()]


def _print_line(**line: object) -> None:
    sys.stdout.write(json.dumps(line) + "\n")
    sys.stdout.flush()


def main(addresses: str, pairs: list[str]) -> None:
    """Watch comma-separated addresses in the namespaces given as NODE=NAMESPACE."""
    enable_realtime()
    Watcher(frozenset(addresses.split(",")), dict(pair.split("=", 1) for pair in pairs)).run()


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2:])
