"""A connection to systemd on the system bus that reconnects automatically.

dbus-fast is used because it never blocks the event loop, even while connecting (since version 5),
needs no thread, and is typed. jeepney is untyped, and sdbus makes blocking calls.

Signals are lost while the connection is down. State derived from them must be read again in the
`on_connect` callback.
"""

import asyncio
import logging
import os
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

from dbus_fast import Message, MessageFlag, MessageType
from dbus_fast.aio import MessageBus
from dbus_fast.errors import DBusFastError

from hamgr.adapters.process.cgroup import BOOTED
from hamgr.drivers.systemd.errors import CallFailedError, ConnectionLostError
from hamgr.model.retry import RetryPolicy
from hamgr.model.types import SECOND

log = logging.getLogger(__name__)

SYSTEMD = "org.freedesktop.systemd1"
MANAGER_PATH = "/org/freedesktop/systemd1"
MANAGER = "org.freedesktop.systemd1.Manager"
PROPERTIES = "org.freedesktop.DBus.Properties"
DAEMON = "org.freedesktop.DBus"
DAEMON_PATH = "/org/freedesktop/DBus"
RETRY = RetryPolicy(SECOND // 20, SECOND)
"""Bounds of the reconnection delay, which doubles after each failed attempt."""
CONNECT_TIMEOUT_S = 5.0
SETUP_TIMEOUT_S = 30.0
"""The timeout for `on_connect`. It is long because systemd does not reply during a reload, which
takes seconds on a large machine."""
_UNREACHABLE_ERRORS = frozenset(
    f"org.freedesktop.DBus.Error.{name}"
    for name in (
        "Disconnected",
        "NameHasNoOwner",
        "NoReply",
        "NoServer",
        "ServiceUnknown",
        "Timeout",
    )
)
"""Errors that the bus daemon returns when it cannot reach systemd (dbus-protocol.h)."""


class Bus:
    """Maintains the connection to systemd between `start` and `close`."""

    def __init__(
        self,
        address: str,
        on_signal: Callable[[Message], None],
        on_connect: Callable[[], Awaitable[None]],
        on_lost: Callable[[ConnectionLostError], None],
    ) -> None:
        """`address` is a D-Bus address, or "" for the system bus.

        `on_signal` receives each signal. `on_connect` runs on each new connection before
        `wait_connected` returns. `on_lost` runs when a connection or an attempt has ended.
        """
        self._address = (
            address
            or os.environ.get("DBUS_SYSTEM_BUS_ADDRESS")
            or "unix:path=/run/dbus/system_bus_socket"
        )
        self._on_signal = on_signal
        self._on_connect = on_connect
        self._on_lost = on_lost
        self._bus: MessageBus | None = None
        self._task: asyncio.Task[None] | None = None
        self._attempted = asyncio.Event()
        self._ready = asyncio.Event()
        self._systemd_on_bus = asyncio.Event()
        self._close_reason = ""
        """The reason to report when the current connection ends."""
        self.error = ""
        """The reason why systemd is unreachable, or "" while it is reachable."""
        self.absent = False
        """Whether the bus socket does not exist, in which case calls fail without waiting."""

    async def start(self) -> None:
        """Start connecting. Return after the first attempt, or after CONNECT_TIMEOUT_S."""
        if self._task is None:
            self._task = asyncio.get_running_loop().create_task(self._maintain())
        with suppress(TimeoutError):
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                await self._attempted.wait()

    async def close(self) -> None:
        """Disconnect and stop reconnecting."""
        bus = self._bus
        if self._task is not None:
            self._task.cancel()
            with suppress(asyncio.CancelledError):
                await self._task
        if bus is not None:
            await _wait_closed(bus)

    async def wait_connected(self) -> None:
        """Wait until systemd is reachable. Raises CallFailedError if there is no system bus."""
        if self.absent:
            raise CallFailedError(self.error)
        await self._ready.wait()

    def reconnect(self, reason: str) -> None:
        """Drop the current connection, so that a new one is made."""
        if self._bus is not None and self._bus.connected:
            self._close_reason = reason
            self._bus.disconnect()

    async def call(
        self,
        member: str,
        signature: str = "",
        *body: object,
        path: str = MANAGER_PATH,
        interface: str = MANAGER,
        destination: str = SYSTEMD,
    ) -> list[Any]:
        """Call a method and return the reply body. Raises CallFailedError, ConnectionLostError."""
        bus = self._connected()
        try:
            reply = await bus.call(
                Message(
                    destination=destination,
                    path=path,
                    interface=interface,
                    member=member,
                    signature=signature,
                    body=list(body),
                    flags=MessageFlag.NO_AUTOSTART,
                )
            )
        except (OSError, EOFError, DBusFastError) as error:
            raise ConnectionLostError("the system bus closed the connection") from error
        assert reply is not None
        if reply.message_type is not MessageType.ERROR:
            return list(reply.body)
        text = str(reply.body[0]) if reply.body else str(reply.error_name)
        if reply.error_name in _UNREACHABLE_ERRORS:
            self.reconnect(f"systemd is not on the system bus: {text}")
            raise ConnectionLostError(self._close_reason)
        raise CallFailedError(text.rstrip("."), str(reply.error_name))

    def send(self, member: str, signature: str, *body: object) -> None:
        """Call a Manager method without waiting for a reply. Does nothing while disconnected."""
        if self._bus is not None and self._bus.connected:
            self._bus.send(
                Message(
                    destination=SYSTEMD,
                    path=MANAGER_PATH,
                    interface=MANAGER,
                    member=member,
                    signature=signature,
                    body=list(body),
                    flags=MessageFlag.NO_AUTOSTART | MessageFlag.NO_REPLY_EXPECTED,
                )
            )

    async def match(self, rule: str, on: bool = True) -> None:
        """Add a match rule for signals, or remove it. Raises ConnectionLostError."""
        await self._call_daemon("AddMatch" if on else "RemoveMatch", f"type='signal',{rule}")

    async def _call_daemon(self, member: str, argument: str) -> list[Any]:
        return await self.call(
            member, "s", argument, path=DAEMON_PATH, interface=DAEMON, destination=DAEMON
        )

    def _connected(self) -> MessageBus:
        # A call on a closed connection would wait forever.
        if self._bus is None or not self._bus.connected:
            raise ConnectionLostError(self.error or "the connection to the system bus broke")
        return self._bus

    async def _maintain(self) -> None:
        failures = 0
        while True:
            try:
                self._bus = await self._connect()
                async with asyncio.timeout(SETUP_TIMEOUT_S):
                    await self._set_up()
                self._set_error("", absent=False)
                failures = 0
                await self._serve(self._bus)
            except (
                OSError,
                EOFError,
                DBusFastError,
                ConnectionLostError,
                CallFailedError,
            ) as error:
                self._set_error(self._describe(error), absent=isinstance(error, FileNotFoundError))
            finally:
                self._tear_down()
            failures += 1
            await asyncio.sleep(RETRY.pause_s(failures))

    async def _connect(self) -> MessageBus:
        async with asyncio.timeout(CONNECT_TIMEOUT_S):
            return await MessageBus(self._address).connect()

    async def _set_up(self) -> None:
        assert self._bus is not None
        self._systemd_on_bus = asyncio.Event()
        self._bus.add_message_handler(self._on_message)
        await self.match(f"sender='{DAEMON}',member='NameOwnerChanged',arg0='{SYSTEMD}'")
        # A newly started bus accepts connections before systemd has connected to it.
        if not (await self._call_daemon("NameHasOwner", SYSTEMD))[0]:
            await self._systemd_on_bus.wait()
        await self._on_connect()

    async def _serve(self, bus: MessageBus) -> None:
        self._close_reason = "the system bus closed the connection"
        self._ready.set()
        await _wait_closed(bus)
        raise ConnectionLostError(self._close_reason)

    def _on_message(self, message: Message) -> None:
        if message.message_type is not MessageType.SIGNAL:
            return
        if message.member == "NameOwnerChanged" and message.sender == DAEMON:
            _, old, new = message.body
            if old:  # signals may have been lost
                self.reconnect("systemd was re-executed" if new else "systemd has left the bus")
            self._systemd_on_bus.set()
            return
        self._on_signal(message)

    def _tear_down(self) -> None:
        self._ready.clear()
        self.reconnect("")
        self._bus = None
        self._on_lost(ConnectionLostError(self.error))
        self._attempted.set()

    def _set_error(self, error_text: str, *, absent: bool) -> None:
        if error_text and not self.error:
            log.warning("cannot reach systemd: %s; retrying in the background", error_text)
        elif self.error and not error_text:
            log.info("systemd is reachable again")
        self.error = error_text
        self.absent = absent
        self._attempted.set()

    def _describe(self, error: Exception) -> str:
        where = self._address.removeprefix("unix:path=")
        if isinstance(error, FileNotFoundError):
            return f"no system bus at {where}: " + (
                "the dbus package is not installed, or dbus.socket is stopped"
                if BOOTED.is_dir()
                else "systemd is not running on this machine"
            )
        if isinstance(error, ConnectionRefusedError):
            return f"connection refused at {where}: the system bus is stopped"
        if isinstance(error, TimeoutError):
            return f"timed out waiting for the system bus at {where}, or for systemd"
        return str(error)


async def _wait_closed(bus: MessageBus) -> None:
    """Wait until a connection has closed, ignoring errors."""
    with suppress(EOFError, OSError, DBusFastError):
        # The future is shared, so cancelling one waiter must not cancel it.
        await asyncio.shield(bus.wait_for_disconnect())  # type: ignore[no-untyped-call]
