"""The sections of HAProxy's configuration in which requests wait for a free worker. No I/O.

HAProxy limits and queues requests only in front of a server. Each limit is therefore a stage whose
servers are the next stage, reached through a Unix socket of the same process:

    users -> entry -> [buffer] -> admission -> clients -> total -> pool -> the servers

`users` receives a request's headers and small body, so a client that stalls there occupies nothing.
The `users` of all nodes pass their requests to the `entry` of one node, which makes the limits hold
for the whole cluster. Without that node, each uses its own. `entry` sends them through the buffer
(see `body_buffer`) while that works. `admission` answers those that cannot wait any longer.

The stages with limits work in TCP mode, with one connection for each request. If the user
gives up, they drop a waiting request, but count a running one until the server has answered. In
HTTP mode, HAProxy would do both or neither. Users who reload a slow report would then either fill
the queue with requests that nobody awaits, or pile up requests in the server until it seems hung.

Source: HAProxy 2.6 Configuration Manual: `maxconn`, `option abortonclose` and `timeout queue`.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from enum import StrEnum, auto
from pathlib import Path
from typing import NamedTuple

from hamgr.drivers.balancer import body_buffer
from hamgr.drivers.balancer.settings import HaproxySettings, format_endpoint
from hamgr.model.traffic import BUSY_HEADER
from hamgr.model.types import MILLISECOND, SECOND, NodeName

Sections = dict[str, list[str]]
"""The lines of each section of a configuration, by the section's first line."""

SERVER_VARIABLE = "txn.hamgr_server"
"""In `users`, the name of the application's server that has answered."""
BUFFER_SERVER = "buffer"
"""The name of the buffer among the servers of `entry`."""
_SERVER_HEADER = "X-Hamgr-Server"
_UNAVAILABLE_HEADER = "X-Hamgr-Unavailable"
_CLIENT_HEADER = "X-Hamgr-Client"
"""Carries the address through NGINX, whose HTTP module cannot send the PROXY protocol."""
_INTERRUPTED = 425
"""The status by which a stage asks `users` to repeat a request whose server was lost. With 502,
`users` would also multiply the attempts that `pool` has made for a request that crashes servers."""
_CHECK_PATH = "/.hamgr-queue"
_SPARE_FILES = 400
"""For HAProxy's listeners, checks and threads."""
_CLIENT_BUCKETS = 251
"""Clients whose addresses have the same remainder share their limit."""
_BUSY_PAGE = (
    "<!DOCTYPE html><html lang=en><title>No answer</title><h1>No answer</h1>"
    "<p>This application could not answer your request. Please try again in a minute."
)
_RETRY_REPLY = (
    f'content-type text/html string "{_BUSY_PAGE}" hdr Retry-After 30 hdr Cache-Control no-store'
)


class QueueStage(StrEnum):
    """The sections through which a request passes, in order."""

    USERS = auto()
    ENTRY = auto()
    ADMISSION = auto()
    CLIENTS = auto()
    TOTAL = auto()
    POOL = auto()


