"""HAProxy's queue, with a real proxy in front of three servers that have two workers each."""

import socket
import tempfile
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from http.client import HTTPConnection, HTTPResponse
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from msgspec.structs import replace

from hamgr.drivers.balancer.haproxy import Haproxy
from hamgr.drivers.balancer.messages import BalancerSetup, SharedQueue
from hamgr.drivers.balancer.pool import DesiredUse, candidates
from hamgr.drivers.balancer.proxy import accepts_connection
from hamgr.drivers.settings import BackendGroup
from hamgr.model.traffic import BUSY_HEADER
from hamgr.model.types import SECOND
from tests.integration.balancers.support import NODES, free_port, process
from tests.integration.field.support import wait_until
from tests.support.limitations import expect, known_limitation

pytestmark = pytest.mark.affected

WORKERS = 2
CAPACITY = WORKERS * len(NODES)
ADDRESSES = [f"127.0.1.{number}" for number in range(1, 21)]
OFFICE, VISITOR = ADDRESSES[:2]
LARGE = 20_000_000


class Application:
    """Counts the running requests. Those for /slow and /routed last until `proceed` is set."""

    def __init__(self, stack: ExitStack) -> None:
        self.stack = stack
        self.port = free_port()
        self.proceed = threading.Event()
        self.running = Counter[str]()
        self.peak = 0
        self.paths: list[str] = []
        self._lock = threading.Lock()
        serve = self._serve

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self):
                with suppress(OSError):
                    serve(self)

            do_POST = do_GET  # noqa: N815

            def log_message(self, *arguments):
                pass

        for address in NODES.values():
            server = stack.enter_context(ThreadingHTTPServer((address, self.port), Handler))
            server.socket.listen(100)
            threading.Thread(target=server.serve_forever, args=(0.05,)).start()
            stack.callback(server.shutdown)
        stack.callback(self.proceed.set)

    def _serve(self, request: BaseHTTPRequestHandler) -> None:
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
    def __init__(self, app: Application, queue: SharedQueue | None = None, **keys: object) -> None:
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
        setup = BalancerSetup(
            name="web",
            provider="",
            settings=settings | keys,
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
        command = self.haproxy.command("-f", self.haproxy.config_file)
        self.process = self._stack.enter_context(process(command))
        wait_until(lambda: accepts_connection("127.0.0.1", self.port), "the proxy")
        wait_until(Path(directory, "api.sock").exists, "the runtime API")
        self.haproxy.apply(self.pool)

    def send(self, path="/", source=OFFICE, body=None, headers=None) -> HTTPConnection:
        connection = HTTPConnection("127.0.0.1", self.port, 30, (source, 0))
        self._stack.enter_context(closing(connection))
        connection.request("POST" if body else "GET", path, body, headers or {})
        return connection

    def get(self, *arguments, **keywords) -> HTTPResponse:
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


@pytest.fixture
def app() -> Iterator[Application]:
    with ExitStack() as stack:
        yield Application(stack)


def occupy_workers(app: Application, proxy: Proxy) -> list[HTTPConnection]:
    requests = [proxy.send("/slow", source, b"form") for source in ADDRESSES[:CAPACITY]]
    app.wait_running(CAPACITY)
    return requests


@pytest.mark.parametrize("is_sticky", [False, True])
def test_excess_requests_wait_and_finish(app, is_sticky):
    proxy = Proxy(app, sticky_sessions=is_sticky)
    requests = [proxy.send("/slow", source) for source in ADDRESSES]
    proxy.wait_queued(len(requests) - CAPACITY)
    app.wait_running(CAPACITY)
    app.proceed.set()
    assert {each.getresponse().status for each in requests} == {200}
    assert app.peak == WORKERS


@pytest.mark.parametrize("body", [None, bytes(100_000)], ids=["page", "upload"])
def test_request_that_waits_too_long_is_told_to_retry(app, body):
    proxy = Proxy(app, queue_timeout=SECOND)
    occupy_workers(app, proxy)
    response = proxy.get(body=body)
    assert response.status == 503
    assert response.getheader("Retry-After")
    assert bool(response.getheader(BUSY_HEADER)) == (body is None)


def test_abandoned_request_leaves_the_queue_but_keeps_its_worker(app):
    proxy = Proxy(app)
    running = occupy_workers(app, proxy)
    abandoned = proxy.send("/abandoned")
    awaited = proxy.send()
    proxy.wait_queued(2)
    for each in (*running, abandoned):
        each.close()
    proxy.wait_queued(1)
    app.proceed.set()
    assert awaited.getresponse().status == 200
    assert "/abandoned" not in app.paths
    assert app.peak == WORKERS


@pytest.mark.parametrize("lost", [(), ("n1",), ("n1", "n2")])
def test_one_client_leaves_a_worker_for_the_others(app, lost):
    proxy = Proxy(app)
    proxy.remove(*lost)
    for _ in range(20):
        proxy.send("/slow")
    app.wait_running(CAPACITY - WORKERS * len(lost) - 1)
    assert proxy.get(source=VISITOR).status == 200


POST = b"POST / HTTP/1.1\r\nHost: x\r\n"
STALLS = {
    "headers": POST,
    "small body": POST + b"Content-Length: 99\r\n\r\na",
    "large body": POST + b"Content-Length: 999999\r\n\r\n" + bytes(20_000),
    "chunks": POST + b"Transfer-Encoding: chunked\r\n\r\n" + b"1\r\na\r\n" * 100,
    "large headers": POST
    + b"A: "
    + b"a" * 14_000
    + b"\r\nContent-Length: 9999\r\n\r\n"
    + bytes(3000),
}


@pytest.mark.parametrize("place", STALLS)
def test_stalled_requests_do_not_block_even_their_own_address(app, place):
    proxy = Proxy(app)
    proxy.stall(STALLS[place], 200)
    for _ in range(20):
        assert proxy.get(body=b"record").read() == b"record"
    assert len(proxy.get(source=VISITOR, body=bytes(LARGE)).read()) == LARGE


def test_stalled_responses_do_not_block_other_addresses(app):
    proxy = Proxy(app)
    proxy.stall(b"GET /stream HTTP/1.1\r\nHost: x\r\n\r\n", 50)
    proxy.wait_queued(50 - (CAPACITY - 1))
    assert len(proxy.get("/large", VISITOR).read()) == LARGE


def test_one_client_cannot_take_all_connections(app):
    proxy = Proxy(app, max_connections=100)
    for _ in range(150):
        with suppress(ConnectionError):
            proxy.stall(b"GET /slow HTTP/1.1\r\nHost: x\r\n\r\n", 1)
    assert proxy.get(source=VISITOR).status == 200


def test_routes_are_not_limited_and_end_with_their_server(app):
    proxy = Proxy(app)
    routed = [proxy.send("/routed") for _ in range(2 * CAPACITY)]
    app.wait_running(len(routed))
    assert proxy.get().status == 200
    assert proxy.haproxy.apply(proxy.pool)["n1"].connections
    proxy.remove(*NODES)
    for each in routed:
        with suppress(ConnectionError):
            assert each.getresponse().status != 200


def test_only_a_trusted_proxy_can_name_the_client(app):
    proxy = Proxy(app, trusted_proxies=[OFFICE])
    for _ in range(20):
        proxy.send("/slow", headers={"X-Forwarded-For": "192.0.2.1"})
    app.wait_running(CAPACITY - 1)
    for client in ("192.0.2.2", "2001:db8::1"):
        headers = {"X-Forwarded-For": f"192.0.2.1, {client}"}
        assert proxy.get(headers=headers).getheader("Client") == client
        assert proxy.get(source=VISITOR, headers=headers).getheader("Client") == VISITOR


def test_lost_servers_are_not_called_busy(app):
    proxy = Proxy(app)
    running = occupy_workers(app, proxy)
    waiting = [proxy.send(source=source) for source in ADDRESSES]
    proxy.wait_queued(len(waiting))
    proxy.haproxy.apply(tuple(replace(each, desired=DesiredUse.DRAIN) for each in proxy.pool))
    proxy.remove(*NODES)
    for each in running:
        response = each.getresponse()
        assert (response.status, response.getheader(BUSY_HEADER)) == (502, None)
    assert {each.getresponse().read() for each in (*waiting, proxy.send())} == {b"maintenance"}


def test_proxies_share_one_queue_and_survive_its_loss(app):
    port = free_port()
    proxies = []
    for own in NODES:
        peers = {node: address for node, address in NODES.items() if node != own}
        proxies.append(Proxy(app, SharedQueue(peers=peers, node="n1"), queue_port=port))
    first, *others = proxies
    requests = [proxy.send("/slow", source) for proxy in proxies for source in ADDRESSES[:CAPACITY]]
    first.wait_queued(len(requests) - CAPACITY)
    app.wait_running(CAPACITY)
    app.proceed.set()
    assert {each.getresponse().status for each in requests} == {200}
    assert app.peak == WORKERS
    first.process.kill()
    first.process.wait()
    assert {proxy.get(body=b"record").status for proxy in others} == {200}


def test_only_a_safe_request_is_repeated_after_an_interruption(app):
    proxy = Proxy(app)
    page = proxy.send("/slow")
    form = proxy.send("/slow", body=b"form")
    app.wait_running(2)
    with socket.socket(socket.AF_UNIX) as api:
        api.connect(str(proxy.haproxy.directory / "api.sock"))
        api.sendall(b"shutdown sessions server web:total-3/bucket1\n")
        api.recv(100)
    assert form.getresponse().status == 502
    app.proceed.set()
    assert page.getresponse().status == 200
    assert len(app.paths) == 3


def test_slow_downloads_leave_workers_for_pages(app):
    proxy = Proxy(app)
    of_office = [proxy.get("/large") for _ in range(2 * CAPACITY)]
    of_others = [proxy.get("/large", source) for source in ADDRESSES[1:]]
    assert [each.status for each in of_office].count(200) == CAPACITY // 2
    assert [each.status for each in of_others[:2]] == [200, 429]
    assert proxy.get().status == 200
    assert len(of_office[0].read()) == LARGE
    wait_until(lambda: proxy.get("/large").status == 200, "a further download")


def test_slow_uploads_of_many_clients_leave_workers_for_pages(app):
    proxy = Proxy(app)
    uploads = [proxy.send("/slow", source, bytes(20_000)) for source in ADDRESSES]
    app.wait_running(CAPACITY * 2 // 3)
    assert proxy.get().status == 200
    app.proceed.set()
    assert {each.getresponse().status for each in uploads} == {200}


@known_limitation("L322")
def test_slow_streams_of_several_clients_leave_a_worker(app):
    proxy = Proxy(app, queue_timeout=SECOND)
    streams = [proxy.get("/stream", source) for source in ADDRESSES[:CAPACITY]]
    assert {each.status for each in streams} == {200}
    expect(proxy.get().status == 200, "a page is served beside slow responses of unknown size")
