"""NGINX: a generated `upstream` block, and a reload for each change.

Open source NGINX has no runtime API, no active health checks and no statistics per server. The
worker therefore checks the backends itself, counts connections in /proc, and reads an access log.
"""

import grp
import logging
import os
import signal
import socket
import subprocess
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import ip_address
from pathlib import Path

from msgspec.structs import replace

from hamgr.drivers.balancer import https, nginx_http
from hamgr.drivers.balancer.messages import POOL_FILE, BalancerSetup
from hamgr.drivers.balancer.pool import Backend, Pool
from hamgr.drivers.balancer.provider import BackendTraffic, ProviderError
from hamgr.drivers.balancer.proxy import (
    ProxyProvider,
    read_processes,
    read_text,
    wait_until,
)
from hamgr.drivers.balancer.settings import Algorithm, NginxSettings
from hamgr.drivers.units import jobs
from hamgr.drivers.units.definition import Profile
from hamgr.drivers.units.processes import children
from hamgr.files import write_file
from hamgr.model.types import MILLISECOND

log = logging.getLogger(__name__)

STREAM_MODULE = Path("/usr/lib/nginx/modules/ngx_stream_module.so")
RELOAD_TIMEOUT_S = 10.0
ANSWER_TIMEOUT_S = 10.0
REWEIGHT_INTERVAL_S = 5.0
"""The shortest time between a reload and another one that changes only weights."""
LOG_BYTES_MAX = 1 << 20
UNREAD_BYTES_MAX = 16 << 20
_TRIM = 'while sleep 5; [ -e "$1" ]; do find "$2" -size "+$3c" -exec truncate -cs "<$3" {} +; done'
_WORKER_TITLE = "nginx: worker process"
_OLD_WORKER_TITLE = "nginx: worker process is shutting down"
_BALANCE: dict[str, str] = {
    Algorithm.LEAST_CONNECTIONS: "least_conn",
    # The directive ip_hash ignores the last byte, so it sends a whole subnet to one server.
    Algorithm.IP_HASH: "hash $remote_addr consistent",
}


