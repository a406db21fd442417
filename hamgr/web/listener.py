"""An HTTP listener that can change its application and its address."""

import asyncio
import contextlib
import math
import socket
import ssl
from collections.abc import Iterator
from typing import Any, NamedTuple

import uvicorn

from hamgr.config.web import parse_listener
from hamgr.options.secrets import SecretFileError, resolve_path
from hamgr.web import connections

_BACKLOG = 2048


class ListenError(Exception):
    """A listener cannot be opened. The message gives the cause and the remedy."""


class ListenerSettings(NamedTuple):
    """The settings that cannot change while a listener is open."""

    listen: str
    cert_file: str = ""
    key_file: str = ""


class _Server(uvicorn.Server):
    @contextlib.contextmanager
    def capture_signals(self) -> Iterator[None]:
        """Leave the signals to the caller, which stops several servers."""
        yield

    async def serve_on(self, listener: socket.socket) -> None:
        """Serve until `should_exit` is set, and close the socket."""
        clients = connections.Connections(self)
        with listener:
            async with asyncio.TaskGroup() as tasks:
                accepting = tasks.create_task(clients.accept(listener))
                await self.serve(sockets=[])
                accepting.cancel()
        for connection in [*clients.open]:
            connection.drop()


class HttpListener:
    """Serves one address."""

    def __init__(self, tasks: asyncio.TaskGroup) -> None:
        self.app: Any = None
        """The ASGI application. It can be replaced without closing any connection."""
        self.endpoint: ListenerSettings | None = None
        """None while the listener is closed."""
        self._tasks = tasks
        self._running: tuple[_Server, asyncio.Task[None]] | None = None

    async def move_to(self, endpoint: ListenerSettings | None) -> None:
        """Listen on `endpoint`, or nowhere. Raises ListenError, and is then closed."""
        if endpoint == self.endpoint:
            return
        if self._running is not None:
            server, task = self._running
            server.should_exit = True
            await asyncio.shield(task)
        self.endpoint = self._running = None
        if endpoint is not None:
            server = _Server(self._settings(endpoint))
            self._running = server, self._tasks.create_task(server.serve_on(_bind(endpoint.listen)))
            self.endpoint = endpoint

    def _settings(self, endpoint: ListenerSettings) -> uvicorn.Config:
        async def app(scope: Any, receive: Any, send: Any) -> None:
            await self.app(scope, receive, send)

        _, cert_file, key_file = endpoint
        try:
            settings = uvicorn.Config(
                app,
                http="httptools",
                lifespan="off",
                log_config=None,
                log_level="error",  # Any client could fill the log with warnings.
                access_log=False,
                ws="none",
                proxy_headers=False,
                server_header=False,
                timeout_keep_alive=math.ceil(connections.IDLE_TIMEOUT_S),
                timeout_graceful_shutdown=1,
                ssl_certfile=resolve_path(cert_file) if cert_file else None,
                ssl_keyfile=resolve_path(key_file) if key_file else None,
            )
            settings.load()
        except (OSError, ssl.SSLError, SecretFileError) as error:
            raise ListenError(
                f"cannot use the certificate {cert_file} with the key {key_file}: {error}; put "
                "both in /etc/hamgr/web in PEM format, and restart hamgr-web"
            ) from None
        return settings


def _bind(listen: str) -> socket.socket:
    address, port = parse_listener(listen)
    try:
        sock = socket.create_server(
            (str(address), port),
            family=socket.AF_INET6 if address.version == 6 else socket.AF_INET,
            backlog=_BACKLOG,
            dualstack_ipv6=address.version == 6 and address.is_unspecified,
        )
    except OSError as error:
        raise ListenError(
            f"cannot listen on {listen}: {error.strerror}; free the port, or change it in [web]"
        ) from None
    # asyncio disables Nagle's algorithm only on sockets that it has created itself.
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    sock.setblocking(False)
    return sock
