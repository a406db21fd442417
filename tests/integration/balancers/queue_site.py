"""HAProxy with its queue and buffer, and three servers that have two workers each."""

import os
import resource
import signal
import socket
import subprocess
import tempfile
import threading
from collections import Counter
from collections.abc import Iterable
from contextlib import ExitStack, closing, suppress
from http.client import HTTPConnection, HTTPResponse
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from hamgr.app.node import tls_server
from hamgr.drivers.balancer import body_buffer
from hamgr.drivers.balancer.haproxy import Haproxy
from hamgr.drivers.balancer.messages import BalancerSetup, SharedQueue
from hamgr.drivers.balancer.peer_tls import PORT_MAX, tls_options, tls_port
from hamgr.drivers.balancer.pool import DesiredUse, candidates
from hamgr.drivers.balancer.proxy import accepts_connection
from hamgr.drivers.settings import BackendGroup
from tests.integration.balancers.support import NODES, free_port, process
from tests.integration.field.support import wait_until
from tests.support.peer_files import write_peer_files

WORKERS = 2
CAPACITY = WORKERS * len(NODES)
ADDRESSES = [f"127.0.1.{number}" for number in range(1, 21)]
OFFICE, VISITOR = ADDRESSES[:2]
LARGE = 20_000_000
STREAMS = {
    "/events": b"HTTP/1.0 200 OK\r\nContent-Type: text/event-stream\r\n\r\nfirst\n",
    "/chunks": b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n6\r\nfirst\n\r\n",
    "/socket": b"HTTP/1.1 101 OK\r\nConnection: upgrade\r\nUpgrade: echo\r\n\r\n",
}
"""The beginnings of responses that then wait for a line from the client, and repeat it."""


def server_port() -> int:
    """Return a free port whose TLS port is free too."""
    while True:
        if (port := free_port()) <= PORT_MAX:
            with suppress(OSError), socket.create_server(("", tls_port(port))):
                return port


def start_tls_server(
    stack: ExitStack, address: str, port: int, files: dict[str, str]
) -> subprocess.Popen[bytes]:
    """Accept TLS for a server, as its node would."""
    file = Path(files["peer_cert_file"]).with_name(f"{address}-{port}.conf")
    file.write_text(
        tls_server.configuration(address, address, [port], tls_options(*files.values()))
    )
    started = stack.enter_context(process(["/usr/sbin/haproxy", "-Ws", "-q", "-f", str(file)]))
    wait_until(lambda: accepts_connection(address, tls_port(port)), "the TLS port")
    return started


class Application:
    """Counts the running requests. Those for /slow and /routed last until `proceed` is set."""

    def __init__(self, stack: ExitStack) -> None:
        self.stack = stack
        self.port = server_port()
        self.peer_files = write_peer_files(Path(stack.enter_context(tempfile.TemporaryDirectory())))
        self.servers: dict[str, ThreadingHTTPServer] = {}
        self.proceed = threading.Event()
        self.running = Counter[str]()
        self.peak = 0
        self.paths: list[str] = []
        self._lock = threading.Lock()
        serve = self._serve

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                with suppress(OSError):
                    serve(self)

            do_POST = do_GET  # noqa: N815

            def log_message(self, format: str, *arguments: object) -> None:
                pass

        for address in NODES.values():
            server = stack.enter_context(ThreadingHTTPServer((address, self.port), Handler))
            server.socket.listen(100)
            threading.Thread(target=server.serve_forever, args=(0.05,)).start()
            stack.callback(server.shutdown)
            self.servers[address] = server
            start_tls_server(stack, address, self.port, self.peer_files)
        stack.callback(self.proceed.set)

    def _serve(self, request: BaseHTTPRequestHandler) -> None:
        self.headers = request.headers
        if request.path in STREAMS:
            request.wfile.write(STREAMS[request.path])
            request.wfile.write(request.rfile.readline())
            return
        node = request.connection.getsockname()[0]
        with self._lock:
            self.paths.append(request.path)
            self.running[node] += 1
            self.peak = max(self.peak, self.running[node])
        body = request.rfile.read(int(request.headers.get("Content-Length", 0)))
        if request.path in ("/slow", "/routed"):
            self.proceed.wait()
        with self._lock:
            self.running[node] -= 1
        if request.path == "/crash":
            return
        body = bytes(LARGE) if request.path in ("/large", "/stream") else body
        request.send_response(200)
        if request.path != "/stream":
            request.send_header("Content-Length", str(len(body)))
        request.send_header("Client", request.headers.get_all("X-Forwarded-For", [])[-1])
        request.end_headers()
        request.wfile.write(body)

    def wait_running(self, count: int) -> None:
        wait_until(lambda: self.running.total() == count, f"{count} running requests")


