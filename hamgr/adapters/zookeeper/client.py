"""Subclasses of kazoo's client and handler with stricter ordering and timeouts.

- kazoo 2.7 and later queue requests while disconnected and send them after reconnecting. This
  client refuses them, atomically with the loss of the connection.
- kazoo runs callbacks in two extra threads, so a response can overtake an earlier event. Here,
  responses, watches and state changes all reach the event loop in their original order.
- TCP_USER_TIMEOUT detects a dead server, connection attempts have a short timeout, and SO_LINGER 0
  discards unsent data so that it cannot reach a server later.
- With TLS, kazoo also trusts the system's CAs, and can leave a decrypted response unread in the TLS
  buffer. This client trusts only ca_file and reads buffered data immediately.
"""

import asyncio
import contextlib
import functools
import select
import socket
import ssl
import struct
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from typing import Any

from kazoo.client import KazooClient
from kazoo.handlers.threading import SequentialThreadingHandler
from kazoo.protocol.serialization import Create, GetData
from kazoo.protocol.states import KeeperState
from kazoo.security import OPEN_ACL_UNSAFE

from hamgr.adapters.zookeeper.access import OPEN, Access, HandshakeError
from hamgr.adapters.zookeeper.connection import LoginConnection
from hamgr.adapters.zookeeper.servers import Address, ServerList

_Sockets = Sequence[socket.socket]


class NotSent(ConnectionError):
    """The request was not sent because there was no connection."""


class _LoopQueue:
    """A replacement for kazoo's callback queues that runs callbacks in the event loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop

    def put(self, callback: Callable[[], None]) -> None:
        try:
            self._loop.call_soon_threadsafe(callback)
        except RuntimeError:
            if not self._loop.is_closed():
                raise


class LoopHandler(SequentialThreadingHandler):  # type: ignore[misc]  # kazoo has no types
    """A kazoo handler that delivers callbacks to an asyncio loop and creates the sockets."""

    running = True

    def __init__(
        self, loop: asyncio.AbstractEventLoop, timeout_s: float, access: Access = OPEN
    ) -> None:
        super().__init__()
        self.completion_queue = self.callback_queue = _LoopQueue(loop)
        self._timeout_s = timeout_s
        self._access = access
        self._connection: socket.socket | None = None
        self.dialed: Future[socket.socket] = Future()
        """The finished call of `dial` that kazoo uses next."""

    def start(self) -> None:
        """Do nothing, because the event loop replaces kazoo's worker threads."""

    def stop(self) -> None:
        """Do nothing, because there are no worker threads."""

    def dispatch_callback(self, callback: Any) -> None:
        """Run a watch callback in the loop."""
        self.callback_queue.put(functools.partial(callback.func, *callback.args))

    def dial(self, address: Address) -> socket.socket:
        """Open a connection, with TLS if configured. Any thread may call this.

        Raises OSError, HandshakeError or AccessError.
        """
        context = self._access.tls() if self._access.tls is not None else None
        sock: socket.socket = super().create_connection(
            (address.ip, address.port), timeout=self._timeout_s
        )
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, int(self._timeout_s * 1000))
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        return sock if context is None else _encrypted(sock, context, address.host)

    def create_connection(self, *_: Any, **__: Any) -> socket.socket:
        """Give kazoo the connection in `dialed`, or raise the error of that attempt."""
        self._connection = self.dialed.result()
        return self._connection

    def select(
        self, readable: _Sockets, writable: _Sockets, _: _Sockets, timeout_s: float | None = None
    ) -> tuple[_Sockets, _Sockets, _Sockets]:
        """Wait as select.select does. A TLS socket with buffered data counts as readable.

        kazoo waits four times for each ping. Its own method creates an epoll instance each time.
        """
        decrypted = [
            sock for sock in readable if isinstance(sock, ssl.SSLSocket) and sock.pending()
        ]
        poller = select.poll()
        for sock in (*readable, *writable):
            mask = select.POLLIN if sock in readable else 0
            if sock in writable:
                mask |= select.POLLOUT
            poller.register(sock, mask)
        wait_ms = 0 if decrypted else None if timeout_s is None else max(timeout_s, 0) * 1000
        events = dict(poller.poll(wait_ms))
        # An error or a hang-up also counts as ready, so that the next call on the socket fails.
        return (
            [s for s in readable if s in decrypted or events.get(s.fileno(), 0) & ~select.POLLOUT],
            [s for s in writable if events.get(s.fileno(), 0) & ~select.POLLIN],
            [],
        )

    def cut(self) -> None:
        """Shut the connection down, which unblocks kazoo's connection thread."""
        if self._connection is not None:
            with contextlib.suppress(OSError):  # It may already be closed.
                # SSLSocket.shutdown would drop the TLS state while the other thread is reading.
                socket.socket.shutdown(self._connection, socket.SHUT_RDWR)


def _encrypted(sock: socket.socket, context: ssl.SSLContext, hostname: str) -> ssl.SSLSocket:
    try:
        return context.wrap_socket(sock, server_hostname=hostname)
    except OSError as error:
        sock.close()
        raise HandshakeError(str(error)) from error


class _GetBytes(GetData):  # type: ignore[misc]  # kazoo has no types
    """A read request that returns b"" for a znode without data, where kazoo returns None."""

    @classmethod
    def deserialize(cls, buffer: bytes, offset: int) -> tuple[bytes, Any]:
        """Return the data and the stat structure of the znode."""
        data, stat = super().deserialize(buffer, offset)
        return data or b"", stat


class StrictClient(KazooClient):  # type: ignore[misc]  # kazoo has no types
    """A KazooClient that refuses requests until it is connected and authenticated."""

    def __init__(
        self,
        *,
        handler: LoopHandler,
        access: Access,
        servers: ServerList,
        failed: Callable[[str, str], None],
        **options: Any,
    ) -> None:
        """`failed(server, reason)` is called in the event loop after each refused connection."""
        self._gate = threading.RLock()
        self._introducing = False
        super().__init__(handler=handler, default_acl=access.acl(), **options)
        self._connection = LoginConnection(
            self,
            access,
            servers,
            lambda *arguments: handler.completion_queue.put(functools.partial(failed, *arguments)),
            retry_sleeper=self._conn_retry.copy(),
            logger=self.logger,
        )

    @contextlib.contextmanager
    def unannounced(self) -> Iterator[None]:
        """Delay the CONNECTED state until the enclosed block, which logs in, has succeeded."""
        self._introducing = True
        try:
            yield
        finally:
            self._introducing = False
        self._session_callback(KeeperState.CONNECTED)

    def create_chroot_async(self, path: str) -> Any:
        """Create the chroot or one of its ancestors. `path` is relative to the real root.

        An ancestor gets ZooKeeper's open ACL, because other applications may share it.
        """
        acl = self.default_acl if path == self.chroot else None
        result = self.handler.async_result()
        self._call(Create(path, b"", acl or OPEN_ACL_UNSAFE, 0), result)
        return result

    def _call(self, request: Any, result: Any) -> Any:
        if isinstance(request, GetData):
            request = _GetBytes(*request)
        with self._gate:
            if self._state != KeeperState.CONNECTED:
                result.set_exception(NotSent("no connection to ZooKeeper"))
                return False
            return super()._call(request, result)

    def _session_callback(self, state: Any) -> None:
        """Change state under the lock, so that no request is queued after a disconnect."""
        with self._gate:
            if not (self._introducing and state == KeeperState.CONNECTED):
                super()._session_callback(state)
