"""An HTTP listener that can change its application and that limits idle connections."""

import asyncio
import contextlib
import math
import socket
import ssl
from collections.abc import Iterator
from typing import Any, ClassVar, NamedTuple

import uvicorn
from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol

from hamgr.config.web import parse_listener
from hamgr.options.secrets import SecretFileError, resolve_path

CONNECTIONS_MAX = 512
"""At this number, each new connection of a listener replaces an old one."""
IDLE_TIMEOUT_S = 5.0
"""How long a client may take to send a complete request."""


class ListenError(Exception):
    """A listener cannot be opened. The message gives the cause and the remedy."""


class Endpoint(NamedTuple):
    """The settings that cannot change while a listener is open."""

    listen: str
    cert_file: str = ""
    key_file: str = ""


class _Server(uvicorn.Server):
    @contextlib.contextmanager
    def capture_signals(self) -> Iterator[None]:
        """Leave the signals to the caller, which stops several servers."""
        yield


class _Connection(HttpToolsProtocol):
    """Closes idle connections. uvicorn would keep them, and answer 503 to all other clients."""

    timers: ClassVar[dict["_Connection", asyncio.TimerHandle]]
    """The connections of one listener, with the least recently used one first."""

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        super().connection_made(transport)
        if len(self.timers) >= CONNECTIONS_MAX:
            idle = (other for other in self.timers if not other._is_busy())
            oldest = next(idle, next(iter(self.timers)))
            oldest._stop_timer()
            oldest.transport.abort()
        self._start_timer()

    def connection_lost(self, exc: Exception | None) -> None:
        self._stop_timer()
        super().connection_lost(exc)

    def on_response_complete(self) -> None:
        super().on_response_complete()
        if self in self.timers:
            self._start_timer()

    def _is_busy(self) -> bool:
        """Return whether a complete request waits for its response."""
        return bool(self.cycle) and not (self.cycle.more_body or self.cycle.response_complete)

    def _start_timer(self) -> None:
        self._stop_timer()
        self.timers[self] = self.loop.call_later(IDLE_TIMEOUT_S, self._close_if_idle)

    def _stop_timer(self) -> None:
        if timer := self.timers.pop(self, None):
            timer.cancel()

    def _close_if_idle(self) -> None:
        if not self._is_busy():
            self.transport.close()


class Listener:
    """Serves one address."""

    def __init__(self, tasks: asyncio.TaskGroup) -> None:
        self.app: Any = None
        """The ASGI application. It can be replaced without closing any connection."""
        self.endpoint: Endpoint | None = None
        """None while the listener is closed."""
        self._tasks = tasks
        self._running: tuple[_Server, asyncio.Task[None]] | None = None

    async def move_to(self, endpoint: Endpoint | None) -> None:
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
            self._running = server, self._tasks.create_task(server.serve([_bind(endpoint.listen)]))
            self.endpoint = endpoint

    def _settings(self, endpoint: Endpoint) -> uvicorn.Config:
        class Connection(_Connection):
            timers: ClassVar[dict[_Connection, asyncio.TimerHandle]] = {}

        async def app(scope: Any, receive: Any, send: Any) -> None:
            await self.app(scope, receive, send)

        _, cert_file, key_file = endpoint
        try:
            settings = uvicorn.Config(
                app,
                http=Connection,
                lifespan="off",
                log_config=None,
                log_level="warning",
                access_log=False,
                ws="none",
                proxy_headers=False,
                server_header=False,
                timeout_keep_alive=math.ceil(IDLE_TIMEOUT_S),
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
            dualstack_ipv6=address.version == 6 and address.is_unspecified,
        )
    except OSError as error:
        raise ListenError(
            f"cannot listen on {listen}: {error.strerror}; free the port, or change it in [web]"
        ) from None
    # asyncio disables Nagle's algorithm only on sockets that it has created itself.
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return sock
