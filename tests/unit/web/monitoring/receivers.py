"""Small servers that record what the integrations send."""

import json
import re
import socketserver
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from typing import Any, NamedTuple


class Inbox(NamedTuple):
    port: int
    received: list[Any]


@contextmanager
def webhook(address: tuple[str, int] = ("127.0.0.1", 0), refusals: int = 0) -> Iterator[Inbox]:
    """Record the JSON bodies of POST requests, after answering `refusals` of them with 503."""
    received: list[Any] = []
    statuses = iter([503] * refusals)

    class Handler(BaseHTTPRequestHandler):
        timeout = 10  # A sender that loses its power must not block the server.

        def do_POST(self) -> None:
            body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            if (status := next(statuses, 200)) == 200:
                received.append(body)
            self.send_response_only(status)
            self.end_headers()

    class Server(HTTPServer):
        server_bind = socketserver.TCPServer.server_bind  # HTTPServer would query the DNS.

    with _serving(Server(address, Handler)) as port:
        yield Inbox(port, received)


def titles(*bodies: Any) -> list[str]:
    """Return the title of each notice that a webhook has received, alone or in a digest."""
    return [
        title
        for body in bodies
        for title in re.findall(r"^\[hamgr [^\r\n]*", body["message"], re.M) or [body["title"]]
    ]


@contextmanager
def datagrams(address: tuple[str, int] = ("127.0.0.1", 0)) -> Iterator[Inbox]:
    """Record UDP datagrams."""
    received: list[bytes] = []

    class Handler(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            received.append(self.request[0])

    with _serving(socketserver.UDPServer(address, Handler)) as port:
        yield Inbox(port, received)


@contextmanager
def _serving(server: socketserver.TCPServer) -> Iterator[int]:
    with server:
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield server.server_address[1]
        finally:
            server.shutdown()
