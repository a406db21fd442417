"""HAProxy: a generated configuration, and backends that change through the runtime API.

Source: HAProxy 2.6 Configuration Manual, and Management Guide, section 9.
"""

import csv
import grp
import logging
import re
import resource
import signal
import socket
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from zlib import crc32

from msgspec.structs import replace

from hamgr.adapters.net.port_owner import tcp_connections
from hamgr.drivers.balancer import https, peer_tls
from hamgr.drivers.balancer.body_buffer import BodyBuffer
from hamgr.drivers.balancer.haproxy_queue import (
    BUFFER_SERVER,
    SERVER_VARIABLE,
    HaproxyQueue,
    QueueStage,
    Sections,
)
from hamgr.drivers.balancer.haproxy_requests import RequestReceiver, log_lines
from hamgr.drivers.balancer.messages import BalancerSetup, buffer_unit
from hamgr.drivers.balancer.pool import Backend, DesiredUse, Pool, candidates, is_single_server
from hamgr.drivers.balancer.provider import BackendHealth, BackendTraffic, ProviderError
from hamgr.drivers.balancer.proxy import (
    ProxyProvider,
    accepts_connection,
    read_text,
    wait_until,
)
from hamgr.drivers.balancer.settings import Algorithm, HaproxySettings, PathRoute, format_endpoint
from hamgr.drivers.units import jobs
from hamgr.drivers.units.processes import send_signal
from hamgr.files import write_file
from hamgr.model.traffic import ProxyTraffic
from hamgr.model.types import MILLISECOND, SECOND

log = logging.getLogger(__name__)

API_TIMEOUT_S = 10.0
_CERTIFICATE = re.compile(r"/\S+/[0-9a-f]{16}\.pem")
"""A result of `ProxyProvider.certificate`."""
_ALL_PROXIES = "-1"
_BACKENDS = 2
_SERVERS = 4
"""Arguments of `show stat`."""
_CLOSING = "proc.hamgr_closing"
WAIT_S = 15
"""How long a new connection of a local proxy waits for a primary, and how long a hold lasts."""
_HELD_UNTIL = "proc.hamgr_held_until"
MOVE_S = 120
"""For how long after the loss of a single server the requests wait for the next one."""
_EXPECTED_UNTIL = "proc.hamgr_expected_until"
# HAProxy's own rules can wait only for a fixed time, or for data, which a MySQL client never sends
# first. All limits are in HAProxy, so they apply even if no process of hamgr survives.
_WAIT_SCRIPT = f"""
core.register_action("hamgr_wait", {{ "tcp-req" }}, function(txn, backend)
    local limit = core.now().sec + {WAIT_S}
    while core.now().sec < limit do
        local is_held = core.now().sec < (txn:get_var("{_HELD_UNTIL}") or 0)
        if not is_held and txn.f:nbsrv(backend) > 0 then return end
        core.msleep(20)
    end
end, 1)
core.register_action("hamgr_await_server", {{ "http-req" }}, function(txn, backend)
    local limit = core.now().sec + {MOVE_S}
    while txn.f:nbsrv(backend) == 0 do
        if core.now().sec >= math.min(limit, txn:get_var("{_EXPECTED_UNTIL}") or 0) then return end
        core.msleep(100)
    end
end, 1)
"""
_BALANCE: dict[str, tuple[str, ...]] = {
    Algorithm.LEAST_CONNECTIONS: ("balance leastconn",),
    Algorithm.IP_HASH: ("balance source", "hash-type consistent"),
}

Row = dict[str, str]
_ROUTES = "routes"
"""In a server's row, the name of the further backend whose connections the row includes."""


