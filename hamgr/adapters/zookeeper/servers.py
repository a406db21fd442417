"""Resolves and dials the ZooKeeper servers independently, so that no bad entry blocks another.

kazoo resolves all names, one after another, before each round of connection attempts, and then
tries one address at a time. Here each lookup and each attempt has its own thread.
"""

import contextlib
import queue
import random
import socket
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from typing import NamedTuple

from kazoo.hosts import collect_hosts

from hamgr.options.values import is_ip_address

SLOW_LOOKUP_S = 2.0
"""A lookup that takes longer is reported as failing."""
LOOKUP_RETRY_S = 2.0
ATTEMPT_DELAY_S = 0.25
"""How long the first address is tried alone (RFC 8305, section 5)."""
_POLL_S = 0.05


class Address(NamedTuple):
    """One address of a server."""

    host: str
    """The name or address in the configuration, which the server's certificate must contain."""
    ip: str
    port: int


class ServerList:
    """The servers and their last good addresses. It outlives sessions, and is thread-safe."""

    def __init__(self, hosts: Sequence[str]) -> None:
        """`hosts` are "host:port" strings."""
        self._ips: dict[str, tuple[str, ...]] = {}
        self._lock = threading.Lock()
        self._closed = threading.Event()
        self._lookups: dict[str, float] = {}
        """When each lookup in progress began."""
        self._errors: dict[str, str] = {}
        self._last_used: dict[Address, float] = {}
        self.ping_s: float | None = None
        """How long the server in use took to answer the latest ping."""
        self.configure(hosts)

    def configure(self, hosts: Sequence[str]) -> None:
        """Replace the servers. Names that remain keep their addresses."""
        servers: list[tuple[str, int]] = collect_hosts(list(hosts))[0]
        random.shuffle(servers)
        with self._lock:
            self.hosts = tuple(hosts)
            self._servers = servers
            self._ips |= {host: (host,) for host, _ in servers if is_ip_address(host)}
            self._names = {host for host, _ in servers if not is_ip_address(host)}

    def addresses(self) -> list[Address]:
        """Return the known addresses. The one that was used last comes last."""
        with self._lock:
            known = [
                Address(host, ip, port)
                for host, port in self._servers
                for ip in self._ips.get(host, ())
            ]
            return sorted(known, key=lambda address: self._last_used.get(address, 0.0))

    def note_use(self, address: Address) -> None:
        """Record an attempt, so that the next one begins with another server."""
        with self._lock:
            self._last_used[address] = time.monotonic()

    def refresh(self) -> None:
        """Look up all names in the background. A failed lookup is repeated until it succeeds."""
        with self._lock:
            names = self._names - self._lookups.keys()
            self._lookups |= dict.fromkeys(names, time.monotonic())
        for name in names:
            threading.Thread(
                target=self._resolve, args=(name,), name="zookeeper-dns", daemon=True
            ).start()

    @property
    def awaits_lookup(self) -> bool:
        """Whether a name has no address yet, and its first lookup is still in progress."""
        with self._lock:
            return bool(self._lookups.keys() - self._ips.keys() - self._errors.keys())

    def failures(self) -> dict[str, str]:
        """Return the error of each name that cannot be resolved at present."""
        with self._lock:
            slow = {
                name: f"no answer from the name server within {SLOW_LOOKUP_S:g} s"
                for name, began in self._lookups.items()
                if time.monotonic() - began > SLOW_LOOKUP_S
            }
            return slow | self._errors

    def close(self) -> None:
        """Stop repeating failed lookups."""
        self._closed.set()

    def _resolve(self, name: str) -> None:
        while True:
            try:
                found = socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)
            except (OSError, UnicodeError) as error:
                with self._lock:
                    self._errors[name] = getattr(error, "strerror", None) or str(error)
            else:
                with self._lock:
                    self._ips[name] = tuple(dict.fromkeys(str(entry[4][0]) for entry in found))
                    self._errors.pop(name, None)
                    del self._lookups[name]
                return
            if self._closed.wait(LOOKUP_RETRY_S):
                return
            with self._lock:
                if name not in self._names:
                    del self._errors[name], self._lookups[name]
                    return


Dialed = tuple[Address, Future[socket.socket]]
"""A finished attempt. The future has the connection or the exception."""


class DialRound:
    """One attempt at each known address. Only one thread may use it."""

    def __init__(self, servers: ServerList, dial: Callable[[Address], socket.socket]) -> None:
        """`dial` opens a connection, including TLS, and must have a timeout."""
        self._servers = servers
        self._dial = dial
        self._finished: queue.SimpleQueue[Dialed] = queue.SimpleQueue()
        self._unused: dict[Address, Future[socket.socket]] = {}
        self._closed = False

    def __iter__(self) -> Iterator[Dialed]:
        """Yield the attempts as they finish. The caller owns each connection that it receives."""
        self._servers.refresh()
        started: set[Address] = set()
        all_at = time.monotonic() + ATTEMPT_DELAY_S
        while not self._closed:
            due = [address for address in self._servers.addresses() if address not in started]
            if time.monotonic() < all_at:
                due = [] if self._unused else due[:1]
            for address in due:
                started.add(address)
                self._start(address)
            if not self._unused:
                return
            with contextlib.suppress(queue.Empty):
                address, future = self._finished.get(timeout=_POLL_S)
                del self._unused[address]
                self._servers.note_use(address)
                yield address, future

    def close(self) -> None:
        """End the round, and close the connections that were not yielded."""
        self._closed = True
        while self._unused:
            self._unused.popitem()[1].add_done_callback(close_connection)

    def _start(self, address: Address) -> None:
        future: Future[socket.socket] = Future()
        self._unused[address] = future

        def dial() -> None:
            try:
                future.set_result(self._dial(address))
            except Exception as error:  # The caller raises it again.
                future.set_exception(error)
            self._finished.put((address, future))

        threading.Thread(target=dial, name="zookeeper-dial", daemon=True).start()


def close_connection(future: Future[socket.socket]) -> None:
    """Close the connection of a finished attempt, if it has one."""
    if future.exception() is None:
        future.result().close()