class Proxy:
    def __init__(
        self,
        app: Application,
        queue: SharedQueue | None = None,
        *,
        is_single: bool = False,
        **keys: object,
    ) -> None:
        self._stack = app.stack
        self.port = free_port()
        directory = self._stack.enter_context(tempfile.TemporaryDirectory())
        Path(directory).chmod(0o711)
        settings = {
            "listen": f"127.0.0.1:{self.port}",
            "backends": {"group": "app", "port": app.port},
            "algorithm": "least-connections",
            "max_requests": WORKERS,
            "measure_requests": True,
            "routes": [{"path": "/routed", "port": app.port}],
            "directives": ["http-error status 503 content-type text/plain string maintenance"],
        }
        group = BackendGroup(name="app", addresses={n: (a,) for n, a in NODES.items()}, clone=True)
        if is_single:
            group = replace(group, clone=False, checked_services=(("app", "web"),))
        setup = BalancerSetup(
            name="web",
            provider="",
            settings=settings | app.peer_files | keys,
            node=next(node for node in NODES if not queue or node not in queue.peers),
            group=group,
            directory=directory,
            queue=queue or SharedQueue(),
        )
        self.haproxy = Haproxy(setup)
        self.pool = candidates(self.haproxy.settings.backends, group)
        # The proxies of a test share one machine, so each opens the queue's port on one address.
        own = next(address for node, address in NODES.items() if node not in setup.queue.peers)
        text = self.haproxy.render(self.pool).replace("bind 0.0.0.0:", f"bind {own}:")
        self.haproxy.config_file.write_text(text)
        self._start_buffer()
        files = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
        command = ["prlimit", f"--nofile={files}", "setpriv", "--bounding-set=-sys_resource"]
        command += self.haproxy.command("-f", self.haproxy.config_file)
        self.process = self._stack.enter_context(process(command))
        wait_until(lambda: accepts_connection("127.0.0.1", self.port), "the proxy")
        wait_until(Path(directory, "api.sock").exists, "the runtime API")
        self.haproxy.apply(self.pool)

    def _start_buffer(self) -> None:
        user = self.haproxy.user()
        command = self.haproxy.buffer.prepare(user.pw_gid)
        self.buffer = self._stack.enter_context(
            subprocess.Popen(command, user=user.pw_uid, group=user.pw_gid, start_new_session=True)
        )
        self._stack.callback(self.kill_buffer)
        wait_until((self.haproxy.directory / body_buffer.SOCKET).exists, "the buffer")

    def kill_buffer(self) -> None:
        with suppress(ProcessLookupError):
            os.killpg(self.buffer.pid, signal.SIGKILL)

    def send(
        self,
        path: str = "/",
        source: str = OFFICE,
        body: bytes | Iterable[bytes] | None = None,
        headers: dict[str, str] | None = None,
    ) -> HTTPConnection:
        connection = HTTPConnection("127.0.0.1", self.port, 30, (source, 0))
        self._stack.enter_context(closing(connection))
        connection.request("POST" if body else "GET", path, body, headers or {})
        return connection

    def get(self, *arguments: Any, **keywords: Any) -> HTTPResponse:
        return self.send(*arguments, **keywords).getresponse()

    def stall(self, data: bytes, count: int) -> None:
        for _ in range(count):
            connection = socket.create_connection(("127.0.0.1", self.port), 30, (OFFICE, 0))
            self._stack.enter_context(connection).sendall(data)

    def remove(self, *nodes: str) -> None:
        self.pool = tuple(
            replace(each, desired=DesiredUse.CLOSE) if each.name in nodes else each
            for each in self.pool
        )
        self.haproxy.apply(self.pool)

    def wait_queued(self, count: int) -> None:
        def is_reached() -> bool:
            traffic = self.haproxy.user_traffic(self.pool)
            return traffic is not None and traffic.queued == count

        wait_until(is_reached, f"{count} waiting requests")
