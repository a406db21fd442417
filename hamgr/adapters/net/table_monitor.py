"""Notices the deletion of nftables tables, for example by `nft flush ruleset`."""

import asyncio
import socket
import struct
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress

from hamgr.adapters.net import netlink

_NETLINK_NETFILTER = 12
_NFNLGRP_NFTABLES = 7
_NFT_MSG_GETTABLE = 10 << 8 | 1
_NFTA_TABLE_NAME = 1
_INET = struct.pack("=BBH", 1, 0, 0)
"""struct nfgenmsg for the family NFPROTO_INET."""


async def watch_tables(tables: Collection[str], on_deletion: Callable[[], Awaitable[None]]) -> None:
    """Call `on_deletion` whenever one of these tables, given as "inet NAME", ceases to exist.

    Replacing a table in one transaction does not count. Runs until it is cancelled. Raises OSError.
    """
    with _socket() as events, _socket() as queries:
        events.bind((0, 1 << (_NFNLGRP_NFTABLES - 1)))
        events.setblocking(False)
        present: set[str] = set()
        while True:
            before = present
            with suppress(BlockingIOError):  # The change that has interfered is announced too.
                present = _inet_tables(queries).intersection(tables)
            if before - present:
                await on_deletion()
            # Only the arrival matters, so notifications may be truncated or lost in an overflow.
            with suppress(OSError):
                await asyncio.get_running_loop().sock_recv(events, 1)
            await asyncio.sleep(0)  # A burst must not block the event loop.


def _socket() -> socket.socket:
    return socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, _NETLINK_NETFILTER)


def _inet_tables(sock: socket.socket) -> set[str]:
    messages = netlink.dump(sock, _NFT_MSG_GETTABLE, _INET)
    names = (netlink.split_attributes(each, len(_INET))[_NFTA_TABLE_NAME] for each in messages)
    return {"inet " + name.rstrip(b"\0").decode(errors="replace") for name in names}
