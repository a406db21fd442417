"""Holds the TCP traffic of a suspended primary's clients with nftables (rule R11).

Packets are dropped, so TCP repeats them later and no connection is reset. The port is a set element
with a timeout (nft(8), "Sets"), so the kernel ends the hold even if no process of hamgr survives.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager
from ipaddress import ip_address

from hamgr.adapters.net.nftables import delete_table, filter_chain, replace_table
from hamgr.model.types import SECOND, SUSPENSION_MAX

log = logging.getLogger(__name__)

STOP_AFTER_S = SUSPENSION_MAX / SECOND + 5
"""The time after which the agent stops a held server that its worker has not stopped."""
LIFETIME_S = 30
"""The time after which the kernel ends a hold. The server has been stopped well before."""
BEGIN_TIMEOUT_S = 1.0
"""The server can answer clients until the hold is in effect, so it is stopped if nft is slower."""
END_TIMEOUT_S = 5.0
RETRY_S = 1.0


def _table(port: int) -> str:
    return f"inet hamgr_hold_{port}"


def hold_script(port: int, exempt: Iterable[tuple[str, int]]) -> str:
    """Return a script that drops the traffic of a local TCP port, on all addresses.

    `exempt` has the remote address and port of established connections that continue. Raises
    ValueError for an invalid address, which comes from the unprivileged worker.
    """
    inbound = ["tcp dport @held tcp flags syn drop"]
    outbound = []
    for text, remote_port in exempt:
        address = ip_address(text.partition("%")[0])
        family = "ip" if address.version == 4 else "ip6"
        inbound.append(f"{family} saddr {address} tcp sport {remote_port:d} accept")
        outbound.append(f"{family} daddr {address} tcp dport {remote_port:d} accept")
    element = f"{port} timeout {LIFETIME_S}s"
    definitions = (
        f"set held {{ type inet_service; flags timeout; elements = {{ {element} }}; }}",
        filter_chain("input", -10, [*inbound, "tcp dport @held drop"]),
        filter_chain("output", -10, [*outbound, "tcp sport @held drop"]),
    )
    return replace_table(_table(port), definitions)


class ClientHold:
    """The hold of one server's port. It lasts until the server has resumed or is no primary."""

    def __init__(self, port: int, nft: Callable[[str, float], Awaitable[None]]) -> None:
        """`nft` applies a script within a time in seconds, or raises OSError."""
        self._port = port
        self._nft = nft
        self._lock = asyncio.Lock()
        self._may_exist = True  # A previous agent may have left a hold.
        self._exists = self._admits_clients = self._is_suspending = False
        self._release: asyncio.Task[None] | None = None
        self._deadline: asyncio.Task[None] | None = None

    @contextmanager
    def suspending(self) -> Iterator[None]:
        """Keep the hold during the block, in which the worker may still report that it serves."""
        self._is_suspending = True
        try:
            yield
        finally:
            self._is_suspending = False
            self.update(admits_clients=self._admits_clients)

    async def begin(
        self, exempt: Iterable[tuple[str, int]], stop_server: Callable[[], Awaitable[object]]
    ) -> bool:
        """Hold the clients, and return whether that succeeded. See STOP_AFTER_S."""
        try:
            async with asyncio.timeout(BEGIN_TIMEOUT_S), self._lock:
                self._may_exist = True
                await self._nft(hold_script(self._port, exempt), BEGIN_TIMEOUT_S)
        except (OSError, ValueError) as error:
            log.warning(
                "cannot hold the clients of port %d, so the primary is stopped instead of "
                "suspended: %s; check that nftables works",
                self._port,
                str(error) or "nft timed out",
            )
            return False
        self._exists = True
        self._cancel_deadline()
        self._deadline = asyncio.create_task(self._stop_later(stop_server))
        return True

    def update(self, *, admits_clients: bool) -> None:
        """Take note of the worker's state, and end the hold in the background if it permits."""
        self._admits_clients = admits_clients
        if self._is_obsolete and (self._release is None or self._release.done()):
            self._release = asyncio.create_task(self._keep_ending())

    async def end(self) -> str | None:
        """End a hold that is no longer needed. Return the error, or None."""
        async with self._lock:
            if not self._is_obsolete:
                return None
            self._cancel_deadline()
            try:
                await self._nft(delete_table(_table(self._port)), END_TIMEOUT_S)
            except OSError as error:
                if self._exists:
                    return f"cannot admit the clients of port {self._port} again: {error}"
            self._exists = self._may_exist = False
        return None

    async def close(self) -> None:
        """End the background work. A hold that is still needed is left to the kernel."""
        await self.end()
        self._cancel_deadline()
        if self._release is not None:
            self._release.cancel()

    @property
    def _is_obsolete(self) -> bool:
        return self._may_exist and self._admits_clients and not self._is_suspending

    async def _keep_ending(self) -> None:
        while error := await self.end():
            log.error("%s; retrying", error)
            await asyncio.sleep(RETRY_S)

    async def _stop_later(self, stop_server: Callable[[], Awaitable[object]]) -> None:
        await asyncio.sleep(STOP_AFTER_S)
        await stop_server()

    def _cancel_deadline(self) -> None:
        if self._deadline is not None:
            self._deadline.cancel()
