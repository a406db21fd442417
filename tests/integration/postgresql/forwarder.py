"""Makes a TCP port of a lab reachable from this machine's loopback interface."""

import socket
import socketserver
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from tests.lab import netns
from tests.lab.spec import LabError

_CONNECT_TIMEOUT_S = 5.0
_IDLE_TIMEOUT_S = 30.0
"""A node that loses power does not close its connections."""


class _Server(socketserver.ThreadingTCPServer):
    allow_reuse_address = daemon_threads = True


@contextmanager
def forwarded(namespace: Callable[[], str], address: str, port: int) -> Iterator[int]:
    """Forward connections to an address in the namespace that is returned for each of them.

    Yield the local port, which is `port` unless that is in use.
    """

    class Handler(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            with (
                suppress(OSError, LabError),
                netns.open_socket(namespace(), socket.AF_INET, socket.SOCK_STREAM) as target,
            ):
                target.settimeout(_CONNECT_TIMEOUT_S)
                target.connect((address, port))
                target.settimeout(_IDLE_TIMEOUT_S)
                threading.Thread(target=_copy, args=(self.request, target), daemon=True).start()
                _copy(target, self.request)

    try:
        server = _Server(("127.0.0.1", port), Handler)
    except OSError:
        server = _Server(("127.0.0.1", 0), Handler)
    with server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield server.server_address[1]
        finally:
            server.shutdown()


def _copy(source: socket.socket, target: socket.socket) -> None:
    with suppress(OSError):
        while data := source.recv(65536):
            target.sendall(data)
        target.shutdown(socket.SHUT_WR)
