"""A kazoo client behind asyncio futures, with a deadline for every call.

A client whose calls all go unanswered is reported as stalled. kazoo would not notice this while
calls are being made, because it treats each request as a ping. Nothing here depends on the session
timeout.
"""

import asyncio
import functools
import logging
import threading
from collections.abc import Callable
from typing import Any

from kazoo.exceptions import (
    AuthFailedError,
    CancelledError,
    ConnectionClosedError,
    ConnectionLoss,
    KazooException,
    OperationTimeoutError,
    SessionExpiredError,
    SessionMovedError,
)
from kazoo.protocol.states import KazooState
from kazoo.retry import KazooRetry

from hamgr.adapters.zookeeper.access import OPEN, Access
from hamgr.adapters.zookeeper.client import LoopHandler, NotSent, StrictClient
from hamgr.adapters.zookeeper.servers import ServerList
from hamgr.model.timing import Timing
from hamgr.model.types import SECOND

log = logging.getLogger(__name__)
kazoo_log = logging.getLogger("hamgr.kazoo")
kazoo_log.setLevel(logging.ERROR)  # kazoo would otherwise log every attempt during an outage.

DEADLINE_S = 1.0
"""The time limit for one call at the default timing, in seconds."""
IN_FLIGHT_MAX = 200
"""The maximum number of unanswered calls. kazoo wakes its thread with one byte per call through a
socket pair that holds about 270. Beyond that, a hung thread would block the event loop.
"""
SESSION_MIN_S = 1.0
"""kazoo cannot keep shorter sessions alive, because it sleeps up to 0.4 s between pings."""

_LOST = (
    AuthFailedError,
    CancelledError,
    ConnectionClosedError,
    ConnectionLoss,
    OperationTimeoutError,
    SessionExpiredError,
    SessionMovedError,
)


def deadline_for(timing: Timing) -> float:
    """Return the time limit for one call, in seconds.

    It is at most half of lease_ttl, so that a hung lease renewal can be retried on another server.
    It grows with failure_timeout, because slow machines also need longer for a TLS handshake.
    """
    return min(max(DEADLINE_S, timing.failure_timeout / SECOND), timing.lease_ttl / SECOND / 2)


class NotAnswered(TimeoutError):
    """No response arrived in time. The request may or may not have been executed."""


class ZooKeeperSession:
    """One client, from its first connection attempt until it is closed or abandoned."""

    def __init__(
        self,
        servers: ServerList,
        *,
        timeout_s: float,
        changed: Callable[["ZooKeeperSession", bool], None],
        stalled: Callable[["ZooKeeperSession"], None],
        failed: Callable[["ZooKeeperSession", str, str], None],
        deadline_s: float = DEADLINE_S,
        access: Access = OPEN,
    ) -> None:
        """Create the client. Raises ValueError if `timeout_s` is too short.

        The callbacks run in the event loop. `failed` receives the server and the reason after each
        failed connection attempt. The reason is empty if the server did not answer.
        """
        if timeout_s < SESSION_MIN_S:
            raise ValueError(f"a ZooKeeper session must last at least {SESSION_MIN_S:g} s")
        self._loop = asyncio.get_running_loop()
        self._deadline_s = deadline_s
        self._changed = changed
        self._stalled = stalled
        self._failed = failed
        self._waiting: dict[asyncio.Future[Any], asyncio.TimerHandle] = {}
        self._in_flight = 0
        self._last_response = self._loop.time()
        self._closed = False
        self._handler = LoopHandler(self._loop, deadline_s, access)
        self._client = StrictClient(
            hosts=",".join(servers.hosts) + access.chroot,
            timeout=timeout_s,
            handler=self._handler,
            logger=kazoo_log,
            access=access,
            servers=servers,
            failed=self._on_refused,
            connection_retry=KazooRetry(
                max_tries=-1,
                delay=0.05,
                backoff=2,
                max_delay=1.0,
                sleep_func=self._handler.sleep_func,
            ),
        )
        self._client.add_listener(self._state_changed)

    @property
    def id(self) -> int:
        """The ZooKeeper session id, or 0 without a connection."""
        known = self._client.client_id
        return int(known[0]) if known and known[0] else 0

    def start(self) -> None:
        """Start connecting. `changed` is called when the connection is established."""
        self._client.start_async()

    def submit(self, call: Callable[[Any], Any]) -> "asyncio.Future[Any]":
        """Submit one call to the kazoo client. Calls are sent in order.

        The future yields the server's result. It fails with a KazooException, with NotSent, or with
        NotAnswered at the deadline.
        """
        future: asyncio.Future[Any] = self._loop.create_future()
        if self._closed or self._in_flight >= IN_FLIGHT_MAX:
            future.set_exception(NotSent("no connection to ZooKeeper"))
            return future
        sent = self._loop.time()
        result = call(self._client)
        self._in_flight += 1
        self._waiting[future] = self._loop.call_later(
            self._deadline_s, self._on_deadline, future, sent
        )
        result.rawlink(functools.partial(self._answered, future))
        return future

    def abandon(self) -> None:
        """Break the connection and discard the client. Pending calls fail with NotAnswered."""
        self._end()
        self._handler.cut()
        self._stop_client(None)

    async def close(self, within_s: float) -> None:
        """Close the session, which deletes its ephemeral znodes. Returns within `within_s`."""
        self._end()
        ended = asyncio.Event()
        self._stop_client(ended)
        try:
            async with asyncio.timeout(within_s):
                await ended.wait()
        except TimeoutError:
            self._handler.cut()

    def _end(self) -> None:
        self._closed = True
        self._client.remove_listener(self._state_changed)
        for future in list(self._waiting):
            self._fail(future, "the connection was closed")

    def _stop_client(self, ended: asyncio.Event | None) -> None:
        """Stop the client in a separate thread, because kazoo can block for up to 10 s."""

        def stop() -> None:
            try:
                self._client.stop()
                self._client.close()
            except (KazooException, OSError) as error:
                log.warning("cannot stop the ZooKeeper client: %s", error)
            if ended is not None:
                self._handler.completion_queue.put(ended.set)

        threading.Thread(target=stop, name="zookeeper-stop", daemon=True).start()

    def _state_changed(self, state: Any) -> None:
        """Pass a state change from kazoo's thread to the event loop."""
        self._handler.completion_queue.put(
            functools.partial(self._notify, state == KazooState.CONNECTED)
        )

    def _notify(self, connected: bool) -> None:
        if not self._closed:
            self._changed(self, connected)

    def _on_refused(self, server: str, reason: str) -> None:
        if not self._closed:
            self._failed(self, server, reason)

    def _on_deadline(self, future: "asyncio.Future[Any]", sent: float) -> None:
        self._fail(future, f"no answer in {self._deadline_s:g} s")
        if self._last_response < sent and not self._closed:
            self._stalled(self)

    def _fail(self, future: "asyncio.Future[Any]", reason: str) -> None:
        self._waiting.pop(future).cancel()
        if not future.done():
            future.set_exception(NotAnswered(reason))

    def _answered(self, future: "asyncio.Future[Any]", result: Any) -> None:
        self._in_flight -= 1
        error = result.exception
        lost = isinstance(error, _LOST)
        if not lost and not isinstance(error, NotSent):
            self._last_response = self._loop.time()
        timer = self._waiting.pop(future, None)
        if timer is not None:
            timer.cancel()
        if timer is None or future.done():
            return
        if lost:
            future.set_exception(NotAnswered(str(error) or type(error).__name__))
        elif error is not None:
            future.set_exception(error)
        else:
            future.set_result(result.value)
