"""The sections of HAProxy's configuration in which requests wait for a free worker. No I/O.

HAProxy limits and queues requests only in front of a server. Each limit is therefore a stage whose
servers are the next stage, reached through a Unix socket of the same process:

    users -> entry -> [uploads -> bodies] -> clients -> total -> pool -> the application's servers

`users` receives a request's headers and small body, so a client that stalls there occupies nothing.
The `users` of all nodes pass their requests to the `entry` of one node, which makes the limits hold
for the whole cluster. Without that node, each uses its own.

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

from hamgr.drivers.balancer.settings import HaproxySettings, format_endpoint
from hamgr.model.traffic import BUSY_HEADER
from hamgr.model.types import MILLISECOND, SECOND, NodeName

Sections = dict[str, list[str]]
"""The lines of each section of a configuration, by the section's first line."""

SERVER_VARIABLE = "txn.hamgr_server"
"""In `users`, the name of the application's server that has answered."""
_SERVER_HEADER = "X-Hamgr-Server"
_UNAVAILABLE_HEADER = "X-Hamgr-Unavailable"
_UPLOAD_HEADER = "X-Hamgr-Upload"
_INTERRUPTED = 425
"""The status by which `entry` asks `users` to repeat a request whose server was lost. With 502,
`users` would also multiply the attempts that `pool` has made for a request that crashes servers."""
_CHECK_PATH = "/.hamgr-queue"
_UPLOAD_BYTES = 12_000
"""A larger request may not fit into HAProxy's buffer of 16 kB, and can then stall in a worker."""
_DOWNLOAD_BYTES = 8_000_000
"""The kernel's buffers take about half of this, and an application's scripts must be smaller."""
_CLIENT_BUCKETS = 251
"""Clients whose addresses have the same remainder share their limit."""
_UPLOAD_BUCKETS = 61
_BUSY_PAGE = (
    "<!DOCTYPE html><html lang=en><title>No answer</title><h1>No answer</h1>"
    "<p>This application could not answer your request. Please try again in a minute."
)


class QueueStage(StrEnum):
    """The sections through which a request passes, in order."""

    USERS = auto()
    ENTRY = auto()
    UPLOADS = auto()
    """The large requests of each client."""
    BODIES = auto()
    """The large requests of all clients."""
    CLIENTS = auto()
    TOTAL = auto()
    POOL = auto()


