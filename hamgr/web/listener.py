"""An HTTP listener that can change its application and its address."""

import asyncio
import contextlib
import math
import socket
import ssl
import time
from collections.abc import Iterator
from typing import Any, NamedTuple

import uvicorn

from hamgr.config.web import parse_listener
from hamgr.model.errors import HamgrError
from hamgr.options.secrets import SecretFileError, resolve_path
from hamgr.web import connections

_BACKLOG = 2048


class ListenError(HamgrError):
    """A listener cannot be opened. The message gives the cause and the remedy."""


class ListenerSettings(NamedTuple):
    """The settings that cannot change while a listener is open."""

    listen: str
    cert_file: str = ""
    key_file: str = ""


class _Server(uvicorn.Server):
    def __init__(self, config: uvicorn.Config) -> None:
        super().__init__(config)
        self._clients = connections.Connections(self)
        self._accepting: asyncio.Task[None] | None = None
        self._stopped = asyncio.Event()

    def stop(self) -> None:
        """Have `serve_clients` end."""
        self.should_exit = True
        self._stopped.set()

    async def main_loop(self) -> None:
        """Update the header Date. Uvicorn's loop would wake ten times as often to poll a flag."""
        while not await self.on_tick(0):
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(1 - time.time() % 1):
                    await self._stopped.wait()

    @contextlib.contextmanager
    def capture_signals(self) -> Iterator[None]:
        """Leave the signals to the caller, which stops several servers."""
        yield

    def accept_on(self, listener: socket.socket, tasks: asyncio.TaskGroup) -> None:
        """Accept new connections on this socket only, and close it when that ends."""
        if self._accepting is not None:
            self._accepting.cancel()
        self._accepting = tasks.create_task(self._clients.accept(listener))
        self._accepting.add_done_callback(lambda _: listener.close())

    async def serve_clients(self) -> None:
        """Serve until `stop` is called, and then close the socket and all connections."""
        await self.serve(sockets=[])
        if self._accepting is not None:
            self._accepting.cancel()
            await asyncio.wait([self._accepting])
        for connection in [*self._clients.open]:
            connection.drop()


class HttpListener:
    """Serves one address.

    A public listener has neither TLS nor a login. Its clients therefore stay connected when its
    address changes, and it keeps the old address until the new one is open.
    """

    def __init__(self, tasks: asyncio.TaskGroup, *, is_public: bool = False) -> None:
        self.app: Any = None
        """The ASGI application. It can be replaced without closing any connection."""
        self.endpoint: ListenerSettings | None = None
        """None while the listener is closed."""
        self._tasks = tasks
        self._is_public = is_public
        self._running: tuple[_Server, asyncio.Task[None]] | None = None

    async def move_to(self, endpoint: ListenerSettings | None) -> None:
        """Listen on `endpoint`, or nowhere. Raises ListenError, and closes unless public."""
        if endpoint == self.endpoint:
            return
        if self._running is not None:
            server, task = self._running
            if self._is_public and endpoint is not None:
                self._accept_on(server, endpoint)
                return
            server.stop()
            await asyncio.shield(task)
        self.endpoint = self._running = None
        if endpoint is not None:
            server = _Server(self._settings(endpoint))
            self._accept_on(server, endpoint)
            self._running = server, self._tasks.create_task(server.serve_clients())

    def _accept_on(self, server: _Server, endpoint: ListenerSettings) -> None:
        # SO_REUSEPORT lets the new address overlap the old one, as 0.0.0.0 does with any other.
        server.accept_on(_bind(endpoint.listen, reuse_port=self._is_public), self._tasks)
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
                f"cannot use the certificate {cert_file} with the key {key_file}: {error}",
                "put both in /etc/hamgr/web in PEM format, and restart hamgr-web",
            ) from None
        return settings


def _bind(listen: str, *, reuse_port: bool) -> socket.socket:
    address, port = parse_listener(listen)
    try:
        sock = socket.create_server(
            (str(address), port),
            family=socket.AF_INET6 if address.version == 6 else socket.AF_INET,
            backlog=_BACKLOG,
            reuse_port=reuse_port,
            dualstack_ipv6=address.version == 6 and address.is_unspecified,
        )
    except OSError as error:
        raise ListenError(
            f"cannot listen on {listen}: {error.strerror}", "free the port, or change it in [web]"
        ) from None
    # asyncio disables Nagle's algorithm only on sockets that it has created itself.
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    sock.setblocking(False)
    return sock