def client_limit(capacity: int) -> int:
    """Return how many of `capacity` workers one address may occupy, such as that of an office."""
    reserve = max(1, capacity // 6)
    return max(1, capacity - reserve)


class _Limit(NamedTuple):
    stage: QueueStage
    next_stage: QueueStage
    buckets: int
    of_capacity: Callable[[int], int]


_LIMITS = (
    _Limit(QueueStage.CLIENTS, QueueStage.TOTAL, _CLIENT_BUCKETS, client_limit),
    _Limit(QueueStage.TOTAL, QueueStage.POOL, 1, lambda capacity: capacity),
)


@dataclass(frozen=True, kw_only=True)
class HaproxyQueue:
    """The queue of a proxy whose settings have `max_requests`."""

    pool: str
    """The name of the backend with the application's servers."""
    server_count: int
    settings: HaproxySettings
    directory: Path
    user: str
    peers: Mapping[NodeName, str]
    """The addresses of the other nodes that share the queue."""
    open_files: int
    """The number of file descriptors that HAProxy may have."""
    tls: str = ""
    """The options of both ends of a connection between two nodes."""

    @property
    def connections(self) -> int:
        """The limit for the users' connections. A request has two descriptors in each stage.

        Without free descriptors, requests would fail between the stages, even after a long wait.
        """
        possible = (self.open_files - _SPARE_FILES) // (2 * len(QueueStage))
        return min(self.settings.max_connections, possible)

    def name(self, stage: QueueStage) -> str:
        """Return the name of a stage's section."""
        return f"{self.pool}:{stage}"

    @property
    def routes(self) -> str:
        """The name of the backend that has the same servers as `pool`, but no limits."""
        return f"{self.pool}:routes"

    def worker_queues(self) -> list[str]:
        """Return the backends whose queues show a lack of workers."""
        stages = (self.name(QueueStage.CLIENTS), self.name(QueueStage.TOTAL))
        return [f"{stage}-{count}" for stage in stages for count in range(1, self.server_count + 1)]

    def users_lines(self, route_conditions: Iterable[str]) -> Iterator[str]:
        """Yield the end of the users' listener, which follows the operator's directives."""
        if self.settings.is_https:
            yield from self._stream_lines()
        yield "http-request wait-for-body time 20s"
        yield f"http-response deny deny_status 503 if {{ res.hdr({_UNAVAILABLE_HEADER}) -m found }}"
        yield f"http-after-response set-var({SERVER_VARIABLE}) res.hdr({_SERVER_HEADER})"
        yield f"http-after-response del-header {_SERVER_HEADER}"
        # The idle connections of refused users would keep further users from connecting.
        is_refused = f"{{ res.hdr({BUSY_HEADER}) -m found }}"
        yield f"http-after-response set-header Connection close if {is_refused}"
        for condition in route_conditions:
            yield f"use_backend {self.routes} if {condition}"
        yield self._bypass()
        yield from self._forwarding_lines()
        # A failed connection is repeated with the next server, so the own stages come last.
        yield from ("balance first", "retries 3", "option redispatch 1")
        if self.settings.retry_requests:
            yield f"retry-on conn-failure {_INTERRUPTED}"
            yield "http-request disable-l7-retry unless { method GET HEAD OPTIONS }"
        is_interrupted = f"{{ status {_INTERRUPTED} }} !{{ var({SERVER_VARIABLE}) -m found }}"
        yield f"http-after-response set-status 502 if {is_interrupted}"
        yield from (f"option httpchk GET {_CHECK_PATH}", "timeout check 2s")
        for node, address in self.peers.items():
            endpoint = format_endpoint(address, self.settings.queue_port)
            yield f"server {node} {endpoint} send-proxy-v2 check inter 1s disabled {self.tls}"
        yield f"server {self.name(QueueStage.ENTRY)} {self._target(QueueStage.ENTRY)}"

    def _stream_lines(self) -> Iterator[str]:
        """Apply the limits for connections to requests, of which HTTP/2 has 100 in a connection."""
        table = self.name(QueueStage.ADMISSION)
        refusal = f"http-request return status 503 {_RETRY_REPLY} hdr {BUSY_HEADER} 1"
        yield f"http-request track-sc1 src,ipmask(32,64) table {table}"
        of_client = f"src,ipmask(32,64),table_conn_cur({table})"
        yield f"{refusal} if {{ {of_client} gt {self.connections // 2} }}"
        yield f"{refusal} if {{ be_conn({self.name(QueueStage.USERS)}) gt {self.connections} }}"
        if self.settings.routes:
            yield f"{refusal} if {{ be_conn({self.routes}) gt {self.connections} }}"

    def connection_lines(self) -> Iterator[str]:
        """Yield the beginning of that listener, which gives one client half of its connections."""
        settings = self.settings
        table = self.name(QueueStage.ENTRY)  # The directives may define the listener's own table.
        untrusted = f" if !{settings.trusted_condition}" if settings.trusted_proxies else ""
        yield f"maxconn {self.connections}"
        yield f"tcp-request connection track-sc2 src,ipmask(32,64) table {table}{untrusted}"
        limit = self.connections // 2
        yield f"tcp-request connection reject if {{ sc2_conn_cur gt {limit} }}"

    def pool_lines(self) -> Iterator[str]:
        """Yield what the backends with the application's servers need in addition."""
        yield from ("mode http", "log global", f"timeout queue {self._queue_ms}ms")
        yield f"http-after-response set-header {_SERVER_HEADER} %[srv_name]"

    def sections(self) -> Sections:
        """Return the stages between the users' listener and the backend `pool`."""
        sections = {f"listen {self.name(QueueStage.ENTRY)}": [*self._entry_lines()]}
        sections[f"listen {self.name(QueueStage.ADMISSION)}"] = [*self._admission_lines()]
        for limit in _LIMITS:
            sections |= self._limit_sections(limit)
        sections[f"frontend {self.name(QueueStage.POOL)}"] = [
            *self._listening_lines(QueueStage.POOL),
            "mode http",
            # `users` replaces this answer with its own page, which the directives can change.
            f"http-error status 503 content-type text/plain string - hdr {_UNAVAILABLE_HEADER} 1",
            f"default_backend {self.pool}",
        ]
        return sections

    def _entry_lines(self) -> Iterator[str]:
        yield from self._listening_lines(QueueStage.ENTRY)
        yield self._table()
        if self.peers:
            is_ipv6 = any(":" in address for address in self.peers.values())
            endpoint = format_endpoint("::" if is_ipv6 else "0.0.0.0", self.settings.queue_port)
            yield f"bind {endpoint} accept-proxy {self.tls}"
        yield from ("mode http", f"monitor-uri {_CHECK_PATH}")
        yield f"monitor fail if {{ nbsrv({self.pool}) eq 0 }}"
        yield from self._forwarding_lines()
        # One IPv6 client has a whole subnet.
        yield f"http-request set-header {_CLIENT_HEADER} %[src,ipmask(32,64)]"
        # A status 502 that no server has sent means that the buffer has lost the request.
        yield f"http-error status 502 {_RETRY_REPLY}"
        is_lost = f"{{ status 502 }} !{{ res.hdr({_SERVER_HEADER}) -m found }}"
        yield f"http-response deny deny_status 502 if {is_lost}"
        yield f"http-after-response set-status {_INTERRUPTED} if {is_lost}"
        yield f"use_backend {self.pool} if {{ stopping }}"
        yield from ("balance first", "retries 3", "option redispatch 1")
        yield from (f"option httpchk GET {_CHECK_PATH}", "timeout check 2s")
        yield (
            f"server {BUFFER_SERVER} unix@{self.directory / body_buffer.SOCKET} "
            f"maxconn {body_buffer.REQUESTS_MAX} check inter 1s fall 2 rise 1"
        )
        yield f"server bypass unix@{self.directory / QueueStage.ADMISSION}"

    def _admission_lines(self) -> Iterator[str]:
        yield from self._listening_lines(QueueStage.ADMISSION)
        yield self._table()
        yield from ("mode http", f"monitor-uri {_CHECK_PATH}")
        yield from self._forwarding_lines()
        # The PROXY protocol passes the source on only if the destination is an IP address too.
        yield f"http-request set-src req.hdr_ip({_CLIENT_HEADER})"
        yield "http-request set-dst src"
        yield f"http-request del-header {_CLIENT_HEADER}"
        is_stream = "{ res.hdr(content-type) -i -m beg text/event-stream }"
        # Requests that entered the buffer before its disk became short must not use up the rest.
        is_bypassed = f"!{{ srv_is_up({self.name(QueueStage.ENTRY)}/{BUFFER_SERVER}) }}"
        yield f"http-response set-header X-Accel-Buffering no if {is_stream} || {is_bypassed}"
        # If waiting requests could take all connections, further users would not even get a page.
        is_full = f"{{ fe_conn gt {self.connections * 3 // 4} }}"
        yield f"http-request return status 503 {_RETRY_REPLY} hdr {BUSY_HEADER} 1 if {is_full}"
        # A TCP stage can refuse a request only by closing its connection, which gives status 502
        # here. A server that dies has the same effect, and only the waiting time tells them apart.
        yield "http-request set-var(txn.hamgr_began) date(0,ms)"
        yield f"http-error status 502 {_RETRY_REPLY} hdr {BUSY_HEADER} 1"
        is_early = f"{{ date(0,ms),sub(txn.hamgr_began) lt {self._queue_ms * 9 // 10} }}"
        is_own = f"{{ res.hdr({BUSY_HEADER}) -m found }}"
        yield f"http-after-response set-status 503 if {is_own}"
        yield f"http-after-response set-status {_INTERRUPTED} if {is_own} {is_early}"
        yield f"http-after-response del-header {BUSY_HEADER} if {is_early}"
        yield f"use_backend {self.pool} if {{ stopping }}"
        yield f"server {QueueStage.CLIENTS} {self._target(QueueStage.CLIENTS)}"

    def _table(self) -> str:
        clients = 4 * self.settings.max_connections
        return f"stick-table type ipv6 size {clients} expire 10s store conn_cur"

    def _limit_sections(self, limit: _Limit) -> Sections:
        """Return a stage with one backend for each number of servers that can be up."""
        name = self.name(limit.stage)
        sections = {
            f"frontend {name}": [
                *self._listening_lines(limit.stage),
                f"use_backend {name}-%[nbsrv({self.pool})]",
                f"default_backend {name}-{self.server_count}",
            ]
        }
        for count in range(1, self.server_count + 1):
            requests = limit.of_capacity(count * self.settings.max_requests)
            server = f"{self._target(limit.next_stage)} maxconn {requests}"
            sections[f"backend {name}-{count}"] = [
                "balance source",
                "option abortonclose",
                "timeout connect 10s",
                f"timeout queue {self._queue_ms}ms",
                f"timeout server {self._patience_ms}ms",
                f"server-template bucket {limit.buckets} {server}",
            ]
        return sections

    def _bypass(self) -> str:
        """A stopping process has closed its stages, and nobody should wait for no server."""
        return f"use_backend {self.pool} if {{ stopping }} || {{ nbsrv({self.pool}) eq 0 }}"

    def _forwarding_lines(self) -> Iterator[str]:
        yield from ("option http-server-close", "option abortonclose", "timeout connect 2s")
        yield f"timeout server {self._patience_ms}ms"

    def _listening_lines(self, stage: QueueStage) -> Iterator[str]:
        protocol = "" if stage is QueueStage.ADMISSION else " accept-proxy"
        yield f"bind unix@{self.directory / stage}{protocol} user {self.user} mode 600"
        yield f"timeout client {self._patience_ms}ms"

    def _target(self, stage: QueueStage) -> str:
        return f"unix@{self.directory / stage} send-proxy-v2"

    @property
    def _queue_ms(self) -> int:
        return self.settings.queue_time // MILLISECOND

    @property
    def _patience_ms(self) -> int:
        """A time that exceeds all real limits, which `users`, the queues and the pool apply."""
        waits = (len(_LIMITS) + 1) * self.settings.queue_time
        return max(waits + self.settings.response_time, 3600 * SECOND) // MILLISECOND