class Haproxy(ProxyProvider[HaproxySettings]):
    """Every candidate is a server of the backend. An inactive one is in maintenance."""

    settings_type = HaproxySettings
    program = default_user = "haproxy"
    graceful_signal = signal.SIGUSR1

    def __init__(self, setup: BalancerSetup) -> None:
        super().__init__(setup)
        self._joined_at: dict[str, float] = {}
        """When each server was last added or left maintenance."""
        self._unhealthy: set[str] = set()
        """The backends that are not up while another one is. A new process would use them before
        its first check, so they begin in maintenance and join again."""
        self._receiver: RequestReceiver | None = None
        unit = setup.unit and replace(
            setup.unit,
            name=buffer_unit(setup.unit.name),
            kind="buffer",
            cgroup=buffer_unit(setup.unit.cgroup),
            settings_hash="",
        )
        self.buffer = BodyBuffer(self.directory, self.directory / QueueStage.ADMISSION, unit)
        self._expected_until = 0
        """The Unix time until which requests wait for a single server."""

    @property
    def _holds_requests(self) -> bool:
        is_own = bool(self.settings.listen)
        return is_own and self.settings.is_http and is_single_server(self.setup.group)

    @property
    def _socket(self) -> str:
        return self.settings.socket or str(self.directory / "api.sock")

    @property
    def _backend(self) -> str:
        return self.settings.backend or self.setup.name

    @property
    def _queue(self) -> HaproxyQueue | None:
        if not self.settings.max_requests:
            return None
        return HaproxyQueue(
            pool=self._backend,
            server_count=len(candidates(self.settings.backends, self.setup.group)),
            settings=self.settings,
            directory=self.directory,
            user=self.settings.user or self.default_user,
            peers=self.setup.queue.peers,
            # The worker's unit and the proxy's have the same limit, which a container can lower.
            open_files=resource.getrlimit(resource.RLIMIT_NOFILE)[1],
            tls=self._peer_options,
        )

    @property
    def _peer_options(self) -> str:
        files = (self.settings.peer_cert_file, self.settings.peer_ca_file)
        return peer_tls.tls_options(*files) if all(files) else ""

    def _uses_tls(self, backend: Backend) -> bool:
        return bool(self._peer_options) and backend.name != self.setup.node

    def port_of(self, backend: Backend) -> int:
        """Return the TLS port of a backend on another node."""
        return peer_tls.tls_port(backend.port) if self._uses_tls(backend) else backend.port

    def _peer_comment(self) -> str:
        """Return a line whose change reloads HAProxy, for a new node or a renewed certificate."""
        files = (self.settings.peer_cert_file, self.settings.peer_ca_file)
        version = crc32("".join(read_text(Path(file)) for file in files).encode())
        known = candidates(self.settings.backends, self.setup.group)
        return f"# Certificate {version:08x} for {' '.join(map(_name, known))}"

    def render(self, pool: Pool) -> str:
        """Return the text of the generated configuration."""
        settings = self.settings
        user = self.user()
        # A request has a connection in each stage. If the users' connections could take all that
        # the process has, none of their requests would reach the next stage.
        stages = len(QueueStage) + 1 if self._queue else 1
        header = [
            f"user {user.pw_name}",
            f"group {grp.getgrgid(user.pw_gid).gr_name}",
            f"maxconn {stages * settings.max_connections}",
            # Otherwise another HAProxy on the same port would get a share of the clients.
            "noreuseport",
            f"log /dev/log daemon {'info' if settings.logs_connections else 'notice'}",
            f"stats socket {self._socket} mode 600 level admin expose-fd listeners",
        ]
        if self._queue:  # It fits the users' connections to a container's lower file limit.
            header.append("no strict-limits")
        if settings.is_https:
            header += https.HTTP2_TUNING
        if settings.is_local_proxy or self._holds_requests:
            header.append(f"lua-load {self._wait_script()}")
        if self._peer_options:
            header.append(self._peer_comment())
        sections = {"global": header} | self._sections(pool)
        if settings.redirect_port:
            sections[f"frontend {self._backend}:redirect"] = list(self._redirect_lines())
        return "".join(
            f"{title}\n" + "".join(f"    {line}\n" for line in lines)
            for title, lines in sections.items()
        )

    def _sections(self, pool: Pool) -> Sections:
        """Return the users' listener and its servers, with any queue between them."""
        servers = [
            f"server {_name(each)} {self._server(each)}"
            + ("" if each.is_active and each.name not in self._unhealthy else " disabled")
            for each in pool
        ]
        listener = [*self._listener_lines()]
        backend = [*self._backend_lines()]
        directives = self.settings.directives
        if (queue := self._queue) is None:
            return {f"listen {self._backend}": [*listener, *backend, *directives, *servers]}
        backend += queue.pool_lines()
        routed = [_route_condition(route) for route in self.settings.routes]
        sections = {
            f"listen {queue.name(QueueStage.USERS)}": [
                *queue.connection_lines(),
                *listener,
                *directives,
                *queue.users_lines(routed),
            ],
            **queue.sections(),
            f"backend {self._backend}": [*backend, *servers],
        }
        if routed:
            # Unlike `pool`, the candidates count as settings, so a change reloads these servers.
            known = candidates(self.settings.backends, self.setup.group)
            trackers = (f"server {_name(each)} {self._tracker(each)}" for each in known)
            sections[f"backend {queue.routes}"] = [*backend, *trackers]
        return sections

    def _wait_script(self) -> Path:
        file = self.directory / f"wait-{crc32(_WAIT_SCRIPT.encode()):08x}.lua"
        if not file.exists():
            write_file(file, _WAIT_SCRIPT.encode(), durable=False)
        return file

    def _bind(self, endpoint: str) -> str:
        """The option `transparent` lets HAProxy start on a node that does not have the VIP."""
        options = " v4v6" if endpoint.startswith("[::]") else ""
        return f"bind {endpoint}{options}{' transparent' if self.setup.listens_on_vip else ''}"

    def _listener_lines(self) -> Iterator[str]:
        settings = self.settings
        tls = ""
        if settings.cert_file:
            tls = f" {https.bind_options(self.certificate(), settings)}"
        yield f"{self._bind(settings.listen)}{tls}"
        yield from (f"mode {settings.protocol}", "log global")
        yield f"timeout client {settings.idle_time // MILLISECOND}ms"
        if settings.records_requests:
            yield from log_lines(
                self.directory, f"%[var({SERVER_VARIABLE})]" if self._queue else "%s"
            )
        if settings.logs_connections:
            yield "option dontlognull"  # The other nodes probe the VIP with empty connections.
            yield "log-format '%ci %B %si:%sp %Tt'"
        if settings.is_local_proxy:
            yield f"tcp-request inspect-delay {WAIT_S + 2}s"
            yield f"tcp-request content lua.hamgr_wait {self._backend}"
        if settings.trusted_proxies:
            yield f"http-request set-src hdr_ip(x-forwarded-for,-1) if {settings.trusted_condition}"
        if settings.is_http:
            yield from ("timeout http-request 10s", "option forwardfor")
            yield f"http-request set-header X-Forwarded-Proto {'https' if tls else 'http'}"
            yield "http-request set-header X-Forwarded-Host %[req.fhdr(host)]"
            is_closing = f"{{ var({_CLOSING}) -m bool }} !{{ status 101 }}"
            yield f"http-after-response set-header Connection close if {is_closing}"
        if settings.is_https:
            yield from https.response_lines(self.certificate(), settings.ports[0])

    def _backend_lines(self) -> Iterator[str]:
        settings = self.settings
        check = settings.health_check
        yield from _BALANCE.get(settings.algorithm, ("balance roundrobin",))
        yield from ("retries 3", "option redispatch 1", "timeout connect 2s")
        yield f"timeout server {settings.response_time // MILLISECOND}ms"
        yield f"timeout check {check.timeout // MILLISECOND}ms"
        if check.path:
            host = f" ver HTTP/1.1 hdr Host {check.host}" if check.host else ""
            yield from ("option httpchk", f"http-check send meth GET uri '{check.path}'{host}")
        if settings.is_http:
            yield from self._http_lines()

    def _http_lines(self) -> Iterator[str]:
        yield "timeout tunnel 1h"
        if self._holds_requests:
            is_empty = f"{{ nbsrv({self._backend}) eq 0 }}"
            yield f"http-request lua.hamgr_await_server {self._backend} if {is_empty}"
        if self.settings.routes:
            # All ports share a backend's server, so its health, draining and cookie apply to all.
            yield f"http-request set-dst-port int({self.settings.backends.port})"
        for route in sorted(self.settings.routes, key=lambda each: len(each.path)):
            yield f"http-request set-dst-port int({route.port}) if {_route_condition(route)}"
        if self.settings.retry_requests:
            yield "retry-on conn-failure empty-response"
            yield "http-request disable-l7-retry unless { method GET HEAD OPTIONS }"
        if self.settings.sticky_sessions:
            secure = " secure" if self.settings.cert_file else ""
            # A dynamic value follows from the server's address, so all nodes agree on it.
            yield f"cookie {self.cookie} insert indirect nocache httponly dynamic{secure}"
            yield f"dynamic-cookie-key {self.cookie}"

    def _redirect_lines(self) -> Iterator[str]:
        yield self._bind(self.settings.redirect_listen)
        yield f"maxconn {self.settings.max_connections // 2}"  # The rest remains for HTTPS.
        yield from (
            "mode http",
            "option httpclose",
            "timeout client 10s",
            "timeout http-request 10s",
        )
        if file := self.settings.acme_thumbprint_file:
            yield from https.challenge_lines(read_text(Path(file)).strip())
        yield rf"http-request replace-header Host '^(.*?)(:[0-9]+)?$' '\1{self.https_port()}'"
        yield "http-request redirect scheme https code 308"

    def set_closing(self, is_closing: bool) -> None:
        """Choose whether responses have the header `Connection: close`."""
        super().set_closing(True)  # The file tells the next worker to reset the variable.
        # HAProxy 2.6 accepts `set var` only in this mode.
        self._command(f"experimental-mode on; set var {_CLOSING} bool({is_closing:d})")
        super().set_closing(is_closing)

    def set_holding(self, is_holding: bool) -> None:
        """Make new connections wait for at most WAIT_S from now, or admit them."""
        until = int(time.time()) + WAIT_S if is_holding else 0
        if answer := self._command(f"experimental-mode on; set var {_HELD_UNTIL} int({until})"):
            raise ProviderError(f"cannot hold the connections: {answer}")

    def expect_backend(self, pool: Pool, *, is_expected: bool) -> None:
        """Let requests wait until MOVE_S after the pool last had a server, or refuse them."""
        if not self._holds_requests:
            return
        if not is_expected:
            self._expected_until = 0
        elif not self._expected_until or any(each.is_active for each in pool):
            self._expected_until = int(time.time()) + MOVE_S
        command = f"experimental-mode on; set var {_EXPECTED_UNTIL} int({self._expected_until})"
        # Ignore the answer: a process from before a change of the settings lacks the variable.
        self._command(command)

    def _server(self, backend: Backend) -> str:
        """Return a server's address and options."""
        check = self.settings.health_check
        options = [self._address(backend), f"weight {backend.weight}"]
        options.append(f"check inter {check.interval // MILLISECOND}ms")
        options.append(f"rise {check.rise} fall {check.fall}")
        if self.settings.routes:
            options.append(f"port {self.port_of(backend)}")
        if self._uses_tls(backend):
            options.append("check-ssl")
            if not check.path:
                options.append(f"check-alpn {peer_tls.CHECK_PROTOCOL}")
        if limit := self.settings.max_requests:
            options.append(f"maxconn {limit}")
        if limit and self.settings.sticky_sessions:
            # Further users go to another server. Otherwise those who wait for one hung server
            # would count as running requests, and keep everybody else in the queue.
            options.append(f"maxqueue {max(1, limit // 2)}")
        return " ".join(options)

    def _tracker(self, backend: Backend) -> str:
        """Return a server for the routes, which follows the state of the one with the limit."""
        return f"{self._address(backend)} track {self._backend}/{_name(backend)}"

    def _address(self, backend: Backend) -> str:
        port = self.port_of(backend)
        address = format_endpoint(backend.host, port)
        if self.settings.routes:  # An offset makes HAProxy use the port of `set-dst-port`.
            address = f"{address.rpartition(':')[0]}:+{port - backend.port}"
        if self._uses_tls(backend):
            address += f" {self._peer_options}"
        if self._peer_options and self.settings.sticky_sessions:
            # A dynamic value depends on the port, which is another one on the server's own node.
            address += f" cookie {crc32(backend.name.encode()):08x}"
        # Consistent hashing depends on the ID, which must therefore be the same on all nodes.
        return f"{address} id {crc32(backend.name.encode()) % 2**30 + 1}"

    def test(self, file: Path) -> None:
        """Have HAProxy validate a configuration."""
        self.run("-c", "-f", file)

    def start(self, pool: Pool) -> None:
        """Start HAProxy without the check results of its predecessor."""
        self._unhealthy = set()
        if self.settings.records_requests:
            self._receive_requests()
        super().start(pool)

    def configure(self, pool: Pool) -> None:
        """Also restart a failed buffer."""
        if self._queue:
            self.buffer.keep_running(self.user())
        super().configure(pool)

    def problems(self) -> list[str]:
        """Report that requests bypass the buffer."""
        return [problem] if self._queue and (problem := self.buffer.problem()) else []

    def stop(self, grace_s: float) -> None:
        """Empty the buffer and the queue first, because a stopping HAProxy closes its stages."""
        deadline = time.monotonic() + grace_s
        if grace_s and (queue := self._queue):
            with suppress(ProviderError):
                self._command(f"disable frontend {queue.name(QueueStage.USERS)}")
                entry = queue.name(QueueStage.ENTRY)
                self._command(f"set server {entry}/{BUFFER_SERVER} state maint")
                wait_until(lambda: not (self.buffer.is_in_use() or self._queued()), grace_s / 2)
        super().stop(max(0.0, deadline - time.monotonic()))
        self.buffer.stop()

    def serves_other_proxies(self) -> bool:
        """Return whether another node's proxy has a request in this node's queue."""
        port = self.settings.queue_port
        return bool(port) and any(tcp_connections((port,)))

    def launch(self) -> None:
        """Start any buffer, and HAProxy."""
        if self._queue:
            self.buffer.keep_running(self.user())
        first = self.command(*self._arguments(takes_over=False))
        self.run_job(jobs.start(self.unit, first, self.command(*self._arguments(takes_over=True))))

    def _arguments(self, takes_over: bool) -> list[str | Path]:
        listeners = ("-x", self._socket) if takes_over else ()
        return ["-D", "-p", self.pid_file, "-f", self.config_file, *listeners]

    def reload(self) -> None:
        """Start a new process that takes over the listeners. The old one finishes its sessions.

        With the option -sf, a process that cannot open a port would pause the old one's listeners.
        """
        if not self.run_job(jobs.reload(self.unit)):
            # The machine is shutting down, and only a reload lets the drain close idle connections.
            self.run(*self._arguments(takes_over=True), in_unit=True)
        send_signal(self.old_processes(), self.graceful_signal)

    def activate(self, former: str, wanted: str) -> None:
        """Replace only the certificate if nothing else differs.

        A reload closes idle connections, which fails a request that is already on its way.
        """
        if _CERTIFICATE.sub("", former) == _CERTIFICATE.sub("", wanted):
            try:
                self._replace_certificate()
                return
            except ProviderError as error:
                log.info("the new certificate needs a reload: %s", error)
        self.reload()

    def _replace_certificate(self) -> None:
        # The process knows the certificate by the name of the file with which it has started.
        loaded = _CERTIFICATE.search(self._command("show ssl cert"))
        if loaded is None:
            raise ProviderError("HAProxy lists no certificate")
        lines = self.certificate().read_text(errors="replace").splitlines()
        payload = "".join(f"{line}\n" for line in lines if line.strip())  # An empty line ends it.
        self._command(f"abort ssl cert {loaded[0]}")
        self._command(f"set ssl cert {loaded[0]} <<\n{payload}")
        answer = self._command(f"commit ssl cert {loaded[0]}")
        if "Success!" not in answer:
            raise ProviderError(answer)

    def old_processes(self) -> list[int]:
        """Return the processes from before a reload, unless the current one is unknown."""
        current = self.main_process()
        running = self.own_processes()
        old = [each for each in running if each != current]
        return old if old != running else []

    def failure(self) -> str | None:
        """Return why the HAProxy that hamgr runs does not answer, or None."""
        if not self.settings.listen:
            return None
        try:
            self._command("show version")
        except ProviderError as error:
            return str(error) if self.main_process() else "haproxy is not running"
        return self.listener_failure()

    def apply(self, pool: Pool) -> dict[str, BackendTraffic]:
        """Change the servers that differ from the pool. Other servers are left alone."""
        self._unhealthy = set()
        rows = self._servers()
        can_wait = any(_is_up(rows.get(_name(each))) for each in pool if each.is_active)
        # New backends come first, so that the pool is never empty in between.
        commands = [
            command
            for backend in sorted(pool, key=lambda each: not each.is_active)
            for command in self._changes(backend, rows.get(_name(backend)), can_wait)
        ]
        if commands and self.settings.sticky_sessions:
            commands.append(f"enable dynamic-cookie backend {self._backend}")  # For new servers.
        commands += self._queue_changes()
        commands += self._buffer_changes()
        errors = []
        for command in commands:
            answer = self._command(command)
            if answer and not answer.startswith(("New server registered", "IP changed", "no need")):
                errors.append(f"`{command}` failed: {answer}")
        if errors:
            raise ProviderError(errors[0])
        rows = self._servers() if commands else rows
        if up := {each.name for each in pool if each.is_active and _is_up(rows.get(_name(each)))}:
            self._unhealthy = {each.name for each in pool} - up
        return {each.name: self._traffic(rows.get(_name(each))) for each in pool}

    def _queue_changes(self) -> Iterator[str]:
        """Yield the commands that direct the users' requests to the node with the shared queue."""
        shared = self.setup.queue
        if not shared.peers or (queue := self._queue) is None:
            return
        users = queue.name(QueueStage.USERS)
        for row in self._statistics(users):
            node = row["svname"]
            if node not in shared.peers:
                continue
            is_used = not row["status"].startswith("MAINT")
            if is_used != (node == shared.node):
                yield f"set server {users}/{node} state {'maint' if is_used else 'ready'}"
            is_waiting = node in shared.unreachable and row["scur"] != "0"
            if is_waiting and not accepts_connection(shared.peers[node], self.settings.queue_port):
                yield f"shutdown sessions server {users}/{node}"

    def _buffer_changes(self) -> Iterator[str]:
        """Record the buffer's health, and yield the command that bypasses it on a full disk."""
        if (queue := self._queue) is None:
            return
        entry = queue.name(QueueStage.ENTRY)
        for row in self._statistics(entry):
            if row["svname"] != BUFFER_SERVER:
                continue
            self.buffer.record_check(has_failed=row["status"].startswith("DOWN"))
            is_full = bool(self.buffer.shortage())
            if is_full != row["status"].startswith("MAINT"):
                yield f"set server {entry}/{BUFFER_SERVER} state {'maint' if is_full else 'ready'}"

    def _changes(self, backend: Backend, row: Row | None, can_wait: bool) -> Iterator[str]:
        """Yield the commands that bring one server into its desired state.

        HAProxy assumes that a server is healthy when its maintenance ends. With `can_wait`, the
        server therefore stays in the state `drain` until its first health check has a result.
        """
        server = f"{self._backend}/{_name(backend)}"
        join = f"set server {server} state {'drain' if can_wait else 'ready'}"
        if row is None or row["status"].startswith("MAINT"):
            self._joined_at[_name(backend)] = time.monotonic()
        if row is None:
            # The runtime API cannot load a certificate's files, so a reload adds such a server.
            if backend.is_active and not self._peer_options:
                yield f"add server {server} {self._server(backend)}"
                yield f"enable health {server}"
                yield join
        elif backend.is_active:
            # With routes, the server has no port, and a reload applies a change of the port.
            has_routes = bool(self.settings.routes)
            port = self.port_of(backend)
            if has_routes and row["addr"].rpartition(":")[0].strip("[]") != backend.host:
                yield f"set server {server} addr {backend.host}"
            elif not has_routes and row["addr"] != format_endpoint(backend.host, port):
                yield f"set server {server} addr {backend.host} port {port}"
            sets_weight = self.settings.has_weights or self.settings.listen
            if sets_weight and row["uweight"] != str(backend.weight):
                yield f"set server {server} weight {backend.weight}"
            if row["status"].startswith("MAINT"):
                yield join
            elif row["status"].startswith("DRAIN") and not (can_wait and self._is_unchecked(row)):
                yield f"set server {server} state ready"
        else:
            yield from self._removal(backend, row)

    def _removal(self, backend: Backend, row: Row) -> Iterator[str]:
        name = _name(backend)
        # Unlike the state `drain`, maintenance also closes the idle connections.
        if not row["status"].startswith("MAINT"):
            yield f"set server {self._backend}/{name} state maint"
        if backend.desired is DesiredUse.CLOSE and row["scur"] != "0":
            yield f"shutdown sessions server {self._backend}/{name}"
            if _ROUTES in row:
                yield f"shutdown sessions server {row[_ROUTES]}/{name}"

    def _is_unchecked(self, row: Row) -> bool:
        """Return whether the status is like "DRAIN 1/3", which a successful check makes "DRAIN".

        With `fall 1`, the status does not change, so wait for as long as a check can need to fail.
        """
        if row["check_fall"] != "1":
            return "/" in row["status"]
        now = time.monotonic()
        check = self.settings.health_check
        joined_at = self._joined_at.setdefault(row["svname"], now)
        return now - joined_at < (2 * check.interval + check.timeout) / SECOND

    def _traffic(self, row: Row | None) -> BackendTraffic:
        if row is None:
            return BackendTraffic(connections=0)
        is_starting = row["status"].startswith("DRAIN")
        return BackendTraffic(
            health=BackendHealth.UP
            if _is_up(row)
            else BackendHealth.STARTING
            if is_starting
            else BackendHealth.DOWN,
            weight=int(row["uweight"]),
            connections=int(row["scur"]),
            requests=int(row["stot"]),
            errors=sum(int(row[key] or 0) for key in ("econ", "eresp", "hrsp_5xx")),
            response_time_ms=float(row["rtime" if self.settings.is_http else "ctime"] or 0),
        )

    def user_traffic(self, pool: Pool) -> ProxyTraffic | None:
        """Count and log the latest requests."""
        if not self.settings.records_requests:
            return None
        queued = self._queued()
        nodes = {"127.0.0.1", *(each.host for each in pool)}
        return self._receive_requests().collect(queued, nodes, self.settings)

    def _queued(self) -> int:
        """Return how many requests wait for a worker in this process."""
        waiting = {self._backend, *(self._queue.worker_queues() if self._queue else ())}
        rows = self._statistics(_ALL_PROXIES, _BACKENDS)
        in_use = [row for row in rows if row["pxname"] in waiting and row["scur"] != "0"]
        # A backend's figure omits the requests that wait for a particular server.
        servers = [each for row in in_use for each in self._statistics(row["pxname"])]
        return sum(int(row["qcur"]) for row in (*in_use, *servers))

    def _statistics(self, proxy: str, kind: int = _SERVERS) -> list[Row]:
        """Return a section's rows. There are none until a reload has added that section."""
        answer = self._command(f"show stat {proxy} {kind} -1")
        return [*csv.DictReader(answer[2:].splitlines())] if answer.startswith("# ") else []

    def _receive_requests(self) -> RequestReceiver:
        if self._receiver is None:
            self._receiver = RequestReceiver(self.directory, Path(self.setup.access_log))
        self._receiver.admit(self.user().pw_gid)
        return self._receiver

    def _servers(self) -> dict[str, Row]:
        answer = self._command(f"show stat {self._backend} 6 -1")  # The pool and its servers.
        if not answer.startswith("# "):
            raise ProviderError(f"cannot list the servers of backend {self._backend}: {answer}")
        rows = {row["svname"]: row for row in csv.DictReader(answer[2:].splitlines())}
        if pool := rows.pop("BACKEND", None):
            of_servers = sum(int(row["econ"] or 0) for row in rows.values())
            self.unserved = max(0, int(pool["econ"] or 0) - of_servers)
        if self.settings.routes and (queue := self._queue):
            for routed in self._statistics(queue.routes):
                if row := rows.get(routed["svname"]):
                    row["scur"] = str(int(row["scur"]) + int(routed["scur"]))
                    row[_ROUTES] = queue.routes
        return rows

    def _command(self, command: str) -> str:
        try:
            with socket.socket(socket.AF_UNIX) as connection:
                connection.settimeout(API_TIMEOUT_S)
                connection.connect(self._socket)
                connection.sendall(f"{command}\n".encode())
                with connection.makefile(errors="replace") as answer:
                    return answer.read().strip()
        except OSError as error:
            cause = error.strerror or error
            raise ProviderError(f"HAProxy does not answer on {self._socket}: {cause}") from None


def _route_condition(route: PathRoute) -> str:
    path = route.path.rstrip("/")
    return f"{{ path {path} }} || {{ path_beg {path}/ }}"


def _is_up(row: Row | None) -> bool:
    return row is not None and row["status"].startswith(("UP", "no check"))


def _name(backend: Backend) -> str:
    return backend.name.replace("[", "").replace("]", "")
