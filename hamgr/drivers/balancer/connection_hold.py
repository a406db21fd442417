"""Delays new connections to a proxy's VIPs until they have moved.

nftables drops the SYN packets, which clients repeat after a second (RFC 6298). The ports are set
elements with a timeout, so the kernel ends the hold even if no process of hamgr survives.
"""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Iterable
from zlib import crc32

from hamgr.adapters.net.nftables import delete_table, filter_chain, replace_table

log = logging.getLogger(__name__)

MOVE_S = 5.0
"""How long a hold can outlast the time for draining."""
NFT_TIMEOUT_S = 2.0
POLL_S = 0.05


def hold_script(table: str, vips: Iterable[str], ports: Iterable[int], lifetime_s: float) -> str:
    """Return a script that drops the first packet of each connection to the VIPs' ports."""
    elements = ", ".join(f"{port} timeout {int(lifetime_s * 1000)}ms" for port in ports)
    rules = (
        f"{'ip6' if ':' in vip else 'ip'} daddr {vip.partition('%')[0]} tcp dport @held "
        "tcp flags & (syn | ack) == syn drop"
        for vip in vips
    )
    held = f"set held {{ type inet_service; flags timeout; elements = {{ {elements} }}; }}"
    return replace_table(table, (held, filter_chain("input", -10, rules)))


class ConnectionHold:
    """The hold of one proxy's ports on the VIPs of one group."""

    def __init__(self, name: str, nft: Callable[[str, float], Awaitable[None]]) -> None:
        """`nft` applies a script within a time in seconds, or raises OSError."""
        self._table = f"inet hamgr_drain_{crc32(name.encode()):08x}"
        self._nft = nft
        self._watch: asyncio.Task[None] | None = None

    @property
    def is_active(self) -> bool:
        """Whether new connections are being held."""
        return self._watch is not None and not self._watch.done()

    async def begin(
        self, vips: Iterable[str], ports: Iterable[int], drain_s: float, stays: Callable[[], bool]
    ) -> None:
        """Hold new connections while the group `stays`, up to a limit. Raises OSError."""
        self.abandon()
        await self._nft(hold_script(self._table, vips, ports, drain_s + MOVE_S), NFT_TIMEOUT_S)
        self._watch = asyncio.create_task(self._end_later(drain_s + MOVE_S, stays))

    async def end(self) -> None:
        """Admit new connections."""
        self.abandon()
        await self._delete()

    def abandon(self) -> None:
        """Leave the end of the hold to the kernel."""
        if self._watch is not None:
            self._watch.cancel()

    async def _end_later(self, lifetime_s: float, stays: Callable[[], bool]) -> None:
        # The group can return at once, if its new holder fails.
        deadline = time.monotonic() + lifetime_s
        while stays() and time.monotonic() < deadline:  # noqa: ASYNC110 - there is no event
            await asyncio.sleep(POLL_S)
        await self._delete()

    async def _delete(self) -> None:
        try:
            await self._nft(delete_table(self._table), NFT_TIMEOUT_S)
        except OSError as error:
            log.warning("cannot delete table %s, whose rules will expire: %s", self._table, error)