def client_limit(capacity: int) -> int:
    """Return how many of `capacity` workers one address may occupy, such as that of an office."""
    reserve = max(1, capacity // 6)
    return max(1, capacity - reserve)


def client_transfer_limit(capacity: int) -> int:
    """Return how many of them may transfer large bodies in one direction for one address."""
    return max(1, capacity // 2)


def transfer_limit(capacity: int) -> int:
    """Return the same for all addresses together."""
    return max(1, capacity * 2 // 3)


class _Limit(NamedTuple):
    stage: QueueStage
    next_stage: QueueStage
    buckets: int
    of_capacity: Callable[[int], int]


_LIMITS = (
    _Limit(QueueStage.UPLOADS, QueueStage.BODIES, _UPLOAD_BUCKETS, client_transfer_limit),
    _Limit(QueueStage.BODIES, QueueStage.CLIENTS, 1, transfer_limit),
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

    def name(self, stage: QueueStage) -> str:
        """Return the name of a stage's section."""
        return f"{self.pool}:{stage}"

    @property
    def routes(self) -> str:
        """The name of the backend that has the same servers as `pool`, but no limits."""
        return f"{self.pool}:routes"

    def worker_queues(self) -> list[str]:
        """Return the backends whose queues show a lack of workers. Stalled uploads do not."""
        stages = (self.name(QueueStage.CLIENTS), self.name(QueueStage.TOTAL))
        return [f"{stage}-{count}" for stage in stages for count in range(1, self.server_count + 1)]

    def users_lines(self, route_conditions: Iterable[str]) -> Iterator[str]:
        """Yield the end of the users' listener, which follows the operator's directives."""
        yield from self._body_lines()
        yield f"http-response deny deny_status 503 if {{ res.hdr({_UNAVAILABLE_HEADER}) -m found }}"
        yield f"http-after-response set-var({SERVER_VARIABLE}) res.hdr({_SERVER_HEADER})"
        yield f"http-after-response del-header {_SERVER_HEADER}"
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
            yield f"server {node} {endpoint} send-proxy-v2 check inter 1s disabled"
        yield f"server {self.name(QueueStage.ENTRY)} {self._target(QueueStage.ENTRY)}"

    def connection_lines(self) -> Iterator[str]:
        """Yield the beginning of that listener, which gives one client half of its connections."""
        settings = self.settings
        table = self.name(QueueStage.ENTRY)  # The directives may define the listener's own table.
        untrusted = f" if !{settings.trusted_condition}" if settings.trusted_proxies else ""
        yield f"maxconn {settings.max_connections}"
        yield f"tcp-request connection track-sc2 src,ipmask(32,64) table {table}{untrusted}"
        limit = settings.max_connections // 2
        yield f"tcp-request connection reject if {{ sc2_conn_cur gt {limit} }}"

    def _body_lines(self) -> Iterator[str]:
        yield "http-request wait-for-body time 20s"
        yield "http-request set-var(req.hamgr_head) req.hdrs,length"
        yield f"http-request del-header {_UPLOAD_HEADER}"
        is_large = f"{{ req.body_len,add(req.hamgr_head) gt {_UPLOAD_BYTES} }}"
        yield f"http-request set-header {_UPLOAD_HEADER} 1 if {is_large}"

    def pool_lines(self) -> Iterator[str]:
        """Yield what the backends with the application's servers need in addition."""
        yield from ("mode http", "log global", f"timeout queue {self._queue_ms}ms")
        yield f"http-after-response set-header {_SERVER_HEADER} %[srv_name]"

    def sections(self) -> Sections:
        """Return the stages between the users' listener and the backend `pool`."""
        sections = {f"listen {self.name(QueueStage.ENTRY)}": [*self._entry_lines()]}
        sections[f"backend {self.pool}:downloads"] = [self._table()]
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
            yield f"bind {endpoint} accept-proxy"
        yield from ("mode http", f"monitor-uri {_CHECK_PATH}")
        yield f"monitor fail if {{ nbsrv({self.pool}) eq 0 }}"
        yield from self._forwarding_lines()
        yield "http-request set-src src,ipmask(32,64)"  # One IPv6 client has a whole subnet.
        yield from self._download_lines()
        # A TCP stage can refuse a request only by closing its connection, which gives status 502
        # here. A server that dies has the same effect, and only the waiting time tells them apart.
        yield "http-request set-var(txn.hamgr_began) date(0,ms)"
        yield (
            f'http-error status 502 content-type text/html string "{_BUSY_PAGE}" '
            f"hdr Retry-After 30 hdr Cache-Control no-store hdr {BUSY_HEADER} 1"
        )
        is_early = f"{{ date(0,ms),sub(txn.hamgr_began) lt {self._queue_ms * 9 // 10} }}"
        is_own = f"{{ res.hdr({BUSY_HEADER}) -m found }}"
        yield f"http-after-response set-status 503 if {is_own}"
        yield f"http-after-response set-status {_INTERRUPTED} if {is_own} {is_early}"
        yield f"http-after-response del-header {BUSY_HEADER} if {is_early}"
        # One client's stalled uploads must not make the status say that workers are lacking.
        yield f"http-request set-var(txn.hamgr_upload) req.hdr_cnt({_UPLOAD_HEADER})"
        yield f"http-after-response del-header {BUSY_HEADER} if {{ var(txn.hamgr_upload) -m bool }}"
        yield f"use_backend {self.pool} if {{ stopping }}"
        yield f"use-server {QueueStage.UPLOADS} if {{ req.hdr({_UPLOAD_HEADER}) -m found }}"
        yield f"server {QueueStage.UPLOADS} {self._target(QueueStage.UPLOADS)} weight 0"
        yield f"server {QueueStage.CLIENTS} {self._target(QueueStage.CLIENTS)}"

    def _table(self) -> str:
        clients = 4 * self.settings.max_connections
        return f"stick-table type ipv6 size {clients} expire 10s store conn_cur"

    def _download_lines(self) -> Iterator[str]:
        """Yield the rules that keep slow downloads from occupying all workers.

        Only the response shows its size. It has a worker by then, so it is refused and not queued.
        """
        is_large = f"{{ method GET }} {{ res.hdr_val(content-length) gt {_DOWNLOAD_BYTES} }}"
        yield f"http-response track-sc0 src table {self.pool}:downloads if {is_large}"
        yield f"http-response track-sc1 ipv6(::1) table {self.pool}:downloads if {is_large}"
        refusal = (
            "http-response return status 429 hdr Retry-After 30 content-type text/plain "
            'string "Too many large downloads are running. Please try again in a minute."'
        )
        for count in range(1, self.server_count + 1):
            capacity = count * self.settings.max_requests
            applies = f"{{ nbsrv({self.pool}) eq {count} }}"
            yield f"{refusal} if {applies} {{ sc0_conn_cur gt {client_transfer_limit(capacity)} }}"
            yield f"{refusal} if {applies} {{ sc1_conn_cur gt {transfer_limit(capacity)} }}"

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
        yield f"bind unix@{self.directory / stage} accept-proxy user {self.user} mode 600"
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
