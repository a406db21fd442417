"""Clients without a login, which come from many addresses, wait for long, or stall."""

import http.client
import json
import select
import socket
import ssl
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum, auto
from functools import cached_property
from itertools import cycle
from typing import Self

from tests.integration.app.harness import App
from tests.integration.app.products import Product
from tests.integration.app.users import ERRORS
from tests.integration.install.nodes import Site
from tests.lab import netns

SOURCES = tuple(f"10.0.0.{number}" for number in range(150, 200))
ATTACKER = "10.0.0.200"
BALANCER = "10.0.0.201"
MAX_CONNECTIONS = 4000
NO_RESPONSE = 0
"""The status of a request whose connection has failed."""
_CONNECT_S = 20
_RENEWALS_PER_S = 50
_PARALLEL_HANDSHAKES = 25
_LARGE = 32_000_000
"""More bytes than the socket buffers between a server and a client can hold."""


def add_addresses(site: Site) -> None:
    """Give the site's client the addresses of all visitors."""
    lines = (f"address replace {each}/24 dev br0" for each in (*SOURCES, ATTACKER, BALANCER))
    netns.run("ip", "-n", site.switch, "-batch", "-", script="\n".join(lines))


@dataclass(frozen=True)
class Report:
    """What a server says about a request to `Product.probe`."""

    node: str
    client: str
    received: int
    began: float
    ended: float


@dataclass(frozen=True)
class Answer:
    """The result of a request."""

    status: int
    text: str
    """The body, or else the connection's error."""
    seconds: float
    retry_after: str = ""

    @cached_property
    def report(self) -> Report:
        return Report(**json.loads(self.text))


def assert_statuses(answers: list[Answer], *expected: int) -> None:
    """Fail if there are no answers, or if one has another status."""
    assert answers, "no request has ended"
    others = [each for each in answers if each.status not in expected]
    assert not others, f"{Counter(each.status for each in answers)}, for example {others[0]}"


def peaks(answers: Iterable[Answer]) -> dict[str, int]:
    """Return the highest number of successful requests that each node had at the same time."""
    reports = [each.report for each in answers if each.status == http.client.OK]
    found: dict[str, int] = {}
    for report in reports:
        same_node = (each for each in reports if each.node == report.node)
        running = [each for each in same_node if each.began <= report.began < each.ended]
        found[report.node] = max(found.get(report.node, 0), len(running))
    return found


def results(requests: Iterable[Future[Answer]]) -> list[Answer]:
    """Start all requests, and then wait for them."""
    return [each.result() for each in list(requests)]


class Stall(Enum):
    """Where a client stops."""

    HEADERS = auto()
    SMALL_BODY = auto()
    LARGE_BODY = auto()
    RESPONSE = auto()

    def request(self, hostname: str) -> bytes:
        """Return all that the client sends."""
        common = f"HTTP/1.1\r\nHost: {hostname}\r\n"
        post = f"POST {Product.probe()} {common}Content-Type: application/octet-stream\r\n"
        texts = {
            Stall.HEADERS: f"GET {Product.probe()} {common}",
            Stall.SMALL_BODY: f"{post}Content-Length: 99\r\n\r\na",
            Stall.LARGE_BODY: f"{post}Content-Length: {_LARGE}\r\n\r\n{'a' * 65536}",
            Stall.RESPONSE: f"GET {Product.probe(padding=_LARGE)} {common}\r\n",
        }
        return texts[self].encode()


