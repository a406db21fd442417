"""Accepts HTTP connections, and limits the memory and time that their clients can use.

uvicorn limits neither headers, pipelined requests nor TLS handshakes, and it runs all requests that
have arrived in one iteration of the event loop. The collector and the alerts share that loop.
"""

import asyncio
import contextlib
import logging
import socket
from collections import Counter
from typing import Any

import uvicorn
from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol

from hamgr.web.admission import client_address

log = logging.getLogger(__name__)

CONNECTIONS_MAX = 512
"""At this number, each new connection of a listener replaces an old one."""
TLS_CONNECTIONS_MAX = 128
"""The same for TLS, where asyncio allocates 256 KiB for each connection."""
IDLE_TIMEOUT_S = 5.0
"""How long a client may take for a TLS handshake, and to send a complete request."""
FLUSH_TIMEOUT_S = 30.0
"""How long a client may then take to read the last response."""
REQUEST_BYTES_MAX = 32 << 10
REQUEST_PARTS_MAX = 100
"""Headers and body chunks of one request. Each costs far more than its few bytes."""
_ACCEPT_RETRY_S = 1.0
_OWN_TURNS = ("/groups/", "/metrics")
"""Requests with such a path prefix wait only for each other."""


class Connections:
    """The connections of one listener."""

    def __init__(self, server: uvicorn.Server) -> None:
        self.server = server
        self.open: dict[_Connection, None] = {}
        """In order of their last response. Includes those in a TLS handshake."""
        self._turns = {prefix: asyncio.Lock() for prefix in (*_OWN_TURNS, "")}

    async def accept(self, listener: socket.socket) -> None:
        """Accept one connection in each iteration of the event loop, until cancelled."""
        limit = TLS_CONNECTIONS_MAX if self.server.config.ssl else CONNECTIONS_MAX
        async with asyncio.TaskGroup() as handshakes:
            while True:
                try:
                    sock, (host, *_) = await asyncio.get_running_loop().sock_accept(listener)
                except OSError as error:
                    log.warning("cannot accept a connection: %s; retrying", error.strerror)
                    await asyncio.sleep(_ACCEPT_RETRY_S)
                    continue
                if len(self.open) >= limit:
                    self._make_room()
                handshakes.create_task(_Connection(self, sock, host).establish())
                await asyncio.sleep(0)

    async def take_turn(self, path: str) -> None:
        """Wait, so that each iteration of the event loop starts at most one request of a kind."""
        async with next(turn for prefix, turn in self._turns.items() if path.startswith(prefix)):
            await asyncio.sleep(0)

    def _make_room(self) -> None:
        """Drop a connection of the address that has the most, preferably the oldest idle one."""
        ((host, _),) = Counter(each.host for each in self.open).most_common(1)
        own = [each for each in self.open if each.host == host]
        # The newer half may be idle only because its requests have not been read yet.
        next((each for each in own[: len(own) // 2] if not each.is_busy()), own[0]).drop()


class _Connection(HttpToolsProtocol):
    """One connection. The parser answers 400 and closes it if a callback raises an exception."""

    def __init__(self, owner: Connections, sock: socket.socket, host: str) -> None:
        super().__init__(owner.server.config, owner.server.server_state, {})
        self.host = host
        self.app = self._run_in_turn
        self._owner = owner
        self._socket = sock
        self._bytes = self._parts = 0
        self._timer: asyncio.TimerHandle | None = None
        self._waiting: asyncio.Task[Any] | None = None
        owner.open[self] = None

    async def establish(self) -> None:
        tls = self.config.ssl
        try:
            await self.loop.connect_accepted_socket(
                lambda: self,
                self._socket,
                ssl=tls,
                ssl_handshake_timeout=IDLE_TIMEOUT_S if tls else None,
            )
        except OSError:
            self._forget()

    def drop(self) -> None:
        """Close the connection at once, even during its handshake."""
        self._forget()
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)
        if self.transport is not None and not self.transport.is_closing():
            self.transport.abort()

    def is_busy(self) -> bool:
        """Return whether a complete request waits for the server."""
        return bool(self.cycle) and not (
            self.cycle.more_body or self.cycle.response_complete or self.flow.write_paused
        )

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        super().connection_made(transport)
        self._expect_request()

    def connection_lost(self, exc: Exception | None) -> None:
        self._forget()
        super().connection_lost(exc)
        if self._waiting is not None:
            self._waiting.cancel()

    def data_received(self, data: bytes | memoryview) -> None:
        self._bytes += len(data)
        if self._bytes > REQUEST_BYTES_MAX:
            self.send_400_response(f"The request exceeds {REQUEST_BYTES_MAX} bytes.")
            self.drop()
        else:
            super().data_received(data)

    def on_message_begin(self) -> None:
        if self.cycle is not None and not self.cycle.response_complete:
            self.drop()  # A 400 would pass for the response to the previous request.
            raise ValueError("pipelined request")
        super().on_message_begin()

    def on_header(self, name: bytes, value: bytes) -> None:
        self._count_part()
        super().on_header(name, value)

    def on_body(self, body: bytes) -> None:
        self._count_part()
        super().on_body(body)

    def on_response_complete(self) -> None:
        super().on_response_complete()
        self._expect_request()

    async def _run_in_turn(self, scope: Any, receive: Any, send: Any) -> None:
        if self.cycle.disconnected:
            return
        self._waiting = asyncio.current_task()
        try:
            await self._owner.take_turn(scope["path"])
        except asyncio.CancelledError:
            return  # The client has left. uvicorn would log the exception as an error.
        finally:
            self._waiting = None
        client_address.set(self.host)
        await self.config.loaded_app(scope, receive, send)

    def _count_part(self) -> None:
        self._parts += 1
        if self._parts > REQUEST_PARTS_MAX:
            raise ValueError("too many headers or chunks")

    def _expect_request(self) -> None:
        if self in self._owner.open:
            self._forget()
            self._owner.open[self] = None
            self._bytes = self._parts = 0
            self._timer = self.loop.call_later(IDLE_TIMEOUT_S, self._close_if_idle)

    def _forget(self) -> None:
        self._owner.open.pop(self, None)
        if self._timer is not None:
            self._timer.cancel()

    def _close_if_idle(self) -> None:
        if not self.is_busy():
            self._timer = self.loop.call_later(FLUSH_TIMEOUT_S, self.drop)
            if not self.transport.is_closing():
                self.transport.close()