class Nginx(ProxyProvider[NginxSettings]):
    """Every candidate is a server of the upstream. An inactive one is marked as down."""

    settings_type = NginxSettings
    program = "nginx"
    default_user = "www-data"
    graceful_signal = signal.SIGQUIT
    has_health_checks = False

    def __init__(self, setup: BalancerSetup) -> None:
        super().__init__(setup)
        self._log = _AccessLog(self.directory / "access.log")
        self._socket = self.directory / "ping"
        """A listener that the workers answer without a backend."""
        self._applied: Pool = ()
        self._reloaded_at = 0.0

    @property
    def _upstream_file(self) -> Path:
        return Path(self.settings.upstream_file or self.directory / "upstream.conf")

    @property
    def pid_file(self) -> Path:
        """The PID file of the generated or of the user's configuration."""
        return super().pid_file if self.settings.listen else Path(self.settings.pid_file)

    def start(self, pool: Pool) -> None:
        """Start NGINX, or write the upstream that the user's NGINX needs in order to start."""
        if self.settings.listen or not self._upstream_file.exists():
            self._save_upstream(self._upstream(pool))
        if self.settings.listen:
            self._create_temporary_directory()
        super().start(pool)

    def dry_run(self, pool: Pool) -> None:
        """Validate the generated configuration together with its upstream."""
        self._save_upstream(self._upstream(pool))
        self._create_temporary_directory()
        try:
            super().dry_run(pool)
        finally:
            # A recursive removal would fail, because the agent may not list this directory.
            (self.directory / "temporary" / str(self.user().pw_uid)).rmdir()

    def _create_temporary_directory(self) -> None:
        """Create the directory as its owner, because the agent's unit does not permit chown."""
        parent = self.directory / "temporary"
        user = self.user()
        self.directory.chmod(0o700)
        parent.mkdir(exist_ok=True)
        parent.chmod(0o777)
        try:
            command = ["mkdir", "-p", "-m", "700", str(user.pw_uid)]
            subprocess.run(command, cwd=parent, user=user.pw_uid, check=False)
        finally:
            parent.chmod(0o711)
            self.directory.chmod(0o711)

    def render(self, pool: Pool) -> str:
        """Return the main configuration, which includes the backends from another file."""
        settings = self.settings
        user = self.user()
        is_module = not settings.is_http and STREAM_MODULE.exists()
        lines = [
            *([f"load_module {STREAM_MODULE};"] if is_module else []),
            f"user {user.pw_name} {grp.getgrgid(user.pw_gid).gr_name};",
            "worker_processes auto;",
            f"worker_rlimit_nofile {2 * settings.max_connections + 100};",
            f"pid {self.pid_file};",
            "error_log syslog:server=unix:/dev/log,nohostname warn;",
            f"events {{ worker_connections {2 * settings.max_connections}; }}",
            "http {" if settings.is_http else "stream {",
            *(f"    {line}" for line in self._context_lines(user.pw_uid)),
            "    server {",
            *(f"        {line}" for line in self._server_lines()),
            "    }",
            f"    server {{ listen unix:{self._socket}; access_log off; return 204; }}",
            "}",
        ]
        return "\n".join(lines) + "\n"

    def _context_lines(self, uid: int) -> Iterator[str]:
        yield f"include {self._upstream_file};"
        if self.settings.is_http:
            fields = "$upstream_addr|$upstream_status|$upstream_response_time"
            yield "map $http_upgrade $hamgr_connection { default upgrade; '' ''; }"
            for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"):
                yield f"{kind}_temp_path {self.directory}/temporary/{uid};"
            # Bodies are streamed, as in HAProxy, because the temporary directory is in memory.
            yield from ("proxy_request_buffering off;", "proxy_max_temp_file_size 0;")
            yield from ("client_max_body_size 0;", "server_tokens off;")
            yield "large_client_header_buffers 4 16k;"
            yield from ("proxy_buffering off;", *nginx_http.buffer_sizes(self.settings.directives))
            # The time permits three failed connections, but no repetition of a slow request.
            retry_ms = min(7000, self.settings.idle_time // MILLISECOND)
            yield f"proxy_next_upstream_timeout {retry_ms}ms;"
            yield from self._redirect_lines()
            yield f"proxy_read_timeout {self.settings.idle_time // MILLISECOND}ms;"
        else:
            fields = "$upstream_addr|$status|$upstream_connect_time"
            yield f"proxy_timeout {self.settings.idle_time // MILLISECOND}ms;"
        yield from ("proxy_connect_timeout 2s;", "proxy_socket_keepalive on;")
        yield f"log_format hamgr '{fields}';"
        yield f"access_log {self._log.file} hamgr buffer=64k flush=500ms;"
        if self.settings.access_log:
            request = ""
            duration = "$session_time"
            if self.settings.is_http:
                request = " $request_method $uri $status"
                duration = "$request_time"
            fields = f"$remote_addr{request} $bytes_sent $upstream_addr {duration}"
            yield f"log_format journal '{fields}';"
            yield "access_log syslog:server=unix:/dev/log,nohostname journal;"

    def _redirect_lines(self) -> Iterator[str]:
        if self.settings.redirect_port:
            yield "server {"
            yield f"    {_listen(self.settings.redirect_listen)};"
            yield from ("    access_log off;", "    keepalive_timeout 0;")
            yield f"    return 308 https://$host{self.https_port()}$request_uri;"
            yield "}"

    def _server_lines(self) -> Iterator[str]:
        settings = self.settings
        name = self.setup.name
        yield f"{_listen(settings.listen)}{' ssl' if settings.cert_file else ''};"
        if settings.cert_file:
            file = self.certificate()
            yield from (f"ssl_certificate {file};", f"ssl_certificate_key {file};")
            yield "ssl_protocols TLSv1.2 TLSv1.3;"
            if all(each[0] != "ssl_ciphers" for each in nginx_http.statements(settings.directives)):
                yield f"ssl_ciphers {https.CIPHERS};"
        if settings.sticky_sessions:
            name = "$hamgr_upstream"
            yield "add_header Set-Cookie $hamgr_cookie always;"
        if settings.is_http:
            yield from nginx_http.locations(name, settings.directives, self.closing_file)
        else:
            yield f"proxy_pass {name};"
        yield from settings.directives

    def _upstream(self, pool: Pool) -> str:
        settings = self.settings
        name = self.setup.name
        lines = [f"zone hamgr-{name} 256k", _BALANCE.get(settings.algorithm, "")]
        for backend in pool:
            weight = f" weight={backend.weight}" if settings.has_weights else ""
            state = "max_fails=3 fail_timeout=2s" if backend.is_active else "down"
            lines.append(f"server {backend.endpoint}{weight} {state}")
        lines.append("keepalive 64" if settings.is_http else "")
        body = "".join(f"    {line};\n" for line in lines if line)
        text = f"# hamgr overwrites this file.\nupstream {name} {{\n{body}}}\n"
        if settings.listen and settings.is_http:
            # The variables always exist, because the main configuration changes separately.
            sticky = pool if settings.sticky_sessions else ()
            routing = nginx_http.sticky_routing(name, sticky, self.cookie, bool(settings.cert_file))
            text += "".join(f"{line}\n" for line in routing)
        return text

    def test(self, file: Path) -> None:
        """Have NGINX validate a configuration."""
        self.run("-t", "-q", "-e", "stderr", "-c", file)

    def launch(self) -> None:
        """Start NGINX."""
        self._socket.unlink(missing_ok=True)  # A killed NGINX leaves it behind.
        self.run_job(jobs.start(self.unit, self.command("-e", "stderr", "-c", self.config_file)))
        if not wait_until(lambda: bool(self._workers()), RELOAD_TIMEOUT_S):
            raise ProviderError("nginx has started no worker process; see the system log")
        self._limit_log()

    def _limit_log(self) -> None:
        """Start a unit that limits the log while no worker reads it. It ends with the service."""
        name = self.unit.name.replace("hamgr-server-", "hamgr-trim-", 1)
        unit = replace(self.unit, name=name, kind="log trimmer", profile=Profile(port=0))
        arguments = (self.directory / POOL_FILE, self._log.file, UNREAD_BYTES_MAX)
        try:
            self.run_job(jobs.start(unit, ["/bin/sh", "-c", _TRIM, "sh", *map(str, arguments)]))
        except (ProviderError, OSError) as error:
            log.warning("%s will grow while no agent runs: %s", self._log.file, error)

    def reload(self) -> None:
        """Signal the master process, and wait until its old workers accept no more connections."""
        master = self.main_process()
        old = self._workers()
        if not master:
            raise ProviderError(f"nginx is not running, according to {self.pid_file}")
        os.kill(master, signal.SIGHUP)
        self._reloaded_at = time.monotonic()

        def has_only_new_workers() -> bool:
            new = self._workers()
            return bool(new) and old.isdisjoint(new)

        if not wait_until(has_only_new_workers, RELOAD_TIMEOUT_S):
            raise ProviderError("nginx did not load the configuration; see its error log")

    def _workers(self) -> set[int]:
        found = read_processes(children(self.main_process()), self.program)
        return {each.pid for each in found if each.title.strip() == _WORKER_TITLE}

    def old_processes(self) -> list[int]:
        """Return the workers from before a reload."""
        found = read_processes(self.own_processes(), self.program)
        return [each.pid for each in found if each.title.startswith(_OLD_WORKER_TITLE)]

    def failure(self) -> str | None:
        """Return None unless the NGINX that hamgr runs has ended or hangs."""
        if not self.settings.listen:
            return None
        if not self.main_process():
            return "nginx is not running"
        try:
            with socket.socket(socket.AF_UNIX) as connection:
                connection.settimeout(ANSWER_TIMEOUT_S)
                connection.connect(str(self._socket))
                connection.sendall(b"GET / HTTP/1.0\r\n\r\n")
                connection.recv(1024)
        except TimeoutError:
            return f"nginx has not answered for {ANSWER_TIMEOUT_S:g} s"
        except FileNotFoundError:
            return f"nginx has lost its socket {self._socket}"
        except OSError:
            # NGINX resets connections at its limit.
            pass
        return self.listener_failure()

    def apply(self, pool: Pool) -> dict[str, BackendTraffic]:
        """Reload NGINX if the upstream has changed. NGINX cannot close a server's connections."""
        is_same = [(b.endpoint, b.is_active) for b in pool] == [
            (b.endpoint, b.is_active) for b in self._applied
        ]
        if is_same and time.monotonic() - self._reloaded_at < REWEIGHT_INTERVAL_S:
            pool = self._applied
        self._write_upstream(self._upstream(pool))
        self._applied = pool
        if not self.main_process():
            raise ProviderError(f"nginx is not running, according to {self.pid_file}")
        self._log.read()
        # Reading the kernel's table is slow on a busy host, and only draining needs it.
        needs_count = not all(each.is_active for each in pool)
        connections = _connections(self.user().pw_uid) if needs_count else None
        return {each.name: self._traffic(each, connections) for each in pool}

    def _save_upstream(self, text: str) -> None:
        # The user's NGINX reads its file after a reboot, and cannot start with an empty one.
        durable = bool(self.settings.upstream_file)
        write_file(self._upstream_file, text.encode(), 0o644, durable=durable)

    def _write_upstream(self, text: str) -> None:
        # After an interrupted or failed reload, the file does not show what NGINX has loaded.
        file = self._upstream_file
        pending = self.directory / "reload-pending"
        if text == (former := read_text(file)) and not pending.exists():
            return
        pending.touch()
        self._save_upstream(text)
        if not self.main_process():
            return
        try:
            self.test(self.config_file if self.settings.listen else Path(self.settings.config_file))
            self.reload()
        except (ProviderError, OSError):
            self._save_upstream(former)
            raise
        pending.unlink()

    def _traffic(self, backend: Backend, connections: Counter[str] | None) -> BackendTraffic:
        traffic = BackendTraffic(
            weight=backend.weight,
            connections=None if connections is None else connections[_kernel_form(backend)],
        )
        if not self.settings.listen:
            return traffic
        # Without a live server, NGINX logs the name of the upstream instead of an address.
        self.unserved = sum(
            t.requests for name, t in self._log.totals.items() if ":" not in name and name != "-"
        )
        totals = self._log.totals[backend.endpoint]
        return traffic._replace(
            requests=totals.requests, errors=totals.errors, response_time_ms=totals.response_time_ms
        )


@dataclass
class _Totals:
    requests: int = 0
    errors: int = 0
    response_time_ms: float | None = None
    """The mean of the last batch of requests."""


class _AccessLog:
    """Sums up the generated access log by backend, and keeps the file small."""

    def __init__(self, file: Path) -> None:
        self.file = file
        self.totals = defaultdict[str, _Totals](_Totals)
        self._offset = 0

    def read(self) -> None:
        """Add the new lines to `totals`. Requests that were retried count once per attempt."""
        with suppress(FileNotFoundError), self.file.open("r+b") as file:
            size = os.fstat(file.fileno()).st_size
            file.seek(max(self._offset, size - UNREAD_BYTES_MAX))
            data = file.read()
            self._offset = file.tell()
            if self._offset > LOG_BYTES_MAX:
                self._offset = file.truncate(0)
            self._add(Counter(data.decode(errors="replace").splitlines()))

    def _add(self, lines: Counter[str]) -> None:
        counts = Counter[str]()
        seconds = defaultdict[str, float](float)
        for line, count in lines.items():
            with suppress(ValueError):
                endpoints, statuses, times = (field.split(", ") for field in line.split("|"))
                # For TCP, only the last attempt has a status.
                statuses = ["502"] * (len(endpoints) - len(statuses)) + statuses
                for endpoint, status, duration in zip(endpoints, statuses, times, strict=True):
                    self.totals[endpoint].requests += count
                    if status.startswith("5"):
                        self.totals[endpoint].errors += count
                    if duration != "-":
                        counts[endpoint] += count
                        seconds[endpoint] += count * float(duration)
        for endpoint, count in counts.items():
            self.totals[endpoint].response_time_ms = round(1000 * seconds[endpoint] / count, 1)


def _listen(endpoint: str) -> str:
    return f"listen {endpoint}{' ipv6only=off' if endpoint.startswith('[::]') else ''}"


def _connections(uid: int) -> Counter[str]:
    """Count a user's established and opening TCP connections by remote end (proc(5))."""
    rows = (
        line.split()
        for table in ("tcp", "tcp6")
        for line in read_text(Path("/proc/net", table)).splitlines()[1:]
    )
    return Counter(row[2] for row in rows if row[3] in ("01", "02") and row[7] == str(uid))


def _kernel_form(backend: Backend) -> str:
    """Return a backend's address and port as /proc/net/tcp shows them."""
    packed = ip_address(backend.host).packed
    numbers = (
        int.from_bytes(packed[at : at + 4], sys.byteorder) for at in range(0, len(packed), 4)
    )
    return "".join(f"{number:08X}" for number in numbers) + f":{backend.port:04X}"