class Visitors:
    """Each request has its own connection and thread. All leave when the `with` block ends."""

    def __init__(self, app: App, patience_s: float = 60) -> None:
        """A visitor gives up after `patience_s` without any data."""
        self._app = app
        self._patience_s = patience_s
        self._context = ssl.create_default_context(cadata=app.authority())
        self._sources = cycle(SOURCES)
        self._threads = ThreadPoolExecutor(MAX_CONNECTIONS)
        self._loops: list[Future[None]] = []
        self._streams: list[ssl.SSLSocket] = []
        self._leaving = threading.Event()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._leaving.set()
        for stream in self._streams:
            # This wakes the stream's thread. The subclass would discard the TLS state that it uses.
            with suppress(OSError):
                socket.socket.shutdown(stream, socket.SHUT_RDWR)
        for loop in self._loops:
            loop.result()
        self._threads.shutdown()
        for stream in self._streams:
            stream.close()

    def send(
        self,
        path: str,
        *,
        source: str = "",
        proxy: str = "",
        headers: Mapping[str, str] | None = None,
        body: Iterator[bytes] | None = None,
        keeps_connection: bool = False,
    ) -> Future[Answer]:
        """Start a request, by default from the next of SOURCES to the users' address."""
        source = source or next(self._sources)

        def request() -> Answer:
            began = time.monotonic()
            connection = http.client.HTTPSConnection(self._app.hostname, context=self._context)
            try:
                connection.sock = self._connect(source, proxy)
                connection.request("GET" if body is None else "POST", path, body, headers or {})
                with connection.getresponse() as response:
                    text = response.read().decode(errors="replace")
                retry_after = response.getheader("Retry-After", "")
                return Answer(response.status, text, time.monotonic() - began, retry_after)
            except ERRORS as error:
                return Answer(NO_RESPONSE, repr(error), time.monotonic() - began)
            finally:
                if not keeps_connection:
                    connection.close()

        return self._threads.submit(request)

    def arrive(self, path: str, per_second: float, proxy: str = "") -> list[Answer]:
        """Send requests at a fixed rate, however slowly they are served.

        The list that is returned gets each answer that comes before the visitors leave.
        """
        answers: list[Answer] = []

        def record(request: Future[Answer]) -> None:
            if not self._leaving.is_set():
                answers.append(request.result())

        def send_all() -> None:
            due = time.monotonic()
            while not self._leaving.wait(max(0, due - time.monotonic())):
                self.send(path, proxy=proxy).add_done_callback(record)
                due += 1 / per_second

        self._loop(send_all)
        return answers

    def stall(self, where: Stall, source: str, count: int) -> None:
        """Open connections that stall, and replace those that the proxy ends. Raises OSError."""
        request = where.request(self._app.hostname)
        closures = select.poll()
        streams: dict[int, ssl.SSLSocket] = {}

        def add() -> None:
            stream = self._connect(source)
            streams[stream.fileno()] = stream
            closures.register(stream, select.POLLRDHUP)
            with suppress(OSError):  # The proxy may refuse the request.
                stream.sendall(request)

        def renew() -> None:
            """Limit the rate, because a flood of handshakes would use up the nodes' CPU time."""
            while not self._leaving.wait(1 / _RENEWALS_PER_S):
                for descriptor, _ in closures.poll(0):
                    closures.unregister(descriptor)
                    streams.pop(descriptor).close()
                if len(streams) < count:
                    with suppress(OSError):
                        add()

        with ThreadPoolExecutor(_PARALLEL_HANDSHAKES) as pool:
            list(pool.map(lambda _: add(), range(count)))
        self._loop(renew)

    def _loop(self, action: Callable[[], None]) -> None:
        self._loops.append(self._threads.submit(action))

    def _connect(self, source: str, proxy: str = "") -> ssl.SSLSocket:
        switch = self._app.cluster.site.switch
        with netns.open_socket(switch, socket.AF_INET, socket.SOCK_STREAM) as plain:
            plain.settimeout(_CONNECT_S)
            plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            plain.bind((source, 0))
            plain.connect((proxy or self._app.vip, http.client.HTTPS_PORT))
            stream = self._context.wrap_socket(plain, server_hostname=self._app.hostname)
        stream.settimeout(self._patience_s)
        self._streams.append(stream)
        if self._leaving.is_set():
            raise ConnectionAbortedError("the visitors have left")
        return stream
